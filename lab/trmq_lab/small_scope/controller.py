"""A group under a controller. `Elector` and `Rules.alter` decide for the controller, and `SyncStateSet` for each master.

The controller may take any broker for dead, and may apply a proposal at any later time or never. A former master goes on until it restarts.
A power cut takes a record that is not committed. No clock runs: a slave lags by being disconnected, and any connected slave counts as near.

These reductions leave out only orders that promise less:

* A winner begins its epoch at once. What others do before that, they can also do before the election.
* A master reads all reports in one step, and never waits for a slave that it has not proposed.
* A state only says whether a master knows the present epoch of the set.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, combinations, permutations, product
from typing import NamedTuple

import attrs
from msgspec.structs import replace

from trmq.config import BrokerConfig
from trmq.controller import state as replicated
from trmq.controller.decide import Rules
from trmq.controller.liveness import Liveness
from trmq.raft.messages import Position
from trmq.replica.sync_state_set import SyncStateSet
from trmq.wire.bodies import controller as bodies
from trmq.wire.headers.controller import AlterSyncStateSet
from trmq.wire.headers.route import BrokerHeartbeat

from . import logs
from .logs import Log
from .search import Step, remembered

Ids = tuple[int, ...]
"""Places of brokers in the state, sorted. The broker at place 0 has the id 1."""
PLACES = (0, 1, 2)
SILENT = -1
"""The report of a slave that is connected, but has not reported yet."""
NOW = 100.0
SET_EPOCH = 5
GAP = "a member of the SyncStateSet lacks a committed record"
ONE_EPOCH = "two sets have one epoch"
STALE = "the controller accepts a proposal with an old epoch"


class Lead(NamedTuple):
    """What a master remembers. `current`: it knows the controller's set."""

    members: Ids
    unsettled: Ids = ()
    committed: int = 0
    current: bool = True


NO_LEAD = Lead(())


class Broker(NamedTuple):
    """`epoch` is the newest that it knows of."""

    epoch: int = 0
    log: Log = Log()
    lead: Lead = NO_LEAD


class Group(NamedTuple):
    """The controller's state, and the proposals on their way to it that have its present epochs."""

    epoch: int
    master: int
    members: Ids
    proposals: tuple[Ids, ...] = ()


class State(NamedTuple):
    brokers: tuple[Broker, ...]
    group: Group
    written: int = 0
    committed: bytes = b""
    error: str = ""


def _ids(places: Ids) -> Ids:
    return tuple(place + 1 for place in places)


def _places(ids: Iterable[int]) -> Ids:
    return tuple(sorted(id - 1 for id in ids))


# --- the controller


def _rules(group: replicated.BrokerGroup, alive: dict[int, Position], *, unclean: bool = False, apache: bool = False) -> Rules:
    rules = Rules(replicated.State(), Liveness(), unclean)
    rules.state.groups[group.name] = group
    for place, position in alive.items():
        beat = BrokerHeartbeat("c", f"b{place}", "g", place + 1, *position, trmq_keeps_set=not apache)
        rules.liveness.heartbeat(group, beat, place, NOW)
    return rules


def _thawed(group: Group) -> replicated.BrokerGroup:
    brokers = {place + 1: replicated.Member(f"b{place}", "") for place in PLACES}
    return replicated.BrokerGroup("g", "c", brokers, 4, group.master + 1, group.epoch, _ids(group.members), SET_EPOCH)


def _altered(now: replicated.BrokerGroup, sender: Group, proposal: Ids) -> replicated.BrokerGroup | None:
    rules = _rules(now, dict.fromkeys(PLACES, Position(0, 0)))
    request = AlterSyncStateSet("g", sender.master + 1, sender.epoch)
    event = rules.alter(request, bodies.SyncStateSet(list(_ids(proposal)), SET_EPOCH), NOW).event
    return None if event is None else event.group


def _changed(group: Group, new: replicated.BrokerGroup) -> tuple[Group, str]:
    """The new state, and the rule that it breaks. The waiting proposals are stale now, and the controller must refuse them."""
    assert new.master is not None
    after = Group(new.master_epoch, new.master - 1, _places(new.in_sync))
    if after.members != group.members and new.set_epoch <= SET_EPOCH:
        return after, ONE_EPOCH
    if after.master != group.master and after.epoch <= group.epoch:
        return after, logs.TWO_MASTERS
    return after, STALE if any(_altered(new, group, proposal) for proposal in group.proposals) else ""


@remembered
def applied(group: Group) -> list[tuple[Group, str]]:
    """Each state that a waiting proposal can lead to."""
    accepted = (_altered(_thawed(group), group, proposal) for proposal in group.proposals)
    return sorted({_changed(group, new) for new in accepted if new is not None})


@remembered
def elected(group: Group, reported: tuple[Position, ...], unclean: bool, apache: bool) -> list[tuple[Group, str]]:
    """Each result of an election, whichever brokers the controller takes for alive. The master itself may be elected again."""
    found = set[tuple[Group, str]]()
    vacant = replace(_thawed(group), master=None)
    for alive in chain.from_iterable(combinations(PLACES, size) for size in (1, 2, 3)):
        rules = _rules(vacant, {place: reported[place] for place in alive}, unclean=unclean, apache=apache)
        if (new := rules.elector(vacant, NOW).repaired()) is not None:
            found.add(_changed(group, new))
    return sorted(found)


# --- a master


@remembered
def _config(all_ack: bool) -> BrokerConfig:
    return BrokerConfig(enable_controller_mode=True, controller_addr="c:1", all_ack_in_sync_state_set=all_ack)


def _rule(all_ack: bool, place: int, span: tuple[int, int], lead: Lead) -> SyncStateSet:
    """`span` has the start and the end of the master's epoch."""
    rule = SyncStateSet(_config(all_ack), place + 1, lambda: span[1], lambda: NOW, lambda: None)
    rule.confirmed(_ids(lead.members), SET_EPOCH, NOW)
    rule.start = span[0]
    rule.committed = lead.committed
    rule._unsettled = frozenset(_ids(lead.unsettled))
    rule._count()
    return rule


def _frozen(rule: SyncStateSet, *, current: bool) -> Lead:
    return Lead(_places(rule.members), _places(rule._unsettled - rule.members), rule.committed, current)


@remembered
def told(all_ack: bool, place: int, lead: Lead, members: Ids) -> Lead:
    rule = _rule(all_ack, place, (0, 0), lead)
    rule.confirmed(_ids(members), SET_EPOCH + 1, NOW)
    return _frozen(rule, current=True)


@remembered
def looked(all_ack: bool, place: int, span: tuple[int, int], lead: Lead, ends: tuple[int, ...]) -> list[tuple[Lead, Ids]]:
    """Each result of a look at the slaves, with the proposal that goes out. `ends` has the reports that they can give now."""
    found = set[tuple[Lead, Ids]]()
    choices = [{None} if slave == place else {None, SILENT, end} for slave, end in enumerate(ends)]
    for acks, refusals in product(product(*choices), range(3 if lead.current else 1)):
        rule = _rule(all_ack, place, span, lead)
        for slave, ack in enumerate(acks):
            if ack is not None:
                rule.replicas.report(slave + 1, "", 0, ack)
        rule._goals = dict.fromkeys(rule.replicas.identified, (0, NOW))
        rule._shrink_refused = refusals == 1
        rule._additions_refused = refusals
        rule.note_progress()
        rule.advance()
        found.add((_frozen(rule, current=lead.current), ()))
        if lead.current and (proposal := rule.propose()):
            found.add((_frozen(rule, current=True), _places(proposal)))
            rule.refused(proposal)
            found.add((_frozen(rule, current=True), ()))
    return sorted(found - {(lead, ())})


# --- symmetry


def _renamed(places: Ids, order: Ids) -> Ids:
    return tuple(sorted(map(order.index, places)))


@remembered
def _renamed_broker(broker: Broker, order: Ids) -> Broker:
    members, unsettled, committed, current = broker.lead
    return broker._replace(lead=Lead(_renamed(members, order), _renamed(unsettled, order), committed, current))


@remembered
def _renamed_group(group: Group, order: Ids) -> Group:
    proposals = tuple(sorted(_renamed(proposal, order) for proposal in group.proposals))
    return Group(group.epoch, order.index(group.master), _renamed(group.members, order), proposals)


@remembered
def _orders(group: Group) -> tuple[Group, list[Ids]]:
    """The smallest form of the controller's state, and the orders of the brokers that give it."""
    forms = {order: _renamed_group(group, order) for order in permutations(PLACES)}
    smallest = min(forms.values())
    return smallest, [order for order, form in forms.items() if form == smallest]


def _outdated(brokers: tuple[Broker, ...]) -> tuple[Broker, ...]:
    return tuple(Broker(epoch, log, Lead(*lead[:3], current=False) if lead.members else lead) for epoch, log, lead in brokers)


def _with(state: State, place: int, broker: Broker) -> State:
    """It also notes what the broker has committed."""
    brokers, group, written, committed, error = state
    brokers = (*brokers[:place], broker, *brokers[place + 1 :])
    both = logs.longer(committed, broker.log.records[: broker.lead.committed])
    return State(brokers, group, written, both or committed, logs.REPLACED if both is None else error)


@attrs.frozen
class ControllerModel:
    """`records` are written in all. Under `apache` the heartbeats are Apache's, so an election leaves the winner alone in the set."""

    records: int = 3
    epochs: int = 3
    apache: bool = False
    all_ack: bool = True
    unclean: bool = False

    def start(self) -> State:
        return State((Broker(1, logs.opened(Log(), 1), Lead((0,))), Broker(), Broker()), Group(1, 0, (0,)))

    def canonical(self, state: State) -> State:
        group, orders = _orders(state.group)
        brokers = min([tuple([_renamed_broker(state.brokers[at], order) for at in order]) for order in orders])
        return State(brokers, group, *state[2:])

    def steps(self, state: State) -> Iterator[Step[State]]:
        brokers = state.brokers
        group = state.group
        for new, error in applied(group):
            yield "has its proposal accepted", new.master, State(_outdated(brokers), new, state.written, state.committed, error)
        if group.epoch < self.epochs:
            yield from self._elect(state)
        for place, broker in enumerate(brokers):
            if (restarted := Broker(broker.epoch, logs.restarted(broker.log))) != broker:
                yield "restarts", place, _with(state, place, restarted)
            if not state.committed.startswith(broker.log.records):
                yield "loses power", place, _with(state, place, Broker(broker.epoch, logs.restarted(broker.log, 1)))
            if broker.lead.members:
                yield from self._lead(state, place, broker)

    def _elect(self, state: State) -> Iterator[Step[State]]:
        positions = tuple(logs.position(broker.log) for broker in state.brokers)
        for group, error in elected(state.group, positions, self.unclean, self.apache):
            master = Broker(group.epoch, logs.opened(state.brokers[group.master].log, group.epoch), Lead(group.members))
            after = State(_outdated(state.brokers), group, state.written, state.committed, error)
            yield "is elected", group.master, _with(after, group.master, master)

    def _lead(self, state: State, place: int, master: Broker) -> Iterator[Step[State]]:
        """A slave learns of an epoch when it first follows its master."""
        epoch, log, lead = master
        group = state.group
        ends = [SILENT] * 3
        if state.written < self.records:
            yield "writes", place, _with(state, place, Broker(epoch, logs.appended(log, epoch), lead))._replace(written=state.written + 1)
        if epoch == group.epoch and not lead.current:
            yield "learns the set", place, _with(state, place, Broker(epoch, log, told(self.all_ack, place, lead, group.members)))
        for at, slave in enumerate(state.brokers):
            if slave.lead.members or slave.epoch > epoch:
                continue
            if step := logs.joining(slave.log, log, epoch):
                yield step[0], at, _with(state, at, Broker(epoch, step[1]))
                continue
            ends[at] = len(slave.log.records)
            if grown := logs.copied(slave.log, log):
                yield "copies", at, _with(state, at, Broker(epoch, grown))
        for new, proposal in looked(self.all_ack, place, (log.epochs[-1].start, len(log.records)), lead, tuple(ends)):
            if proposal and proposal not in group.proposals:
                after = _with(state, place, Broker(epoch, log, new))
                yield "proposes a set", place, after._replace(group=group._replace(proposals=(*group.proposals, proposal)))
            elif new != lead:
                yield "commits" if new.committed > lead.committed else "proposes again", place, _with(state, place, Broker(epoch, log, new))

    def broken(self, state: State) -> str:
        """Without `all_ack` a member may lack a record, so only the election of that member counts."""
        brokers = state.brokers
        group = state.group
        lacking = [place for place in group.members if not brokers[place].log.records.startswith(state.committed)]
        if group.master in lacking:
            return state.error or logs.LOST
        return state.error or (GAP if lacking and self.all_ack else logs.mismatch(tuple(broker.log for broker in brokers)))
