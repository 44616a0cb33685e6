"""One run: a cluster of real processes under load, a fault in every round, and checks afterwards.

After each fault that ends a process, each acknowledged message must be at its offset in every log that must hold it. At the end,
with everything healed: every slave's log is its master's, the group was given everything, and the client's history obeys the ten rules of
the checker.
"""

from __future__ import annotations

import random
import signal
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import attrs
import trio

import trmq
from interop.jvm import Driver
from interop.stores import Log, check_equal, offset_of
from process.rig.cluster import Cluster
from process.rig.links import BEHIND, Link
from process.rig.nodes import Broker
from process.rig.probes import commit_log_end, slaves_at
from process.rig.rounds import Load, Rounds, Strike
from process.rig.stage import Stage
from process.rounds.draw import PROXIED, Plan, mount, nodes_of, unmount
from process.rounds.load import GROUP, QUEUES, TOPIC, Ack, Clients
from support.waiting import wait_until_async
from trmq.message import MessageQueue
from trmq_lab.scenario import PAIRS
from trmq_specs.checker import CLAUSES
from trmq_specs.history import Event, TopicDrained

PATIENCE = 25.0
"""Seconds until something that must happen counts as a hang."""
STEP_S = 0.05
DISK = 48 << 20
IN_THE_RIG = {"disk": "wipe", "cut": "hold"}
"""The faults that have another name there than in the atlas."""
QUICK: dict[str, Any] = {
    "mappedFileSizeCommitLog": 1 << 20,
    "mappedFileSizeConsumeQueue": 20_000,
    "maxHashSlotNum": 5_000,
    "maxIndexNum": 20_000,
    "slaveTimeout": 1000,
    "haSendHeartbeatInterval": 300,
    "haHousekeepingInterval": 1500,
    "cleanResourceInterval": 100,
    "flushConsumerOffsetInterval": 500,
}
"""Segments roll every second or two; a link that is dead is noticed soon."""


class Violation(Exception):
    """A broken promise, with its description."""


@attrs.define
class Round:
    fault: str
    node: str
    hit: bool = False
    """A send was in flight at the time of the fault."""
    acks: int = 0
    longest_gap_s: float = 0.0
    seconds: float = 0.0


@attrs.define
class RunResult:
    """The result of a run. `wrong` is empty if the run passed."""

    plan: Plan
    rounds: list[Round] = attrs.field(factory=list)
    wrong: list[str] = attrs.field(factory=list)
    statuses: dict[str, int] = attrs.field(factory=dict)
    java_statuses: Counter[str] = attrs.field(factory=Counter)
    """The send statuses of the official client, if it took part."""
    witnesses: dict[str, int] = attrs.field(factory=dict)
    events: int = 0
    acks: int = 0
    lost: int = 0
    given: int = 0
    longest_send_s: float = 0.0
    seconds: float = 0.0


class ProcessRun(Load):
    """Plays one plan. The clients run in Trio, and the rounds in a thread."""

    rules = tuple(CLAUSES)

    def __init__(self, plan: Plan, folder: Path, *, java: bool = False) -> None:
        """`java`: the official client sends as well, to a topic of its own."""
        self.plan, self.folder, self.java = plan, folder, java
        self.official: Driver | None = None
        self.rng = random.Random(f"life/{plan.seed}")
        self.result = RunResult(plan)
        self.paired = plan.mode in PAIRS
        self.synchronous = plan.mode == "sync-pair"
        self.proxied = any(fault in PROXIED for fault, _ in plan.faults)
        self.nodes: dict[str, Broker] = {}
        self.alone: list[tuple[float, float]] = []
        """Intervals without a live slave. A synchronous pair must not give SEND_OK to a message sent and answered inside one."""
        self.java_acks: list[Ack] = []
        self.mounted = ExitStack()

    # --- start and stop

    async def play(self) -> RunResult:
        begin = trio.current_time()
        self.group = Cluster(
            "trmq",
            self.folder,
            groups=0,
            flushDiskType=f"{self.plan.flush.upper()}_FLUSH",
            **QUICK,
            **({"bindAddress": BEHIND} if self.proxied else {}),
        )
        try:
            async with trio.open_nursery() as nursery:
                await self._begin(nursery)
                try:
                    await self._rounds()
                finally:
                    nursery.cancel_scope.cancel()
        except* (Violation, trmq.TrmqError, AssertionError, RuntimeError, OSError, trio.TooSlowError) as group:
            self.result.wrong += [f"{type(error).__name__}: {error}" for error in leaves(group)]
        finally:
            with trio.CancelScope(shield=True):
                if self.official is not None:
                    await in_thread(self.official.close)
                await in_thread(self.group.stop)
            self.mounted.close()
        for broker in self.nodes.values():
            if broker.folder.exists() and "Traceback" in broker.output():
                self.result.wrong.append(f"{broker.folder.name}: {broker.output()[-2000:]}")
        self.result.seconds = trio.current_time() - begin
        return self.result

    async def _begin(self, nursery: trio.Nursery) -> None:
        for name in nodes_of(self.plan.mode):
            role = "SLAVE" if name[1] == "1" else "SYNC_MASTER" if self.synchronous else "ASYNC_MASTER"
            more: dict[str, Any] = {}
            if ("disk-full", name) in self.plan.faults:
                disk = self.folder / f"disk-{name}"
                if not mount(disk, DISK):
                    raise Violation("no file system can be mounted: draw the plan without disk-full")
                self.mounted.callback(unmount, disk)
                more = {"store": disk / "store", "diskSpaceWarningLevelRatio": self.rng.choice((90, 100))}
            self.nodes[name] = self.group.add(name, brokerName=f"broker-{name[0]}", brokerRole=role, brokerId=int(name[1]), **more)
        self.group.choose_ports()
        self.stage = Stage(self.group, rng=self.rng, now=trio.lowlevel.current_clock().current_time)
        self.rounds = Rounds(self.stage, self)
        for broker in self.nodes.values():
            if self.proxied:
                self.stage.links[broker] = {"client": Link(broker.port, self.rng), "ha": Link(broker.port + 1, self.rng)}
                for link in self.stage.links[broker].values():
                    await nursery.start(link.run)
        await in_thread(self.group.start_name_servers)
        for broker in self.nodes.values():
            await in_thread(partial(self.stage.start, broker))

    async def _rounds(self) -> None:
        async with trmq.connect(self.group.name_server) as client:
            self.load = load = Clients(client, self.rng)
            await client.admin.create_topic(TOPIC, queues=QUEUES)
            if self.java:
                await in_thread(self._begin_java)
            async with (
                client.producer(group="p", retries=0, timeout=3.0) as producer,
                client.consumer(TOPIC, group=GROUP, from_where=trmq.FromWhere.FIRST) as consumer,
                trio.open_nursery() as nursery,
            ):
                nursery.start_soon(load.consume, consumer)
                senders = await nursery.start(self._senders, producer)
                try:
                    plan = [(IN_THE_RIG.get(fault, fault), self.nodes[node]) for fault, node in self.plan.faults]
                    await trio.to_thread.run_sync(self.rounds.play, plan)
                    senders.cancel()
                    if self.official is not None:
                        self._heard_by_java((await in_thread(partial(self.official, do="load_stop")))["answers"])
                    await self._settle()
                    await load.read_everything()
                    load.events.append(TopicDrained(GROUP, TOPIC, trio.current_time()))
                finally:
                    self._account()
                    nursery.cancel_scope.cancel()
        await self._end()

    async def _senders(self, producer: trmq.Producer, *, task_status: trio.TaskStatus[trio.CancelScope]) -> None:
        queues = [MessageQueue(TOPIC, group, queue) for queue in range(QUEUES) for group in sorted(self.groups)]
        await producer.queues(TOPIC)
        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:
                for number in range(4):
                    nursery.start_soon(self.load.send_always, producer, queues[number:] + queues[:number])
                task_status.started(scope)

    def _begin_java(self) -> None:
        driver = self.official = Driver(self.group.name_server, self.folder / "java")
        driver(do="create_topic", topic="J", queues=QUEUES)
        driver(do="load", topic="J", prefix="j", producer="official", threads=2, timeout=3000, pause_us=3000)

    def _heard_by_java(self, answers: list[dict[str, Any]]) -> None:
        self.result.java_statuses.update(answer["status"] for answer in answers)
        self.java_acks += [
            Ack(a["id"], a["broker"], a["queue"], a["offset"], offset_of(a["offset_id"]), 0.0, 0.0)
            for a in answers
            if a["status"] == "SEND_OK"
        ]

    # --- a round

    def before(self, strike: Strike) -> None:
        trio.from_thread.run(self._before, Round(*self.plan.faults[strike.number - 1]))

    def during(self, strike: Strike, state: str) -> None:
        trio.from_thread.run({"down": self._stopped, "paused": self._paused, "full": self._full}[state], strike.victim.name)

    def after(self, strike: Strike) -> None:
        trio.from_thread.run(self._after, self.result.rounds[-1])

    def events(self) -> Iterable[Event]:
        return self.load.events

    async def _before(self, one: Round) -> None:
        self.result.rounds.append(one)
        self._round_began, self._acks_before = trio.current_time(), len(self.load.acks)
        await self._acked_again(f"before {one.fault} {one.node}")
        await let_run(self.rng.uniform(0.1, 0.4))
        with trio.move_on_after(1):
            while not self.load.in_flight:
                await trio.lowlevel.checkpoint()
        one.hit = self.load.in_flight > 0

    async def _after(self, one: Round) -> None:
        load, fault, node = self.load, one.fault, one.node
        begin, before = self._round_began, self._acks_before
        if self.paired:
            await self._until(lambda: slaves_at(self.nodes["a0"].port), f"the slave is connected after {fault} {node}")
        await self._acked_again(f"after {fault} {node}")
        own = [ack.ended for ack in load.acks[before:] if ack.broker == f"broker-{node[0]}"]
        one.acks = len(load.acks) - before
        one.longest_gap_s = max(b - a for a, b in pairwise([begin, *own, trio.current_time()]))
        one.seconds = trio.current_time() - begin

    @property
    def groups(self) -> set[str]:
        return {f"broker-{name[0]}" for name in self.nodes}

    # --- waiting and checking

    async def _until(self, so: Callable[[], Any], what: str) -> None:
        """Wait until `so` is true. It runs in a thread, so it may query a process."""
        await wait_until_async(partial(in_thread, so), what, PATIENCE, despite=(OSError, AssertionError))

    async def _acked_again(self, when: str) -> None:
        """Wait until every broker group has acknowledged a message that was sent after this call."""
        begin, groups = trio.current_time(), self.groups
        what = f"each group answers SEND_OK {when}; so far {dict(self.load.statuses)}"
        await wait_until_async(lambda: groups <= {ack.broker for ack in self.load.acks[-2000:] if ack.began >= begin}, what, PATIENCE)

    async def _holds(self, name: str, acks: list[Ack]) -> None:
        """Check that each of these messages is at its offset in this node's log."""
        found = (await in_thread(lambda: Log(self.nodes[name].store))).by_offset()
        for ack in acks:
            record = found.get(ack.place)
            if record is None or (record.unique_key, record.queue, record.queue_offset) != (ack.id, ack.queue, ack.offset):
                self.result.lost += 1
                self.result.wrong.append(f"{ack} is not at its place in the log of {name}, there is {record}")

    def _acks_of(self, name: str) -> list[Ack]:
        return [ack for ack in (*self.load.acks, *self.java_acks) if ack.broker == f"broker-{name[0]}"]

    # --- during a fault

    async def _stopped(self, name: str) -> None:
        """Check the log of a dead node and, in a synchronous pair, that of its slave."""
        begin = trio.current_time()
        if self.official is not None:
            self._heard_by_java(await in_thread(partial(self.official, do="answers")))
        acks = self._acks_of(name)
        await trio.sleep(self.rng.uniform(0.0, 0.4))
        if name[1] == "1":
            if self.synchronous:
                self.alone.append((begin, trio.current_time()))
        else:
            await self._holds(name, acks)
            if self.synchronous:
                await self._holds("a1", acks)

    async def _paused(self, name: str) -> None:
        begin = trio.current_time()
        await let_run(self.rng.choice((0.3, 0.8, 1.5, 1.5, 3.5)))
        if name[1] == "1" and self.synchronous:
            self.alone.append((begin, trio.current_time()))

    async def _full(self, name: str) -> None:
        load = self.load
        before = load.statuses.total() - load.statuses["OK"]
        load.large = True
        try:
            if name[1] == "0" or self.synchronous:
                await self._until(lambda: load.statuses.total() - load.statuses["OK"] > before + 3, f"sends are refused: {name} is full")
            await trio.sleep(self.rng.uniform(0.1, 0.6))
        finally:
            load.large = False

    # --- the end

    async def _settle(self) -> None:
        """Wait until the slave has its master's log and the group has received every acknowledged message."""
        load = self.load
        if self.paired:
            await self._until(
                lambda: commit_log_end(self.nodes["a0"].port) == commit_log_end(self.nodes["a1"].port), "the slave has caught up"
            )
        wanted = {ack.id for ack in load.acks}
        await self._until(lambda: wanted <= load.given, "the group is given every message that was answered SEND_OK")
        await trio.sleep(0.3)  # also wait for messages that were stored without an answer

    def _account(self) -> None:
        load, result = self.load, self.result
        result.statuses, result.acks, result.given = dict(sorted(load.statuses.items())), len(load.acks), len(load.given)
        result.longest_send_s, result.events = load.longest_send, len(load.events) + len(self.stage.events)
        result.wrong += load.wrong
        if self.synchronous:
            for ack in load.acks:
                if any(begin <= ack.began and ack.ended <= end for begin, end in self.alone):
                    result.wrong.append(f"{ack} was answered SEND_OK while no slave was alive")

    async def _end(self) -> None:
        report = self.rounds.judge(self)
        self.result.wrong += [f"{violation.clause}: {violation.witness}" for violation in report.violations]
        self.result.witnesses = dict(sorted(report.witnesses.items()))
        for name in sorted(self.nodes, reverse=True):
            code = await in_thread(self.nodes[name].stop)
            if code not in (0, -signal.SIGTERM):
                self.result.wrong.append(f"{name} ended with exit code {code}: {self.nodes[name].output()[-1000:]}")
            await self._holds(name, self._acks_of(name))
        if self.paired:
            await in_thread(partial(check_equal, self.nodes["a0"].store, self.nodes["a1"].store))


def leaves(group: BaseExceptionGroup[BaseException]) -> list[BaseException]:
    return [leaf for error in group.exceptions for leaf in (leaves(error) if isinstance(error, BaseExceptionGroup) else [error])]


async def let_run(seconds: float) -> None:
    """Let the load run. A stall of this process stops the load too, so it must not use up the time."""
    for _ in range(round(seconds / STEP_S)):
        await trio.sleep(STEP_S)


async def in_thread(work: Callable[[], Any]) -> Any:
    return await trio.to_thread.run_sync(work, abandon_on_cancel=True)
