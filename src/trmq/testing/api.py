"""The entry points of `trmq.testing`."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager, contextmanager
from typing import Any, Literal

import trio

from trmq.config.shape import ClusterShape, Mode, usual_slaves
from trmq.errors import ConfigError

from .blocking import BlockingCluster, RunningBroker, in_thread
from .loopback import on_loopback
from .nodes import Cluster, Topics

OUTSIDE = "TRMQ_TEST_NAMESRV"
"""The variable that names the name server of a running cluster. With it, `broker` starts nothing."""


@contextmanager
def broker(*, topics: Topics = (), **settings: object) -> Iterator[RunningBroker]:
    """Run a broker and a name server on free loopback ports, for the length of a `with` block. Any kind of program can use them.

    `topics`: names (4 queues each), or a mapping of names to numbers of queues. A first send creates a topic too.
    `settings`: keys of the broker, such as `maxMessageSize` or `max_message_size`.

    If the variable TRMQ_TEST_NAMESRV names a name server, nothing is started and its cluster is used. A test with `settings` is then
    skipped. Raises `ConfigError` for a bad setting, and `BrokerCrashed` at the end if the broker has crashed.

    >>> async def send(namesrv):
    ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
    ...         return await producer.send("orders", b"hello")
    >>> with trmq.testing.broker(topics={"orders": 1}) as running:
    ...     trio.run(send, running.namesrv).status.name
    'SEND_OK'
    """
    if outside := os.environ.get(OUTSIDE):
        if settings:
            from unittest import SkipTest  # pytest knows it too

            raise SkipTest(f"{OUTSIDE} names an outside cluster, and this test needs a broker with its own {', '.join(settings)}")
        running = RunningBroker(outside)
        running.create_topics(topics)
        yield running
    else:
        with in_thread(single(settings), topics) as running:
            yield running


def single(settings: dict[str, Any]) -> ClusterShape:
    """The shape of a cluster with one broker.

    The broker is called "broker-a", not "a". A broker's name is not available as a topic's name, and tests often want the topic "a".
    Its disk is in memory, so it has no flush to wait for.
    """
    return ClusterShape(slaves=0, role="async_master", flush="async", settings={"brokerName": "broker-a", **settings})


def cluster(
    *,
    groups: int = 1,
    slaves: int | None = None,
    standbys: int = 0,
    mode: Mode = "manual",
    role: Literal["sync_master", "async_master"] = "sync_master",
    topics: Topics = (),
    seed: int | None = None,
    **settings: object,
) -> ClusterStarter:
    """A cluster whose nodes a test can kill and restart. The block begins when every group has a master and its slaves are in sync.

    `with` runs it on loopback ports, for any program. `async with` is for Trio: with a `seed`, network and time are simulated.

    `groups`: broker groups, named a, b, c ... `slaves`: of each group; 1, or 2 if the master is elected. `mode`: who chooses the master:
    the test ("manual"), a "controller", or the brokers ("raft"). `role`: of the masters in the manual mode. `topics` and `settings` are
    those of `broker`. `standbys`: further brokers of each group in the mode "raft", for `admin.sites`. Raises `ConfigError`.

    >>> with trmq.testing.cluster(topics=["orders"]) as cluster:
    ...     cluster.kill("a-0")
    ...     cluster.promote("a-1")
    ...     cluster.master()
    'a-1'
    """
    try:
        shape = ClusterShape(
            groups, usual_slaves(mode) if slaves is None else slaves, role, settings=settings, mode=mode, standbys=standbys
        )
    # The message names the options of `trmq dev`. It is reworded for the arguments here: `--slaves 0` becomes `slaves=0`.
    except ConfigError as error:
        raise ConfigError(re.sub(r"--(\w+) ", r"\1=", str(error)).replace("--", "")) from None
    return ClusterStarter(shape, topics, seed)


class ClusterStarter:
    """The result of `cluster`. `with` gives a `BlockingCluster`, and `async with` gives a `Cluster`."""

    _blocking: AbstractContextManager[BlockingCluster]
    _async: AbstractAsyncContextManager[Cluster]

    def __init__(self, shape: ClusterShape, topics: Topics, seed: int | None) -> None:
        self._shape = shape
        self._topics = topics
        self._seed = seed

    def __enter__(self) -> BlockingCluster:
        if self._seed is not None:
            raise ConfigError("a seed simulates the cluster in your Trio loop: use `async with`, or leave the seed out")
        self._blocking = in_thread(self._shape, self._topics)
        return self._blocking.__enter__()

    def __exit__(self, *error: Any) -> bool | None:
        return self._blocking.__exit__(*error)

    async def __aenter__(self) -> Cluster:
        if not trio.lowlevel.in_trio_task():
            raise ConfigError("`async with trmq.testing.cluster()` needs Trio: under asyncio, use a plain `with`")
        if self._seed is None:
            self._async = on_loopback(self._shape, self._topics)
        else:
            from .simulated import in_simulation  # it needs private names of Trio

            self._async = in_simulation(self._shape, self._topics, self._seed)
        return await self._async.__aenter__()

    async def __aexit__(self, *error: Any) -> bool | None:
        return await self._async.__aexit__(*error)
