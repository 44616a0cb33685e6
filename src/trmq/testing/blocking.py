"""A cluster in a thread with its own Trio loop, behind blocking calls. So it serves any program, and leaves that program's loop alone."""

from __future__ import annotations

import os
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from functools import partial

import trio

from trmq.config.shape import ClusterShape
from trmq.errors import ConfigError
from trmq.host import T
from trmq.real_host import SteadyClock
from trmq.runtime.nursery import first_cause

from .loopback import on_loopback
from .nodes import WAIT_S, Cluster, Topics, create_topics, settle


class RunningBroker:
    """A broker with its name server, as `broker()` and the fixture `trmq_broker` give it.

    >>> with trmq.testing.broker() as broker, trmq.sync.connect(broker.namesrv) as mq:
    ...     topic = broker.unique("orders")
    ...     broker.create_topics({topic: 2})
    ...     broker.check()
    ...     print(topic.startswith("orders-"), topic == broker.unique("orders"), len(mq.admin.topic_stats(topic)))
    ...     print(broker.grpc().partition(":")[0])
    True False 2
    127.0.0.1
    """

    def __init__(self, namesrv: str) -> None:
        self.namesrv = namesrv
        """The address for clients."""

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.namesrv}>"

    def grpc(self) -> str:
        """The endpoint for gRPC clients. The first call starts a proxy. That of an outside cluster is in the variable TRMQ_TEST_GRPC."""
        if endpoint := os.environ.get("TRMQ_TEST_GRPC"):
            return endpoint
        raise ConfigError("the test uses an outside cluster: set TRMQ_TEST_GRPC to the host:port of its gRPC proxy")

    def unique(self, prefix: str) -> str:
        """A new name for a topic or a group. Tests that share a broker need their own names."""
        return f"{prefix}-{os.urandom(6).hex()}"

    def create_topics(self, topics: Topics) -> None:
        """Create topics from a list of names (4 queues each), or from a mapping of names to numbers of queues."""
        with Loop(partial(create_topics, self.namesrv, None, topics)) as loop:
            loop.ended.result()

    def check(self) -> None:
        """Raises `BrokerCrashed` if a node has ended by itself. The end of the `with` block checks this too."""


class BlockingCluster(RunningBroker):
    """A running cluster with the methods of `Cluster` as blocking calls. Any thread may call them.

    >>> with trmq.testing.cluster() as cluster, trmq.sync.connect(cluster.namesrv) as mq:
    ...     cluster.create_topics(["orders"])
    ...     cluster.kill("a-0")
    ...     cluster.promote("a-1")
    ...     cluster.restart("a-0")
    ...     cluster.in_sync()
    ...     cluster.check()
    ...     print(cluster.master(), mq.admin.broker_config(cluster.address("a-0"))["brokerRole"], "orders" in mq.admin.topics())
    a-1 SLAVE True
    """

    def __init__(self, cluster: Cluster, loop: Loop) -> None:
        super().__init__(cluster.namesrv)
        self._cluster = cluster
        self._loop = loop
        self.brokers = cluster.brokers
        """The names of all brokers, running or not."""

    def address(self, name: str) -> str:
        """The host:port of a node. It stays the same after a restart."""
        return self._cluster.address(name)

    def grpc(self) -> str:
        return self._loop.call(self._cluster.grpc)

    def kill(self, name: str) -> None:
        """End a node like `kill -9`. See `Cluster.kill`."""
        self._loop.call(partial(self._cluster.kill, name))

    def restart(self, name: str) -> None:
        """Start a killed node again. See `Cluster.restart`."""
        self._loop.call(partial(self._cluster.restart, name))

    def promote(self, name: str) -> None:
        """Make a slave the master. See `Cluster.promote`."""
        self._loop.call(partial(self._cluster.promote, name))

    def master(self, group: str = "a", *, timeout: float = WAIT_S) -> str:
        """Wait for the group's master, and return its name. See `Cluster.master`."""
        return self._loop.call(partial(self._cluster.master, group, timeout=timeout))

    def in_sync(self, *, timeout: float = WAIT_S) -> None:
        """Wait until all running slaves can replace their masters. See `Cluster.in_sync`."""
        self._loop.call(partial(self._cluster.in_sync, timeout=timeout))

    def create_topics(self, topics: Topics) -> None:
        self._loop.call(partial(self._cluster.create_topics, topics))

    def check(self) -> None:
        if self._loop.running:
            self._loop.call(settle)
        self._cluster.check()


class Loop:
    """A thread that runs `main` under Trio. The end of the `with` block cancels `main` and waits for the thread."""

    def __init__(self, main: Callable[[], Awaitable[None]]) -> None:
        self.ended: Future[None] = Future()
        """Done when the Trio loop has ended. It has the error of `main`, if there was one."""
        self._started: Future[tuple[trio.lowlevel.TrioToken, trio.Nursery]] = Future()
        self._process_id = os.getpid()
        self._thread = threading.Thread(target=self._run, args=(main,), name="trmq.testing", daemon=True)

    @property
    def running(self) -> bool:
        """Whether the Trio loop has not ended, and is in this process. A forked child does not have its thread."""
        return not self.ended.done() and os.getpid() == self._process_id

    def __enter__(self) -> Loop:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        if os.getpid() == self._process_id:  # a forked child does not have the thread
            with suppress(Exception):  # the loop has ended already
                token, nursery = self._started.result()
                token.run_sync_soon(nursery.cancel_scope.cancel)
            self._thread.join()

    def _run(self, main: Callable[[], Awaitable[None]]) -> None:
        """Run `main` under Trio, and then set `ended`. This is the thread's function.

        `_started` is set even if Trio cannot start, so that no other thread waits for ever.
        """

        async def in_nursery() -> None:
            async with trio.open_nursery() as nursery:
                self._started.set_result((trio.lowlevel.current_trio_token(), nursery))
                await main()

        try:
            trio.run(in_nursery, clock=SteadyClock())
            self.ended.set_result(None)
        except BaseException as error:
            self.ended.set_exception(first_cause(error))
            if not self._started.done():
                self._started.set_exception(error)

    def call(self, work: Callable[[], Awaitable[T]]) -> T:
        """Run `work` in the loop and wait. Unlike `trio.from_thread.run`, this also works in a thread that runs another Trio loop."""
        if not self.running:
            raise RuntimeError("this cluster is not running here: use it inside its `with` block, in the process that started it")
        result: Future[T] = Future()

        async def run() -> None:
            try:
                result.set_result(await work())
            except Exception as error:
                result.set_exception(error)
            finally:
                # This has an effect only if `work` was cancelled, because the loop is ending. It wakes the waiting thread.
                result.cancel()

        def start() -> None:
            try:
                nursery.start_soon(run)
            except RuntimeError:  # another thread has just left the `with` block
                result.cancel()

        token, nursery = self._started.result()
        token.run_sync_soon(start)
        return result.result()


@contextmanager
def in_thread(shape: ClusterShape, topics: Topics) -> Iterator[BlockingCluster]:
    """Run a cluster on loopback in a new thread, for the length of a `with` block.

    An error of the cluster's start is raised at the beginning of the block. A later one, such as `BrokerCrashed`, is raised at its end.
    """
    ready: Future[Cluster] = Future()

    async def main() -> None:
        async with on_loopback(shape, topics) as cluster:
            ready.set_result(cluster)
            await trio.sleep_forever()

    def tell(ended: Future[None]) -> None:
        """If the loop has ended before the cluster was ready, give its error to the thread that waits for the cluster."""
        if not ready.done():
            ready.set_exception(ended.exception())

    loop = Loop(main)
    loop.ended.add_done_callback(tell)
    try:
        with loop:
            yield BlockingCluster(ready.result(), loop)
    finally:
        if loop.ended.done() and ready.exception() is None:
            loop.ended.result()
