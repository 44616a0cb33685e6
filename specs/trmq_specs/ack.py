"""# Acknowledgements: the meaning of SEND_OK with slaves

This page is about broker groups without elections. By default, a SYNC_MASTER answers a send with SEND_OK only after the master and one
slave have written the message. An ASYNC_MASTER waits only for its own copy (ref:articles#replication, #deployment-modes). A SYNC_MASTER's
setting `inSyncReplicas` says how many *copies* a record (a message in the commit log) needs: that many brokers, the master included, must
have written the record. A slave counts once, however many connections it has. Only the bytes that the slave has really written count. If a
broker uses SYNC_FLUSH, only its bytes that would survive a power loss count.

If a master's answer to a send is lost, the producer may send the message to another master. The message is then stored twice (see the page
`duplicates`).

If a SYNC_MASTER needs a slave's copy and no slave is connected, the master stores the record as its flush mode requires, and answers
SLAVE_NOT_AVAILABLE. If the slaves are too slow, the master answers FLUSH_SLAVE_TIMEOUT. If fewer than `minInSyncReplicas` brokers are in
sync, the master refuses the message instead, before it stores anything.

The clauses of this page are also based on `CommitLog#calcNeedAckNums` and `GroupTransferService` in the source code of Apache RocketMQ
5.4.0.

**Not promised**:

- If the answer to a send is not SEND_OK, the message may or may not be stored. Only a refusal is definite: a refused message is not stored.
- While the operating system blocks a master's write to the disk, the master may answer sends late.
- If a message has many or long message keys, the master may answer its send late while the master's key index lags behind the commit log.
- While one of the registered slaves has not identified itself to the master (Apache's slaves never do), the master may fail to detect a
  false slave. A false slave is a peer that speaks only Apache's replication protocol, and reports valid offsets but writes nothing.
- If the master's own copy is enough for a send (`inSyncReplicas=1`, `WAIT=false`, ASYNC_MASTER), SEND_OK promises nothing about the slaves.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from math import inf

from .clause import PAIRS, SYNC_PAIR, Witnesses, clause, reachable
from .history import (
    LATE,
    NOT_ENOUGH,
    AckReceived,
    BrokerStarted,
    Event,
    FaultBegan,
    FaultEnded,
    FaultsHealed,
    FinalRead,
    History,
    LogCorrupted,
    LogEndSeen,
    LogSnapshot,
    NodePaused,
    NodeResumed,
    NodeStopped,
    PullAnswered,
    ReplicasIdle,
    SendAbandoned,
    SendAnswered,
    SendFinished,
    SendReceived,
    SlaveConnected,
    SlaveDisconnected,
)
from .history.event import FeatureEvent
from .history.event import event as history_event
from .history.faults import CORRUPTED, Faults

BOTH_WROTE = "ref:articles#replication"
NEED = "org.apache.rocketmq.store.CommitLog#calcNeedAckNums"
TRANSFER = "org.apache.rocketmq.store.ha.GroupTransferService"
SLACK_S = 0.25
"""The time that a master may take to answer "at once", or to notice a closed connection."""
FIRST_HOLD_S = 1.5
HELD_S = 10.0
"""With a slow disk, the operating system may block a write and the previous write for this long."""
RECOVERS_S = 200.0
"""The time limit of P-ACK-12. Recovery mostly takes a few seconds.

A master waits longest if the name servers still list an interim master that lost power (P-RT-8).
"""
SPARES_S = 60.0
"""The time limit of P-ACK-17. A master counts a silent slave as in sync until it disconnects it, after haHousekeepingInterval."""

ROUNDING_S = 1e-6
TIMEOUTS = ("FLUSH_SLAVE_TIMEOUT", "FLUSH_DISK_TIMEOUT")
TOLD_INSTEAD = {
    "retry copy": dict.fromkeys(TIMEOUTS, "SYSTEM_ERROR"),
    "ack": dict.fromkeys(TIMEOUTS, "SYSTEM_ERROR") | {"SLAVE_NOT_AVAILABLE": "OK"},
}
"""The kinds of write whose client does not read a send's status, with the answers that they get in its place."""


@history_event
class QuorumSet(FeatureEvent):
    """A master's `inSyncReplicas` (0: all) and `enableAutoInSyncReplicas`, and its slaves that the name servers know."""

    node: str
    copies: int
    lowers: bool
    registered: frozenset[str]


@history_event
class WriteRead(FeatureEvent):
    """A master stored a request up to `end`, or refused it (`end` is 0). `kind` is send, one-way, or one of `TOLD_INSTEAD`.

    Requests that were read together are a batch. The log ended at `log_end` before the batch, and at `batch_end` after it.
    """

    id: str
    node: str
    kind: str
    wait: bool
    log_end: int
    end: int
    batch_end: int
    at: float = 0.0


@history_event
class WriteAnswered(FeatureEvent):
    """The answer to a `WriteRead` left the master."""

    id: str
    status: str
    at: float = 0.0


@history_event
class ReadLimitSeen(FeatureEvent):
    """The reports of a master's slaves allow its consumers to read up to the log offset `limit`."""

    node: str
    limit: int
    log_end: int
    at: float = 0.0


@history_event
class WaitSeen(FeatureEvent):
    """A master said whether a request that ends at or below `end` still waits for its answer."""

    end: int
    waits: bool


@history_event
class ServedWithoutSlave(FeatureEvent):
    """One slave of a healthy broker group got a lasting `fault`, and the master did not need that slave for its copies.

    After `seconds`, several sends had got SEND_OK, and a consumer had got their messages.
    """

    slave: str
    fault: str
    seconds: float


class Reports:
    """Model: the log offsets that slaves have reported to their master. A record counts as stored by the master, and by each slave that has
    reported at least the record's end. A slave counts once, however many connections it has. A master forgets all reports when it starts or
    stops."""

    def __init__(self) -> None:
        self.furthest: dict[tuple[str, str], int] = {}  # (master, slave) → the highest valid report
        self.latest: dict[tuple[str, str], int] = {}  # (master, slave) → the last valid report

    def told(self, master: str, slave: str, offset: int) -> None:
        """Record a valid report of this slave."""
        self.furthest[master, slave] = max(offset, self.furthest.get((master, slave), -1))
        self.latest[master, slave] = offset

    def forgotten_by(self, master: str) -> None:
        """Forget all reports to this master, so that neither `holders` nor `in_sync` counts them."""
        self.furthest = {pair: offset for pair, offset in self.furthest.items() if pair[0] != master}
        self.latest = {pair: offset for pair, offset in self.latest.items() if pair[0] != master}

    def holders(self, master: str, end: int) -> int:
        """How many brokers have the log up to `end`, the master included."""
        return 1 + sum(offset >= end for (to, _), offset in self.furthest.items() if to == master)

    def in_sync(self, master: str, slaves: Iterable[str], end: int, gap: int) -> int:
        """Counts the master, and the given slaves that are less than `gap` bytes behind `end`. One without a report never counts."""
        return 1 + sum(end - self.latest.get((master, slave), -gap) < gap for slave in slaves)


class ReplicaState:
    """The observed state of replication: brokers, connections, and each slave's reports and log end."""

    EVENTS = frozenset(
        {BrokerStarted, NodeStopped, NodePaused, NodeResumed, SendReceived, SlaveConnected, SlaveDisconnected, AckReceived, LogEndSeen}
    )
    """The events that `step` reads."""

    def __init__(self) -> None:
        self.serving: dict[str, BrokerStarted] = {}  # each node's latest start
        self.sessions: dict[int, SlaveConnected] = {}  # all connections, also the closed ones
        self.open: dict[int, None] = {}  # the open sessions, as an ordered set
        self.left: dict[int, float] = {}  # closed session → since when its master can know that
        self.stopped: dict[str, float] = {}  # node → the beginning of its last pause
        self.spoke: dict[int, int] = {}  # session → its last valid report
        self.reports = Reports()
        self.need: dict[tuple[str, str], int] = {}  # (message, master) → required copies, fixed when the master reads the send
        self.wrote: dict[str, tuple[int, int]] = {}  # node → the highest (end, durable end) seen of the current master's log

    def step(self, event: Event) -> None:
        match event:
            case BrokerStarted(node=node):
                self.serving[node] = event
                self.reports.forgotten_by(node)
                self.open = {number: None for number in self.open if self.sessions[number].master != node}
                # A new master may have a shorter log, and use the same offsets for other records.
                if event.broker_id == 0:
                    self.wrote = {name: seen for name, seen in self.wrote.items() if self.group(name) != event.group}
            case NodeStopped(node=node):
                self.reports.forgotten_by(node)
            case SendReceived(id=id, node=node) if node in self.serving:
                # A `need` of 0 means all connected slaves that have reported, and at least one.
                self.need[id, node] = self.serving[node].need or max(2, 1 + len(self.attached(node, heard=True)))
            case SlaveConnected(session=session):
                self.sessions[session] = event
                self.open[session] = None
            case SlaveDisconnected(session=session):
                self.open.pop(session, None)
                self.left[session] = event.at
            case NodePaused(node=node):
                self.stopped[node] = event.at
            case NodeResumed(node=node):  # only now does the master notice closed connections
                missed = [number for number, at in self.left.items() if self.sessions[number].master == node]
                self.left |= {number: event.at for number in missed if self.left[number] >= self.stopped.get(node, event.at)}
            case AckReceived(session=session, offset=offset) if session in self.sessions:
                # A report that falls, or lies beyond the master's log, is invalid and does not count (P-HA-4).
                if self.spoke.get(session, 0) <= offset <= event.master_end:
                    self.spoke[session] = offset
                    self.reports.told(self.sessions[session].master, self.sessions[session].slave, offset)
            case LogEndSeen(node=node):
                end, durable = self.wrote.get(node, (0, 0))
                self.wrote[node] = (max(end, event.end), max(durable, event.durable))

    def group(self, node: str) -> str:
        """The node's broker group, or "" if the node has never started as a broker."""
        return self.serving[node].group if node in self.serving else ""

    def attached(self, master: str, *, heard: bool = False, now: float | None = None) -> set[str]:
        """The connected slaves. `heard`: only those that have reported. `now`: also those whose disconnect may be unnoticed yet."""
        links = [number for number in self.open if not heard or number in self.spoke]
        if now is not None:
            links += [number for number, at in self.left.items() if now - at <= SLACK_S]
        return {self.sessions[number].slave for number in links if self.sessions[number].master == master}

    def in_sync(self, master: str, end: int, gap: int, now: float) -> int:
        """How many brokers are less than `gap` bytes behind `end`. The master counts, and so does a slave that has only just left."""
        return self.reports.in_sync(master, self.attached(master, now=now), end, gap)

    def connected_reports(self, master: str) -> dict[str, int]:
        """The furthest report of each slave on its open connections."""
        links = sorted((self.spoke[number], number) for number in self.open if number in self.spoke)
        return {self.sessions[number].slave: offset for offset, number in links if self.sessions[number].master == master}

    def reports_in_sync(self, master: str, log_end: int) -> list[int]:
        """The reports of the connected slaves that are less than the master's `gap` behind `log_end`."""
        return [offset for offset in self.connected_reports(master).values() if log_end - offset < self.serving[master].gap]

    def copies_needed(self, rules: QuorumSet, log_end: int) -> tuple[int, frozenset[str]]:
        """How many members must have the next record, and the slaves that must be among them."""
        master = self.serving[rules.node]
        present = self.attached(rules.node)
        if master.role != "SYNC_MASTER":
            return 1, frozenset()
        everyone = rules.registered | present
        wanted = rules.copies or max(2, 1 + len(everyone))
        need = max(min(wanted, 1 + len(self.reports_in_sync(rules.node, log_end))), master.min_in_sync) if rules.lowers else wanted
        # Particular slaves are required only if the master waits for all, and each of them is connected and has identified itself.
        all_identified = everyone == present and not any(self.serving[slave].plain for slave in present)
        return need, everyone if not rules.copies and need == wanted and all_identified else frozenset()


@dataclass
class Write:
    """Model: one request that stores records (such as a send), how many brokers must have these records, and which answer the master may
    give to the client, given the brokers that have the records so far."""

    read: WriteRead
    master: BrokerStarted
    need: int
    named: frozenset[str]  # the slaves that must have it; if empty, any slaves count
    alone: bool  # it needed a slave, and none had reported
    is_refused: bool  # too few replicas were in sync
    held: int = 0  # enough slaves had reported this offset while they were connected together
    flushed: float = inf  # the durable end of the master's log; infinite if the request waits for no flush
    complete_at: float = inf  # from then on its whole batch had all copies
    answers: list[tuple[WriteAnswered, bool]] = field(default_factory=list)  # each answer, and whether it was justified

    def look(self, reports: dict[str, int], flushed: int, now: float) -> None:
        """Note how far the request is replicated and flushed, given the connected slaves' reports and the master's durable end."""
        offsets = sorted((offset for slave, offset in reports.items() if slave in self.named or not self.named), reverse=True)
        if self.need == 1 or self.alone:
            self.held = self.read.batch_end
        elif len(offsets) >= self.need - 1:
            self.held = max(self.held, offsets[self.need - 2])
        if self.master.sync_flush and self.read.wait:
            self.flushed = flushed
        if self.is_refused or min(self.held, self.flushed) >= self.read.batch_end:
            self.complete_at = min(self.complete_at, now)

    def justifies(self, answer: WriteAnswered) -> bool:
        """Whether the answer has the status that fits the present copies. A timeout must also not come before its time."""
        if self.is_refused:
            status = NOT_ENOUGH
            earliest_s = 0.0
        elif self.held < self.read.end:
            status = "FLUSH_SLAVE_TIMEOUT"
            earliest_s = min(self.master.slave_timeout_s, self.master.flush_timeout_s)
        elif self.flushed < self.read.end:
            status = "FLUSH_DISK_TIMEOUT"
            earliest_s = self.master.flush_timeout_s
        else:
            status = "SLAVE_NOT_AVAILABLE" if self.alone else "OK"
            earliest_s = 0.0
        told = TOLD_INSTEAD.get(self.read.kind, {}).get(status, status)
        return answer.status == told and answer.at - self.read.at >= earliest_s - ROUNDING_S


def begin_write(read: WriteRead, rules: QuorumSet, board: ReplicaState) -> Write:
    """Create the model of a request that a master has just read. The copies that it needs are fixed at this moment."""
    master = board.serving[read.node]
    need, named = board.copies_needed(rules, read.log_end) if read.wait else (1, frozenset[str]())
    too_few = master.role == "SYNC_MASTER" and 1 + len(board.reports_in_sync(read.node, read.log_end)) < master.min_in_sync
    return Write(read, master, need, named, need > 1 and not board.connected_reports(read.node), read.wait and too_few)


def writes(history: History) -> list[Write]:
    """Each request, with its answers and whether they were justified."""
    rules = {one.node: one for one in history.all(QuorumSet)}
    board = ReplicaState()
    found = dict[str, Write]()
    incomplete = list[Write]()
    for one in history.events if rules else ():
        if type(one) in board.EVENTS:
            board.step(one)
        elif isinstance(one, WriteRead):
            found[one.id] = begin_write(one, rules[one.node], board)
            incomplete.append(found[one.id])
        elif isinstance(one, WriteAnswered):
            found[one.id].answers.append((one, found[one.id].justifies(one)))
        if isinstance(one, WriteRead | AckReceived | LogEndSeen):
            # A new request changes nothing for the earlier ones. A report or a flush may complete any of them.
            for write in incomplete[-1:] if isinstance(one, WriteRead) else incomplete:
                write.look(board.connected_reports(write.read.node), board.wrote.get(write.read.node, (0, 0))[1], one.at)
            incomplete = [write for write in incomplete if write.complete_at == inf]
    return list(found.values())


def watched(history: History, applies: Callable[[BrokerStarted], bool] | None = None) -> Iterator[tuple[Event, ReplicaState]]:
    """Each event, with the state just before it. To save time it yields nothing if the clause `applies` to no broker of the history."""
    if applies is None or any(map(applies, history.all(BrokerStarted))):
        board = ReplicaState()
        for event in history.events:
            yield event, board
            if type(event) in board.EVENTS:  # much cheaper than a `match` that fails
                board.step(event)


def waited_for(event: SendAnswered, board: ReplicaState, unwaited: set[tuple[str, str]]) -> bool:
    """Whether this is a SEND_OK for which the master had to wait for a slave."""
    if event.status != "OK" or event.node not in board.serving:
        return False
    server = board.serving[event.node]
    return server.role == "SYNC_MASTER" and server.need != 1 and (event.id, event.node) not in unwaited


def waiting(history: History, minimum: int = 0) -> Iterator[tuple[SendAnswered, ReplicaState]]:
    """Yields each SEND_OK for which a SYNC_MASTER had to wait for a slave, with the state just before it.

    To save time it yields nothing if no SYNC_MASTER of the history has a minInSyncReplicas of at least `minimum`.
    """
    unwaited: set[tuple[str, str]] = set()
    for event, board in watched(history, lambda broker: broker.role == "SYNC_MASTER" and broker.min_in_sync >= minimum):
        if isinstance(event, SendReceived) and not event.wait:
            unwaited.add((event.id, event.node))
        elif isinstance(event, SendAnswered) and waited_for(event, board, unwaited):
            yield event, board


def is_in_time(ask: SendReceived, answer: SendAnswered, limit_s: float, faults: Faults) -> bool:
    """Whether the answer came within `limit_s`.

    While the operating system blocks a write, the producer waits equally long. So a slow disk adds `HELD_S` to the limit.
    """
    took_s = answer.at - ask.at
    return took_s <= limit_s or (took_s <= limit_s + HELD_S and faults.had(ask.node, {"slow-disk"}, ask.at, answer.at, after_s=HELD_S))


@clause(
    "P-ACK-1",
    "If a SYNC_MASTER needs k copies of a record, it answers SEND_OK only after k-1 different slaves have reported that they have the log "
    "at least up to the record's end. The master's own copy is one of the k copies. The setting inSyncReplicas gives the number k, and "
    "enableAutoInSyncReplicas can lower it. Exception: the promise does not apply to a message with the property WAIT=false, with which "
    "the producer asks the master not to wait.",
    source=BOTH_WROTE,
    mutants=("ack_before_report", "two_connections_count_twice", "believes_any_report", "a_retry_is_answered_at_once"),
    upstream="holds with inSyncReplicas=2; with the default of 1, the master waits for no slave; one slave on two connections counts twice",
    modes=SYNC_PAIR,
)
def reported_before_ok(history: History) -> Witnesses:
    for told, board in waiting(history):
        yield told, board.reports.holders(told.node, told.end) >= board.need.get((told.id, told.node), 2)


@reachable(
    "P-ACK-2",
    "If a master's settings require only one copy of a record (its own), the master can answer SEND_OK although no slave has the record.",
    source=NEED,
    modes=PAIRS,
)
def ok_without_slaves(history: History) -> Iterator[object]:
    has_slave = any(broker.role == "SLAVE" for broker in history.all(BrokerStarted))
    for event, board in watched(history, lambda broker: has_slave and broker.role != "SLAVE" and broker.need == 1):
        if isinstance(event, SendAnswered) and event.status == "OK" and event.node in board.serving and board.serving[event.node].need == 1:
            group = board.serving[event.node].group
            slaves = [s.node for s in board.serving.values() if s.group == group and s.role == "SLAVE"]
            if slaves and all(board.wrote.get(node, (0, 0))[0] < event.end for node in slaves):
                yield event


@clause(
    "P-ACK-3",
    "If a message has the property WAIT=false, the master answers within 0.25 s, without waiting for the flush to disk or for a slave. "
    "The answer never reports a timeout of the flush or of a slave. Exception: while the master's disk is slow, and for 10 s after that, "
    "the answer to a send with WAIT=false may take 10 s longer than the usual 0.25 s. Exception: if the master's process is paused during "
    "a send, the answer to that send has no time limit. Exception: the master ignores WAIT=false in the copy of a failed message that a "
    "consumer sends to its retry topic, because the consumer then commits its offset beyond the original message. Exception: the master "
    "ignores WAIT=false in a batch that comes through Apache's proxy.",
    source="org.apache.rocketmq.store.CommitLog#needHandleHA",
    mutants=("unwaited_waits",),
)
def unwaited_is_answered_at_once(history: History) -> Witnesses:
    asked: dict[tuple[str, str], SendReceived] = {}
    faults = Faults.of(history)
    for event in history.of(SendReceived, SendAnswered, NodePaused):
        if isinstance(event, SendReceived):
            asked[event.id, event.node] = event
        elif isinstance(event, SendAnswered):
            ask = asked.pop((event.id, event.node), None)
            if ask is not None and not ask.wait:
                yield event, event.status not in LATE and is_in_time(ask, event, SLACK_S, faults)
        elif isinstance(event, NodePaused):
            asked = {key: ask for key, ask in asked.items() if ask.node != event.node}


@clause(
    "P-ACK-4",
    "If the slaves do not acknowledge a record, the master still answers the send exactly once, within slaveTimeout or syncFlushTimeout, "
    "whichever is longer, plus 0.25 s. The record stays in the master's commit log until the record expires, the master's machine fails, "
    "the log is corrupted, or the master becomes a slave. Exception: no answer is required if the producer's connection ends or the "
    "master stops before the answer. Exception: while the master's disk is slow, and for 10 s after that, the answer to a send may come "
    "up to 10 s after its usual time limit (slaveTimeout or syncFlushTimeout, plus 0.25 s). Exception: if the master's process is paused "
    "during a request, the answer to that request has no time limit.",
    source=TRANSFER,
    kind="eventually",
    mutants=("slave_timeout_forgotten", "late_record_dropped"),
    upstream="earlier waiting requests delay the answer",
    modes=SYNC_PAIR,
    faults=("pause", "cut", "link"),
)
def everyone_is_answered(history: History) -> Witnesses:
    end = history.last_time(SendReceived, SendAnswered, NodeStopped, FinalRead, LogSnapshot)
    # Three things are checked: each send is answered in time, none twice, and a record with a `LATE` answer stays in its master's log.
    # `LATE` is FLUSH_DISK_TIMEOUT, FLUSH_SLAVE_TIMEOUT or SLAVE_NOT_AVAILABLE.
    open_asks: dict[tuple[str, str], tuple[SendReceived, float]] = {}  # (message, master) → the send, and its limit in seconds
    unanswered: Counter[tuple[str, str]] = Counter()  # (message, master) → its attempts, less its answers
    late: dict[str, list[SendAnswered]] = {}  # master → its `LATE` answers, whose records it must still have
    faults = Faults.of(history)
    serving: dict[str, BrokerStarted] = {}
    for event in history.of(SendReceived, SendAnswered, SendAbandoned, NodePaused, LogCorrupted, BrokerStarted, NodeStopped, LogSnapshot):
        if isinstance(event, BrokerStarted):
            serving[event.node] = event
        if isinstance(event, SendReceived):
            unanswered[event.id, event.node] += 1
        elif isinstance(event, SendAnswered) and (event.id, event.node) in unanswered:
            unanswered[event.id, event.node] -= 1
            if unanswered[event.id, event.node] < 0:
                yield ("a second answer", event), False
        if isinstance(event, SendReceived) and event.node in serving:
            server = serving[event.node]
            open_asks[event.id, event.node] = (event, max(server.slave_timeout_s, server.flush_timeout_s) + SLACK_S)
        elif isinstance(event, SendAnswered):
            found = open_asks.pop((event.id, event.node), None)
            if found is not None:
                yield event, is_in_time(found[0], event, found[1], faults)
            if event.status in LATE:
                late.setdefault(event.node, []).append(event)
        elif isinstance(event, SendAbandoned):
            open_asks.pop((event.id, event.node), None)
        elif isinstance(event, NodePaused):
            open_asks = {key: value for key, value in open_asks.items() if key[1] != event.node}
        elif isinstance(event, LogCorrupted) or (isinstance(event, BrokerStarted) and event.role == "SLAVE"):
            late.pop(event.node, None)  # its log is damaged, or is now a copy of another master's
        elif isinstance(event, NodeStopped):
            open_asks = {key: value for key, value in open_asks.items() if key[1] != event.node}
            if event.how not in ("close", "kill"):
                late.pop(event.node, None)
        elif isinstance(event, LogSnapshot):
            if not event.records and faults.had(event.node, {CORRUPTED}, event.at, event.at):
                continue  # a corrupted log may be unreadable
            ids = {record.id for record in event.records}
            for told in late.get(event.node, ()):
                # A record below the start of the log has expired.
                yield told, told.id in ids or told.end <= event.start
    # A send without an answer passes only if the history ends before its time limit.
    for ask, limit in open_asks.values():
        yield ask, ask.at + limit > end


@clause(
    "P-ACK-5",
    "If a master refuses a message because fewer than minInSyncReplicas brokers are in sync, no broker has that message in its commit "
    "log. Exception: if the producer has sent the same message more than once, the message may be in a commit log although a master "
    "refused one attempt, because a master may have accepted and stored another attempt.",
    source="org.apache.rocketmq.store.CommitLog#asyncPutMessage",
    mutants=("refused_is_stored",),
    upstream="not in DLedger mode",
    modes=SYNC_PAIR,
)
def refused_is_nowhere(history: History) -> Witnesses:
    if not any(told.status == NOT_ENOUGH for told in history.all(SendAnswered)):
        return
    refused: Counter[str] = Counter()
    asked: Counter[str] = Counter()
    for event in history.of(SendReceived, SendAnswered, LogSnapshot):
        if isinstance(event, SendReceived):
            asked[event.id] += 1
        elif isinstance(event, SendAnswered):
            if event.status == NOT_ENOUGH:
                refused[event.id] += 1
        elif isinstance(event, LogSnapshot):
            copies = Counter(record.id for record in event.records)
            for id in [id for id, count in refused.items() if count]:
                # Another attempt with the same id may have been accepted, and may have stored a copy.
                yield (event.node, id), copies[id] <= asked[id] - refused[id]


@clause(
    "P-ACK-6",
    "SEND_OK from a SYNC_MASTER means that at least minInSyncReplicas brokers, the master included, have the message's record. This is "
    "true however few slaves are in sync. Exception: the promise does not apply to a message with the property WAIT=false, with which the "
    "producer asks the master not to wait. Exception: if inSyncReplicas is lower than minInSyncReplicas and enableAutoInSyncReplicas is "
    "off, the master waits only for inSyncReplicas brokers.",
    source="org.apache.rocketmq.store.CommitLog#calcNeedAckNums, enableAutoInSyncReplicas",
    mutants=("lowered_to_one",),
    modes=SYNC_PAIR,
)
def never_below_the_minimum(history: History) -> Witnesses:
    for told, board in waiting(history, minimum=2):
        minimum = board.serving[told.node].min_in_sync
        if minimum > 1:
            yield told, board.reports.holders(told.node, told.end) >= minimum


@clause(
    "P-ACK-7",
    "A SYNC_MASTER accepts a message only if at least minInSyncReplicas brokers, the master included, are in sync. A slave is in sync if "
    "it is connected, and its commit log is less than haMaxGapNotInSync bytes behind the master's log. Exception: the promise does not "
    "apply to a message with the property WAIT=false, with which the producer asks the master not to wait.",
    source="org.apache.rocketmq.store.ha.DefaultHAService#inSyncReplicasNums",
    mutants=("gap_ignored",),
    modes=SYNC_PAIR,
)
def stragglers_do_not_count(history: History) -> Witnesses:
    """Counts the members when the send is read or answered. With several attempts at one master, each answer matches one attempt."""
    before: dict[tuple[str, str], list[int]] = {}  # (message, master) → the members in sync at each unanswered attempt
    unwaited: set[tuple[str, str]] = set()
    ends: dict[str, int] = {}  # master → the end of its log, as last seen
    for event, board in watched(history, lambda broker: broker.min_in_sync > 1):
        if isinstance(event, AckReceived):
            ends[board.sessions[event.session].master] = event.master_end
        elif isinstance(event, (SendAnswered, SendReceived)) and event.node in board.serving and board.serving[event.node].min_in_sync > 1:
            server = board.serving[event.node]
            now = board.in_sync(event.node, ends.get(event.node, 0), server.gap, event.at)
            if isinstance(event, SendReceived):
                before.setdefault((event.id, event.node), []).append(now)
                (unwaited.discard if event.wait else unwaited.add)((event.id, event.node))
            elif (event.id, event.node) in unwaited:
                continue
            elif event.status in {"OK", *LATE, NOT_ENOUGH}:
                asked = before.get((event.id, event.node), [])
                # The history does not say which attempt this answers. Take the one that fits the answer best.
                mine = min(asked, default=0) if event.status == NOT_ENOUGH else max(asked, default=0)
                if asked:
                    asked.remove(mine)
                yield event, event.status == NOT_ENOUGH or max(now, mine) >= server.min_in_sync
        if isinstance(event, SendAnswered):
            ends[event.node] = max(event.end, ends.get(event.node, 0))


@clause(
    "P-ACK-8",
    "If a SYNC_MASTER needs k copies of a record and answers SEND_OK, then k-1 slaves have written the record. Each of these slaves that "
    "uses SYNC_FLUSH has also flushed the record to disk. The master's own copy is one of the k copies. The setting inSyncReplicas gives "
    "the number k, and enableAutoInSyncReplicas can lower it. Exception: the promise does not apply to a message with the property "
    "WAIT=false, with which the producer asks the master not to wait.",
    source=BOTH_WROTE,
    mutants=("ack_before_report", "report_before_write", "report_before_sync", "believes_any_report", "any_peer_is_a_slave"),
    upstream="broken: a slave reports the bytes in its page cache, in every flush mode",
    modes=SYNC_PAIR,
)
def written_before_ok(history: History) -> Witnesses:
    for told, board in waiting(history):
        server = board.serving[told.node]
        enough = 0
        for node, (end, durable) in board.wrote.items():
            if node == told.node or board.group(node) != server.group:
                continue
            held = durable if board.serving[node].sync_flush else end
            if held >= told.end:
                enough += 1
        yield told, enough >= board.need.get((told.id, told.node), 2) - 1


@clause(
    "P-ACK-9",
    "If a SYNC_MASTER needs a slave's copy and no slave is connected, the master answers the first attempt of a send with "
    "SLAVE_NOT_AVAILABLE, never with SEND_OK. The master answers at once, or under SYNC_FLUSH after the flush. The master may take 0.25 s "
    "to notice that no slave is connected, also after a pause of its process. Exception: the promise does not apply to a message with the "
    "property WAIT=false, with which the producer asks the master not to wait. Exception: while the master's disk is slow, and for 10 s "
    "after that, the answer SLAVE_NOT_AVAILABLE to a send may come up to 10 s late, instead of at once. Exception: the promise does not "
    "apply to a send that a pause of the master's process interrupts. Exception: if minInSyncReplicas is 2 or more, a master without a "
    "slave refuses the message instead (P-ACK-7). Exception: under SYNC_FLUSH, the answer is FLUSH_DISK_TIMEOUT if the flush takes longer "
    "than syncFlushTimeout. Exception: the promise does not apply if a slave connects before the master has answered. "
    "Exception: a master that starts with an empty log holds sends in its first 1.5 s, so that a slave with an older log can speak up.",
    source="ref:design#D5; the status `SLAVE_NOT_AVAILABLE` of 4.x",
    mutants=("nobody_is_enough", "waits_for_nobody"),
    upstream="broken: with its defaults it answers SEND_OK; with inSyncReplicas=2 it waits until the timeout",
    modes=SYNC_PAIR,
    faults=("close", "kill", "cut"),
)
def nobody_there_is_said_at_once(history: History) -> Witnesses:
    alone: dict[tuple[str, str], SendReceived] = {}  # the unanswered first attempts that found no slave connected
    awake: dict[str, float] = {}  # node → when its process resumed
    asked: set[tuple[str, str]] = set()  # an answer after a second attempt may belong to the first
    faults = Faults.of(history)
    for event, board in watched(history, lambda broker: broker.role == "SYNC_MASTER"):
        if isinstance(event, NodeResumed):
            awake[event.node] = event.at
        if (
            isinstance(event, SendReceived)
            and event.wait
            and event.node in board.serving
            and event.at - awake.get(event.node, -1.0) > SLACK_S
        ):
            server = board.serving[event.node]
            before = (event.id, event.node) in asked
            if server.role == "SYNC_MASTER" and server.need != 1 and not board.attached(event.node, now=event.at) and not before:
                alone[event.id, event.node] = event
        if isinstance(event, SendReceived):
            asked.add((event.id, event.node))
        elif isinstance(event, (NodePaused, NodeStopped)):
            alone = {key: ask for key, ask in alone.items() if ask.node != event.node}
        elif isinstance(event, SlaveConnected):
            alone = {key: ask for key, ask in alone.items() if ask.node != event.master}
        elif isinstance(event, SendAnswered) and (event.id, event.node) in alone:
            ask = alone.pop((event.id, event.node))
            yield event, event.status not in ("OK", "FLUSH_SLAVE_TIMEOUT")
            server = board.serving[event.node]
            if event.status == "SLAVE_NOT_AVAILABLE" and not server.sync_flush:
                held_s = max(0.0, server.at + FIRST_HOLD_S - ask.at) if server.log_end == 0 else 0.0
                yield event, is_in_time(ask, event, SLACK_S + held_s, faults)


@clause(
    "P-ACK-10",
    "Under SYNC_FLUSH, a master flushes a record before it answers, even if it has no slave. So when the producer gets "
    "SLAVE_NOT_AVAILABLE, the record is durable on the master's disk (it would survive a power loss). Exception: if the flush takes "
    "longer than syncFlushTimeout, the master answers with a timeout status before the flush has ended. Exception: the promise does not "
    "apply to a message with the property WAIT=false, with which the producer asks the master not to wait.",
    source="org.apache.rocketmq.store.CommitLog#handleDiskFlushAndHA",
    mutants=("alone_skips_the_flush",),
    modes=SYNC_PAIR,
    faults=("close", "kill", "cut"),
)
def alone_is_durable_all_the_same(history: History) -> Witnesses:
    alone = {told.node for told in history.all(SendAnswered) if told.status == "SLAVE_NOT_AVAILABLE"}
    for event, board in watched(history, lambda broker: broker.sync_flush and broker.node in alone):
        if not isinstance(event, SendAnswered) or event.status != "SLAVE_NOT_AVAILABLE" or event.node not in board.wrote:
            continue
        if board.serving[event.node].sync_flush:
            yield event, board.wrote[event.node][1] >= event.end


@clause(
    "P-ACK-11",
    "If a SYNC_MASTER needs a slave's copy, it gives consumers no record that all connected slaves still lack. The master does not "
    "withhold a record that it stored before these slaves connected, or while no slave was in sync. A slave that is haMaxGapNotInSync "
    "bytes or more behind is not in sync, and delays no consumer.",
    source="ref:articles#reliability",
    mutants=("readers_run_ahead", "readers_run_ahead_when_a_slave_leaves"),
    upstream="broken: consumers get every record at once",
    modes=SYNC_PAIR,
    faults=("cut", "pause", "link"),
)
def nobody_reads_ahead(history: History) -> Witnesses:
    """Otherwise a group could read a record that a promoted slave never had. A slave that is haMaxGapNotInSync or more behind the log's end
    is not in sync and delays no consumer."""
    gone = {event.session: event.at for event in history.all(SlaveDisconnected)}
    shown: dict[str, int] = {}  # master → its log end when a slave last connected, or when none was in sync

    def in_sync(board: ReplicaState, master: str, end: int, at: float) -> bool:
        """Whether a slave is less than the gap behind `end`. A slave that disconnects within `SLACK_S` does not count."""
        there = {board.sessions[n] for n in board.open if n in board.spoke and gone.get(n, at + 1) > at + SLACK_S}
        latest = [board.reports.latest.get((master, one.slave), 0) for one in there if one.master == master and one.slave in board.serving]
        return master in board.serving and any(end - offset < board.serving[master].gap for offset in latest)

    for event, board in watched(history, lambda broker: broker.role == "SYNC_MASTER"):
        if isinstance(event, AckReceived) and event.session in board.sessions:
            master = board.sessions[event.session].master
            if event.session not in board.spoke or not in_sync(board, master, event.master_end, event.at):
                shown[master] = event.master_end
        elif isinstance(event, SendAnswered) and event.node in board.serving and not in_sync(board, event.node, event.end, event.at):
            shown[event.node] = max(event.end, shown.get(event.node, 0))
        elif isinstance(event, PullAnswered) and event.records and event.node in board.serving:
            server = board.serving[event.node]
            last = max(phy for _, phy, _ in event.records)
            waits = server.role == "SYNC_MASTER" and server.need != 1
            if waits and last >= shown.get(event.node, 0) and in_sync(board, event.node, last + event.behind, event.at):
                reported = [offset for (master, _), offset in board.reports.furthest.items() if master == event.node]
                yield event, max(reported) > last  # a slave that is just disconnecting still had the record


@clause(
    "P-ACK-12",
    f"After the last fault has ended, a producer that keeps sending gets SEND_OK within {RECOVERS_S:g} s. This requires that all brokers "
    "of the broker group run, and that none of them has records that the master lacks.",
    source=BOTH_WROTE,
    kind="eventually",
    mutants=("no_reconnect",),
    modes=PAIRS,
    faults=("kill", "power", "pause", "cut"),
)
def sends_succeed_again(history: History) -> Witnesses:
    """`ReplicasIdle` shows that all faults are over, and which brokers are copies of the master."""
    calm = 0.0  # the time of the last start, stop, resumption, or beginning or end of a fault
    sends = list[SendFinished]()
    members = dict[str, set[str]]()
    for event in history.of(BrokerStarted, NodeStopped, NodeResumed, FaultBegan, FaultEnded, FaultsHealed, SendFinished, ReplicasIdle):
        match event:
            case SendFinished():
                sends += [event] if event.began >= calm else []
            case ReplicasIdle() if sends and len(event.ends) > 1 and set(event.ends) == members.get(event.group):
                deadline = sends[0].began + RECOVERS_S
                succeeded = any(send.status == "OK" and send.at <= deadline for send in sends)
                kept_trying = any(send.began > deadline for send in sends)
                # A producer that stopped sending before the deadline proves nothing.
                if succeeded or kept_trying:
                    yield (event, sends[-1]), succeeded
            case BrokerStarted():
                calm = event.at
                sends = []
                members.setdefault(event.group, set()).add(event.node)
            case NodeStopped() | NodeResumed() | FaultBegan() | FaultEnded() | FaultsHealed():
                calm = event.at
                sends = []


@clause(
    "P-ACK-13",
    "The status in a master's answer says truthfully which flush or copy the stored record still lacks. The master answers "
    "FLUSH_DISK_TIMEOUT or FLUSH_SLAVE_TIMEOUT only after that timeout has elapsed. It answers SLAVE_NOT_AVAILABLE only if, when the "
    "request arrived, no connected slave had yet told the master where the slave's log ends. It refuses a request for too few replicas "
    "only if fewer than minInSyncReplicas brokers are in sync. In all other cases it reports success, and only after the flush and the "
    "copies that its settings require. Exception: some requests get the error SYSTEM_ERROR instead of a timeout status. These are the ack "
    "of a popped message, a consumer's request to take a failed message back for a retry, the recall of a scheduled message, and the "
    "requests of `trmq ha resend`. Exception: the copy of a failed message that a consumer (such as Java's) sends to its retry topic gets "
    "SYSTEM_ERROR instead of a timeout status, unless it comes directly from trmq's client. Exception: instead of SLAVE_NOT_AVAILABLE, "
    "the master reports success for the ack of a popped message, a request to take a failed message back, and the recall of a scheduled "
    "message. It reports SYSTEM_ERROR for a request of `trmq ha resend`. Exception: for a message with the property WAIT=false, the "
    "master reports success without waiting for the flush or for a slave (P-ACK-3).",
    source="org.apache.rocketmq.store.CommitLog#handleDiskFlushAndHA, #calcNeedAckNums",
    mutants=("lowered_at_once", "a_late_ack_succeeds"),
    upstream="not compared",
    modes=SYNC_PAIR,
    faults=("cut", "link"),
)
def answers_are_justified(history: History) -> Witnesses:
    for write in history.derived(writes):
        yield from (((write.read, answer), is_justified) for answer, is_justified in write.answers)


@clause(
    "P-ACK-14",
    "A master answers each request that stores records exactly once. The answer comes within 0.25 s after this request, and all requests "
    "that the master read together with it, are flushed and copied to slaves as the master's settings require. If the flush or the copies "
    "take too long, the answer comes at the request's timeout (slaveTimeout or syncFlushTimeout). A one-way request gets no answer.",
    source=TRANSFER,
    kind="eventually",
    mutants=("a_report_wakes_no_send",),
    upstream="earlier waiting requests delay the answer",
    modes=SYNC_PAIR,
    faults=("cut", "link"),
)
def answers_come_with_the_last_copy(history: History) -> Witnesses:
    end = history.last_time(WriteRead, WriteAnswered, ReadLimitSeen)
    for write in history.derived(writes):
        master = write.master
        times = [answer.at for answer, _ in write.answers]
        timeout_s = max(master.slave_timeout_s, master.flush_timeout_s) if master.sync_flush else master.slave_timeout_s
        due = min(write.complete_at, write.read.at + timeout_s) + SLACK_S
        if write.read.kind == "one-way":
            yield write.read, not times
        # A missing answer counts only if the history goes on beyond its due time.
        elif times or end > due:
            yield (write.read, times), len(times) == 1 and times[0] <= due


@clause(
    "P-ACK-15",
    "If a SYNC_MASTER needs k copies of each record (its own included), its consumers can read exactly up to the log offset that k-1 "
    "slaves in sync have reported. If fewer than k-1 slaves are in sync, the consumers wait only for the slaves that are in sync. A slave "
    "is in sync if it is connected, and less than haMaxGapNotInSync bytes behind the master. Exception: under SYNC_FLUSH, consumers also "
    "wait until the master has flushed a record (P-FLUSH-2).",
    source="ref:articles#reliability",
    mutants=("readers_wait_for_a_straggler",),
    upstream="broken: consumers get every record at once",
    modes=SYNC_PAIR,
    faults=("cut", "link"),
)
def readers_follow_the_quorum(history: History) -> Witnesses:
    rules = {one.node: one for one in history.all(QuorumSet)}
    for seen, board in watched(history, lambda broker: broker.node in rules):
        if isinstance(seen, ReadLimitSeen):
            need, _ = board.copies_needed(rules[seen.node], seen.log_end)
            furthest = sorted(board.reports_in_sync(seen.node, seen.log_end), reverse=True)[: need - 1]
            yield seen, seen.limit == min(furthest, default=seen.log_end)


@clause(
    "P-ACK-16",
    "For any log offset, a master knows whether a send (or another request that stores records) whose records end at or below that offset "
    "still waits for its answer. The master needs this for a new slave that begins to copy at that offset, and that therefore never gets "
    "the earlier records. The master sends nothing to this slave until all such requests are answered. Otherwise the slave's reports "
    "would count as a copy of a record that the slave does not have.",
    source=TRANSFER,
    mutants=("no_send_seems_to_wait",),
    upstream="not compared",
    modes=SYNC_PAIR,
)
def waiting_requests_are_known(history: History) -> Witnesses:
    unanswered: dict[str, int] = {}
    for one in history.of(WriteRead, WriteAnswered, WaitSeen):
        if isinstance(one, WriteRead) and one.kind != "one-way":
            unanswered[one.id] = one.end
        elif isinstance(one, WriteAnswered):
            unanswered.pop(one.id, None)
        elif isinstance(one, WaitSeen):
            yield one, one.waits == any(end <= one.end for end in unanswered.values())


@clause(
    "P-ACK-17",
    "If one slave stays dead, paused, cut off or slow, and the master can do without it, the broker group serves again within "
    f"{SPARES_S:g} s. Within that time, a producer that keeps sending gets SEND_OK again, and a consumer gets at least three of the "
    "messages that this producer sends (the tests wait for three). The master can do without the slave if it needs two copies in a group "
    "of three brokers, or if enableAutoInSyncReplicas is on and at least minInSyncReplicas brokers remain in sync. Exception: "
    "enableAutoInSyncReplicas does not help against a slow slave that stays connected and less than haMaxGapNotInSync bytes behind. If "
    "the master needs that slave's copy, and the copy takes longer than slaveTimeout, the send gets FLUSH_SLAVE_TIMEOUT.",
    source=NEED,
    kind="eventually",
    mutants=("the_quorum_is_never_lowered",),
    upstream="not compared",
    modes=SYNC_PAIR,
    faults=("kill", "pause", "cut", "link"),
)
def a_spare_slave_is_not_missed(history: History) -> Witnesses:
    return ((one, one.seconds <= SPARES_S) for one in history.all(ServedWithoutSlave))


@reachable(
    "P-ACK-R1",
    "Although a producer got FLUSH_SLAVE_TIMEOUT or SLAVE_NOT_AVAILABLE, its message can be stored, and consumers can read it.",
    source=TRANSFER,
    modes=SYNC_PAIR,
    faults=("pause", "cut", "link"),
)
def late_and_stored(history: History) -> Iterator[object]:
    late = {told.id: told for told in history.all(SendAnswered) if told.status in ("FLUSH_SLAVE_TIMEOUT", "SLAVE_NOT_AVAILABLE")}
    for found in history.all(FinalRead):
        yield from (late[id] for id in found.ids if id in late)
