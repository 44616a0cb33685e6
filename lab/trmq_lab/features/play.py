"""One run: start the cluster and tell the stories of one feature or of several."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from types import ModuleType
from typing import Any, TypeVar

import attrs
import trio

import trmq
from trmq.config import BrokerConfig
from trmq.credentials import Credentials
from trmq.grpc.proxy import Proxy
from trmq.host import Address
from trmq.sim.determinism import run_seeded
from trmq.sim.world import SimHost
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers import Header
from trmq.wire.headers.admin import CreateTopic
from trmq_lab.features.stage import Stage
from trmq_lab.group_clients.official import POLL_S, LoneConsumer, keep_sending
from trmq_lab.grpc_client import GrpcClient
from trmq_lab.testbed.cluster import Testbed, running
from trmq_lab.testbed.plan import MODES, Plan
from trmq_lab.testbed.servers import raise_bug
from trmq_lab.testbed.settings import ENDPOINT, GRPC_PORT, NAMES
from trmq_specs import pages
from trmq_specs.clause import Verdict
from trmq_specs.history import Event, History

T = TypeVar("T")
Story = Callable[["Run"], Awaitable[None]]
END_S = 2000.0
QUIET_PAUSE_S = 3.0
GRPC_ROUTE_S = 30.0
GRPC_FOLLOW_S = 2.0
"""A gRPC client stays at the endpoint of a former master for up to this long, so its calls meet the change of the role."""
INSIST_S = 45.0
"""Within this time each broker has registered again, and each client has polled its routes."""


def queue_number(broker_group: str, queue_id: int) -> int:
    """A number for a queue among those of all broker groups. A group's name is a letter."""
    return 100 * (ord(broker_group) - ord("a")) + queue_id


@attrs.frozen
class Feature:
    """The clauses of `page` judge the story. `config` has further keys for the brokers. `without` has kinds of fault to leave out."""

    story: Story
    page: ModuleType | None
    config: Mapping[str, Any] = attrs.Factory(dict)
    without: tuple[str, ...] = ()
    credentials: Credentials | None = None
    """The user of all stories' clients, and of the faults."""
    unused: tuple[str, ...] = ()
    """Clauses of the page about something that the story cannot do."""
    also: tuple[str, ...] = ()
    """Clauses of other pages."""
    judged_by_group: bool = False
    """The clauses judge the events of each broker group apart."""
    modes: tuple[str, ...] = MODES
    groups_min: int = 1
    proxy: bool = False
    """All stories' applications reach the cluster through the proxy."""
    config_alone: Mapping[str, Any] = attrs.Factory(dict)
    """Keys that would break the promises to other stories. They are set only if there are none."""
    excludes: tuple[str, ...] = ()
    """Stories with which it cannot share a cluster."""
    movable: bool = False
    """It needs no certain broker group, so any may be drained."""
    keeps_routes: bool = False
    """Its clients keep a route for 30 s, and rely on it."""
    directs: bool = False
    """The story calls `Run.faults` itself and heals the cluster, in place of `Run.strike`. So it shares a cluster with no other."""

    @property
    def clauses(self) -> tuple[str, ...]:
        own = () if self.page is None else pages.clauses(self.page)
        return (*(clause.id for clause in own if clause.id not in self.unused), *self.also)


class Run:
    """What a story uses. The tasks in `nursery` end with the story. `groups` are the broker groups at its start, and `servers` the first.

    The stories of `others` share the cluster, so each has its own topics, consumer groups and hosts. The faults send to the topic "T".
    """

    def __init__(self, stage: Stage, name: str, others: list[Feature], nursery: trio.Nursery) -> None:
        self.stage = stage
        self.name = name
        self.others = others
        self.nursery = nursery
        self.plan = stage.bed.plan
        self.bed = stage.bed
        self.faults = stage.faults
        self.groups = list(self.bed.groups.values())
        self.servers = self.bed.first
        self.clients = stage.clients[self.servers.name]
        self.rng = self.bed.world.rng(name)
        self.sometimes = self.bed.sometimes
        self.consumers: list[LoneConsumer] = []

    def note(self, event: Event) -> None:
        self.stage.note(self.name, event)

    # --- time

    @property
    def striking(self) -> bool:
        """Set until `strike` returns."""
        return not self.stage.healed.is_set()

    async def strike(self) -> None:
        """The faults begin when all stories have called this. It returns when they are healed, and the cluster is whole."""
        self.stage.preparing.discard(self.name)
        await self.stage.healed.wait()

    async def pace(self, seconds: float) -> None:
        """Wait between two sends. Far from the begin and the end of a fault it waits longer, which keeps a long outage cheap."""
        await trio.sleep(seconds)
        if self.stage.is_quiet():
            with trio.move_on_after(QUIET_PAUSE_S):
                await self.stage.stirred.wait()

    async def until_kept(self, clause: str, ends: Sequence[Event], within: float) -> None:
        """Wait until a liveness clause would hold if the story ended now with these events."""
        with trio.move_on_after(within):
            while Verdict().judge(History((*self.stage.history_of(self.name).events, *ends)), [clause]).violations:  # noqa: ASYNC110
                await trio.sleep(2)

    # --- requests

    async def ask(self, code: int, fields: Header | None, body: bytes = b"", group: str | None = None) -> Command | None:
        """Ask a group's newest master over a bare connection. None if there is no master, or if no answer came within four seconds."""
        servers = self.servers if group is None else self.bed.groups[group]
        await trio.lowlevel.checkpoint()
        masters = servers.masters()
        return await self.clients.ask(masters[0], code, fields, body) if masters else None

    async def insist(self, call: Callable[[], Awaitable[T]]) -> T:
        """Repeat a call that may fail in the first seconds after the faults."""
        deadline = trio.current_time() + INSIST_S
        while trio.current_time() < deadline:
            with suppress(trmq.TrmqError):
                return await call()
            await trio.sleep(1)
        return await call()

    async def create_topic(self, topic: str, queues: int = 1) -> None:
        """In each broker group. Call this before `strike`. Returns when the name server and the slaves know the topic."""
        fields = CreateTopic(topic, "TBW102", queues, queues, 6, "SINGLE_TAG", False)
        for servers in self.groups:
            answer = await self.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, fields, group=servers.name)
            assert answer is not None
            assert answer.code == ResponseCode.SUCCESS, answer.remark
        await trio.sleep(1.0)

    # --- clients

    def host(self, name: str) -> SimHost:
        """A machine for clients. No fault stops it."""
        return self.bed.world.host(name, f"10.0.6.{len(self.bed.world.hosts) + 1}")

    def start_consumer(self, *, poll_s: float, handle_s: float) -> str:
        """A consumer like Java's of the topic "T". Returns the name of its host."""
        self.consumers.append(consumer := LoneConsumer(self.servers, f"push{len(self.consumers)}", poll_s=poll_s, handle_s=handle_s))
        consumer.start()
        return consumer.name

    def start_producer(self, *, pause_s: float, poll_s: float = POLL_S, language: str = "JAVA") -> None:
        self.servers.nursery.start_soon(keep_sending, self.servers, self.clients, pause_s, poll_s, language)

    async def connect(self, name: str = "", **options: Any) -> trmq.Client:
        """An application's client on the host `name`, until the story ends."""
        return await self._connect(self.bed.entrance, self.host(name or self.name), options)

    async def connect_operator(self) -> trmq.Client:
        """A client that never goes through the proxy."""
        return await self._connect(f"{NAMES}:9876", self.host(f"{self.name}-operator"), {})

    async def _connect(self, entrance: str, host: SimHost, options: Mapping[str, Any]) -> trmq.Client:
        async def keep(*, task_status: trio.TaskStatus[trmq.Client]) -> None:
            async with trmq.connect(entrance, host=host, credentials=self.stage.credentials, **options) as client:
                task_status.started(client)
                await trio.sleep_forever()

        client: trmq.Client = await self.nursery.start(keep)
        return client

    async def connect_grpc(self, name: str, topic: str) -> GrpcClient:
        """A gRPC client with a proxy of its own, unless the brokers have endpoints."""

        async def poll_route() -> None:
            """As each official client does. Nothing else tells a proxy of a broker group that was down at its start."""
            while True:
                await trio.sleep(GRPC_ROUTE_S)
                with suppress(trmq.TrmqError):
                    await client.call("QueryRoute", topic=topic)

        async def follow_master() -> None:
            while True:
                await trio.sleep(GRPC_FOLLOW_S)
                client.move_to(self._broker_endpoint())

        address = self._broker_endpoint() if self.plan.own_endpoints else await self._start_grpc_proxy(name)
        client = GrpcClient(self.host(name), address, self.nursery, name)
        self.nursery.start_soon(client.keep_alive)
        self.nursery.start_soon(poll_route)
        if self.plan.own_endpoints:
            self.nursery.start_soon(follow_master)
        return client

    def _broker_endpoint(self) -> Address:
        """That of the first group's master, or else of a slave, which may stand in."""
        nodes = [*self.servers.masters(), *self.servers.serving, *self.servers.brokers]
        return self.bed.ips[nodes[0]], GRPC_PORT

    async def _start_grpc_proxy(self, name: str) -> Address:
        """While faults strike, it is killed now and then."""
        world = self.bed.world
        ip = f"10.0.8.{len(self.bed.world.hosts) + 1}"
        config = BrokerConfig(namesrv_addr=f"{NAMES}:9876", bind_address=ip, **ENDPOINT)

        world.host(f"{name}-proxy", ip)  # this takes the address

        async def keep() -> None:
            while True:
                host = world.host(f"{name}-proxy", ip)
                self.nursery.start_soon(host.run, lambda host: Proxy(host, config, on_bug=raise_bug).run())
                await self.stage.began.wait()
                await trio.sleep(self.rng.uniform(1, 15))
                if not self.striking:
                    return
                host.crash()
                self.sometimes["a proxy was killed"] += 1
                await trio.sleep(self.rng.random())

        self.nursery.start_soon(keep)
        await trio.sleep(0.1)
        return ip, GRPC_PORT


class NeverWhole(AssertionError):
    def __init__(self, bed: Testbed) -> None:
        super().__init__(f"the cluster did not start: {bed.failures[:1]}")
        self.bed = bed


@asynccontextmanager
async def started(features: Mapping[str, Feature], plan: Plan, settings: Mapping[str, Any] | None = None) -> AsyncIterator[Stage]:
    """A whole cluster with the topic "T". The keys that these stories need replace those in `settings`. Its servers crash at the end."""
    config = dict(settings or {})
    for feature in features.values():
        config |= feature.config
        config |= feature.config_alone if len(features) == 1 else {}
    credentials = next((feature.credentials for feature in features.values() if feature.credentials), None)
    async with running(plan, **config) as bed:
        if await bed.whole(plan.patience_s):
            stage = Stage(bed, features, credentials)
            for clients in stage.clients.values():
                await clients.create_topic()
            yield stage
            return
    raise NeverWhole(bed)


@asynccontextmanager
async def staged(features: Mapping[str, Feature], plan: Plan, settings: Mapping[str, Any] | None = None) -> AsyncIterator[Stage]:
    """A cluster on which these stories wait for their faults. The caller strikes, and then calls `Stage.end_faults`."""

    async def tell(name: str) -> None:
        async with trio.open_nursery() as tasks:
            await features[name].story(Run(stage, name, [features[other] for other in features if other != name], tasks))
            tasks.cancel_scope.cancel()
        stage.running.remove(name)

    async with started(features, plan, settings) as stage, trio.open_nursery() as stories:
        for name in features:
            stories.start_soon(tell, name)
        await stage.begin_faults()
        yield stage
        stories.cancel_scope.cancel()


@attrs.frozen
class Played:
    """`failures`: the errors with which servers ended."""

    history: History
    failures: list[str]
    sometimes: Counter[str]


def play(feature: Feature, plan: Plan) -> Played:
    """One story, under the random faults of the plan or under its own."""

    async def main() -> Played:
        if feature.directs:
            try:
                async with started({"story": feature}, plan) as stage:
                    await feature.story(Run(stage, "story", [], stage.bed.nursery))
            except NeverWhole as error:  # P-EL-10 judges a group that never forms
                return Played(error.bed.history(), error.bed.failures, +error.bed.sometimes)
        else:
            async with staged({"story": feature}, plan) as stage:
                await stage.faults.run()
                await stage.end_faults()
        return Played(stage.bed.history(), stage.bed.failures, +stage.bed.sometimes)

    return run_seeded(main, plan.seed, END_S)
