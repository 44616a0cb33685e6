"""# Arrival: from SEND_OK to the application

A fault from which a broker can recover loses no message or a few, depending on the flush mode (ref:articles#reliability). A message that
stays in the commit log but reaches no consumer is lost too. The page `loss` says which messages must stay in the log. This page requires
that the same messages reach the applications of a consumer group.

Delivery depends on a broker's files outside the commit log: the files with the consumer offsets, the progress of delayed messages, and the
topics. After a power loss, each of these files may be newer than the log. A file may also belong to an earlier topic of the same name, or
come from a machine whose log has diverged. Whichever of these files survive a power loss, the applications still get each message that the
broker must keep in its log: a message that got SEND_OK, unless faults destroyed every copy that SEND_OK promised (P-LOSS-1).

A *send-back* is the request with which a consumer returns a failed message to the broker. The broker then stores a copy for a retry.

**Not promised**:

- A failed message may never be delivered again if a consumer returned it for a retry just before a power loss, and another consumer of the
  group kept running and was already beyond the message's offset. This can happen if the power loss destroys each copy that the brokers have
  stored for the retry, for example at a master that waits neither for a flush nor for a slave.
- A delayed message may never be delivered if its topic was deleted before the message was due.
- After a master has restarted with an empty data directory, an application may miss some of that master's messages, if the application
  pulls without long polling (it does not let the broker hold a pull), or chooses its own offsets. This master cannot distinguish an offset
  of its lost log from an offset that the application chose.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from .clause import STOPS, Witnesses, clause
from .features.delay import delivery_is_recorded
from .history import (
    BrokerStarted,
    ConsumerJoined,
    ConsumerLeft,
    CopyStored,
    DelayRequested,
    History,
    LogCorrupted,
    MessageDelivered,
    MessageHandled,
    NodePaused,
    NodeResumed,
    NodeStopped,
    SendAnswered,
    SendBackAnswered,
    SendReceived,
    TopicDeleted,
    TopicDrained,
)
from .history.faults import Faults
from .loss import Fault, Masters, Owed, strike

ARTICLE = "ref:articles#reliability"
DEAD = "%DLQ%"
"""The prefix of a consumer group's topic of dead letters."""


@dataclass
class Debts:
    """Model: which brokers must have a message because its send got SEND_OK, or because a broker accepted it back from a consumer for a
    retry. The model also tracks which of these brokers must still have the message after later faults."""

    masters: Masters = field(default_factory=Masters)
    sent: dict[str, Owed] = field(default_factory=dict)  # message id → the copies of its send
    returned: dict[tuple[str, str], Owed] = field(default_factory=dict)  # (consumer group, id) → the retry copy
    living: dict[str, set[str]] = field(default_factory=dict)  # consumer group → its members
    gone: set[tuple[str, str]] = field(default_factory=set)  # the retry copies that may have been lost while their group had a member

    def step(self, event: object) -> None:
        self.masters.step(event)
        match event:
            case SendAnswered(status="OK", node=node) if node in self.masters.serving:
                self.sent[event.id] = self.masters.promised_copies(event, waited=True)
            case SendBackAnswered(good=True, node=node) if node in self.masters.serving:
                back = event.consumer_group, event.id
                self.returned[back] = self.masters.promised_copies(SendAnswered(event.id, node, "OK", at=event.at), waited=not event.late)
                self.gone.discard(back)
            case ConsumerJoined(broadcasting=False):
                self.living.setdefault(event.consumer_group, set()).add(event.consumer)
            case ConsumerLeft():
                self.living.get(event.consumer_group, set()).discard(event.consumer)
            case TopicDeleted():
                self.sent = {id: debt for id, debt in self.sent.items() if debt.told.at > event.at or debt.master.group != event.group}
            case BrokerStarted() | NodeStopped() | NodePaused() | NodeResumed() | LogCorrupted() if event.node in self.masters.serving:
                self.struck(event, self.masters.serving[event.node].group)

    def struck(self, event: Fault, group: str) -> None:
        """Apply a fault of a broker of this broker group to all promised copies."""
        for debt in self.sent.values():
            strike(debt, event, group)
        for back, debt in self.returned.items():
            safe = not debt.may_be_lost
            strike(debt, event, group)
            # A running member may already be beyond the message's offset, and will not read it again.
            if safe and debt.may_be_lost and self.living.get(back[0]):
                self.gone.add(back)


@clause(
    "P-ALO-3",
    "Each consumer group eventually handles every message whose send was answered with SEND_OK, or the message becomes a dead letter of "
    "that group. This is true even if a fault leaves some of the broker's files (such as those with the consumer offsets or the topics) "
    "newer or older than the commit log or than each other. Exception: a message may stay unhandled if faults destroyed every copy of it "
    "that SEND_OK promised (P-LOSS-1). Exception: a message may stay unhandled if a consumer returned it for a retry, and faults "
    "destroyed every promised copy of the message's last retry while the consumer group had a running consumer. Exception: a message may "
    "stay unhandled if its broker group deleted the topic after the send. Exception: a consumer group need not get a message that its "
    "filter excludes, or that retention, compaction or an operator has deleted. Exception: a consumer group need not get the messages "
    "before the offset at which it starts as a new group, or to which a seek or `trmq group reset` has moved it. Exception: a "
    "broadcasting consumer gets no retries and makes no dead letters, so it skips a message that it fails to process.",
    source=ARTICLE,
    kind="eventually",
    faults=(*STOPS, "clock"),
    mutants=(
        "other_histories_are_served",
        "nobody_compares_what_was_read",
        "slaves_vouch_for_everybody",
        "empty_masters_are_taken_for_new",
    ),
)
def whatever_is_owed_arrives(history: History) -> Witnesses:
    debts = Debts()
    handled: dict[str, set[str]] = {}
    for event in history.events:
        debts.step(event)
        match event:
            # A record in the topic %DLQ%GROUP counts as handled by GROUP. Records in other topics get keys that no group has.
            case MessageHandled(consumer_group=of, id=id, good=True) | CopyStored(queue=(of, _), id=id):
                handled.setdefault(of.removeprefix(DEAD), set()).add(id)
            case TopicDrained(consumer_group=of):
                had = handled.get(of, set())
                for id, debt in debts.sent.items():
                    yield (of, debt.told), id in had or debt.may_be_lost or (of, id) in debts.gone


@clause(
    "P-ALO-4",
    "After a topic is deleted, no consumer gets a message that was sent to the topic before the deletion. This is true whichever broker "
    "becomes the master. Exception: a consumer may get a message of a deleted topic if the broker group has slaves, but none of them was "
    "present to learn of the deletion, and one of them later becomes the master. Exception: a consumer may get a delayed message of a "
    "deleted topic if the deletion came before the message was due, or before the message's brokers had run for 70 s without a fault "
    "after the due time.",
    source="org.apache.rocketmq.broker.processor.AdminBrokerProcessor#deleteTopic",
    mutants=("deleted_topics_come_back",),
)
def deleted_is_deleted(history: History) -> Witnesses:
    last: dict[str, float] = {}  # message → when a broker last read a send of it
    delayed: dict[str, DelayRequested] = {}
    faults = Faults.of(history)
    deleted = 0.0  # the time of the last deletion; 0 if there was none
    for event in history.events:
        match event:
            case SendReceived(id=id):
                last[id] = event.at
            case DelayRequested(id=id):
                delayed[id] = event
            case TopicDeleted(unheard=False):
                deleted = event.at
            case MessageDelivered(id=id) if deleted and (id not in delayed or delivery_is_recorded(delayed[id], faults, deleted)):
                yield event, last.get(id, event.at) >= deleted
