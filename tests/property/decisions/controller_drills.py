"""The controller's rare decisions: a group's first election, stores that were wiped or have moved, and winners from outside the set."""

from __future__ import annotations

from property.decisions.drilled import Drilled, clauses_of
from simulated.controller.desk import TIMEOUT_S, Desk
from trmq.controller.decide import Rules
from trmq.controller.liveness import Liveness
from trmq.controller.state import State
from trmq.wire.codes import ResponseCode
from trmq.wire.headers.controller import ElectMaster, RegisterToController
from trmq.wire.headers.route import BrokerHeartbeat
from trmq_specs.controller import FirstElectionAsked, MovedStoreRegistered, NewStoreProposed, SuccessorChosen, Told

LOGS = (0, 0), (0, 0), (0, 1), (0, 9), (3, 5)
"""The last epoch of a log, and its end."""


def elect_for_the_first_time(dice):
    desk = Desk()
    desk.rules = Rules(State(), Liveness(), unclean=False)
    stores = dice.choice((0, 0, 1, 2, 3))
    told = []
    for id in 1, 2, 3:
        desk.apply_id(id, f"b{id}:1;0")
        if dice.random() < 0.8:
            log = dice.choice(LOGS)
            is_trmq = dice.random() < 0.7
            told.append(Told(id, log, is_trmq, awaits=dice.choice((0, stores)) if is_trmq else 0))
            desk.beat(id, *log, trmq=is_trmq, trmq_awaits=told[-1].awaits)
    asker = dice.randint(1, 3)
    awaits = dice.choice((None, None, 0, stores))
    desk.commit(desk.rules.elect(ElectMaster("c", "g", asker, trmq_awaits=awaits), desk.now))
    yield FirstElectionAsked(asker, awaits, tuple(told), desk.group.master)


def _register(desk, id, address, store, **fields):
    return desk.commit(desk.rules.register(RegisterToController("c", "g", id, address, trmq_store=store, **fields), desk.now))


def propose_a_new_store(dice):
    """The master may have seen only the former store of this slave catch up."""
    desk = Desk()
    is_new = dice.random() < 0.8
    _register(desk, 3, "b3:1", "first")
    _register(desk, 3, "b3:1", "second" if is_new else "first")
    master_end, end = dice.choices((0, 1, 9), k=2)
    desk.beat(1, 1, master_end, trmq=True)
    desk.beat(3, 1, end, trmq=True)
    yield NewStoreProposed(is_new, end, master_end, is_accepted=desk.alter([1, 2, 3], set_epoch=desk.group.set_epoch) == 0)


def move_a_member(dice):
    """A store registers the id of a dead member from a new address. It repeats the request as rebooted if the controller asks for that."""
    desk = Desk()
    desk.rules.liveness.heartbeat(desk.group, BrokerHeartbeat("c", "b2:1", "g", 2, 1, 9, 5, TIMEOUT_S * 1000), 2, desk.now)
    has_master = dice.random() < 0.3
    desk.kill(*(2,) if has_master else (1, 2))
    end = dice.choice((4, 5, 9))
    rebooted = dice.random() < 0.3
    code = _register(desk, 2, "moved:1", None, trmq_max_offset=end, trmq_rebooted=rebooted)
    if code == ResponseCode.CONTROLLER_INVALID_REPLICAS:
        code = _register(desk, 2, "moved:1", None, trmq_max_offset=end, trmq_rebooted=True)
    yield MovedStoreRegistered(has_master, end, committed=5, rebooted=rebooted, is_accepted=code == 0)


def lose_the_master(dice):
    """The live brokers have equal logs. One of them may be Apache's, which names no start of its log."""
    unclean = dice.random() < 0.5
    desk = Desk(unclean=unclean)
    if dice.random() < 0.5:
        desk.alter([1, 2, 3])
    before = desk.group.in_sync
    desk.kill(1, 2, 3)
    live = dice.sample((2, 3), dice.randint(1, 2))
    of_trmq = dice.sample(live, dice.randint(0, len(live)))
    told = tuple(Told(id, (1, 9), id in of_trmq, priority=dice.randint(1, 3)) for id in live)
    for one in told:
        start = dice.choice((0, 3)) if len(of_trmq) < len(live) else 0
        desk.beat(one.id, *one.log, one.priority, trmq=one.is_trmq, trmq_min_offset=start if one.is_trmq else None)
    named = dice.choice((None, None, *live))
    if named is None:
        desk.repair()
    else:
        desk.elect(named, designate=True)
    winner = desk.group.master
    yield SuccessorChosen(before, told, unclean, named, winner if winner != 1 else None, desk.group.in_sync)


class ControllerDrills(Drilled):
    ALWAYS = {
        "The first master has the best log": ("P-CTL-9",),
        "A store that may lack records stays out of the set": ("P-CTL-10",),
        "A winner from outside the set needs the operator's consent": ("P-CTL-11",),
    }
    CLAUSES = clauses_of(ALWAYS)
    DRILLS = (*(elect_for_the_first_time,) * 4, propose_a_new_store, move_a_member, lose_the_master)
