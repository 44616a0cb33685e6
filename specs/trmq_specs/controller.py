"""# The controller: broker ids, changes of the SyncStateSet, and the choice of a master

The controller gives each broker an id, stores the SyncStateSet of each broker group, and elects the group's master
(ref:articles#deployment-modes). The SyncStateSet contains the master and the slaves that are in sync with it. A *member* is a broker in
this set. The clauses of this page check the controller's answers to any series of requests, also to outdated and repeated requests. P-EL-7
and P-EL-8 check the controller together with real brokers.

Among the logs of several brokers, the *best log* is the log with the newest epoch and, among the logs of that epoch, the highest end
offset. Each clause says which brokers it compares. P-CTL-4 is about brokers that report only their epoch and their log's end, as Apache's
brokers do. trmq's brokers also report the start of their log, and whether their machine has rebooted. P-CTL-7 says how the controller uses
these two facts. A broker whose machine has rebooted may have lost records that it had not flushed.

**Not promised**:

- The broker with the longest log of its broker group may lose an election. The controller knows only each broker's last heartbeat, which
  may be old. That broker then removes the records that the winner lacks. P-EL-13 says under which conditions no acknowledged message is
  among them.
- A broker outside the SyncStateSet may win an election in these cases: under `enableElectUncleanMaster=true`, in the broker group's first
  election, or after an operator has removed all members of the set with `trmq ha forget`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field

from .clause import Witnesses, clause
from .elections import CONTROLLER
from .history import BrokerHeard, GroupDecided, History, IdClaimed, IdRemoved, SetProposed
from .history.event import FeatureEvent
from .history.event import event as recorded

COMPARE_S = 30.0
"""How long the election of a rebooted broker waits for the other members, so that their logs can be compared (P-CTL-8)."""
SETTLES_S = 35.0
"""The time limit of P-CTL-5."""


@recorded
class LogDescribed(FeatureEvent):
    """What a trmq broker adds to its heartbeat.

    `start` is the first offset of its log. `since` is the time of its connection's first heartbeat. `all_ack`: its masters wait for every
    member of the SyncStateSet. `has_room`: True offers to take over, False asks for a successor, and None does neither.
    """

    id: int
    start: int
    rebooted: bool
    all_ack: bool
    has_room: bool | None
    known_epoch: int
    since: float


@recorded
class ControllerStarted(FeatureEvent):
    """The controller has restarted, or has a new leader. It knows no heartbeat, and each is due by `heard_by`."""

    heard_by: float


@recorded
class GroupLeftAlone(FeatureEvent):
    """For `SETTLES_S`, the controller got no request but heartbeats, and no broker changed."""


@dataclass(frozen=True)
class Told:
    """A live broker's last heartbeat. `log` has the last epoch and the end. `awaits` is the number of stores that the group has had."""

    id: int
    log: tuple[int, int]
    is_trmq: bool
    awaits: int = 0
    priority: int = 0


@recorded
class FirstElectionAsked(FeatureEvent):
    """A broker asked for its group's first master. Its request `awaits` so many stores: 0 waits for none, and None names no number."""

    asker: int
    awaits: int | None
    live: tuple[Told, ...]
    winner: int | None


@recorded
class NewStoreProposed(FeatureEvent):
    """A master proposed a live slave for the set. Its store `is_new` if it has replaced another. The ends are those in the heartbeats."""

    is_new: bool
    end: int
    master_end: int
    is_accepted: bool


@recorded
class MovedStoreRegistered(FeatureEvent):
    """A store with this `end` asked at a new address for the id of a dead member of the set, which had reported a `committed` offset."""

    has_master: bool
    end: int
    committed: int
    rebooted: bool
    is_accepted: bool


@recorded
class SuccessorChosen(FeatureEvent):
    """A master died, and the `live` brokers had equal logs. An operator may have `named` one. The set was `before`, and is `after`."""

    before: tuple[int, ...]
    live: tuple[Told, ...]
    unclean: bool
    named: int | None
    winner: int | None
    after: tuple[int, ...]


@dataclass
class Register:
    """Model: what the controller knows of one broker group. It knows the last heartbeat of each live broker, and for each broker id the
    code with which a broker claimed that id. The code shows whether a later claim comes from the same broker."""

    group: GroupDecided | None = None
    owners: dict[int, str] = field(default_factory=dict)
    removed: set[int] = field(default_factory=set)
    alive: dict[int, tuple[int, int]] = field(default_factory=dict)  # broker id → (epoch, log end); the greater pair is the better log
    logs: dict[int, LogDescribed] = field(default_factory=dict)

    def live_members(self) -> list[int]:
        """The ids of the members of the SyncStateSet whose heartbeat is valid."""
        return [id for id in (self.group.members if self.group else ()) if id in self.alive]

    def step(self, event: object) -> None:
        match event:
            case GroupDecided():
                self.group = event
            case IdClaimed(granted=True):
                self.owners[event.id] = event.check_code
            case IdRemoved() if event.id in self.owners:
                del self.owners[event.id]
                self.removed.add(event.id)
                self.alive.pop(event.id, None)
            case LogDescribed():
                self.logs[event.id] = event
            case ControllerStarted():
                self.alive.clear()
            case BrokerHeard(position=None):
                self.alive.pop(event.id, None)
            case BrokerHeard() if event.position is not None:
                self.alive[event.id] = event.position


def with_register(history: History) -> Iterator[tuple[object, Register]]:
    """Each event, with the model before it."""
    model = Register()
    for event in history.events:
        yield event, model
        model.step(event)


def elections(history: History) -> Iterator[tuple[GroupDecided, int, GroupDecided, Register]]:
    """Each choice of a master from a set: the state before, the winner, the state after, and the model before."""
    for now, model in with_register(history):
        before = model.group
        if isinstance(now, GroupDecided) and before and before.members and now.master and now.master_epoch != before.master_epoch:
            yield before, now.master, now, model


@clause(
    "P-CTL-1",
    "A broker id from the controller belongs to one broker until an operator removes the id with `trmq ha forget`. If that broker asks "
    "for its id again, it gets the same id. The controller never offers, as a new id, an id that a broker of the same broker group has "
    "had. Exception: a trmq broker that starts with an empty data directory can get the id of the dead trmq broker that had the same "
    "address. Exception: if a broker group has 32 ids, the controller makes room for a new id. It removes the ids of dead brokers outside "
    "the SyncStateSet whose address has a newer id. Exception: the ids begin at 1 again after an operator has removed the whole broker "
    "group from the controller with `mqadmin cleanBrokerMetadata`.",
    source="ref:ha-semantics#P-CTL-3",
    modes=CONTROLLER,
    mutants=("any_check_code_gets_an_id", "a_removed_id_is_offered_again"),
)
def ids_are_unique(history: History) -> Witnesses:
    for event, model in with_register(history):
        if isinstance(event, IdClaimed) and event.offered:
            yield event, event.id not in model.owners.keys() | model.removed
        elif isinstance(event, IdClaimed) and event.id in model.owners:
            yield event, event.granted == (model.owners[event.id] == event.check_code)


@clause(
    "P-CTL-2",
    "The controller accepts a request to change the SyncStateSet (the master and the slaves that are in sync with it) only from the "
    "current master. The request must also contain the current master epoch (a number that grows with each election) and the current "
    "epoch of the SyncStateSet (a number that grows with each change of the set).",
    source="ref:ha-semantics#P-CTL-2",
    modes=CONTROLLER,
    mutants=("any_broker_changes_the_set", "a_former_epoch_changes_the_set", "a_stale_proposal_is_accepted"),
)
def stale_proposals_are_refused(history: History) -> Witnesses:
    for event, model in with_register(history):
        if isinstance(event, SetProposed) and (group := model.group):
            is_current = (event.master, event.master_epoch, event.set_epoch) == (group.master, group.master_epoch, group.set_epoch)
            yield (event, group), is_current or not event.accepted


@clause(
    "P-CTL-3",
    "Each master epoch (the period that one election begins) has one master, and each epoch of the SyncStateSet (one version of the list "
    "of brokers in sync) has one set of members. Neither of the two epoch numbers ever decreases. A new master's epoch is higher than "
    "every epoch that a live broker has reported to the controller. Exception: the controller ignores a reported epoch of 2^30 or more. "
    "Exception: the controller forgets a broker group's master epoch and the epoch of its SyncStateSet when an operator has removed the "
    "whole broker group from the controller with `mqadmin cleanBrokerMetadata`.",
    source="ref:ha-semantics#P-CTL-1, #P-SSS-1",
    modes=CONTROLLER,
    mutants=("a_change_keeps_the_epoch_of_the_set", "reported_epochs_are_ignored"),
)
def one_state_per_epoch(history: History) -> Witnesses:
    for now, model in with_register(history):
        if isinstance(now, GroupDecided) and (before := model.group):
            least_set_epoch = before.set_epoch if now.members == before.members else before.set_epoch + 1
            least_master_epoch = before.master_epoch if now.master == before.master else before.master_epoch + 1
            yield (before, now), now.set_epoch >= least_set_epoch
            yield (before, now), now.master_epoch >= least_master_epoch
            if now.master is not None and now.master_epoch != before.master_epoch:
                yield (before, now), all(now.master_epoch > epoch for epoch, _ in model.alive.values())


@clause(
    "P-CTL-4",
    "The controller elects a live member of the SyncStateSet (the master and the slaves that are in sync with it) as the new master. No "
    "other live member has reported a newer epoch than the winner, or a longer log in the same epoch, unless an operator has chosen the "
    "winner with `trmq ha elect`. Exception: the promise does not apply to an election while the SyncStateSet is empty. Exception: among "
    "trmq's brokers, the controller does not choose the new master by the newest epoch and the longest log alone. It also considers where "
    "each broker's log starts, and whether the broker's machine has rebooted (P-CTL-7).",
    source="ref:ha-semantics#P-CTL-1, #P-CTL-6",
    upstream="offsets that differ by 2 GiB or more are compared wrongly (ref:ha#H22)",
    modes=CONTROLLER,
    mutants=("an_operator_elects_any_broker", "the_longest_log_wins_in_any_epoch", "a_dead_broker_is_elected"),
)
def the_best_member_wins(history: History) -> Witnesses:
    for before, winner, now, model in elections(history):
        live = {id: model.alive[id] for id in model.live_members()}
        yield (before, now, live), winner in live and (now.designated or live[winner] == max(live.values()))


@clause(
    "P-CTL-5",
    "If a member of the SyncStateSet (the master and the slaves that are in sync with it) is alive and sends heartbeats to the "
    f"controller, the broker group has a live master within {SETTLES_S:g} s after the group's last change. A change is any request to the "
    "controller other than a heartbeat, or a change in a broker's state, such as a start or a crash. By then the controller has also "
    "replaced a master that asks for a successor (for example because its disk is full), if there is a suitable successor. A suitable "
    "successor is a member that has the best log (the newest epoch, then the highest offset) of all live members, the master included. A "
    "suitable successor also offers in its heartbeat to become the master, which an unhealthy or stopping broker does not do. Its machine "
    "has not rebooted since it last caught up with a master.",
    source="ref:ha-semantics#P-CTL-5",
    kind="eventually",
    upstream="a master with a full disk stays the master",
    modes=CONTROLLER,
    mutants=("a_full_master_stays",),
)
def a_live_member_leads(history: History) -> Witnesses:
    for now, model in with_register(history):
        if isinstance(now, GroupLeftAlone) and model.group and (live := model.live_members()):
            yield (model.group, live), model.group.master in live
            if (master := model.logs.get(model.group.master or 0)) and master.has_room is False:
                best = max(model.alive[id] for id in live)
                heirs = [id for id in live if model.alive[id] == best and model.logs[id].has_room and not model.logs[id].rebooted]
                yield (model.group, heirs), not heirs


@clause(
    "P-CTL-6",
    "Unless an operator chooses another master (with `trmq ha elect` or `trmq ha transfer`), the controller replaces a live master in "
    "only two cases. In the first case, the master asks for a successor (for example because its disk is full), and the successor has the "
    "best log (the newest epoch, then the highest offset) of all live members of the SyncStateSet, the master included. In the second "
    "case, the master is healthy, but its log starts later than a slave's log. The controller may then by itself make that slave the "
    "successor, if the slave has every committed record (every record that consumers may read). In both cases, the successor must be a "
    "member of the SyncStateSet that offers in its heartbeat to become the master, which an unhealthy or stopping broker does not do. The "
    "successor's machine must not have rebooted since the successor last caught up with a master. Exception: a master can itself name a "
    "successor, as an operator can. It does so to transfer leadership, for example when it is unhealthy, or for leader balancing. "
    "Exception: the controller holds a new election if the master registers again after a restart of its process.",
    source="ref:ha-semantics#P-CTL-1, #P-CTL-6",
    modes=CONTROLLER,
    mutants=("any_member_relieves_a_full_master",),
)
def a_live_master_stays(history: History) -> Witnesses:
    for now, model in with_register(history):
        before = model.group
        if not (isinstance(now, GroupDecided) and before and before.master and before.master in model.alive) or now.designated:
            continue
        master = model.logs.get(before.master)
        heir = model.logs.get(now.master or 0)
        # Either there was no election, which passes. Or the winner is no live member, or it or the master is no trmq broker, which fails.
        if now.master_epoch == before.master_epoch or not (master and heir and heir.id in model.live_members()):
            yield (before, now), now.master_epoch == before.master_epoch
            continue
        has_best_log = model.alive[heir.id] == max(model.alive[id] for id in model.live_members())
        has_older_records = heir.all_ack and heir.start < master.start <= model.alive[heir.id][1]
        has_reason = has_best_log if master.has_room is False else has_older_records
        yield (before, master, heir), bool(heir.has_room) and not heir.rebooted and has_reason


@clause(
    "P-CTL-7",
    "If the master of a group of trmq brokers dies, the controller elects a live member of the SyncStateSet (the master and the slaves "
    "that are in sync with it). The candidates are the live members whose machines have not rebooted, or all live members if all their "
    "machines have rebooted. Unless an operator has chosen the winner with `trmq ha elect`, the winner is the candidate that has the "
    "newest epoch (the number of the last election in its log), and then the highest offset, of all candidates. Among equal candidates, "
    "the one whose log starts earliest wins, because it has older records. The order of these comparisons is different if all candidates "
    "are sure to have every record that consumers may have read, as under allAckInSyncStateSet=true without a reboot. The controller then "
    "compares the start of the logs first, and only then the epoch and the offset. Exception: if the SyncStateSet is empty, an operator "
    "can choose any live broker.",
    source="ref:ha-semantics#P-CTL-6",
    upstream="its controller knows neither of reboots nor of the start of a log",
    modes=CONTROLLER,
    mutants=("a_rebooted_member_counts_like_the_others",),
)
def the_best_trmq_broker_wins(history: History) -> Witnesses:
    for before, winner, now, model in elections(history):
        if model.logs and (now.designated or before.master not in model.alive):
            live = [model.logs[id] for id in model.live_members()]
            rivals = [one for one in live if not one.rebooted] or live
            all_are_complete = all(one.all_ack and not one.rebooted for one in rivals)
            ranks = {one.id: _rank(one, model.alive[one.id], start_first=all_are_complete) for one in rivals}
            yield (before, now, ranks), winner in ranks and (now.designated or ranks[winner] == max(ranks.values()))


def _rank(log: LogDescribed, position: tuple[int, int], *, start_first: bool) -> tuple[float, ...]:
    """The sort key of a candidate: the greatest wins. `position` has its epoch and its log's end.

    With `start_first`, an early start of the log counts before the position. Otherwise it only breaks a tie.
    """
    # An empty log may start at 0, but has no old records.
    earliness = -log.start if position[1] else -math.inf
    return (earliness, *position) if start_first else (*position, earliness)


@clause(
    "P-CTL-8",
    "If a broker group has no live master, and no operator chooses the winner with `trmq ha elect`, the controller delays the election "
    "for members of the SyncStateSet that may have a better log (a newer epoch, or a higher offset in the same epoch) than the broker "
    "that would win now. After its own start, the controller waits up to one heartbeat timeout to hear from each member except the former "
    "master. A broker whose machine has rebooted, and that has not caught up with a master since, may have lost records. If such a broker "
    f"would win, and the SyncStateSet has other members, the controller waits up to {COMPARE_S:g} s for a heartbeat from each member that "
    "shows that the member has noticed the loss of the master. That member's log then no longer grows, so the controller can compare the "
    f"logs. These {COMPARE_S:g} s begin when the first of the live members has connected to the controller. When they end, the election "
    "goes ahead without the missing heartbeats.",
    source="ref:ha#H24, #H28",
    upstream="its controller does not wait after a reboot",
    modes=CONTROLLER,
    mutants=("an_election_awaits_nobody", "rebooted_members_are_not_compared"),
)
def elections_wait_for_better_logs(history: History) -> Witnesses:
    heard_by = -math.inf
    heard = set[int]()
    for now, model in with_register(history):
        before = model.group
        if isinstance(now, ControllerStarted):
            heard_by = now.heard_by
            heard = set()
        elif isinstance(now, BrokerHeard):
            heard.add(now.id)
        elif isinstance(now, GroupDecided) and before and now.master and now.master_epoch != before.master_epoch and not now.designated:
            is_failover = before.master not in model.alive
            if is_failover and now.at < heard_by:
                yield (before, now, set(heard)), heard >= set(before.members) - {before.master}
            live = [model.logs[id] for id in model.live_members() if id in model.logs]
            if is_failover and len(before.members) > 1 and any(one.id == now.master and one.rebooted for one in live):
                # These members have heard that the group has no master.
                final = [one for one in live if before.master is None and one.known_epoch >= before.master_epoch]
                yield (before, now, live), len(final) == len(before.members) or now.at >= min(one.since for one in live) + COMPARE_S


@clause(
    "P-CTL-9",
    "A broker group's first master is the broker that asks the controller for the election, unless another broker has reported a better "
    "log (a newer epoch, or a higher offset in the same epoch). If another broker has the best log, that broker wins. But if that broker "
    "is an Apache broker, or if the asking broker's log is empty, this request elects nobody, and the group stays without a master until "
    "a later request. A group may have run before this controller knew it. Its brokers then tell the controller how many data directories "
    "the group has had, and nobody wins until that many brokers have reported their logs. The controller includes an Apache broker's log "
    "in the comparison only in such a group, or when that Apache broker itself asks. Exception: an operator can choose any broker as the "
    "first master with `trmq ha elect`, without waiting for the other brokers.",
    source="ref:ha#5.4",
    upstream="the first broker that asks wins",
    modes=CONTROLLER,
    mutants=("the_first_to_ask_wins",),
)
def the_first_master_has_the_best_log(history: History) -> Witnesses:
    for one in history.all(FirstElectionAsked):
        known_stores = max((told.awaits for told in one.live), default=0)
        stores = 0 if one.awaits == 0 else max(one.awaits or 0, known_stores)
        rivals = [told for told in one.live if told.is_trmq or known_stores]
        own = next((told.log for told in one.live if told.id == one.asker), (0, 0))
        best = max([own, *(told.log for told in rivals)])
        if sum(told.log[1] > 0 for told in one.live) < stores:
            yield one, one.winner is None
        elif own == best:
            yield one, one.winner == one.asker
        else:
            # Apache's broker wins only when it asks itself.
            yield one, one.winner in {told.id if told.is_trmq and own[1] else None for told in rivals if told.log == best}


@clause(
    "P-CTL-10",
    "A slave with a new data directory enters the SyncStateSet (the master and the slaves that are in sync with it) only when its own "
    "heartbeat shows that its log is not empty, or when its master's log is empty too. The slave must also have caught up, like any other "
    "slave. A broker that registers from a new address with the id of a dead member of the SyncStateSet gets that id only while the "
    "broker group has no master. The registering broker must also have the log up to the offset that the dead member reported as "
    "committed, unless the registering broker's own machine has rebooted. A reboot can explain a shorter log, which would otherwise "
    "suggest an old copy of the data directory. Exception: Apache's broker reports neither its data directory nor, when it registers, the "
    "end of its log. So the controller does not apply these rules to Apache's broker.",
    source="ref:ha#5.2, #H21",
    upstream="its controller knows nothing about data directories",
    modes=CONTROLLER,
    mutants=("a_new_store_joins_empty",),
)
def doubtful_stores_stay_outside(history: History) -> Witnesses:
    for new in history.all(NewStoreProposed):
        yield new, new.is_accepted == (not new.is_new or new.end > 0 or new.master_end == 0)
    for moved in history.all(MovedStoreRegistered):
        yield moved, moved.is_accepted == (not moved.has_master and (moved.end >= moved.committed or moved.rebooted))


@clause(
    "P-CTL-11",
    "A broker outside the SyncStateSet (the master and the slaves that are in sync with it) wins an election only if "
    "enableElectUncleanMaster is on, and either no member of the set is alive or an operator chooses that broker with `trmq ha elect`. "
    "Among brokers with equal logs, the broker with the lowest brokerElectionPriority wins. If the winner is a trmq broker and a member "
    "of the SyncStateSet, the set stays as it is. Any other winner begins as the only member of the set. Exception: a broker outside the "
    "SyncStateSet can also win the broker group's first election (P-CTL-9). Exception: after an operator has removed all members of the "
    "SyncStateSet with `trmq ha forget`, the operator can choose any live broker.",
    source="ref:ha#5.4",
    upstream="each winner begins as the only member of the SyncStateSet",
    modes=CONTROLLER,
    mutants=("an_apache_winner_keeps_the_set",),
)
def outsiders_need_consent(history: History) -> Witnesses:
    for one in history.all(SuccessorChosen):
        asked = [told for told in one.live if one.named in (None, told.id)]
        rivals = [told for told in asked if told.id in one.before] or (asked if one.unclean else [])
        winner = next((told for told in rivals if told.id == one.winner), None)
        if winner is None:
            yield one, one.winner is None and not rivals
        else:
            yield one, winner.priority == min(told.priority for told in rivals)
            yield one, one.after == (one.before if winner.is_trmq and winner.id in one.before else (winner.id,))
