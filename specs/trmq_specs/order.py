"""# Order

The four articles about RocketMQ on which this specification is based do not promise an order explicitly, but they name its basis: a
producer chooses a queue (ref:articles#components). One queue of one broker has its messages in the order in which the broker accepted them.
A producer controls that order if it chooses the queue and waits for each answer.

An orderly consumer group handles the messages of a queue in the order in which the queue has them. Only one consumer at a time has the
queue's lock, which the master grants. That consumer handles one message, and begins the next message only when the first is finished. A
failed message blocks its queue and is retried, until it succeeds or the consumer gives it up after its last attempt. A lock is a lease that
expires: the broker keeps it for 60 s, and the consumer relies on it for 30 s. The consumer renews the lock every 20 s. If the broker group
has slaves, the master writes the locks into its commit log, so that the next master knows them.

The clauses of this page are also based on the classes `ConsumeMessageOrderlyService` and `RebalanceLockManager` in the source code of
Apache RocketMQ 5.4.0, and on the description of Apache RocketMQ in ref:ha-semantics#P-ORD-1, #P-ORD-2, and in ref:client#6.

**Not promised**:

- trmq promises no order between the messages of different queues, and no order across a change in the number of queues.
- Messages whose sends were in flight at the same time may be stored in any order.
- A consumer group that does not consume in orderly mode may handle messages in any order.
- If an orderly consumer that holds a queue's lock could not renew the lock for 30 s, two consumers may handle messages of that queue at the
  same time.
- If a master starts and its log lacks a queue's lock, two consumers may handle messages of that queue at the same time during the next 30
  s. A queue's lock is what lets only one orderly consumer handle that queue. A master can lack the lock if it could not write its log,
  or is a former slave that was behind. Apache's masters forget all locks, and give no lock to the next master.
- Orderly consumers may make no progress while their broker group has no master, or while an elected master cannot commit. Only a master
  grants the queue locks that these consumers need.
"""

from __future__ import annotations

from .clause import ELECTED, PAIRS, Witnesses, clause
from .copies import copied_log
from .delivery import GroupQueue
from .elections import FAULTS, promised_from
from .history import (
    AnswerReceived,
    BrokerRemembers,
    BrokerStarted,
    ConsumerJoined,
    ConsumerLeft,
    Event,
    History,
    MessageDelivered,
    MessageHandled,
    NodeStopped,
    QueueName,
    QueuesLocked,
    QueuesUnlocked,
    SendAnswered,
    SendAttempted,
    SendBackAnswered,
)
from .history.event import FeatureEvent
from .history.event import event as recorded

TAKEN = "ref:articles#components"
IN_ORDER = "org.apache.rocketmq.client.impl.consumer.ConsumeMessageOrderlyService"
LOCKS = "org.apache.rocketmq.broker.client.rebalance.RebalanceLockManager"
LOCK_S = 60.0
"""How long a broker keeps a lock without a renewal."""
LEASE_S = 30.0
"""How long a member relies on its lock without a renewal."""
SLACK_S = 0.01


@recorded
class QueuesRefused(FeatureEvent):
    """A master has not granted these queues to a member that asked for them at `at`."""

    client: str
    node: str
    consumer_group: str
    queues: frozenset[QueueName]
    at: float


@recorded
class LocksLimited(FeatureEvent):
    """The run has one broker group, whose masters have room for `locks_max` locks in place of 200,000."""

    locks_max: int


@recorded
class LocksCopied(FeatureEvent):
    """The slave of a manual master was connected during the latest grant, and now has the master's whole log."""


class Turn:
    """Model: for each queue of an orderly consumer group, the next message and the consumer that is handling it."""

    def __init__(self) -> None:
        self.groups: set[str] = set()  # the orderly consumer groups
        self.next: dict[GroupQueue, int] = {}  # the offset after the highest finished message
        self.hand: dict[GroupQueue, str] = {}  # the member that is handling a message of the queue
        self.failed: dict[tuple[str, str], tuple[GroupQueue, int]] = {}  # (consumer group, message) → its queue and offset

    def step(self, event: Event) -> None:
        match event:
            case ConsumerJoined(consumer_group=of, orderly=True):
                self.groups.add(of)
            case ConsumerLeft(consumer=consumer):
                self.hand = {line: held for line, held in self.hand.items() if held != consumer}
            case MessageDelivered(consumer_group=of) if of in self.groups:
                self.hand[of, event.group, event.queue] = event.consumer
            case MessageHandled(consumer_group=of) if of in self.groups:
                line = (of, event.group, event.queue)
                self.hand.pop(line, None)
                if event.good:
                    self.done(line, event.queue_offset)
                else:
                    self.failed[of, event.id] = (line, event.queue_offset)
            # A broker has taken the failed message back, so it no longer blocks its queue.
            case SendBackAnswered(consumer_group=of, id=id, good=True) if (of, id) in self.failed:
                self.done(*self.failed.pop((of, id)))

    def done(self, line: GroupQueue, offset: int) -> None:
        self.next[line] = max(offset + 1, self.next.get(line, 0))

    def allows(self, event: MessageDelivered, leases: Leases, history: History) -> bool:
        """Whether this delivery skips no unfinished message, and the queue is free or its holder's lock protects it no longer."""
        line = (event.consumer_group, event.group, event.queue)
        holder = self.hand.get(line)
        if holder is not None and (holder == event.consumer or is_protected(history, leases.latest.get((holder, line)), event)):
            return False
        return event.queue_offset <= self.next.get(line, 0)


class Leases:
    """Model: the last holder of each queue's lock, and the time of the grant. A broker may forget its locks when it restarts."""

    def __init__(self) -> None:
        # (consumer group, broker group, queue) → the holder, and the time of its grant
        self.granted: dict[tuple[str, str, QueueName], tuple[str, float]] = {}
        self.latest: dict[tuple[str, GroupQueue], QueuesLocked] = {}  # member, queue → its last grant of the lock
        self.group: dict[str, str] = {}  # node → broker group

    def step(self, event: Event) -> None:
        match event:
            case BrokerStarted(node=node, group=group):
                self.group[node] = group
                if event.broker_id == 0:
                    self.granted = {key: grant for key, grant in self.granted.items() if key[1] != group}
            case QueuesLocked(client=client, consumer_group=of):
                for queue in event.queues:
                    self.granted[of, self.group[event.node], queue] = (client, event.at)
                    self.latest[client, (of, self.group[event.node], queue)] = event
            case QueuesUnlocked(client=client, consumer_group=of):
                for queue in event.queues:
                    if self.granted.get((of, self.group[event.node], queue), ("", 0.0))[0] == client:
                        del self.granted[of, self.group[event.node], queue]


def is_protected(history: History, grant: QueuesLocked | None, event: MessageDelivered) -> bool:
    """Whether `grant` still keeps other members from the queue of this delivery.

    It does while its lease runs, if each master that has started in the last `LEASE_S` has known of it.
    """
    if grant is None or event.at - grant.at >= LEASE_S:
        return False
    masters = [start for start in history.all(BrokerStarted) if (start.group, start.broker_id) == (event.group, 0)]
    recent = [start for start in masters if event.at - LEASE_S <= start.at <= event.at]
    return all(has_record(history, start, grant) for start in recent)


def has_record(history: History, start: BrokerStarted, grant: QueuesLocked) -> bool:
    """Whether the master that began with `start` knows of this grant, because it gave the grant itself or has it in its log."""
    # The grant came after this start. Another master may have given it, such as one that this master has replaced.
    if start.at < grant.at:
        return start.node == grant.node
    copied = copied_log(history, grant.node, grant.at)
    return copied is not None and start.node in (grant.node, *copied.since) and start.log_end >= copied.end


@clause(
    "P-ORD-1",
    "If a message is sent to a queue after the producer got the answer for another message in that queue, the later message gets a greater "
    "offset. Exception: the later of two messages need not get the greater offset if, between the two sends, a machine of the queue's "
    "broker group failed or the group's master was replaced. Exception: the later of two messages need not get the greater offset if its "
    "send is a retry, which a broker with a duplicate window (a list of recent message ids) may answer with the offset of the first copy. "
    "Exception: a scheduled message or a transactional message gets its offset in the queue only when it becomes due or is committed.",
    source=TAKEN,
    mutants=("offsets_in_the_order_of_ids",),
)
def offsets_ascend(history: History) -> Witnesses:
    """A broker's window answers a retry with the place of the first copy, which may be earlier or in another queue."""
    has_window = {window.node for window in history.all(BrokerRemembers)}
    group_of = {broker.node: broker.group for broker in history.all(BrokerStarted)}
    retried: set[str] = set()
    last: dict[tuple[str, str, int], int] = {}  # (broker group, topic, queue id) → the highest acknowledged offset
    place: dict[tuple[str, str], tuple[str, str, int]] = {}  # (message, broker group) → the queue of its latest attempt
    floor: dict[tuple[str, str], int] = {}  # (message, broker group) → that queue's value in `last` at the attempt
    told: dict[tuple[str, str], SendAnswered] = {}  # (message, node) → the broker's SEND_OK
    masters: dict[str, str] = {}  # broker group → node
    for event in history.events:
        match event:
            case BrokerStarted(broker_id=0, node=node, group=group):
                # The master was replaced. The new one may lack the last messages, and give their offsets again.
                if masters.setdefault(group, node) != node:
                    last = {key: offset for key, offset in last.items() if key[0] != group}
                masters[group] = node
            # A machine has failed, so the group's log may have lost its tail.
            case NodeStopped(node=node) if event.how not in ("close", "kill"):
                last = {key: offset for key, offset in last.items() if key[0] != group_of.get(node)}
                floor = {key: offset for key, offset in floor.items() if key[1] != group_of.get(node)}
            case SendAttempted(id=id, group=group):
                retried |= {id} if (id, group) in place else set()
                place[id, group] = (group, event.topic, event.queue_id)
                floor[id, group] = last.get(place[id, group], -1)
            case SendAnswered(id=id, node=node, status="OK") if event.queue_offset >= 0:
                told[id, node] = event
            case AnswerReceived(id=id, node=node, status="OK") if (id, node) in told and not (node in has_window and id in retried):
                key = next((where for (tried, group), where in place.items() if tried == id and masters.get(group) == node), None)
                if key is not None and (id, key[0]) in floor:
                    yield event, told[id, node].queue_offset > floor[id, key[0]]
                    last[key] = max(told[id, node].queue_offset, last.get(key, -1))


@clause(
    "P-ORD-2",
    "In an orderly consumer group, no consumer begins a message while an earlier message of the same queue is unfinished, and only one "
    "consumer at a time handles a message of that queue. A message is finished when a consumer has processed it, or has given it up and "
    "a broker has accepted it back. A consumer gets the sole right to a queue with a lock, which the master grants. Exception: a second "
    "consumer may begin to handle a message of the same queue once the first consumer has not renewed its lock of the queue for 30 s, or "
    "at any time in the first 30 s of a new or restarted master whose log lacks that lock. A new master's log counts as lacking a lock "
    "if the former master granted the lock at a time when it had already been replaced, or if it sent nothing to its slaves after the "
    "grant.",
    source=IN_ORDER,
    upstream="broken: each new master has forgotten all locks",
    mutants=("a_failing_message_is_overtaken", "hands_out_the_next_at_once", "a_manual_master_forgets_its_locks"),
)
def none_overtakes(history: History) -> Witnesses:
    turn = Turn()
    leases = Leases()
    for event in history.events:
        if isinstance(event, MessageDelivered) and event.consumer_group in turn.groups:
            yield event, turn.allows(event, leases, history)
        turn.step(event)
        leases.step(event)


@clause(
    "P-LCK-1",
    "After a broker has granted a queue's lock to an orderly consumer, it grants that lock to no other consumer of the same consumer "
    "group. This lasts until the holder releases the lock, 60 s have passed since the lock was granted or last renewed, or a master of the "
    "broker group starts.",
    source=LOCKS,
    mutants=("lock_not_checked",),
)
def one_holder(history: History) -> Witnesses:
    leases = Leases()
    for event in history.events:
        if isinstance(event, QueuesLocked):
            for queue in sorted(event.queues):
                key = (event.consumer_group, leases.group[event.node], queue)
                holder, at = leases.granted.get(key, (event.client, event.at))
                yield (event, queue), holder == event.client or event.at - at > LOCK_S
        leases.step(event)


@clause(
    "P-LCK-3",
    "Only a master grants the queue locks that orderly consumers need. A former master that has become a slave grants no locks.",
    source=f"{LOCKS}; ref:articles#roles",
    mutants=("slaves_grant_locks",),
    modes=PAIRS,
    upstream="broken: a slave grants locks as a master does, so a consumer with an old route shares a queue with another consumer",
)
def only_masters_lock(history: History) -> Witnesses:
    masters: set[str] = set()
    for event in history.events:
        if isinstance(event, BrokerStarted):
            (masters.discard if event.broker_id else masters.add)(event.node)
        elif isinstance(event, QueuesLocked) and event.queues:
            yield event, event.node in masters


@clause(
    "P-LCK-2",
    "An orderly consumer gives a queue's messages to the application only within 30 s after a broker has granted or renewed its lock of "
    "that queue.",
    source=IN_ORDER,
    mutants=("consumes_without_a_lock",),
)
def only_with_a_lock(history: History) -> Witnesses:
    granted: dict[tuple[str, str, str, QueueName], float] = {}
    group: dict[str, str] = {}
    turn = Turn()
    for event in history.events:
        turn.step(event)
        if isinstance(event, BrokerStarted):
            group[event.node] = event.group
        elif isinstance(event, QueuesLocked):
            granted.update({(event.client, event.consumer_group, group[event.node], queue): event.at for queue in event.queues})
        elif isinstance(event, MessageDelivered) and event.consumer_group in turn.groups:
            at = granted.get((event.consumer, event.consumer_group, event.group, event.queue), float("-inf"))
            yield event, event.at - at <= LEASE_S + SLACK_S


@clause(
    "P-LCK-4",
    "In a broker group with elections, no master grants a queue's lock to an orderly consumer while another consumer of the same consumer "
    "group has a valid lease of that lock, even if an earlier master granted that lease. A lease is the time for which a consumer relies "
    "on its lock. It ends when the consumer releases the lock, or 30 s after the lock was granted or last renewed. This requires that the "
    "broker group survives the faults since the other consumer's lease was granted (the page `elections` lists the faults that a group "
    "survives).",
    source=f"{LOCKS}; ref:client#6",
    upstream="broken: a new master has no locks, unless `lockInStrictMode` makes the master ask the other brokers",
    modes=ELECTED,
    faults=FAULTS,
    visible="client",
    mutants=("a_new_master_has_no_locks", "locks_are_granted_before_their_commit"),
)
def one_lease_across_masters(history: History) -> Witnesses:
    last: dict[tuple[str, QueueName], QueuesLocked] = {}
    for event in history.of(QueuesLocked, QueuesUnlocked):
        assert isinstance(event, QueuesLocked | QueuesUnlocked)
        for queue in sorted(event.queues):
            grant = last.get(key := (event.consumer_group, queue))
            if isinstance(event, QueuesLocked):
                # Only a grant counts whose later faults the group survives.
                if grant is not None and grant.at > promised_from(history):
                    yield (event, grant), grant.client == event.client or event.at - grant.at >= LEASE_S
                last[key] = event
            elif grant is not None and grant.client == event.client:
                del last[key]


@clause(
    "P-LCK-5",
    "In a broker group without elections, an orderly consumer's lock of a queue outlasts the master that granted it, once the slave has "
    "copied the log after the grant. No later master grants that lock to another consumer of the same consumer group while the holder's "
    "lease is valid. The lease is the time for which the holder relies on its lock. It ends when the holder releases the lock, or 30 s "
    "after the lock was granted or last renewed. This requires that the slave that copies the grant was connected to the master at the "
    "time of the grant, that the master could write its log, and that each later master has the part of the log with the grant.",
    source=f"{LOCKS}; ref:client#6",
    upstream="broken: each new master has forgotten all locks",
    modes=PAIRS,
    mutants=("an_inherited_lock_has_expired",),
)
def a_copied_lease_outlives_its_master(history: History) -> Witnesses:
    latest: QueuesLocked | None = None  # the latest grant, unless a release has followed it
    copied: dict[tuple[str, QueueName], QueuesLocked] = {}  # (consumer group, queue) → the grant that the slave has copied
    for event in history.of(QueuesLocked, QueuesUnlocked, LocksCopied) if any(history.all(LocksCopied)) else ():
        if isinstance(event, LocksCopied) and latest is not None:
            copied |= {(latest.consumer_group, queue): latest for queue in latest.queues}
        elif isinstance(event, QueuesLocked | QueuesUnlocked):
            latest = event if isinstance(event, QueuesLocked) else None
            for queue in sorted(event.queues):
                grant = copied.get(key := (event.consumer_group, queue))
                if grant is not None and isinstance(event, QueuesLocked):
                    yield (event, grant), grant.client == event.client or event.at - grant.at >= LEASE_S
                elif grant is not None and grant.client == event.client:
                    del copied[key]


@clause(
    "P-LCK-6",
    "A master refuses a queue's lock to an orderly consumer only while another consumer of the same consumer group holds that lock. A "
    "consumer holds a lock if it has got or renewed the lock in the last 60 s, and has not released it. Exception: a new or restarted "
    "master may refuse a lock that an earlier master granted to another consumer. This ends when that consumer releases the lock, or 60 "
    "s after the master's start, whichever comes first. This requires a master that can write its log, and has fewer than 200,000 locks. "
    "Its log must also have the record of each earlier unlock by a consumer; a new master may lack the last of these records after a "
    "failover. A master grants no lock beyond the limit of 200,000 locks. A lock counts as one more lock for each 256 characters in the "
    "names of its consumer group, client, topic and broker group.",
    source=LOCKS,
    upstream="not compared",
    modes=("single", "async-pair"),
    mutants=("a_release_frees_nothing",),
)
def a_free_lock_is_granted(history: History) -> Witnesses:
    leases = Leases()
    started_at: dict[str, float] = {}
    # (consumer group, broker group, queue) → the members whose lock a later master may have inherited
    former_holders: dict[tuple[str, str, QueueName], set[str]] = {}
    limit = next(iter(history.all(LocksLimited)), None)
    for event in history.events if limit or any(history.all(QueuesRefused)) else ():
        if isinstance(event, BrokerStarted) and event.broker_id == 0:
            started_at[event.node] = event.at
            # `Leases` forgets the locks at this start, but the real master may read them from its log.
            for key, (client, _) in leases.granted.items():
                former_holders.setdefault(key, set()).add(client)
        elif isinstance(event, QueuesUnlocked):
            for queue in event.queues:
                former_holders.get((event.consumer_group, leases.group[event.node], queue), set()).discard(event.client)
        elif isinstance(event, QueuesRefused):
            for queue in sorted(event.queues):
                key = (event.consumer_group, leases.group[event.node], queue)
                holder, granted_at = leases.granted.get(key, (event.client, event.at))
                is_held = holder != event.client and event.at - granted_at <= LOCK_S + SLACK_S
                may_be_inherited = event.at - started_at[event.node] <= LOCK_S and bool(former_holders.get(key, set()) - {event.client})
                yield (event, queue), is_held or may_be_inherited
        leases.step(event)
        if limit and isinstance(event, QueuesLocked) and event.queues and len(leases.granted) > limit.locks_max:
            held = [key for key, (_, granted_at) in leases.granted.items() if event.at - granted_at < LOCK_S]
            yield event, len(held) <= limit.locks_max
