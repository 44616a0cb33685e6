"""An elected master's commit rule alone: when it refuses a send, and when a slave leaves or joins its SyncStateSet."""

from __future__ import annotations

import math

from property.decisions.drilled import Drilled, clauses_of
from trmq.config import BrokerConfig
from trmq.replica.commit import Majority
from trmq.replica.quorum import TooFewCopies
from trmq.replica.sync_state_set import SyncStateSet
from trmq.replica.write_policy import ElectedPolicy
from trmq_specs.elections import JOINS_S, MemberWatched, OutsiderWatched, SendConsidered

MASTER = 1
TICK_S = 1 / 16
RECORD = 100


class Master:
    """A master under a controller. In each tick, it stores a record unless it `is_idle`, and its connected slaves report."""

    def __init__(self, dice, members, **keys):
        self.lag_s = dice.choice((0.5, 1.5))
        keys["ha_max_time_slave_not_catchup"] = int(1000 * self.lag_s)
        self.config = BrokerConfig(enable_controller_mode=True, controller_addr="127.0.0.1:1", broker_role="SYNC_MASTER", **keys)
        self.now = dice.choice((0.0, 1000.0))
        self.ends = [dice.choice((0, 5 * RECORD))]
        """The end of the log at each tick."""
        self.behind = {}
        """Connected slave -> by how many ticks its reports are late. With None, it reports nothing more."""
        self.unheard = set()
        """The controller lacks their heartbeats, and refuses a set with them, as Apache's does."""
        self.is_idle = False
        self.is_woken = True
        self.looks_every = 1
        self.rule = SyncStateSet(self.config, MASTER, lambda: self.ends[-1], lambda: self.now, self.wake)
        self.rule.start = self.ends[0]
        self.rule.confirmed(members, dice.choice((0, 7)), self.now)

    def wake(self):
        self.is_woken = True

    def disconnect(self, slave):
        del self.behind[slave]
        self.rule.replicas.leave(slave, "", 0)

    def tick(self):
        self.now += TICK_S
        self.ends.append(self.ends[-1] if self.is_idle else self.ends[-1] + RECORD)
        for slave, ticks in self.behind.items():
            if ticks is not None:
                self.rule.replicas.report(slave, "", 0, self.ends[max(0, len(self.ends) - 1 - ticks)])
        self.rule.advance()
        if self.is_woken or len(self.ends) % self.looks_every == 0:
            self.is_woken = False
            self._propose()

    def _propose(self):
        proposal = self.rule.propose()
        if proposal is not None and proposal & self.unheard:
            self.rule.refused(proposal)
        elif proposal is not None:
            self.rule.confirmed(proposal, self.rule.epoch + 1, self.now)

    def run(self, seconds, until=lambda: False):
        """Returns after how many seconds `until` came true, or infinity."""
        began = self.now
        while self.now < began + seconds:
            self.tick()
            if until():
                return self.now - began
        return math.inf


def _group(dice):
    """A master with its watched member 2, and up to two other slaves that keep up. Also returns whether it can spare that member."""
    others = (3, 4)[: dice.randint(0, 2)]
    setting, copies = dice.choice((("1", 1), ("2", 2), ("all", 2), ("3", 3)))
    master = Master(dice, (MASTER, 2, *others), in_sync_replicas=setting)
    master.behind = dict.fromkeys(others, 0)
    return master, 1 + len(others) >= max(2, copies)


def _watch(master, fault, is_spare):
    """A master whose proposal was refused may drop all slaves for a moment."""
    others = master.rule.members - {2} - master.unheard
    seconds = master.run(5 * master.lag_s, lambda: 2 not in master.rule.members)
    if master.unheard:
        master.run(4 * TICK_S)
    return MemberWatched(fault, is_spare, master.lag_s, seconds, others_stay=others <= master.rule.members)


def strike_a_member(dice):
    master, is_spare = _group(dice)
    rule = master.rule
    master.behind[2] = 0
    master.run(dice.choice((0.25, 2)))
    fault = dice.choice(("disconnects", "loses its tail", "is a learner", "has a slow disk", "stalls", "is a little late", "is idle"))
    if fault == "disconnects":
        master.unheard = set(dice.sample(sorted(rule.members - {MASTER, 2}), k=min(dice.randint(0, 1), len(rule.members) - 2)))
        master.disconnect(2)
    elif fault == "loses its tail":
        master.behind[2] = None
        rule.replicas.report(2, "", 0, dice.choice((0, rule.committed - 1)))
    elif fault == "is a learner":
        rule.learners = lambda: [2]
    elif fault == "has a slow disk":
        rule.slow = lambda: [2]
    elif fault == "is a little late":
        master.behind[2] = 3
        master.ends += master.ends[-1:] * 3
    else:
        master.behind[2] = None
        master.is_idle = fault == "is idle"
        if dice.random() < 0.5:
            rule.replicas.report(2, "", 0, rule.committed if master.is_idle else -1)
    yield _watch(master, fault, is_spare)


def miss_a_new_master(dice):
    master, is_spare = _group(dice)
    is_alive = dice.random() < 0.8
    master.rule.expect([*master.behind, 2] if is_alive else list(master.behind))
    yield _watch(master, "misses a new master" if is_alive else "disconnects", is_spare)


def join_under_load(dice):
    """The master looks only once a second, unless a report wakes it. The controller may refuse the other slave."""
    master = Master(dice, (MASTER,))
    master.looks_every = 16
    slave, other = dice.sample((2, 3), 2)
    is_learner = dice.random() < 0.2
    master.rule.learners = lambda: [slave] if is_learner else []
    master.unheard = dice.choice((set(), {other}))
    master.run(1)
    ticks = dice.choice((0, 1, 3, 8, 12))
    master.behind = {slave: ticks, other: 0}
    master.is_idle = dice.random() < 0.2
    seconds = master.run(2 * JOINS_S, lambda: slave in master.rule.members)
    yield OutsiderWatched(0.0 if master.is_idle else ticks * TICK_S, is_learner, seconds)


def _consider_sends(dice, config, rule, **facts):
    """A transfer and a drain begin and end. Then the master is deposed."""
    policy = ElectedPolicy(config, None, rule)
    causes = {}
    for change in *dice.choices((rule.set_transferring, rule.set_draining), k=3), None, "deposed":
        refusal = policy.refusal() if policy.gated else None
        answer = "stored" if refusal is None else "too few" if isinstance(refusal, TooFewCopies) else "refused"
        yield SendConsidered(answer, is_leaving=rule.over or any(causes.values()), **facts)
        if callable(change):
            causes[change] = dice.random() < 0.4
            change(causes[change])
        else:
            rule.over = True


def send_under_a_vote(dice):
    others = frozenset(range(2, dice.randint(2, 6)))
    rule = Majority(lambda: 1, others)
    rule.start = 0
    has_committed = dice.random() < 0.7
    for slave in others if has_committed else ():
        rule.replicas.report(slave, "", 0, 1)
    rule.advance()
    lost = dice.sample(sorted(others), dice.randint(0, len(others)))
    for slave in lost:
        rule.replicas.leave(slave, "", 0)
    rule.replicas.report(9, "", 0, 1)  # a standby
    has_majority = 2 * len(lost) <= len(others)
    yield from _consider_sends(dice, BrokerConfig(), rule, has_too_few=has_committed and not has_majority, is_cut_off=False)


def send_under_a_controller(dice):
    members = (MASTER, 2, 3)[: dice.randint(1, 3)]
    least = dice.choice((1, 1, 2))
    master = Master(dice, members, min_in_sync_replicas=least)
    lease_s = master.config.controller_heartbeat_timeout_ms / 1000
    connected = members[1 : dice.randint(1, 3)]
    for slave in connected:
        master.rule.replicas.report(slave, "", 0, master.ends[-1])
    master.now += dice.choice((0, 100))
    master.rule.confirmed(members, master.rule.epoch, master.now)
    silent_s = dice.choice((0, lease_s - TICK_S, lease_s + TICK_S, 100))
    master.now += silent_s
    is_cut_off = silent_s > lease_s and 1 + len(connected) < len(members)
    yield from _consider_sends(dice, master.config, master.rule, has_too_few=len(members) < least, is_cut_off=is_cut_off)


class CommitDrills(Drilled):
    ALWAYS = {"An elected master refuses a send when it must, and only then": ("P-EL-22",)}
    IN_THE_END = {"The SyncStateSet has the slaves that keep up": ("P-EL-23", "P-EL-24")}
    CLAUSES = clauses_of(ALWAYS, IN_THE_END)
    DRILLS = (strike_a_member, strike_a_member, miss_a_new_master, join_under_load, send_under_a_vote, send_under_a_controller)
