"""Random requests to the controller's rules, many of them stale."""

from __future__ import annotations

import random
from collections.abc import Iterator

from simulated.controller.desk import Desk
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
