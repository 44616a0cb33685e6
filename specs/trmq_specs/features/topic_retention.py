"""# Retention of one topic

All topics of a broker share one commit log, so a file of the commit log expires for all topics together. A topic may also have a retention
rule of its own, which an operator sets with `trmq topic create --keep` or `--until-read`. The rule can set a retention time
(`reserve.time`), and can list consumer groups that must have read a message before it is removed (`reserve.until.read`). Under such a rule,
the broker keeps files that would otherwise expire, and hides the topic's messages whose retention time is over. With a *purge*
(`trmq topic purge`), an operator hides all messages that a topic has at that moment. Neither a rule nor a purge changes the offset of any
other message.

The clauses of this page are based on the class `TopicAttributes` in Apache RocketMQ's source code, and on the description of Apache
RocketMQ in ref:features#6. Apache's broker applies `reserve.time` only in its tiered store, and cannot purge a topic.

**Not promised**:

- When a disk is too full, a message that all its consumer groups have finished may be deleted before its topic's retention time is over,
  unless that time is longer than `fileReservedTime`.
- trmq does not promise to hide a message at the exact moment at which its topic's own retention time is over. The master looks for expired
  messages at intervals of five minutes to an hour, and when the topic's rule changes.
- A slave may still serve expired or purged messages until it has learned that its master hides them. An old master that does not know that
  it has been replaced may still serve them too.
- A slave that is Apache's broker, or runs a release of trmq before 0.2.0, follows neither a topic's retention rule nor a purge. It still
  serves the expired or purged messages.
- If an operator runs `trmq topic purge`, and the broker does not answer with success, the topic's messages may or may not be hidden.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import inf

from trmq_specs.clause import FEATURE_MODES, Witnesses, clause
from trmq_specs.history import Event, History
from trmq_specs.history.event import FeatureEvent, event
from trmq_specs.history.faults import Faults

ATTRIBUTES = "ref:features#6"
LOOK_S = 10.0
"""A master applies a new rule within this time."""


@event
class RuleSet(FeatureEvent):
    """A topic got a rule. Its messages are kept for at least `kept_s`, and with `until_read` also until their group has read them."""

    at: float
    topic: str
    kept_s: float
    until_read: bool
    log_start: int = 0
    """The first offset of the master's log at this time."""


@event
class KeptSent(FeatureEvent):
    """A send was answered with SEND_OK. Each topic has one queue."""

    began: float
    at: float
    id: int
    topic: str
    offset: int
    log_offset: int = 0


@event
class KeptRead(FeatureEvent):
    """The topic's group has got this message, and may commit it."""

    at: float
    id: int


@event
class PurgeBegan(FeatureEvent):
    """An operator is about to purge the topic."""

    at: float
    topic: str


@event
class PurgeEnded(FeatureEvent):
    """The topic's last purge was answered, or its master has gone."""

    at: float
    topic: str
    confirmed: bool


@event
class TopicListed(FeatureEvent):
    """A client has listed a topic at the broker `node`, from `began` until `at`.

    The broker has named the queue's `first` offset, and has shown the messages `ids` to pulls or to a query by key. With `settled`, the
    broker group is whole and had no fault for the topic's retention time.
    """

    began: float
    at: float
    node: str
    topic: str
    first: int
    ids: frozenset[int]
    settled: bool
    by_slave: bool = False
    log_start: int = 0
    """The first offset of this broker's log, when the listing began."""


class Shelf:
    """Model: the acknowledged messages, and the facts that allow a broker to remove a message: its topic's retention rule, whether the
    consumer group that this rule names has read it, and purges of the topic."""

    def __init__(self) -> None:
        self.sent: list[KeptSent] = []
        self.rules: dict[str, RuleSet] = {}
        self.first_rules: dict[str, RuleSet] = {}
        self.read: set[int] = set()
        self.may_be_purged: dict[str, float] = {}
        """By topic: a message may be purged if its send began before this time. Infinite during a purge."""
        self.purged: dict[str, float] = {}
        """By topic: a message must be hidden if it was acknowledged before this time."""

    def pairs(self, events: tuple[Event, ...]) -> Iterator[tuple[TopicListed, KeptSent]]:
        """Each listing with each earlier message of its topic. The model then has the state at that listing."""
        asked: dict[str, float] = {}
        confirmed: list[tuple[float, str, float]] = []  # (end, topic, beginning) of each confirmed purge
        for each in events:
            match each:
                case RuleSet():
                    self.rules[each.topic] = each
                    self.first_rules.setdefault(each.topic, each)
                case KeptSent():
                    self.sent.append(each)
                case KeptRead():
                    self.read.add(each.id)
                case PurgeBegan():
                    asked[each.topic] = each.at
                    self.may_be_purged[each.topic] = inf
                case PurgeEnded():
                    self.may_be_purged[each.topic] = each.at
                    confirmed += [(each.at, each.topic, asked[each.topic])] * each.confirmed
                case TopicListed():
                    self.purged = {topic: began for at, topic, began in confirmed if at <= each.began}
                    yield from ((each, sent) for sent in self.sent if sent.topic == each.topic and sent.at < each.began)

    def is_unpurged(self, sent: KeptSent) -> bool:
        """Whether no purge can have hidden this message."""
        return sent.began > self.may_be_purged.get(sent.topic, -inf)


def _is_gone(model: Shelf, listed: TopicListed, sent: KeptSent) -> bool:
    """Whether the listing lacks the message, or shows it only under the exception of P-KEEP-4.

    Each broker deletes its own files, and a master hides only messages that it has. So a slave may show a message that the master had
    deleted before the topic's first rule.
    """
    is_left_over = listed.by_slave and listed.log_start <= sent.log_offset < model.first_rules[sent.topic].log_start
    return sent.id not in listed.ids or is_left_over


def _is_there(listed: TopicListed, sent: KeptSent) -> bool:
    """Whether the listing shows that the message is kept.

    During faults, a broker may show only a part of its queue. Then it is enough that the queue does not begin beyond the message.
    """
    return sent.offset >= listed.first and (sent.id in listed.ids or not listed.settled)


@clause(
    "P-KEEP-1",
    "A message stays readable, also on a full disk, until the consumer groups in its topic's attribute reserve.until.read have read it, "
    "unless an operator purges the topic (`trmq topic purge`). Exception: after a fault, a broker may leave a message that its topic's "
    "retention rule still keeps out of its answers to pulls and queries, but only until the broker group has settled (all its brokers are "
    "back, and it has had no fault for the topic's retention time). The broker never reports that message as deleted: the first offset "
    "that it reports for the queue is not beyond the message, so a consumer can still ask for the message later.",
    source=ATTRIBUTES,
    mutants=("a_group_without_an_offset_holds_nothing", "the_cleaner_ignores_the_holders"),
    upstream="has no topic attribute reserve.until.read",
    modes=FEATURE_MODES,
    visible="client",
)
def unread_is_kept(history: History) -> Witnesses:
    model = Shelf()
    for listed, sent in model.pairs(history.events):
        if model.rules[sent.topic].until_read and sent.id not in model.read and model.is_unpurged(sent):
            yield (sent, listed.node, listed.at, listed.first), _is_there(listed, sent)


@clause(
    "P-KEEP-2",
    "A message stays readable for its topic's retention time (the attribute reserve.time), unless an operator purges the topic (`trmq "
    "topic purge`). Exception: if that time is not longer than fileReservedTime, a full disk may delete a message that all its consumer "
    "groups have finished. A purge can hide only the messages whose send began before the purge ended. Exception: after a fault, a broker "
    "may leave a message that its topic's retention rule still keeps out of its answers to pulls and queries, but only until the broker "
    "group has settled (all its brokers are back, and it has had no fault for the topic's retention time). The broker never reports that "
    "message as deleted: the first offset that it reports for the queue is not beyond the message, so a consumer can still ask for the "
    "message later.",
    source=ATTRIBUTES,
    mutants=("a_longer_time_holds_no_file", "a_purge_reaches_beyond_the_log", "a_step_hides_young_messages"),
    upstream="has a retention time for one topic only with the tiered store",
    modes=FEATURE_MODES,
    visible="client",
)
def young_is_kept(history: History) -> Witnesses:
    model = Shelf()
    for listed, sent in model.pairs(history.events):
        if listed.at < sent.began + model.rules[sent.topic].kept_s and model.is_unpurged(sent):
            yield (sent, listed.node, listed.at, listed.first), _is_there(listed, sent)


@clause(
    "P-KEEP-3",
    "After an operator has run `trmq topic purge`, and the broker has confirmed the purge, no pull and no query by message key returns a "
    "message of the purged topic that was acknowledged before the purge. This also holds after a failover. Exception: a purge does not "
    "hide the delayed messages, scheduled messages and open transactions that are still waiting. They arrive in the topic later. "
    "Exception: a slave may still return purged messages until it has learned of the purge, and so may an old master that does not know "
    "that it has been replaced. Exception: an ASYNC_MASTER confirms a purge without a slave that is down, so the purged messages can come "
    "back if an operator makes that slave the master.",
    source=ATTRIBUTES,
    mutants=("a_slave_ignores_a_purge", "a_query_finds_hidden_messages"),
    upstream="cannot purge a topic",
    modes=FEATURE_MODES,
    visible="client",
)
def purged_is_gone(history: History) -> Witnesses:
    model = Shelf()
    for listed, sent in model.pairs(history.events):
        if sent.at < model.purged.get(sent.topic, -inf):
            yield (sent, listed.node, listed.at), sent.id not in listed.ids


@clause(
    "P-KEEP-4",
    "If a message has expired (the broker has hidden it because its topic's retention time was over) at a moment when all brokers of its "
    "broker group were running and in sync, the message is never delivered again. This also holds for a slave, and after a failover. "
    "Exception: if the master had deleted an expired message's commit log file before the topic got its first retention rule, a slave "
    "may still return the message until it deletes its own copy of that file.",
    source=ATTRIBUTES,
    mutants=("a_slave_ignores_an_expiry",),
    upstream="has a retention time for one topic only with the tiered store",
    modes=FEATURE_MODES,
    visible="client",
)
def expired_is_gone(history: History) -> Witnesses:
    model = Shelf()
    gone_at = dict[int, float]()  # message → when a settled listing first lacked it after its expiry
    for listed, sent in model.pairs(history.events):
        if gone_at.get(sent.id, inf) <= listed.began:
            yield (sent, listed.node, listed.at), _is_gone(model, listed, sent)
        elif listed.settled and sent.id not in listed.ids and listed.at > sent.at + model.rules[sent.topic].kept_s > sent.at:
            gone_at.setdefault(sent.id, listed.at)


@clause(
    "P-KEEP-5",
    "Ten seconds (the default of cleanResourceInterval) after an operator gives a topic its own retention time with `trmq topic create "
    "--keep`, the brokers hide the topic's messages that were already older than that retention time. This holds if the topic lists no "
    "consumer groups in reserve.until.read, and all brokers of the broker group are running and in sync. A message's age counts from its "
    "store time. Store times never go backwards, so after a clock is set back, they stay ahead of the clock for a while. So a message "
    "may count as one minute younger than it is, if most wall clocks of its broker group were wrong (ahead or behind) at any moment in "
    "the 95 s up to its send. Exception: a slave may still return a message that is older than its topic's retention time, if the master "
    "had deleted the message's commit log file before the topic got its first retention rule (P-KEEP-4).",
    source=ATTRIBUTES,
    kind="eventually",
    mutants=("a_new_time_waits_for_the_next_step",),
    upstream="has a retention time for one topic only with the tiered store",
    modes=FEATURE_MODES,
    visible="client",
)
def old_is_hidden(history: History) -> Witnesses:
    model = Shelf()
    faults = Faults.of(history)
    for listed, sent in model.pairs(history.events):
        rule = model.rules[sent.topic]
        if listed.settled and not rule.until_read and listed.began >= rule.at + LOOK_S:
            ages_from = sent.at + faults.store_time_lead_s(listed.node, sent.at)
            if ages_from + rule.kept_s + 1 < rule.at:
                yield (sent, listed.node, listed.at), _is_gone(model, listed, sent)
