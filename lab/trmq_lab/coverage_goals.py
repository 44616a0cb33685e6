"""Coverage goals: rare situations that a long search must reach, and a counter that finds them in a history.

A search proves nothing about a situation that it never reached. So a search of `ENOUGH` seeds fails if it misses a goal of its level
(`SOMETIMES`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any

from trmq_lab.atlas import FAULTS
from trmq_lab.taps.network_tap import ROGUE_HOST
from trmq_specs.history import (
    LATE,
    AckReceived,
    AnswerReceived,
    BrokerStarted,
    DelayRequested,
    FaultBegan,
    FaultsHealed,
    FinalRead,
    History,
    LogSent,
    MessageDelivered,
    NodeResumed,
    NodeStopped,
    PullAnswered,
    SendAnswered,
    SendAttempted,
    SendBackAnswered,
    SendFinished,
    SendReceived,
    SlaveConnected,
    SlaveDisconnected,
    StepApplied,
    TailTruncated,
)

BACKLOG_S = 0.05
SILENT_S = 20.0


def in_flight(kind: str) -> str:
    return f"{kind} struck while a send was in flight"


BOTH: tuple[str, ...] = (
    "a fault struck while a send was in flight",
    *(in_flight(kind) for kind in FAULTS),
    "a send was answered late",
    "an ack was lost after the write",
    "a message is stored twice",
    "a send's outcome is unknown",
    "a send failed for certain",
    "disk-full refusal",
    "a segment rolled during replication",
    "two connections of one slave",
    "a silent peer was dropped",
    "a fake slave was refused",
    "a slave was promoted",
    "an old master saved its diverged tail",
    "recovery cut a torn record",
    "unsynced bytes were at risk",
    "start refused",
    "a broker stopped because its disk failed",
    "a damaged record was not delivered",
    "a resumed process found a backlog",
)
CORES: tuple[str, ...] = (
    "too few in sync: refused",  # level "shell" uses the default minInSyncReplicas; hand-written scenarios use others
    "a slave had no disk space",
    "a slave was promoted on its open store",
    "a slave's log was found to differ from its master's",  # not visible outside the broker
)
SHELL: tuple[str, ...] = (
    "a send was tried again",
    "stored, but not as safely as was asked",
    "two nodes stopped",
    "a running broker changed its role",
    "a broker stopped during a role change",
    "a message was delivered again",
    "a slave was read from",  # the cores have no consumers
)
FAILOVER_MOMENTS = ("a vote", "a change of epochs", "a truncation", "a recovery", "a new master", "a join", "a change at the controller")
SHELL_MOMENTS = tuple(moment for moment in FAILOVER_MOMENTS if moment != "a join")
ELECTED_SHELL = (*(f"a fault during {moment}" for moment in SHELL_MOMENTS), "two masters at once", "a crash inside a disk call")
ELECTED_CORES: tuple[str, ...] = (
    *(f"a fault during {moment}" for moment in FAILOVER_MOMENTS),
    "two masters at once",
    "records were truncated",
    "a power cut took records",
    "a success code was lost",
    "a send was not committed in time",
    "a master refused a send",
    "a master stepped down",
    "a master died while its set was changing",
    "a proposal got no answer",
    "a new master recognised a retry",
)
SOMETIMES: Mapping[str, tuple[str, ...]] = MappingProxyType(
    {"cores": (*BOTH, *CORES), "shell": (*BOTH, *SHELL), "elected-cores": ELECTED_CORES, "elected-shell": ELECTED_SHELL}
)
"""Level -> the goals of a search of `ENOUGH` seeds with random faults and deployments."""
BY_HAND: tuple[str, ...] = ("killed while it started",)
"""Goals of level "shell" that fewer than one seed in 1,000 reaches. Scenarios in `tests/chaos/scenarios` reach them."""
ENOUGH: Mapping[str, int] = MappingProxyType({"cores": 10_000, "shell": 4_000, "elected-cores": 5_000, "elected-shell": 200})
"""The rarest goals (a saved tail, a refused start) occur in one seed of 1,000 at L2 and one of 400 at L3. The chance to miss one in this
many seeds is below 1 in 20,000."""

OUTAGES: tuple[str, ...] = (
    "unsynced bytes were at risk",
    "a step came just after a table was written",
    "the power of the consumers failed",
    "a slave was promoted",
    "a topic was deleted",
    "a topic was deleted while the slave was down",
    "a clock was wrong for a while",
    "a message was too long",
    "a disk was short of space",
    "a disk was short of inodes",
    "a disk was short of descriptors",
    "a disk was short of memory",
    "a message was delivered again",
    "a message was given back",
    "a delayed message waited while the power failed",
    "a slave copied a log that begins far above 0",
)
"""The goals of an `outages` search with at least `ENOUGH_CUTS` power cuts."""
ENOUGH_CUTS = 200


def never(level: str, came: Mapping[str, int]) -> list[str]:
    """The goals of this level that were not reached."""
    return [name for name in SOMETIMES[level] if not came.get(name)]


class GoalCounter:
    """Counts situations, event by event."""

    def __init__(self) -> None:
        self.found: Counter[str] = Counter()
        self.serving: dict[str, BrokerStarted] = {}
        self.told: set[str] = set()
        self.over: set[str] = set()
        self.full: set[str] = set()
        self.failing: set[str] = set()
        self.step = ""
        self.resumed: dict[str, float] = {}
        self.sessions: dict[int, SlaveConnected] = {}
        self.heard: dict[int, float] = {}
        self.segment: dict[int, int] = {}
        self.lies: set[int] = set()
        self.given: set[tuple[Any, ...]] = set()
        self.fallen: set[str] = set()
        self.waiting: set[str] = set()
        self.handlers: dict[type, Callable[[Any], None]] = {
            StepApplied: self.done,
            BrokerStarted: self.serves,
            NodeStopped: self.gone,
            FaultBegan: self.hindered,
            FaultsHealed: self.eased,
            NodeResumed: self.resumes,
            SendReceived: self.asked,
            SendAnswered: self.answered,
            AnswerReceived: self.hears,
            SendAttempted: self.tried,
            SendFinished: self.outcome,
            SlaveConnected: self.attached,
            AckReceived: self.reported,
            LogSent: self.carried,
            SlaveDisconnected: self.detached,
            TailTruncated: self.cut,
            MessageDelivered: self.gives,
            PullAnswered: self.pulled,
            FinalRead: self.finds,
            DelayRequested: self.delayed,
            SendBackAnswered: self.taken_back,
        }

    # --- nodes

    def done(self, event: StepApplied) -> None:
        self.step = event.what

    def serves(self, event: BrokerStarted) -> None:
        self.serving[event.node] = event

    def gone(self, event: NodeStopped) -> None:
        self.found["a delayed message waited while the power failed"] += event.how == "power" and bool(self.waiting)
        by_itself = event.how == "kill" and self.step != f"kill {event.node}"
        self.found["a broker stopped because its disk failed"] += by_itself and event.node in self.failing
        self.full.discard(event.node)
        self.failing.discard(event.node)
        if self.serving.pop(event.node, None) is not None:
            self.fallen.add(event.node)
            self.found["two nodes stopped"] += len(self.fallen) == 2

    def hindered(self, event: FaultBegan) -> None:
        if event.why == "disk-full":
            self.full.add(event.node)
        elif event.why.endswith("-fails"):
            self.failing.add(event.node)

    def eased(self, event: FaultsHealed) -> None:
        self.full.clear()
        self.failing.clear()

    def resumes(self, event: NodeResumed) -> None:
        self.resumed[event.node] = event.at

    # --- sends

    def asked(self, event: SendReceived) -> None:
        if event.at - self.resumed.get(event.node, -1.0) <= BACKLOG_S:
            del self.resumed[event.node]
            self.found["a resumed process found a backlog"] += 1

    def answered(self, event: SendAnswered) -> None:
        if event.status == "OK" or event.status in LATE:
            self.told.add(event.id)
        elif event.node in self.full:
            self.found["disk-full refusal"] += 1

    def hears(self, event: AnswerReceived) -> None:
        self.found["a send was answered late"] += event.id in self.over

    def tried(self, event: SendAttempted) -> None:
        self.found["a send was tried again"] += event.attempt > 1

    def outcome(self, event: SendFinished) -> None:
        self.over.add(event.id)
        if event.status == "UNKNOWN":
            self.found["a send's outcome is unknown"] += 1
            self.found["an ack was lost after the write"] += event.id in self.told
        elif event.status == "FAILED":
            self.found["a send failed for certain"] += 1
        elif event.status in LATE:
            self.found["stored, but not as safely as was asked"] += 1

    # --- replication

    def attached(self, event: SlaveConnected) -> None:
        self.found["two connections of one slave"] += event.slave != ROGUE_HOST and any(
            (other.master, other.slave) == (event.master, event.slave) for other in self.sessions.values()
        )
        self.sessions[event.session] = event
        self.heard[event.session] = event.at

    def reported(self, event: AckReceived) -> None:
        self.heard[event.session] = event.at
        if event.offset > event.master_end:
            self.lies.add(event.session)

    def carried(self, event: LogSent) -> None:
        about = self.sessions.get(event.session)
        if about is None or not event.size or about.master not in self.serving:
            return
        at = event.offset // self.serving[about.master].segment_size
        self.found["a segment rolled during replication"] += at > self.segment.get(event.session, at)
        self.segment[event.session] = at

    def detached(self, event: SlaveDisconnected) -> None:
        about = self.sessions.pop(event.session, None)
        if about is None or event.by != about.master:
            return
        self.found["a silent peer was dropped"] += event.at - self.heard[event.session] >= SILENT_S
        self.found["a fake slave was refused"] += about.slave == ROGUE_HOST and event.session in self.lies

    def cut(self, event: TailTruncated) -> None:
        self.found["an old master saved its diverged tail"] += event.aside is not None

    # --- reading

    def gives(self, event: MessageDelivered) -> None:
        place = (event.consumer_group, event.group, event.queue, event.queue_offset)
        self.waiting.discard(event.id)
        self.found["a message was delivered again"] += place in self.given
        self.given.add(place)

    def delayed(self, event: DelayRequested) -> None:
        self.waiting.add(event.id)

    def taken_back(self, event: SendBackAnswered) -> None:
        self.found["a message was given back"] += event.good

    def pulled(self, event: PullAnswered) -> None:
        server = self.serving.get(event.node)
        self.found["a slave was read from"] += server is not None and server.broker_id > 0 and bool(event.records)

    def finds(self, event: FinalRead) -> None:
        self.found["a message is stored twice"] += sum(count > 1 for count in Counter(event.ids).values())


def goals_reached(history: History) -> Counter[str]:
    """Situation -> count, for each situation that occurs in the history."""
    count = GoalCounter()
    for event in history.events:
        handler = count.handlers.get(type(event))
        if handler is not None:
            handler(event)
    return +count.found
