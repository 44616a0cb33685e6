"""# Reading from a slave

If the master is down or busy, a consumer switches to the slave automatically (ref:articles#consuming). A slave serves only reads
(ref:articles#roles). Consumers also use the slave when they lag by more than a threshold, and a switch does not interrupt consumption
(ref:articles#slave-reads).

A slave answers pulls from its copy of the commit log (`slaveReadEnable` is true by default in trmq). The master redirects a lagging
consumer to the slave, and the slave redirects the consumer back when it has caught up. If the master is dead, the consumer switches to the
slave by itself, and returns to the master later. For this, the slave also has the master's metadata: topics, consumer groups, consumer
offsets and the progress of delayed messages. The slave copies a snapshot of this metadata, and then gets the changes through the commit
log.

The clauses of this page are also based on the classes `PullMessageProcessor` and `SlaveSynchronize` in the source code of Apache RocketMQ
5.4.0, and on the description of Apache RocketMQ in ref:ha#3.

**Not promised**:

- A slave may still lack messages that an ASYNC_MASTER has already acknowledged.
- A slave may lack the offsets that consumers committed in the last second. So messages may arrive again after a consumer switches to the
  slave.
- If a consumer's offset is outside a slave's queue, the slave normally does not correct that offset (P-SLV-5). The consumer skips nothing:
  it pulls from the master instead, or gets no messages from that queue while the slave has no master.
- If a former master returns as a slave, consumers may read the diverged end of its log (records that the new master lacks) until the former
  master has found the new master.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache, partial
from math import inf

from .clause import PAIRS, Witnesses, clause, reachable
from .copies import Copied, copied_log
from .history import (
    LATE,
    BrokerStarted,
    ConsumerLeft,
    FaultBegan,
    History,
    LogSnapshot,
    MessageDelivered,
    NodePaused,
    NodeResumed,
    NodeStopped,
    PullAnswered,
    QueueName,
    QueuesUnlocked,
    SendAnswered,
    SlaveConnected,
    SlaveDisconnected,
    TableChanged,
    TableSeen,
    TopicCreated,
)

SWITCHED = "ref:articles#consuming"
READ_ONLY = "ref:articles#roles"
SYNC = "org.apache.rocketmq.broker.slave.SlaveSynchronize"
REFRESH_S = 30.0
"""How often a client asks for routes."""
GOES_ON_S = REFRESH_S + 1.0
"""The time in which a consumer turns to the slave after its master's death (P-SLV-6)."""
HELD_S = 15.0
"""How long a broker without new messages holds a pull."""
TABLES_S = 2.0
"""The time in which a change of a table reaches the master's log, and also the time in which a slave applies it (P-META-1)."""
SNAPSHOT_S = 65.0
"""In this time a connected slave copies a table whose change its log lacks."""
MASTER = 0
"""The broker id of a master."""


class Place:
    """Model: a consumer group's position in one queue. The position moves forward by one or moves back, and never skips a message."""

    def __init__(self) -> None:
        self.next: dict[tuple[str, str, QueueName], int] = {}

    def given(self, event: MessageDelivered) -> bool:
        """Notes a delivery, and returns whether it skips no message. The first delivery from a queue may have any offset."""
        where = (event.consumer_group, event.group, event.queue)
        expected = self.next.get(where)
        self.next[where] = max(event.queue_offset + 1, expected or 0)
        return expected is None or event.queue_offset <= expected


@clause(
    "P-SLV-1",
    "The records that a slave gives to consumers equal the master's records byte for byte, and the queue's end offset that the slave "
    "reports in its answer to a pull is never beyond the messages that the slave has stored. This is true from the moment at which the "
    "slave first connects to a master after its start.",
    source=READ_ONLY,
    mutants=("slave_serves_other_bytes",),
    upstream="broken where the logs differ (P-HA-1)",
    modes=PAIRS,
)
def slaves_serve_the_masters_bytes(history: History) -> Witnesses:
    known: dict[tuple[str, int], set[int]] = {}  # (broker group, log offset) → the digests of the records that masters had there
    masters: set[str] = set()
    for event in history.events:
        if isinstance(event, BrokerStarted):
            (masters.discard if event.broker_id != MASTER else masters.add)(event.node)
        elif isinstance(event, LogSnapshot) and event.node in masters:
            for record in event.records:
                known.setdefault((event.group, record.phy_offset), set()).add(record.digest)
    slaves: dict[str, bool] = {}  # node → whether it has found its master since it began to serve
    for event in history.events:
        if isinstance(event, BrokerStarted):
            slaves.pop(event.node, None)
            if event.broker_id != MASTER:
                slaves[event.node] = False
        elif isinstance(event, SlaveConnected) and event.slave in slaves:
            slaves[event.slave] = True
        elif isinstance(event, PullAnswered) and slaves.get(event.node) and event.records:
            # A record passes if no snapshot of a master has its log offset.
            good = all(digest in known.get((event.group, phy), {digest}) for _, phy, digest in event.records)
            yield event, good and max(offset for offset, _, _ in event.records) < event.max_offset


@clause(
    "P-SLV-2",
    "If a consumer lags so far that its messages are no longer in the master's memory, the master redirects it to a connected slave. Once "
    "the consumer has caught up, the slave redirects it back to the master. Exception: the master redirects no consumer to a slave if "
    "slaveReadEnable is false. Exception: the master does not redirect the consumers of a consumer group that has a rate limit or is "
    "paused.",
    source=SWITCHED,
    kind="eventually",
    mutants=("nobody_is_suggested", "slave_keeps_consumers"),
    upstream="only with slaveReadEnable=true; a slave never redirects a consumer back",
    modes=PAIRS,
)
def consumers_are_sent_where_they_belong(history: History) -> Witnesses:
    serving: dict[str, BrokerStarted] = {}
    linked: dict[int, SlaveConnected] = {}
    for event in history.events:
        match event:
            case BrokerStarted(node=node):
                serving[node] = event
            case NodeStopped(node=node):
                serving.pop(node, None)
            case SlaveConnected(session=session):
                linked[session] = event
            case SlaveDisconnected(session=session):
                linked.pop(session, None)
            case PullAnswered(node=node, code="FOUND") if node in serving:
                far = event.behind > event.comfortable
                has_slave = any(link.master == node and link.slave in serving for link in linked.values())
                if serving[node].broker_id != MASTER:
                    yield event, far or event.suggested == MASTER
                # A master without a connected slave is not judged for a consumer that lags.
                elif has_slave or not far:
                    yield event, (event.suggested != MASTER) == far


@clause("P-SLV-3", "A slave stores no message that a client sends.", source=READ_ONLY, mutants=("slave_accepts_writes",), modes=PAIRS)
def slaves_refuse_writes(history: History) -> Witnesses:
    serving: dict[str, BrokerStarted] = {}
    for event in history.events:
        if isinstance(event, BrokerStarted):
            serving[event.node] = event
        elif isinstance(event, SendAnswered) and event.node in serving and serving[event.node].role == "SLAVE":
            yield event, event.status not in {"OK", *LATE} and not event.end


@clause(
    "P-SLV-4",
    "If a consumer group switches from the master to a slave and back, it still gets every message: the offsets that it receives have no "
    "gap.",
    source=SWITCHED,
    mutants=("switch_skips",),
    modes=PAIRS,
    visible="client",
    faults=("close", "kill", "machine"),
)
def switching_skips_nothing(history: History) -> Witnesses:
    place = Place()
    for event in history.all(MessageDelivered):
        yield event, place.given(event)


@clause(
    "P-SLV-5",
    "A slave never corrects a consumer's offset. If a consumer pulls messages that the slave lacks, the slave does not tell it to "
    "continue at another offset, and the consumer pulls from the master instead, or waits if the slave has no master. Exception: a slave "
    "without a master lets a consumer continue at the queue's first visible message, if the master had hidden the earlier messages "
    "because their topic was purged or the retention time of that topic was over.",
    source="org.apache.rocketmq.store.DefaultMessageStore#nextOffsetCorrection",
    mutants=("slave_corrects_offsets",),
    modes=PAIRS,
    visible="client",
)
def slaves_do_not_correct(history: History) -> Witnesses:
    serving: dict[str, BrokerStarted] = {}
    for event in history.events:
        if isinstance(event, BrokerStarted):
            serving[event.node] = event
        elif isinstance(event, PullAnswered) and event.node in serving and serving[event.node].broker_id != MASTER:
            outside = not event.min_offset <= event.asked <= event.max_offset
            if outside:
                yield event, event.next == event.asked and event.code != "MOVED"


@clause(
    "P-SLV-6",
    "If the master of a broker group in master-slave mode is dead, a consumer gets messages from the slave within 31 s: one refresh of "
    "its route (clients refresh every 30 s) plus 1 s. If the slave has no new messages, its empty answer may take 15 s more. This "
    "requires that the slave serves pulls (slaveReadEnable, which is on by default), and is neither stopped nor paused from the master's "
    "death until the consumer has switched to the slave (31 s, or 46 s for an empty answer). This requires also that the consumer has "
    "read from the dead master's broker group before, and has released no queue's lock in that broker group since that read. Exception: "
    "if a master dies without closing its connections, Apache's consumers and the proxy may need up to 20 s more to switch to the slave, "
    "because the name servers list the dead master for that long.",
    source=SWITCHED,
    kind="eventually",
    mutants=("slave_refuses_pulls",),
    upstream="only with slaveReadEnable=true",
    modes=PAIRS,
    visible="client",
    faults=("close", "kill", "machine"),
)
def consumers_go_on(history: History) -> Witnesses:
    """An orderly consumer goes on only with the queues that it has locked: the next owner of a released queue must lock it at a master."""
    serving: dict[str, BrokerStarted] = {}
    died: dict[str, NodeStopped] = {}  # broker group → the stop of its master, until a slave has served a reader
    stopped: set[str] = set()  # the paused brokers
    readers: dict[str, set[str]] = {}  # broker group → the consumers that have read from it, and must go on
    for event in history.events:
        match event:
            case BrokerStarted(node=node, group=group):
                serving[node] = event
                # A master is back before any slave has served a reader. That is right only if the deadline has not passed.
                if event.broker_id == MASTER and group in died:
                    yield event, event.at - died.pop(group).at <= GOES_ON_S
            case NodeStopped(node=node) if node in serving:
                gone = serving.pop(node)
                stopped.discard(node)
                died.pop(gone.group, None)  # no member is left, or the master died again
                awake = [s for s in serving.values() if s.group == gone.group and s.node not in stopped]
                if gone.broker_id == MASTER and awake and readers.get(gone.group):
                    died[gone.group] = event
            case NodePaused(node=node) if node in serving:
                stopped.add(node)
                died.pop(serving[node].group, None)
            case NodeResumed(node=node):
                stopped.discard(node)
            case MessageDelivered(consumer=consumer, group=group):
                readers.setdefault(group, set()).add(consumer)
            case ConsumerLeft(consumer=consumer):
                readers = {group: who - {consumer} for group, who in readers.items()}
            case QueuesUnlocked(client=client, node=node) if node in serving:
                readers.get(serving[node].group, set()).discard(client)
            case PullAnswered(node=node, client=client, group=group) if client in readers.get(group, ()):
                nothing_new = event.code == "EMPTY" or (event.code == "RETRY" and event.asked == event.max_offset)
                if group in died and node in serving and serving[node].broker_id != MASTER and (event.code == "FOUND" or nothing_new):
                    yield event, event.at - died.pop(group).at <= GOES_ON_S + HELD_S * nothing_new
    end = max((e.at for e in history.events if isinstance(e, PullAnswered | NodeStopped | LogSnapshot)), default=0.0)
    # No slave has served a reader of these groups. That is right only if the history ends before the deadline.
    for event in died.values():
        yield event, end - event.at <= GOES_ON_S + HELD_S


@clause(
    "P-META-1",
    "A slave shows each change of its master's metadata (topics, consumer groups, offsets) in its answers to clients shortly after it "
    "has copied the log that contains the change. The master has 2 s to write the change into its log, and the slave has 2 s to show the "
    "change after it has copied that part of the log. This is true even if the master has died or the slave has restarted since, as long "
    "as the slave has that part of the log. If the slave lacks that part, and the master is running, the slave shows the change within "
    "65 s after the change or after its own start, whichever is later. The limit of 65 s does not apply if, at any time before it ends, "
    "the master or the slave was paused or had a fault of a link, a disk or a clock. A restart of the slave is no such fault. Exception: "
    "if the master is Apache's broker or runs a release of trmq before 0.3.0, its log may not contain the changes of its metadata, and "
    "the slave can copy these changes only while that master is running.",
    source=SYNC,
    kind="eventually",
    upstream="broken: a slave only copies the whole metadata at an interval, and only from a running master",
    mutants=("tables_are_not_copied", "offsets_get_no_records"),
    modes=PAIRS,
)
def tables_arrive(history: History) -> Witnesses:
    serving: dict[str, BrokerStarted] = {}
    changes: dict[tuple[str, str, str], TableChanged] = {}  # (broker group, table, key) → the latest change
    log_of = cache(partial(copied_log, history))
    for event in history.events:
        if isinstance(event, BrokerStarted):
            serving[event.node] = event
        elif isinstance(event, TableChanged):
            changes[serving[event.node].group, event.table, event.key] = event
        elif isinstance(event, TableSeen) and event.node in serving and serving[event.node].broker_id != MASTER:
            slave = serving[event.node]
            for (group, table, key), change in changes.items():
                if (group, table) != (slave.group, event.table):
                    continue
                copied = log_of(change.node, change.at + TABLES_S)
                if has_applied(slave, copied, event.at) or has_snapshot(history, slave, change, event.at):
                    yield (event, change), event.entries.get(key, "") == change.value


def has_applied(slave: BrokerStarted, copied: Copied | None, at: float) -> bool:
    """Whether the slave has had the log with a change for `TABLES_S`, and has not lost it at a restart. `copied` describes that log."""
    if copied is None:
        return False
    since = copied.since.get(slave.node, inf)
    has_lost_it = slave.at > since and slave.log_end < copied.end
    return at >= since + TABLES_S and not has_lost_it


def has_snapshot(history: History, slave: BrokerStarted, change: TableChanged, at: float) -> bool:
    """Whether the slave must have copied the whole table by `at`: `SNAPSHOT_S` have passed, without a fault or a stop of the master."""
    due = max(change.at, slave.at) + SNAPSHOT_S
    master_stopped = any(stop.node == change.node and change.at <= stop.at <= due for stop in history.all(NodeStopped))
    hindrances: list[FaultBegan | NodePaused] = [*history.all(FaultBegan), *history.all(NodePaused)]
    is_hindered = any(one.node in (change.node, slave.node) and one.at <= due for one in hindrances)
    return at >= due and not (master_stopped or is_hindered)


@clause(
    "P-META-2",
    "Once a slave has listed a topic in an answer to a client, that topic is never missing from the slave's list of topics, not even for "
    "a moment, while the master still has the topic. The same is true for consumer groups and for the entries of consumer offsets. This "
    "applies from the slave's latest start on.",
    source=SYNC,
    mutants=("table_is_emptied_first",),
    upstream="broken: a slave empties its list of topics and then fills it again",
    modes=PAIRS,
    visible="client",
)
def tables_have_no_gap(history: History) -> Witnesses:
    shown: dict[tuple[str, str], set[str]] = {}  # (node, table) → the keys that the node has shown since its start
    groups: dict[str, str] = {}  # node → its broker group
    for event in history.events:
        if isinstance(event, BrokerStarted):
            groups[event.node] = event.group
            shown = {key: keys for key, keys in shown.items() if key[0] != event.node}
        # The master has deleted the entry, so it may disappear in that broker group.
        elif isinstance(event, TableChanged) and not event.value:
            for (node, table), keys in shown.items():
                if table == event.table and groups.get(node) == groups.get(event.node):
                    keys.discard(event.key)
        elif isinstance(event, TableSeen):
            before = shown.setdefault((event.node, event.table), set())
            yield event, before <= set(event.entries)
            before |= set(event.entries)


@clause(
    "P-META-3",
    "A deleted topic does not come back by itself, neither after a crash nor when a slave becomes the master. Exception: with "
    "autoCreateTopicEnable, which is on by default, a producer's send can create a new topic with the name of the deleted one. Exception: "
    "in master-slave mode, a deleted topic comes back if an operator makes a slave the master (`trmq ha promote`) that has not yet copied "
    "the deletion.",
    source="org.apache.rocketmq.broker.processor.AdminBrokerProcessor#deleteTopic",
    mutants=("deleted_topics_come_back",),
    faults=("kill", "os-crash", "power"),
    visible="client",
)
def deleted_is_deleted(history: History) -> Witnesses:
    serving: dict[str, BrokerStarted] = {}
    deleted: set[tuple[str, str]] = set()
    for event in history.events:
        if isinstance(event, BrokerStarted):
            serving[event.node] = event
        elif isinstance(event, TopicCreated):
            deleted.discard((event.group, event.topic))
        elif isinstance(event, TableChanged) and event.table == "topics" and not event.value:
            deleted.add((serving[event.node].group, event.key))
        elif isinstance(event, TableSeen) and event.table == "topics" and serving[event.node].broker_id == MASTER:
            for group, topic in sorted(deleted):
                yield (event, topic), group != serving[event.node].group or topic not in event.entries


@reachable(
    "P-SLV-R1",
    "After a consumer switches from the master to a slave, messages can arrive again, because the slave's copy of the consumer group's "
    "offsets is older than the master's.",
    source=SYNC,
    modes=PAIRS,
    visible="client",
)
def given_twice(history: History) -> Iterator[object]:
    seen: set[tuple[str, QueueName, int]] = set()
    for event in history.all(MessageDelivered):
        place = (event.group, event.queue, event.queue_offset)
        if place in seen:
            yield event
        seen.add(place)
