"""# Delivery: at least once, and consumer offsets

A fault from which a broker can recover loses no message or a few (ref:articles#reliability). If a master fails, consumers read from its
slave (ref:articles#consuming). Consumers work in clustering or broadcasting mode (ref:articles#components).

A consumer group has one offset for each queue, and has finished all messages below that offset. A consumer commits the offset of its first
unfinished message, never a higher offset. The broker stores the last commit in memory at once, and on disk every 5 s (the default of
`flushConsumerOffsetInterval`). (A group's first commit for a queue reaches the disk almost at once.) The broker never writes an offset to
disk before the messages below that offset. When a queue is assigned to a consumer, the consumer starts at the offset that the broker has
stored. After any crash, the messages from that offset on are delivered again, so each message is handled at least once.

An offset is valid only in the commit log that assigned it. After a failover, or after a master has lost the end of its log, the master's
log can differ from the log that the consumers have read. If a consumer has read beyond the point where the two logs diverge, the master
*moves* the consumer: it tells the consumer to continue at that point. The master's messages from that point on are new to the consumer.

A *send-back* is the request with which a consumer returns a failed message to the broker for a retry.

The clauses of this page are also based on the classes `ProcessQueue`, `ConsumerOffsetManager` and `PullMessageProcessor` in the source code
of Apache RocketMQ 5.4.0, and on the description of Apache RocketMQ in ref:ha-semantics#C8, and in ref:client#4, #5.

**Not promised**:

- trmq does not promise exactly-once delivery: a message may arrive more than once (see the page `duplicates`).
- A committed offset may be lost if the broker crashes immediately after the commit. If a consumer stores its own offsets (as broadcasting
  consumers and users of `mq.reader` do), a crash of that consumer immediately after the commit may lose the offset too.
- A commit of an offset may have no effect if the consumer dies before the broker has read the commit.
- If the disk is slow, a committed offset may take longer than 5 s to reach the disk. Saving a commit takes several fsyncs.
- After a broker has lost messages, new messages get their offsets, so the broker normally moves consumers back to the first of these
  offsets. It may fail to move one of Apache's consumers back, if that consumer stores its own offset, and nothing that knew of the lost
  messages has survived: no broker, and no name server. That consumer then skips those new messages.
- trmq promises nothing about the delivery of a message that a filter excluded, or that retention, compaction or an operator deleted before
  it was read.
- A new consumer group or a new broadcasting consumer need not get the messages before the offset at which it starts. A seek or `trmq group
  reset` to a later offset also skips messages.
- Consumer offsets may be lost when a disk is lost. A broker may also fail to save offsets that changed while it could write no file.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import count
from math import inf

from .clause import PAIRS, Witnesses, clause
from .features.delay import due_at
from .history import (
    BrokerStarted,
    ConsumerJoined,
    ConsumerLeft,
    CopyDropped,
    CopyStored,
    Event,
    FinalRead,
    History,
    MessageDelivered,
    MessageHandled,
    NodeStopped,
    OffsetAnswered,
    OffsetCommitted,
    PullAnswered,
    QueueName,
    SendAnswered,
    SendBackAnswered,
    SendBackReceived,
    StepApplied,
)
from .history.event import FeatureEvent
from .history.event import event as recorded
from .history.faults import PAUSED, Faults, Span
from .loss import Fault, Masters, Owed, strike
from .rebalance import RETURN_S, SILENT_S, Membership

RECOVERED = "ref:articles#reliability"
EACH_FOR_ITSELF = "ref:articles#components"
PROCESS_QUEUE = "org.apache.rocketmq.client.impl.consumer.ProcessQueue"
OFFSETS = "org.apache.rocketmq.broker.offset.ConsumerOffsetManager"
QUIET_S = 60.0
"""The time in which consumers must get a message (P-ALO-1, P-BRD-1)."""
WRITTEN_S = 5.5
"""Offsets are written every 5 s, and writing takes a moment."""
CATCH_UP_S = 15.0
"""After a fault of its disk, a broker finishes the write that was blocked, and then writes its offsets again."""
DISK_FAULTS = frozenset({"slow-disk", "disk-full"})
"""The faults that keep a broker from saving its offsets, also after a restart."""
PROCESS_FAULTS = frozenset({"write-fails", "sync-fails", "descriptors"})
"""These also keep a broker from saving, but do not outlast its process."""
CROSSES_S = 1.0
"""A commit of the former offset may arrive this long after a moved member's pull from its new offset."""
RETRY = "%RETRY%"
DEAD = "%DLQ%"
GroupQueue = tuple[str, str, QueueName]
"""A consumer group, a broker group and a queue. Variables of this type are called `line`."""


@recorded
class CommitOffered(FeatureEvent):
    """trmq's consumer would commit `offset` for a queue now. It has pulled all below `pulled_to`. `sought`: a seek is under way."""

    offset: int | None
    unfinished: tuple[int, ...]
    pulled_to: int
    sought: int | None


@recorded
class MessageAsked(FeatureEvent):
    """An application has asked trmq's consumer for one of the `waiting` offsets of a queue. P-ALO-5 says what holds a queue back."""

    waiting: tuple[int, ...]
    is_held_back: bool
    got: int | None


@recorded
class PullConsidered(FeatureEvent):
    """The unfinished messages of a queue at trmq's consumer, and their limits. `span` reaches from the first one to the next pull."""

    messages: int
    messages_max: int
    bytes: int
    bytes_max: int
    span: int
    span_max: int | None
    is_paused: bool


@recorded
class OffsetJudged(FeatureEvent):
    """A broker has judged the offset `asked` of a pull or a commit, after its queue has got other messages.

    `safe` is the offset from which that consumer skips nothing, by the evidence of its `situation`. `may_wait`: it is a pull, and the
    consumer's heartbeat is on its way.
    """

    situation: str
    asked: int
    safe: int
    goes_on_at: int | None
    is_moved: bool
    is_slave: bool = False
    may_wait: bool = False
    has_waited: bool = False


@recorded
class OffsetCopied(FeatureEvent):
    """A slave has copied its master's offset of a group in one queue. None stands for no offset.

    `own` is a commit that it had not handed back. `is_masters_newer`: the master's offset has changed since the last copy on this link.
    """

    own: int | None
    masters: int | None
    is_masters_newer: bool
    kept: int | None
    handed_back: int | None
    saved: int | None
    saved_as_owed: int | None


@recorded
class OffsetFitted(FeatureEvent):
    """A broker had the offset `before` at a start or a promotion. `is_queue_newer`: the queue has begun after that offset was saved."""

    before: int
    queue_end: int
    is_queue_newer: bool
    after: int


class Progress:
    """Model: for each queue of a consumer group, the offset up to which all messages are finished, and the finished offsets beyond it."""

    def __init__(self) -> None:
        self.edge: dict[GroupQueue, int] = {}  # the first unfinished offset
        self.beyond: dict[GroupQueue, set[int]] = {}
        self.recent: dict[GroupQueue, set[int]] = {}  # finished since the master started, so certainly in this log
        self.failed: dict[tuple[str, str, str], list[tuple[GroupQueue, int]]] = {}  # (consumer group, member, id) → not yet sent back
        self.member_of: dict[str, str] = {}  # member → its consumer group

    def step(self, event: Event) -> None:
        match event:
            case ConsumerJoined(consumer=consumer, consumer_group=of):
                self.member_of[consumer] = of
            case MessageHandled(consumer_group=of, good=True) | CopyDropped(consumer_group=of):
                self.done((of, event.group, event.queue), event.queue_offset)
            case MessageHandled(consumer_group=of, consumer=consumer, id=id):
                self.failed.setdefault((of, consumer, id), []).append(((of, event.group, event.queue), event.queue_offset))
            case SendBackAnswered(consumer_group=of, client=client, id=id, good=True):
                for line, offset in self.failed.pop((of, client, id), []):
                    self.done(line, offset)
            # The group goes on at the broker's offset. Offsets that it finished under an earlier master may now hold other messages.
            case PullAnswered(code="MOVED", client=client) if client in self.member_of:
                line = (self.member_of[client], event.group, event.queue)
                self.edge[line] = event.next
                self.beyond[line] = set(self.recent.get(line, ()))
                self.done(line, event.next - 1)
            case BrokerStarted(broker_id=0, group=group):
                self.recent = {line: done for line, done in self.recent.items() if line[1] != group}

    def done(self, line: GroupQueue, offset: int) -> None:
        """Record a finished offset, and advance the edge over all finished offsets that follow it without a gap."""
        beyond = self.beyond.setdefault(line, set())
        beyond.add(offset)
        self.recent.setdefault(line, set()).add(offset)
        edge = self.edge.get(line, 0)
        while edge in beyond:
            edge += 1
        self.edge[line] = edge

    def reached(self, line: GroupQueue) -> int:
        return self.edge.get(line, 0)


class Moves:
    """Model: after a loss of messages, as in a failover, the master tells a consumer to go back to a lower offset. The model remembers the
    higher offset that the consumer had before. The consumer may commit that higher offset until it pulls from the lower one, and a commit
    in flight may arrive a moment later. While the consumer's old route still lists this master as a slave, the consumer ignores the
    instruction and keeps its higher offset."""

    def __init__(self) -> None:
        self.sent: dict[GroupQueue, tuple[str, int]] = {}  # a member and its new offset
        self.until: dict[GroupQueue, float] = {}  # until when it may commit its former offset
        self.former = Progress()  # it finishes its current messages at the former offsets

    def step(self, event: Event, member_of: dict[str, str]) -> None:
        if not isinstance(event, PullAnswered) or event.client not in member_of:
            self.former.step(event)
            return
        line = (member_of[event.client], event.group, event.queue)
        if event.code == "MOVED":
            self.until[line] = inf
            self.sent[line] = (event.client, event.next)
        elif line in self.sent and self.sent[line][0] == event.client and event.asked <= self.sent[line][1]:
            del self.sent[line]
            self.until[line] = event.at + CROSSES_S

    def before(self, line: GroupQueue, at: float) -> int:
        """The highest offset that a moved member may still commit for its former position. 0 if it may not do so at this time."""
        return self.former.reached(line) if at <= self.until.get(line, 0.0) else 0


class StoredOffsets:
    """Model: the offsets that a master may return to a query: the last commit since the master's start or, without such a commit, an offset
    that the master may have saved before its restart."""

    def __init__(self) -> None:
        self.master: dict[str, str] = {}  # broker group → node
        # Both map a node and then (consumer group, queue): `told` to the (time, offset) of each commit since the master's start, and `left`
        # to the offsets that its earlier runs may have saved.
        self.told: dict[str, dict[tuple[str, QueueName], list[tuple[float, int]]]] = {}
        self.left: dict[str, dict[tuple[str, QueueName], set[int]]] = {}  # an empty set means unknown
        self.promoted: set[str] = set()  # the offsets that these nodes copied as slaves are unknown

    def step(self, event: Event) -> None:
        match event:
            case BrokerStarted(node=node, broker_id=0):
                if self.master.get(event.group, node) != node:
                    self.promoted.add(node)
                    self.left.pop(node, None)
                self.master[event.group] = node
                self.told[node] = {}
            case BrokerStarted(node=node):
                self.told.pop(node, None)
                self.left.pop(node, None)
            case NodeStopped(node=node) if event.how in ("disk", "machine"):
                self.told.pop(node, None)
                self.left.pop(node, None)
            case NodeStopped(node=node) if node in self.told:
                self.left[node] = {**self.left.get(node, {}), **{key: self.may_be(node, key, event) for key in self.told[node]}}
                self.told[node] = {}
            # The first answer of a promoted master shows which offset it had copied. Later answers must agree with it.
            case OffsetAnswered(node=node) if node in self.promoted and node in self.told:
                self.left.setdefault(node, {}).setdefault((event.consumer_group, event.queue), {max(event.offset, 0)})
            case OffsetCommitted(node=node) if node in self.told and event.client not in self.told:
                self.told[node].setdefault((event.consumer_group, event.queue), []).append((event.at, event.offset))

    def may_be(self, node: str, key: tuple[str, QueueName], end: NodeStopped) -> set[int]:
        """The offsets that may be on disk after this stop. An empty set means unknown."""
        written = end.at if end.how == "close" else end.at - WRITTEN_S
        late = [offset for at, offset in self.told[node][key] if at > written]
        early = [offset for at, offset in self.told[node][key] if at <= written]
        before = self.left.get(node, {}).get(key, set() if node in self.promoted else {0})
        return {*late, early[-1]} if early else {*late, *before} if before else set()


class Saving:
    """Model: a broker may be unable to save consumer offsets while it is paused or its disk has a fault. So if it crashes during a pause,
    or stops in any way during a disk fault, the tests expect only the offsets that would have survived a crash at the beginning of that
    pause or fault."""

    def __init__(self) -> None:
        self.faults = Faults()

    def dated(self, event: Event) -> Event:
        """Return the event. A stop is replaced by the stop of a healthy node that would keep the same commits."""
        self.faults.step(event)
        if isinstance(event, StepApplied) and event.what.startswith("disk-free "):
            self.faults.end(event.what.split()[1], {"disk-full"}, event.at)
        if not isinstance(event, NodeStopped):
            return event
        stop = event
        for span in reversed(self.faults.spans):
            if span.node == stop.node:
                stop = self.before(span, stop)
        # Only the faults of its disk can still hinder the node's next process.
        self.faults.spans = [span for span in self.faults.spans if span.node != stop.node or span.why in DISK_FAULTS]
        return stop

    def before(self, span: Span, stop: NodeStopped) -> NodeStopped:
        """Move the stop back to the beginning of this fault, if the fault may have kept the node from saving until the stop."""
        clean = stop.how == "close"
        if span.why == PAUSED and stop.at <= span.ended and not clean:
            return replace(stop, at=span.began)
        if span.why in DISK_FAULTS | PROCESS_FAULTS and stop.at <= span.ended + (0 if clean else CATCH_UP_S):
            # A broker gives the last writes of a clean stop 10 s, and then warns.
            return replace(stop, at=span.began, how="kill" if clean else stop.how)
        return stop


class ServedClients:
    """Model: the clients whose pulls from a queue a master has served since its start. After a crash or a failover, the offset of any other
    client may refer to lost messages, so the master may lower or refuse that client's commit. The tests therefore expect the master to keep
    only the commits of the served clients unchanged."""

    def __init__(self) -> None:
        self.master: dict[str, str] = {}  # broker group → node
        self.struck: set[str] = set()  # nodes whose log may lack messages that members have read
        self.clients: dict[str, set[tuple[str, QueueName]]] = {}  # node → the (client, queue) pairs that it has served since its start
        self.dead: set[str] = set()  # the members that ended without a clean close

    def step(self, event: Event) -> None:
        match event:
            case BrokerStarted(node=node):
                if event.broker_id == 0 and self.master.setdefault(event.group, node) != node:
                    self.master[event.group] = node
                    self.struck.add(node)
                self.clients[node] = set()
            case NodeStopped(node=node) if event.how != "close":
                self.struck.add(node)
            case PullAnswered(node=node, code="FOUND" | "EMPTY") if node in self.clients:
                self.clients[node].add((event.client, event.queue))
            case ConsumerLeft(consumer=consumer) if event.how != "close":
                self.dead.add(consumer)
            case ConsumerJoined(consumer=consumer):
                self.dead.discard(consumer)

    def doubts(self, event: OffsetCommitted) -> bool:
        """Whether the master may take this commit for one of a lost log, or refuse it because it also lost the topic. Slaves forward the
        commits of members. A dead member's commit may be dropped with its connection, when the answer to an earlier request fails."""
        may_be_of_a_lost_log = event.node in self.struck and (event.client, event.queue) not in self.clients.get(event.node, ())
        return may_be_of_a_lost_log or event.client in self.dead


class RetryCopies:
    """Model: if a consumer returns a failed message for a retry, the broker stores a copy, which is as safe as a message sent to the same
    broker (P-LOSS-1). The model lists the copies that faults may have destroyed."""

    def __init__(self) -> None:
        self.masters = Masters()
        self.copies: dict[tuple[str, str], Owed] = {}  # (consumer group, message) → its latest send-back
        self.gone: set[tuple[str, str]] = set()

    def step(self, event: Event) -> None:
        self.masters.step(event)
        if isinstance(event, SendBackAnswered) and event.good and event.node in self.masters.serving:
            told = SendAnswered(event.id, event.node, "OK", at=event.at)
            self.copies[event.consumer_group, event.id] = self.masters.promised_copies(told, waited=not event.late)
            self.gone.discard((event.consumer_group, event.id))
        elif isinstance(event, Fault) and event.node in self.masters.serving:
            for key, debt in self.copies.items():
                strike(debt, event, self.masters.serving[event.node].group)
                if debt.may_be_lost:
                    self.gone.add(key)


def asked(history: History) -> Iterator[tuple[OffsetAnswered, StoredOffsets]]:
    """Yields every answer of a master to an offset query, with the model just before it."""
    kept = StoredOffsets()
    served = ServedClients()
    saving = Saving()
    for event in history.events:
        if isinstance(event, OffsetAnswered) and kept.master.get(event.group) == event.node and event.node in kept.told:
            yield event, kept
        served.step(event)
        if isinstance(event, OffsetCommitted) and served.doubts(event):  # the effect of this commit is unknown
            key = (event.consumer_group, event.queue)
            kept.told.get(event.node, {}).pop(key, None)
            kept.left.setdefault(event.node, {})[key] = set()
        else:
            kept.step(saving.dated(event))


def masters(history: History) -> Iterator[tuple[Event, set[str]]]:
    """Yields each event with the current masters."""
    found: set[str] = set()
    for event in history.events:
        if isinstance(event, BrokerStarted):
            (found.add if event.broker_id == 0 else found.discard)(event.node)
        yield event, found


@clause(
    "P-OFF-1",
    "If a client asks a master for a consumer group's offset, the master answers with the last committed offset. Exception: after a "
    "commit from a consumer that has died, it is not specified which offset the master returns, until the next commit. Exception: if a "
    "master has restarted after a crash or was promoted, and a consumer commits an offset before this master has answered any of that "
    "consumer's pulls from the queue, it is not specified which offset the master returns, until the next commit. Exception: after an "
    "operator has run `trmq group reset`, the master returns the new offset. It ignores commits for that queue until a consumer pulls "
    "from the new offset. Exception: the master lowers a committed offset that may belong to lost messages or to a deleted topic "
    "(P-OFF-7). Exception: the master has no offset to return after it has deleted the offsets of an idle consumer group "
    "(idleGroupExpirySec).",
    source=OFFSETS,
    mutants=("commits_are_forgotten",),
)
def the_last_commit_counts(history: History) -> Witnesses:
    for event, kept in asked(history):
        key = (event.consumer_group, event.queue)
        told = kept.told[event.node].get(key, ())
        left = kept.left.get(event.node, {}).get(key)
        before = [offset for at, offset in told if at < event.at][-1:]
        now = [offset for at, offset in told if at == event.at]  # requests of one read are observed together, but answered one by one
        if before:
            yield event, event.offset in now + before
        elif now and left != set():  # the query may have come before the first known commit
            yield event, event.offset in (*now, -1, *(left or ()))


@clause(
    "P-OFF-2",
    "A consumer group never commits an offset beyond a message that it has neither finished nor returned for a retry to a broker that "
    "accepted it. Exception: after a broker has moved a consumer back to an earlier offset, the consumer may still commit its former "
    "offset until 1 s after it pulls from the new offset. Exception: a broadcasting consumer gets no retries and makes no dead letters, so "
    "it skips a message that it fails to process.",
    source=PROCESS_QUEUE,
    mutants=("commits_max_instead_of_min", "sendback_failure_passes_offset"),
)
def nothing_unfinished_is_passed(history: History) -> Witnesses:
    progress = Progress()
    moves = Moves()
    for event in history.events:
        if isinstance(event, OffsetCommitted) and event.consumer_group in progress.member_of.values():
            line = (event.consumer_group, event.group, event.queue)
            yield event, event.offset <= max(progress.reached(line), moves.before(line, event.at))
        moves.step(event, progress.member_of)
        progress.step(event)


@clause(
    "P-OFF-3",
    "All committed consumer offsets survive a clean stop of the master. After a crash or a power loss, the master still has the commits "
    "(P-OFF-1) that were made 5 s or more before that fault, if the master restarts with its disk. The 5 s are the default of "
    "flushConsumerOffsetInterval. Exception: if the master stops in any way while its disk is slow or refuses writes, or crashes within "
    "15 s after this disk fault has ended, it may lose all offsets that were committed since 5 s before the disk fault began. Exception: "
    "if the master crashes while its process is paused, it may lose all offsets that were committed since 5 s before the pause began. "
    "Exception: writing the offsets to disk may take 0.5 s, so a crash may also destroy a commit that was made up to 5.5 s before it.",
    source=f"{OFFSETS}; {RECOVERED}",
    mutants=("offsets_not_loaded_after_restart", "offsets_not_written_at_a_stop"),
)
def offsets_survive(history: History) -> Witnesses:
    for event, kept in asked(history):
        key = (event.consumer_group, event.queue)
        known = kept.left.get(event.node, {}).get(key)
        if known and key not in kept.told[event.node]:
            yield event, max(event.offset, 0) in known


@clause(
    "P-OFF-4",
    "If a consumer pulls at an offset outside the range of a queue, the master answers at once, and tells the consumer where to continue. "
    "If the offset is below the queue's range, the answer contains the queue's first offset. If the offset is beyond the queue's end, the "
    "answer contains an offset within the queue. Exception: if the master has already stored the messages up to the offset, but does not "
    "yet let consumers read them, the pull waits as at the end of the queue.",
    source="org.apache.rocketmq.broker.processor.PullMessageProcessor; OFFSET_OVERFLOW_BADLY",
    mutants=("beyond_the_end_waits",),
)
def no_silent_wait(history: History) -> Witnesses:
    for event, serving in masters(history):
        if isinstance(event, PullAnswered) and event.node in serving and not event.min_offset <= event.asked <= event.max_offset:
            nearest = event.max_offset if event.asked > event.max_offset else event.min_offset
            yield event, event.code == "MOVED" and event.min_offset <= event.next <= nearest


@clause(
    "P-OFF-5",
    "After a broker's start, no consumer group's offset is beyond the end of its queue, so no group skips a message that is stored later. "
    "The broker lowers an offset that is beyond the end of the queue to that end. If the queue got its first message only after the "
    "offset was saved (for example, because the topic was deleted and created again), the broker sets the offset to 0, whatever its "
    "value. It lowers no other offset. Exception: a consumer group's offset may be beyond the end of its queue if the master got exactly "
    "this offset in a commit from a slave (which forwards the commits that consumers made there), or from a consumer that kept running "
    "while a machine of the queue's broker group failed. P-OFF-4 and P-OFF-7 say where the consumer then continues.",
    source=f"{RECOVERED}; ref:design#D13",
    mutants=("tables_are_durable_before_the_log",),
    faults=("kill", "os-crash", "power"),
)
def nobody_starts_behind_the_end(history: History) -> Witnesses:
    joined: dict[str, float] = {}  # member → when it last joined
    group_of = {broker.node: broker.group for broker in history.all(BrokerStarted)}
    lost: dict[str, float] = {}  # broker group → when it may last have lost messages
    unsure: set[tuple[str, str, QueueName, int]] = set()  # the commits of clients that may remember lost messages
    starts: dict[tuple[str, str, QueueName], int] = {}  # (client, master, queue) → the offset that the master told the client
    for event, kept in masters(history):
        match event:
            case ConsumerJoined(consumer=consumer):
                joined[consumer] = event.at
            case NodeStopped(node=node) if node in group_of and event.how not in ("close", "kill"):
                lost[group_of[node]] = event.at
            case OffsetCommitted(client=client) if client not in joined or joined[client] <= lost.get(event.group, -inf):
                unsure.add((event.consumer_group, event.group, event.queue, event.offset))
            case OffsetAnswered() if event.node in kept and (event.consumer_group, event.group, event.queue, event.offset) not in unsure:
                starts[event.client, event.node, event.queue] = event.offset
            # An answer to an offset query does not show the end of the queue. The client's next pull from that offset does.
            case PullAnswered() if starts.pop((event.client, event.node, event.queue), None) == event.asked:
                yield event, event.asked <= event.max_offset
            case OffsetFitted():
                yield event, event.after == (0 if event.is_queue_newer else min(event.before, event.queue_end))


@clause(
    "P-OFF-6",
    "For each queue, trmq's consumer commits the offset of its first unfinished message, or the offset of its next pull if all its "
    "messages are finished. A message is finished when the application has acknowledged it, or when a broker has accepted it for a retry "
    "or as a dead letter. So the next consumer of the queue repeats as few messages as possible. During a seek, the consumer commits the "
    "offset to which it seeks.",
    source=PROCESS_QUEUE,
    mutants=("a_commit_undoes_a_seek",),
    visible="client",
)
def the_first_unfinished_is_committed(history: History) -> Witnesses:
    for commit in history.all(CommitOffered):
        yield commit, commit.offset == (min(commit.unfinished, default=commit.pulled_to) if commit.sought is None else commit.sought)


@clause(
    "P-OFF-7",
    "After a broker has lost messages, or after a topic was deleted and created again, a consumer continues from an offset that its "
    "application has chosen, or else from the last offset up to which the broker is sure that the consumer has read the messages of the "
    "current log. For example, if a consumer has read up to offset 30, and the new master has copied only 20 of these messages, the "
    "consumer continues at 20. The broker knows this from its own record of the loss or deletion, and from a sample of the messages read "
    "that trmq's consumers send. The broker moves the consumer back exactly that far, neither less nor more. Only a master moves a "
    "consumer, never a slave. If the consumer pulls before it has identified itself with a heartbeat, and that heartbeat is on its way, "
    "the master waits for the heartbeat before it moves the consumer. Exception: when a master tells a consumer to continue at an earlier "
    "offset, the consumer drops the messages that it has pulled but not finished. So the master may send the consumer back to its first "
    "unfinished message, even if that lies before the first lost message. Exception: Apache's broadcasting consumers do not tell the "
    "master which messages they have finished. So when the master moves such a consumer back after a loss of messages, it goes back at "
    "least 2,100 offsets from the offset of the consumer's pull (or to the start of a shorter queue), to cover the messages that may be "
    "unfinished. If the consumer has a filter, the master may move it to the start of the queue.",
    source=f"{RECOVERED}; ref:ha-semantics#C8",
    mutants=("a_served_connection_proves_any_offset",),
    upstream="a broker accepts any offset within the queue",
)
def moved_as_far_as_needed(history: History) -> Witnesses:
    for one in history.all(OffsetJudged):
        must_move = one.safe != one.asked and not one.is_slave
        yield one, one.goes_on_at == one.safe and one.is_moved == must_move and one.has_waited == (must_move and one.may_wait)


@clause(
    "P-OFF-8",
    "When a slave copies its master's consumer offsets, it keeps an offset that a consumer committed at the slave, if the master has a "
    "lower offset or none. The slave also sends that offset to the master. But if the master's offset has changed since the slave's last "
    "copy on the same connection, the master's offset wins, so that the slave does not undo an operator's `trmq group reset` or an "
    "application's seek. A new connection has no earlier copy, so at the first copy the slave keeps a higher offset that a consumer "
    "committed at the slave, and that the master has not yet received. The slave saves the resulting offset to disk.",
    source=f"{OFFSETS}; ref:client#4.2",
    mutants=("a_slaves_commit_undoes_a_reset",),
    upstream="a slave overwrites its offsets with the master's",
    modes=PAIRS,
)
def a_copy_keeps_newer_commits(history: History) -> Witnesses:
    for one in history.all(OffsetCopied):
        is_ahead = one.own is not None and (one.masters is None or (one.own > one.masters and not one.is_masters_newer))
        owed = one.own if is_ahead else None
        yield one, one.kept == one.saved == (one.own if is_ahead else one.masters) and one.handed_back == one.saved_as_owed == owed


@clause(
    "P-ALO-1",
    "Each consumer group that has a running consumer handles every message whose send got SEND_OK and that is still stored, or the "
    "message becomes a dead letter of that group. The group has 60 s for this. The 60 s begin when the message is due (after its send, or "
    "after the delay of its retry), or at the last start or stop of a server or a consumer, whichever is later. If a consumer went silent "
    "without closing its connection, the group has 130 s more. Exception: a message may stay unhandled if a consumer returned it for a "
    "retry, and faults destroyed every copy that the broker promised for the message's last retry (P-LOSS-1). Exception: a broadcasting "
    "consumer gets no retries and makes no dead letters, so it skips a message that it fails to process. Exception: a consumer group that "
    "is paused or has a rate limit may take longer than 60 s to handle a message.",
    source=f"{RECOVERED}; ref:ha-semantics#P-ALO-1",
    kind="eventually",
    mutants=("skips_after_rebalance", "gives_up", "other_histories_are_served"),
)
def everything_is_handled(history: History) -> Witnesses:
    groups: dict[str, set[str]] = {}
    handled: dict[str, set[str]] = {}
    disturbed = 0.0
    acked = dict[str, float]()
    due = dict[str, float]()
    returned = RetryCopies()
    for event in history.events:
        returned.step(event)
        match event:
            case ConsumerJoined(consumer_group=of) if not event.broadcasting:
                groups.setdefault(of, set()).add(event.consumer)
                disturbed = event.at
            case ConsumerLeft(consumer_group=of) if of in groups:
                groups[of].discard(event.consumer)
                disturbed = event.at + SILENT_S if event.how == "power" else event.at
            case BrokerStarted() | NodeStopped():
                disturbed = max(disturbed, event.at)
            case SendAnswered(status="OK", id=id):
                acked.setdefault(id, event.at)
            # A record in the topic %DLQ%GROUP counts as handled by GROUP. Records in other topics get keys that no group has.
            case MessageHandled(consumer_group=of, id=id, good=True) | CopyStored(queue=(of, _), id=id):
                handled.setdefault(of.removeprefix(DEAD), set()).add(id)
            case SendBackReceived(id=id):
                due[id] = due_at(event)
            case FinalRead() if event.at - disturbed >= QUIET_S:
                there = {id for id in event.ids if id in acked and event.at - max(acked[id], due.get(id, 0.0)) >= QUIET_S}
                for of in (of for of, members in groups.items() if members):
                    kept = [id for id in sorted(there) if (of, id) not in returned.gone]
                    yield from (((of, id), id in handled.get(of, ())) for id in kept)


@clause(
    "P-ALO-2",
    "A consumer group that starts at a queue's first message gets every message of that queue. No message is skipped when the queue is "
    "assigned to another consumer of the group. If a broker tells the group to continue at another offset, for example because the "
    "group's offset is outside the queue (P-OFF-4), the group continues from that offset.",
    source=f"{PROCESS_QUEUE}; ref:ha-semantics#P-ALO-2",
    mutants=("skips_after_rebalance", "commits_max_instead_of_min"),
)
def none_is_left_out(history: History) -> Witnesses:
    following: dict[GroupQueue, int] = {}  # the highest offset that the group may get next
    member_of: dict[str, str] = {}
    given: dict[GroupQueue, set[int]] = {}  # the offsets delivered since the present master began to serve
    for event in history.events:
        if isinstance(event, ConsumerJoined):
            member_of[event.consumer] = event.consumer_group
        elif isinstance(event, BrokerStarted) and event.broker_id == 0:
            given = {line: offsets for line, offsets in given.items() if line[1] != event.group}
        elif isinstance(event, PullAnswered) and event.code == "MOVED" and event.client in member_of:
            line = (member_of[event.client], event.group, event.queue)
            following[line] = next(offset for offset in count(event.next) if offset not in given.get(line, ()))
        elif isinstance(event, MessageDelivered) and event.consumer in member_of:
            line = (event.consumer_group, event.group, event.queue)
            yield event, event.queue_offset <= following.get(line, 0)
            following[line] = max(event.queue_offset + 1, following.get(line, 0))
            given.setdefault(line, set()).add(event.queue_offset)


@clause(
    "P-ALO-5",
    "trmq's consumer gives the application the earliest waiting message of a queue, even if that message was delivered before and the "
    "consumer has put it back among the waiting messages. The consumer withholds a queue's messages only while the queue is paused, "
    "during a seek, or while it gives up the queue. An orderly consumer also withholds them while a handler is processing a message of "
    "that queue, and as soon as either of its two clocks (the monotonic clock and the wall clock) says that its lock of the queue at the "
    "broker has expired. An orderly consumer's queue counts as paused while a failed message waits for its retry. Exception: the consumer "
    "also gives the application no message of a queue while it waits for one of the application's rebalance callbacks (such as "
    "`on_assigned`) for that queue.",
    source=PROCESS_QUEUE,
    mutants=("a_message_is_put_back_at_the_end",),
    visible="client",
)
def the_earliest_comes_next(history: History) -> Witnesses:
    return ((one, one.got == (None if one.is_held_back else min(one.waiting, default=None))) for one in history.all(MessageAsked))


@clause(
    "P-ALO-6",
    "trmq's consumer stops pulling from a queue exactly while the queue's unfinished messages (pulled, but not yet acknowledged or "
    "returned for a retry) are at one of three limits. Their number has reached its limit, or their bytes have reached their limit, or "
    "their span exceeds its limit. The span is the distance from the first unfinished offset to the offset of the next pull. An orderly "
    "consumer has no limit for the span. This requires that the client's memory budget is not used up. The budget is 128 MiB for the "
    "messages that all consumers of one client have fetched in advance, from all queues together.",
    source=PROCESS_QUEUE,
    mutants=("a_cache_counts_no_bytes",),
    visible="client",
)
def pulls_pause_at_the_limits(history: History) -> Witnesses:
    for one in history.all(PullConsidered):
        is_too_wide = one.span_max is not None and one.span > one.span_max
        yield one, one.is_paused == (one.messages >= one.messages_max or one.bytes >= one.bytes_max or is_too_wide)


@clause(
    "P-BRD-1",
    "A broadcasting consumer (one that gets all messages itself, instead of sharing them with its group) that has run for 40 s has "
    "received every stored message that is at least 60 s old. Until it restarts, the consumer gets no message twice, not even a message "
    "that it failed to handle. Exception: a broadcasting consumer gets a message again if the message is stored twice (P-DUP-1), if the "
    "application seeks back, or if a broker that has lost messages tells the consumer to continue at an earlier offset (P-OFF-7).",
    source=EACH_FOR_ITSELF,
    kind="eventually",
    mutants=("broadcasting_is_shared", "broadcasting_repeats"),
)
def each_for_itself(history: History) -> Witnesses:
    living: dict[str, float] = {}  # running broadcasting consumer (a group of its own) → when it joined
    given: dict[str, set[str]] = {}
    seen: set[tuple[str, str, QueueName, int]] = set()
    acked: dict[str, float] = {}
    for event in history.events:
        match event:
            case ConsumerJoined(broadcasting=True, consumer_group=of):
                living[of] = event.at
                seen = {one for one in seen if one[0] != of}
            case ConsumerLeft(consumer_group=of):
                living.pop(of, None)
            case SendAnswered(status="OK", id=id):
                acked.setdefault(id, event.at)
            case MessageDelivered(consumer_group=of) if of in living:
                place = (of, event.group, event.queue, event.queue_offset)
                yield event, place not in seen
                seen.add(place)
                given.setdefault(of, set()).add(event.id)
            case FinalRead():
                for of in (of for of, since in living.items() if event.at - since >= RETURN_S):
                    yield from (((of, id), id in given.get(of, ())) for id in event.ids if event.at - acked.get(id, event.at) >= QUIET_S)


def memberships(history: History) -> Iterator[tuple[Event, Membership]]:
    """Yields each event with the membership just before it."""
    membership = Membership()
    for event in history.events:
        yield event, membership
        membership.step(event)
