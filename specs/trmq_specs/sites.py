"""# Sites: a standby for the loss of a data centre

The worst fault of the articles destroys one machine (ref:articles#deployment-modes). A group that votes can also outlive its site. Its
*standbys* copy the log without a vote. An operator can *switch* the vote to other brokers. A *planned* switch needs a master. A *forced*
one needs only the new voters, and begins a *generation*: the high part of each later epoch.

The group is *settled* when all brokers run and have the same voters, generation and log, one is the master, and no switch is unfinished.
Apart from forced switches, the clauses require faults that the group survives; the page `elections` lists them.

**Not promised**:

- That a site stops acknowledging while it is cut off with its own clients. These messages come back only by a resend.
- That the later of two forced switches wins, if its operator reached no server that knew of the earlier one.
- A master after the loss of a site in the middle of a planned switch. That may need a forced one.
- A message that only destroyed stores had.
- The order and the offset of a message that is sent again, or that it comes only once.
- That consumers repeat only a few messages after a forced switch. Apache's broadcasting consumers repeat all that are stored.
- That a resend brings back changes of users, rights, topics or settings.
- That a proxy or a client avoids the former master before a name server has told it of the forced switch.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass

from .clause import Witnesses, clause
from .elections import VOTE, is_listed, one_master_per_epoch
from .history import History, MasterBegan, MessageHandled, QueueListed, SendAcknowledged, TopicDrained
from .history.event import FeatureEvent, event

EPOCHS_A_GENERATION = 1 << 20
"""An epoch divided by this number is its generation."""
SETTLES_S = 60.0
QUICK_S = 0.1
"""The time for a send while only standbys have faults (P-SITE-1)."""
FAULTS = ("kill", "power", "cut")
NO_SITES = "it has no standby site under DLedger"


@event
class SitesSettled(FeatureEvent):
    """The group is settled, with these voters and this generation. A history begins with this event."""

    voters: frozenset[str]
    generation: int


@event
class NeverSettled(FeatureEvent):
    """The group is not settled, although all faults ended `SETTLES_S` ago. `states` has what each broker says."""

    states: tuple[str, ...]


@event
class SwitchAsked(FeatureEvent):
    """An operator has asked a master for a planned switch to these voters."""

    voters: frozenset[str]


@event
class SwitchConfirmed(FeatureEvent):
    """A master has answered the last `SwitchAsked` with a success code."""

    voters: frozenset[str]


@event
class ForceAsked(FeatureEvent):
    """An operator has asked for a forced switch to these voters, and was told that messages from `complete_until_ms` on may be lost."""

    voters: frozenset[str]
    complete_until_ms: int


@event
class AckTimed(FeatureEvent):
    """A send got a success code after `took_s`. The master's clock then showed `clock_ms`. `undisturbed`: only standbys had faults."""

    id: str
    clock_ms: int
    took_s: float
    undisturbed: bool


@event
class UndisturbedSendFailed(FeatureEvent):
    """A send has failed, although only standbys had faults."""

    id: str


@event
class RouteListed(FeatureEvent):
    """A name server that knew this generation gave a route with these brokers. `master` is "" if the route has none."""

    brokers: frozenset[str]
    master: str
    generation: int


@event
class MajorityEmptied(FeatureEvent):
    """All voters have stopped, and `voters`, a majority, have lost their disks."""

    voters: frozenset[str]


@event
class ConsentSought(FeatureEvent):
    """Some seconds after the restart that follows `MajorityEmptied`, the brokers name these voters as an empty majority."""

    named: frozenset[str]


@dataclass
class Period:
    """Model: what operators have asked for since the group was settled with these `voters`."""

    voters: frozenset[str] = frozenset()
    named: frozenset[str] = frozenset()  # each broker that a switch has named as a voter
    goal: frozenset[str] | None = None  # the voters of the last switch, if a master has confirmed it
    complete_until_ms: float = math.inf  # the earliest moment of a possible loss; infinite if no switch was forced

    @property
    def is_forced(self) -> bool:
        return self.complete_until_ms < math.inf

    def step(self, event: object) -> None:
        if isinstance(event, SwitchAsked | ForceAsked):
            self.named = self.named | event.voters
            self.goal = None
        if isinstance(event, SwitchConfirmed):
            self.goal = event.voters
        if isinstance(event, ForceAsked):
            self.complete_until_ms = min(self.complete_until_ms, event.complete_until_ms)


def with_period(history: History) -> Iterator[tuple[object, Period]]:
    """Yields each event after the first `SitesSettled`, with its period.

    Later events go on changing the yielded period. A `SitesSettled` belongs to the period that it ends.
    """
    period: Period | None = None
    for one in history.events:
        if period is not None:
            period.step(one)
            yield one, period
        if isinstance(one, SitesSettled):
            period = Period(one.voters)


def acks(history: History) -> list[tuple[SendAcknowledged, Period]]:
    """Each acknowledged send with its period as it was at its end, so with the switches that came after the send too."""
    return [(one, period) for one, period in with_period(history) if isinstance(one, SendAcknowledged)]


@clause(
    "P-SITE-1",
    "Until an operator names it in a switch, a standby counts for no ack, is not elected, and is in no route. While only standbys are"
    f" slow, dead or cut off, a send succeeds within {QUICK_S:g} s.",
    source="ref:ha-semantics#P-RAFT-4",
    upstream=NO_SITES,
    modes=VOTE,
    faults=(*FAULTS, "pause"),
    mutants=("standbys_count_for_acks", "sends_wait_for_standbys", "a_standby_promotes_itself", "standbys_register_as_slaves"),
)
def a_standby_only_copies(history: History) -> Witnesses:
    for one, period in with_period(history):
        # Without a switch, a majority of the voters must have the record. Standbys that have it do not count.
        if isinstance(one, SendAcknowledged) and not period.named:
            yield one, 2 * len(one.holders & period.voters) > len(period.voters)
        elif isinstance(one, MasterBegan):
            yield one, one.node in period.voters | period.named
        elif isinstance(one, RouteListed):
            yield one, one.brokers <= period.voters | period.named
        elif isinstance(one, AckTimed) and one.undisturbed:
            yield one, one.took_s <= QUICK_S
        elif isinstance(one, UndisturbedSendFailed):
            yield one, False


@clause(
    "P-SITE-2",
    "A planned switch keeps each acknowledged message at its offsets. Once a master has confirmed it, it needs no operator, whoever"
    f" crashes: {SETTLES_S:g} s after the last fault, the group is settled with its voters. Exceptions: a later switch replaces the"
    " list, and P-SITE-3 applies if a switch is forced before the group is settled.",
    source="ref:ha-semantics#P-RAFT-4, #P-RAFT-9",
    upstream=NO_SITES,
    kind="eventually",
    modes=VOTE,
    faults=FAULTS,
    mutants=("a_restart_forgets_the_goal",),
)
def a_planned_switch_finishes(history: History) -> Witnesses:
    for one, period in with_period(history):
        if isinstance(one, SitesSettled | NeverSettled) and not period.is_forced:
            yield (one, period), isinstance(one, SitesSettled) and period.goal in (None, one.voters)
    for queue in history.all(QueueListed):
        yield from ((ack, is_listed(ack, queue)) for ack, period in acks(history) if not period.is_forced)


@clause(
    "P-SITE-3",
    "After a forced switch, each acknowledged message keeps its offsets, or it is not older than the moment that the operator was told,"
    " and a resend brings it back when all old brokers have rejoined. Of several forced switches before the group is settled, the earliest"
    " moment counts. A consumer group gets each message that the new master has, if it returns within fileReservedTime and before"
    " retention has passed the switch. Exceptions: messages that retention or a full disk has deleted, and those that the resend refuses"
    " with a reason.",
    source="ref:articles#consuming",
    upstream=NO_SITES,
    kind="eventually",
    modes=VOTE,
    faults=FAULTS,
    mutants=(
        "a_forced_list_has_no_floor",
        "a_standby_claims_to_be_complete",
        "a_lost_tail_is_not_counted",
        "a_forced_master_trusts_all_offsets",
    ),
)
def a_forced_switch_loses_only_what_it_tells(history: History) -> Witnesses:
    clock_ms = {timed.id: timed.clock_ms for timed in history.all(AckTimed)}
    handled = {(one.consumer_group, one.id) for one in history.all(MessageHandled)}
    for queue in history.all(QueueListed) if any(history.all(ForceAsked)) else ():
        ids = [id for id, _ in queue.records]
        for ack, period in acks(history):
            if period.is_forced:
                # The message may be at other offsets only if the operator was told that it may be lost, and a resend has brought it back.
                is_back = ack.id in ids and clock_ms[ack.id] >= period.complete_until_ms
                yield (ack, clock_ms[ack.id], period), is_listed(ack, queue) or is_back
        for drained in history.all(TopicDrained):
            yield from (((drained, id), (drained.consumer_group, id) in handled) for id in ids)


@clause(
    "P-SITE-4",
    f"An epoch has one master, even if two operators force different lists. {SETTLES_S:g} s after the last fault, the group is settled in"
    " the highest generation. A name server that knows a generation routes to no master of an earlier one.",
    source="ref:ha-semantics#P-RAFT-1, #P-FENCE-1",
    upstream=NO_SITES,
    kind="eventually",
    modes=VOTE,
    faults=FAULTS,
    mutants=("generations_have_no_lanes", "a_force_raises_no_term", "a_generation_ends_with_its_last_broker"),
)
def former_voters_are_fenced(history: History) -> Witnesses:
    if any(history.all(SitesSettled)):
        yield from one_master_per_epoch(history)
    led: dict[str, int] = {}  # node → the generation in which it was last the master
    for one, period in with_period(history):
        if isinstance(one, MasterBegan):
            led[one.node] = one.epoch // EPOCHS_A_GENERATION
        elif isinstance(one, RouteListed) and one.master:
            yield one, led.get(one.master, 0) >= one.generation
        elif isinstance(one, SitesSettled | NeverSettled) and period.is_forced:
            yield one, isinstance(one, SitesSettled) and one.generation >= max(led.values(), default=0)


@clause(
    "P-SITE-5",
    "If a majority of the voters of a settled group returns with empty stores, the brokers say so, and elect nobody until an operator"
    " forces a list. This requires one voter or standby that still has its store.",
    source="ref:ha-semantics#P-RAFT-4",
    upstream="empty voters elect one of themselves",
    modes=VOTE,
    faults=("disk",),
    mutants=("an_empty_majority_needs_no_consent", "empty_voters_ask_no_standby"),
)
def an_empty_majority_waits(history: History) -> Witnesses:
    emptied: frozenset[str] = frozenset()
    for one in history.of(MajorityEmptied, ForceAsked, MasterBegan, ConsentSought):
        if isinstance(one, MajorityEmptied):
            emptied = one.voters
        elif isinstance(one, ForceAsked):
            emptied = frozenset()
        # No operator has forced a list yet. A `MasterBegan` in this time breaks the clause.
        elif emptied:
            yield one, isinstance(one, ConsentSought) and one.named == emptied
