"""# Rebalancing: how a consumer group divides its queues

Consumers run on several machines, in clustering or broadcasting mode (ref:articles#components). If brokers fail, other brokers take over
and consumption continues (ref:articles#continuity).

The consumers of a consumer group do not talk to each other. Each consumer asks a broker for the list of the group's consumers, sorts the
queues and the consumers, and computes its share of the queues with the same function. The shares fit together as long as all consumers see
the same two lists. A consumer rebalances when a broker reports that a consumer has joined or left, when a route changes, and every 20 s.
Until all consumers have rebalanced, a queue may have two owners (its messages may arrive twice) or no owner (its messages wait).

In an orderly consumer group, a consumer must lock a queue at the master before it consumes that queue, so the queue has only one owner. In
a rebalance, the old owner first finishes its current message, however long that takes, and the new owner waits. The locks of a dead
consumer expire after 60 s. But a queue can have two owners for up to 30 s after a master has started without knowing the locks, for example
because it has no slaves. The page `order` has the exact promises.

A fault of any broker can disturb the assignment of a consumer group's queues, for two reasons. First, a client gets a share of the queues
as long as any master has it in its list of the consumer group's consumers, even if that list is out of date. Second, if a broker group
leaves a topic's route, the shares of all consumers change. Both reasons also apply to the queues of the consumer group's retry topic.

The clauses of this page are also based on the classes `RebalanceImpl` and `AllocateMessageQueueAveragely` in the source code of Apache
RocketMQ 5.4.0, and on the description of Apache's clients in ref:client#5.

**Not promised**:

- While queues move between consumers, a message may arrive twice.
- In an orderly consumer group, a queue may take long to move to another consumer while a handler is working on one of the queue's messages.
- The queues of one consumer may contain more messages than the queues of another consumer of the same group.
- If a consumer's machine goes silent, the consumer may stay in its consumer group for 120 s before the broker removes it.
- While consumers and brokers cannot reach each other, trmq promises nothing about the assignment of queues to consumers.
- If the consumers of one consumer group subscribe to different topics, or use different allocation strategies, trmq promises nothing about
  the assignment of queues.
- Some queues may have no consumer under an allocation strategy that omits queues (allocation by configuration, or by machine room).
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Mapping

from .clause import Witnesses, clause, reachable
from .history import (
    AllocationComputed,
    BrokerStarted,
    ConsumerJoined,
    ConsumerLeft,
    Event,
    FaultEnded,
    FaultsHealed,
    FinalRead,
    History,
    MessageDelivered,
    MessageHandled,
    NodeResumed,
    NodeStopped,
    QueueName,
    QueuesAssigned,
    TopicCreated,
)
from .history.faults import Faults

CLUSTERED = "ref:articles#components"
AVERAGELY = "org.apache.rocketmq.client.consumer.rebalance.AllocateMessageQueueAveragely"
REBALANCE = "org.apache.rocketmq.client.impl.consumer.RebalanceImpl"
SETTLES_S = 21.0
"""One rebalance period of 20 s, plus a second for the broker's notification."""
LOCK_S = 60.0
"""A broker keeps a dead member's locks for this long, because it cannot know that the member has stopped working."""

SILENT_S = 130.0
"""The time until a broker drops a silent member. A silent connection expires after 120 s, with a scan every 10 s."""
RETURN_S = 40.0
"""The time until all members know of a change in the cluster. Clients refresh routes every 30 s."""

Held = frozenset[tuple[str, int]]
"""The queues of one member, as (broker group, queue id)."""


class ClusterHealth:
    """Model: the queues, the running brokers, the paused nodes, and the nodes with a faulty link or disk."""

    def __init__(self) -> None:
        self.faults = Faults()
        self.queues: set[tuple[str, int]] = set()  # (broker group, queue id)
        self._joined: dict[str, set[str]] = {}  # consumer → the groups that it has ever joined

    def troubled(self, bystanders: Container[str] = ()) -> bool:
        """Whether a node other than the `bystanders` is paused or has a lasting fault. Requests and notifications may then be late."""
        return self.faults.calm_since(bystanders) == float("inf")

    def other_consumers(self, of: str) -> set[str]:
        """The consumers that were never in the consumer group `of`. A former member's commits and locks may still be on their way."""
        return {consumer for consumer, groups in self._joined.items() if of not in groups}

    def groups(self, *, led: bool) -> set[str]:
        """The broker groups with a running member; with `led`, with a running master."""
        return {one.group for one in self.faults.serving.values() if one.broker_id == 0 or not led}

    def step(self, event: Event) -> None:
        self.faults.step(event)
        if isinstance(event, ConsumerJoined):
            self._joined.setdefault(event.consumer, set()).add(event.consumer_group)
        elif isinstance(event, TopicCreated):
            self.queues |= {(event.group, id) for id in range(event.queues)}


class MessagesInProgress:
    """Model: the messages that applications are handling. In an orderly consumer group, such a message keeps its queue from moving to the
    new owner."""

    def __init__(self) -> None:
        # (consumer group, member, broker group, queue) → since when the member is handling a message of that queue
        self.given: dict[tuple[str, str, str, QueueName], float] = {}
        self.finished: dict[str, float] = {}  # group → when it finished the last message that may have blocked a queue

    def step(self, event: Event, calm: Mapping[str, float]) -> None:
        """Notes the beginning or end of a handling. `calm` has the time from which each consumer group is stable (`Membership.calm`)."""
        match event:
            case MessageDelivered(consumer_group=of):
                self.given[of, event.consumer, event.group, event.queue] = event.at
            case MessageHandled(consumer_group=of):
                since = self.given.pop((of, event.consumer, event.group, event.queue), event.at)
                # The message was handed out before the rebalance had to be over, so it may have delayed the move of its queue.
                if since <= calm.get(of, 0.0) + SETTLES_S:
                    self.finished[of] = event.at
            case ConsumerLeft(consumer_group=of):
                self.given = {key: at for key, at in self.given.items() if key[:2] != (of, event.consumer)}

    def kept_until(self, of: str, calm: float) -> float:
        """Until when messages in progress have kept queues of the group `of` from moving. Infinite while one still does."""
        waits = any(key[0] == of and at <= calm + SETTLES_S for key, at in self.given.items())
        return float("inf") if waits else self.finished.get(of, 0.0)


def missed_s(event: ConsumerLeft, orderly: bool) -> float:
    """The time until the queues of a departed member are free.

    After a power cut its connection must expire first. After a kill in an orderly group, its locks must expire.
    """
    return SILENT_S if event.how == "power" else LOCK_S if event.how != "close" and orderly else 0.0


class Membership:
    """Model: the consumers of each consumer group, their queues, and the time since which the group is stable."""

    def __init__(self) -> None:
        self.members: dict[str, dict[str, Held]] = {}  # consumer group → member → its queues
        self.calm: dict[str, float] = {}  # consumer group → when its last disturbance ends; that may be in the future
        self.orderly: set[str] = set()
        self.hands = MessagesInProgress()
        self.health = ClusterHealth()

    def step(self, event: Event) -> None:
        self.health.step(event)
        self.hands.step(event, self.calm)
        match event:
            case ConsumerJoined(consumer_group=of, broadcasting=False):
                self.members.setdefault(of, {})[event.consumer] = frozenset()
                self.orderly |= {of} if event.orderly else set()
                self.disturb(event.at, of)
            case ConsumerLeft(consumer_group=of) if of in self.members:
                self.members[of].pop(event.consumer, None)
                self.disturb(event.at + missed_s(event, of in self.orderly), of)
            case QueuesAssigned(consumer_group=of) if event.consumer in self.members.get(of, ()):
                self.members[of][event.consumer] = event.queues
            case NodeStopped(node=node) | NodeResumed(node=node) | FaultEnded(node=node):
                self.disturb(event.at + RETURN_S, *(of for of in self.members if node not in self.health.other_consumers(of)))
            case TopicCreated() | BrokerStarted() | FaultsHealed():
                self.disturb(event.at + RETURN_S, *self.members)

    def served(self, of: str) -> bool:
        """Whether the group can reach all queues. An orderly group needs the masters, because only they grant locks."""
        return {group for group, _ in self.health.queues} <= self.health.groups(led=of in self.orderly)

    def since(self, of: str) -> float:
        """The time since which the consumer group `of` is stable. Infinite while a fault or a message in progress prevents that."""
        calm = float("inf") if self.health.troubled(self.health.other_consumers(of)) else self.calm.get(of, 0.0)
        return max(calm, self.hands.kept_until(of, calm)) if of in self.orderly else calm

    def disturb(self, at: float, *groups: str) -> None:
        """Notes that these consumer groups are not stable before `at`."""
        self.calm |= {of: max(at, self.calm.get(of, 0.0)) for of in groups}


@clause(
    "P-REB-1",
    "With a given allocation strategy, the queues that a consumer gets in a rebalance depend only on the sorted list of queues and the "
    "sorted list of the consumer group's consumers. If all consumers use the same strategy and the same two lists, every queue goes to "
    "exactly one consumer. Exception: a queue may go to no consumer under Apache's allocation strategies that omit queues (allocation by "
    "configuration, or by machine room).",
    source=AVERAGELY,
    mutants=("allocation_depends_on_who_asks", "allocation_forgets_the_rest"),
)
def shares_fit_together(history: History) -> Witnesses:
    asked: dict[tuple[str, tuple[str, ...], tuple[str, ...]], dict[str, tuple[str, ...]]] = {}
    for event in history.all(AllocationComputed):
        answers = asked.setdefault((event.strategy, event.queues, event.members), {})
        yield event, answers.setdefault(event.me, event.mine) == event.mine
        # Each member has computed its share from the same two lists, so the shares can be added up.
        if answers.keys() >= set(event.members):
            yield event, sorted(queue for mine in answers.values() for queue in mine) == sorted(event.queues)


@clause(
    "P-REB-2",
    "When a consumer group has been stable for 21 s, every queue of its topic belongs to exactly one of its consumers. The consumer "
    "group is stable from the latest of three moments. The first is the last time that a consumer joined, left or crashed. The second is "
    "130 s after a consumer went silent without closing its connection. The third is 40 s after a topic was created, a node started or "
    "stopped, or a pause or a fault of a link, a disk or a clock ended. Here every node counts, in any broker group, except for the "
    "consumers of other consumer groups. An orderly consumer group is stable only after its consumers have finished the messages that "
    "they were handling during the rebalance (such a message keeps its queue from moving to another consumer), and only 60 s after a "
    "consumer has died, when that consumer's queue locks expire. This requires that each broker group with queues of the topic has a "
    "running broker. For an orderly consumer group, that broker must be the master. This requires also that all consumers of the "
    "consumer group subscribe to the same topics, and use the same allocation strategy, one that omits no queue. Exception: in a "
    "broadcasting consumer group, each consumer reads all queues.",
    source=REBALANCE,
    kind="eventually",
    mutants=("nobody_looks_again", "the_dead_stay_members"),
)
def every_queue_has_one_owner(history: History) -> Witnesses:
    membership = Membership()
    for event in history.events:
        # A clean stop is no moment for a check: the other members were notified before this event, and may be rebalancing already.
        told = isinstance(event, ConsumerLeft | NodeStopped) and event.how == "close"
        if isinstance(event, ConsumerJoined | ConsumerLeft | TopicCreated | BrokerStarted | NodeStopped | FinalRead) and not told:
            for of, members in membership.members.items():
                if members and membership.served(of) and event.at - membership.since(of) >= SETTLES_S:
                    holders = [sum(queue in held for held in members.values()) for queue in membership.health.queues]
                    yield (of, sorted(members), event), all(count == 1 for count in holders)
        membership.step(event)


@reachable(
    "P-REB-R1",
    "During a rebalance, two consumers of one consumer group can own the same queue at the same time.",
    source=f"{REBALANCE}; {CLUSTERED}",
)
def held_twice(history: History) -> Iterator[object]:
    membership = Membership()
    for event in history.events:
        membership.step(event)
        if isinstance(event, QueuesAssigned) and event.consumer_group in membership.members:
            others = [held for name, held in membership.members[event.consumer_group].items() if name != event.consumer]
            if any(event.queues & held for held in others):
                yield event
