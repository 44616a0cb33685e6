"""Random requests to the controller's rules, many of them stale, and the seeded bugs that the clauses P-CTL must catch in them."""

from __future__ import annotations

import random
from collections.abc import Iterator

from chaos.store_faults.mutants import Mutant
from simulated.controller.desk import Desk
from simulated.raft.seeded_bugs import Bug, mutants_of
from trmq.controller.decide import Rules
from trmq.controller.elect import Elector
from trmq.wire.headers.controller import GetNextBrokerId
from trmq_specs.history import BrokerHeard, Event, GroupDecided, History, IdClaimed, IdRemoved, SetProposed

REQUESTS = 150
KINDS = ("beat", "beat", "alter", "alter", "alter", "kill", "repair", "elect", "designate", "claim", "new")


def _request(desk: Desk, rng: random.Random) -> Iterator[Event]:
    group, kind = desk.group, rng.choice(KINDS)
    id = rng.choice(list(group.members))
    if kind == "beat":
        position = max(0, group.master_epoch + rng.choice((-1, -1, 0, 0, 0, 2))), rng.choice((0, 5, 1 << 31, 1 << 40))
        desk.beat(id, *position)
        yield BrokerHeard(id, position)
    elif kind == "kill":
        desk.kill(id := rng.choice((id, group.master or id)))
        yield BrokerHeard(id, None)
    elif kind == "alter":
        sender = rng.choice((id, group.master or id, group.master or id))
        epochs = [epoch - (rng.random() < 0.2) for epoch in (group.master_epoch, group.set_epoch)]
        wanted = [one for one in group.members if one in (sender, group.master) or rng.random() < 0.7]
        yield SetProposed(sender, *epochs, accepted=desk.alter(wanted, sender, *epochs) == 0)
    elif kind == "repair":
        desk.repair()
    elif kind in ("elect", "designate"):
        desk.elect(id, designate=kind == "designate")
    elif kind == "new" and len(group.members) > 3:
        assert desk.clean(str(id), living=True) == 0
        yield IdRemoved(id)
    else:
        if kind == "new":
            id = desk.rules.next_id(GetNextBrokerId("c", "g"), 0).header.next_broker_id
        code = f"b{id}:1;{rng.randrange(2)}"
        yield IdClaimed(id, code, kind == "new", desk.apply_id(id, code) == 0)
    group = desk.group
    yield GroupDecided(group.master, group.master_epoch, group.set_epoch, group.in_sync, kind == "designate")


def play(seed: object) -> History:
    desk, rng, events = Desk(), random.Random(f"requests/{seed}"), list[Event]()
    for id, member in desk.group.members.items():
        events += [IdClaimed(id, member.check_code, True, True), BrokerHeard(id, (0, 0))]
    for _ in range(REQUESTS):
        events += _request(desk, rng)
    return History(tuple(events), origin=f"requests {seed}")


def histories(seed: str, _patient: bool) -> Iterator[History]:
    return (play(f"{seed}/{number}") for number in range(10))


SCENARIOS = {"random_requests": histories}
BUGS = {
    "any_check_code_gets_an_id": Bug(Rules, "apply_id", "group.members[id].check_code != check_code", "False"),
    "a_removed_id_is_offered_again": Bug(Rules, "next_id", "group.next_id", "max(group.members) + 1"),
    "any_broker_changes_the_set": Bug(Rules, "alter", "group.master != request.master_broker_id", "False"),
    "a_former_epoch_changes_the_set": Bug(Rules, "alter", "group.master_epoch != request.master_epoch", "False"),
    "a_stale_proposal_is_accepted": Bug(Rules, "alter", "group.set_epoch != wanted.sync_state_set_epoch", "False"),
    "a_change_keeps_the_epoch_of_the_set": Bug(Rules, "alter", "group.set_epoch + 1", "group.set_epoch"),
    "reported_epochs_are_ignored": Bug(Elector, "led_by", "[group.master_epoch, *reported]", "[group.master_epoch]"),
    "an_operator_elects_any_broker": Bug(Elector, "may_lead", "id in self._candidates(self.group.in_sync) or", "True or"),
    "the_longest_log_wins_in_any_epoch": Bug(Elector, "best", "-heard[id].epoch, ", ""),
    "a_dead_broker_is_elected": Bug(Elector, "_heard", "self.alive(id) and ", ""),
}
MUTANTS: dict[str, Mutant] = mutants_of(BUGS, dict.fromkeys(BUGS, "random_requests"))
