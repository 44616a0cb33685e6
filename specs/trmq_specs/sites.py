"""# Sites: a standby for the loss of a data centre

Of the faults in the four articles about RocketMQ on which this specification is based, the worst destroys one machine
(ref:articles#deployment-modes). A broker group in Raft mode can also survive the loss of its *site*, which means its data centre. For that
it has *standbys*: brokers that copy the commit log but do not vote. With a *switch* (`trmq ha switch`), an operator makes other brokers the
voters. A *planned* switch needs a running master. A *forced* switch (`trmq ha switch --force`) needs only the new voters, and begins a new
*generation*. The generation is a number that is stored in the high part of each later epoch number. After a forced switch, an operator runs
`trmq ha resend`, which sends the messages that only the old brokers have to the new master.

A broker group is *settled* when all its brokers run and have the same list of voters, the same generation (a number that rises with each
forced switch) and the same log, one broker is the master, and no switch (a change of the voters with `trmq ha switch`) is unfinished.
Except for their promises about forced switches, the clauses of this page require that the group survives its faults. The page `elections`
lists the faults that a group survives.

**Not promised**:

- While a site and its own clients are cut off from the other site, the brokers of the cut-off site may go on acknowledging sends. If an
  operator then makes the other site's brokers the voters with `trmq ha switch --force`, the new master lacks these messages. It gets them
  only when an operator runs `trmq ha resend`, which copies them from the old brokers.
- If operators force two switches of the voters (`trmq ha switch --force`), the earlier switch may win, if the operator of the later switch
  reached no server that knew of the earlier switch.
- If a site is lost in the middle of a planned switch of the voters (`trmq ha switch`), the broker group may have no master. The operator
  may then have to run `trmq ha switch --force`.
- A message may be lost if every data directory that had it is destroyed.
- A message that an operator brings back with `trmq ha resend` after a forced switch of the voters may be out of order, may have another
  offset, and may arrive more than once.
- After a forced switch of the voters (`trmq ha switch --force`), consumers may get many messages again. Apache's broadcasting consumers get
  all stored messages again.
- After a forced switch of the voters, an operator can bring back lost messages with `trmq ha resend`. That command is not promised to bring
  back changes of users, permissions, topics or settings.
- After a forced switch of the voters (`trmq ha switch --force`), a proxy or a client may keep using the former master until a name server
  has told it of the switch.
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
    """Model: the voters that a broker group had when it was last settled (it had a master, and all brokers had the same voters and log),
    and the changes of the voters that operators have requested since with `trmq ha switch`."""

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
    "A standby (a broker that copies the log but does not vote) does not count for the acknowledgement of a send, is not elected, and "
    "appears in no route. This lasts until an operator makes the standby a voter with `trmq ha switch`. While only standbys are slow, "
    f"dead or cut off, the master acknowledges a send within {QUICK_S:g} s.",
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
    "In a planned switch (an operator changes the voters with `trmq ha switch`, while a master runs), each acknowledged message keeps its "
    "queue offset and its log offset. Once a master has confirmed the switch, the switch finishes without an operator, whichever brokers "
    f"crash. At most {SETTLES_S:g} s after the last fault, the broker group is settled: it has a master, and all brokers have the same "
    "log and the new list of voters. Exception: the broker group need not end up with the voters that an operator has requested with "
    "`trmq ha switch`, if a later run of that command requests other voters. Exception: if an operator runs `trmq ha switch --force` "
    "before a planned switch of the voters has finished and all brokers have the same log, P-SITE-3 applies instead.",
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
    "After a forced switch (an operator changes the voters without a master, with `trmq ha switch --force`), each acknowledged message "
    "either keeps its queue offset and its log offset, or an operator can bring it back with `trmq ha resend`. That command sends the "
    "messages that only the old brokers have to the new master. The operator who forces the switch is told the moment from which "
    "messages may be lost. A message that does not keep these two offsets is not older than that moment, and `trmq ha resend` brings it "
    "back when all old brokers have rejoined. If several switches are forced before the broker group is settled again (it has a master, "
    "and all brokers have the same voters and log), the earliest of their moments counts. A consumer group gets each message that the "
    "new master has, if its consumers resume reading within fileReservedTime after the switch, and before retention has deleted the log "
    "beyond the point of the switch. Exception: if the new master lacks a message after a forced switch of the voters, `trmq ha resend` "
    "need not restore that message from the old brokers if retention or a full disk has deleted it, or if every data directory that had "
    "it is destroyed. Exception: a message that the new master lacks after a forced switch of the voters may stay lost if `trmq ha "
    "resend`, which restores such messages from the old brokers, refuses the message and gives a reason. Exception: messages that are "
    "older than the moment that `trmq ha switch --force` prints may be lost too, if the command warns that the log of a new voter lacks "
    "the oldest messages. If the command cannot determine such a moment, it warns that messages of any age may be lost.",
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
    "Each epoch (the period that one election begins) has one master, even if two operators force different lists of voters with `trmq ha "
    "switch --force`. Each forced switch begins a new generation of the broker group. The generation is a number that tells the new "
    f"voters from the brokers that the switch has replaced. At most {SETTLES_S:g} s after the last fault, the broker group is settled in "
    "the highest generation: it has a master, and all brokers have the same voters and the same log. If a name server knows a generation, "
    "its routes list no master of an earlier generation.",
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
    "If a majority of the voters restarts with empty data directories, the brokers report this, and elect no master until an operator "
    "forces a list of voters with `trmq ha switch --force`. This requires that the broker group was settled before its voters lost their "
    "data (it had a master, and all brokers had the same voters and log), and that one voter or standby (a broker that copies the log but "
    "does not vote) still has its data.",
    source="ref:ha-semantics#P-RAFT-4",
    upstream="voters with empty data directories elect one of themselves",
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
