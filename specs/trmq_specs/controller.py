"""# The controller: ids, changes of the set, and the choice of a master

The controller gives each broker an id, keeps the SyncStateSet of each group, and elects its master (ref:articles#deployment-modes). These
clauses judge its answers to any series of requests, also stale and repeated ones. P-EL-7 and P-EL-8 judge it together with real brokers.

**Not promised**:

- A winner with the longest log. The controller knows only each broker's last heartbeat, which may be old.
- A winner from the set under `enableElectUncleanMaster=true`, in the first election, or after an operator has removed the whole set.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from .clause import Witnesses, clause
from .elections import CONTROLLER
from .history import BrokerHeard, GroupDecided, History, IdClaimed, IdRemoved, SetProposed


@dataclass
class Register:
    """Model: what the controller knows of one group. `owners` has the check code of each id, and `alive` each last heartbeat."""

    group: GroupDecided | None = None
    owners: dict[int, str] = field(default_factory=dict)
    removed: set[int] = field(default_factory=set)
    alive: dict[int, tuple[int, int]] = field(default_factory=dict)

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


@clause(
    "P-CTL-1",
    "An id belongs to one broker until an operator removes it. That broker gets it again when it asks again. The controller never offers an"
    " id that a broker has had.",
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
    "The controller changes the SyncStateSet only for the present master, in the present master epoch and the present epoch of the set.",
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
    "A master epoch has one master, and an epoch of the SyncStateSet has one set. Neither epoch ever falls. A new master's epoch is above"
    " every epoch that a live broker has reported.",
    source="ref:ha-semantics#P-CTL-1, #P-SSS-1",
    modes=CONTROLLER,
    mutants=("a_change_keeps_the_epoch_of_the_set", "reported_epochs_are_ignored"),
)
def one_state_per_epoch(history: History) -> Witnesses:
    for now, model in with_register(history):
        if isinstance(now, GroupDecided) and (before := model.group):
            yield (before, now), now.set_epoch >= before.set_epoch + (now.members != before.members)
            yield (before, now), now.master_epoch >= before.master_epoch + (now.master != before.master)
            if now.master is not None and now.master_epoch != before.master_epoch:
                yield (before, now), all(now.master_epoch > epoch for epoch, _ in model.alive.values())


@clause(
    "P-CTL-4",
    "A new master is a live member of the SyncStateSet. Unless an operator has named it, no live member has reported a newer epoch, or a "
    "longer log in the same epoch. Exception: the set is empty.",
    source="ref:ha-semantics#P-CTL-1, #P-CTL-6",
    upstream="offsets that differ by 2 GiB or more are compared wrongly (ref:ha#H22)",
    modes=CONTROLLER,
    mutants=("an_operator_elects_any_broker", "the_longest_log_wins_in_any_epoch", "a_dead_broker_is_elected"),
)
def the_best_member_wins(history: History) -> Witnesses:
    for now, model in with_register(history):
        before = model.group
        if isinstance(now, GroupDecided) and before and before.members and now.master and now.master_epoch != before.master_epoch:
            live = {id: model.alive[id] for id in before.members if id in model.alive}
            yield (before, now, live), now.master in live and (now.designated or live[now.master] == max(live.values()))
