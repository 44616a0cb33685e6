"""Brokers that win the vote, but lack older records, are slow to serve, or cannot commit.

`Voter`, `Failover`, `ReplicaState` and `Majority` are the shipped classes. A log is only its position, and a slave copies it at once.
"""

from __future__ import annotations

from types import SimpleNamespace

from property.decisions.drilled import Drilled, clauses_of
from property.decisions.election_drills import LONG, Members, needs_a_leader
from simulated.raft.voters import DELAY
from trmq.raft.election import Role
from trmq.raft.messages import VoteRequest
from trmq.replica.standing.assignment import Failover
from trmq.replica.standing.replica_state import Loss, ReplicaState
from trmq.replica.standing.voter import Voter
from trmq.sim.disk import SimDisk
from trmq_specs.raft import INTERIM_TIMEOUTS, SLOW_PROMOTIONS_S, FailingVoterWatched, PromotionAwaited, ReadsBegan

SLAVE_IDS = {"n0": 1, "n1": 2, "n2": 3}


class Broker:
    """One voter with its role. It works only when it is woken, or at the election's deadline."""

    def __init__(self, election, log_start):
        config = SimpleNamespace(sync_flush=False)
        self.store = SimpleNamespace(disk=SimDisk(seed=0), config=config, min_phy=log_start, max_phy=0, confirm=0, refuse_writes=None)
        self.store.log = self.store
        files = SimpleNamespace(lost_tail=SimpleNamespace(former=None), group_file=SimpleNamespace(lacks_from=None))
        self.failover = Failover(self.store, ReplicaState(self.store, files), lambda: None, Loss.NOTHING)
        self.failover.wake = SimpleNamespace(set=self.wake)
        self.voter = Voter(election, self.failover, lambda: election.me)
        self.step = self.voter.on_message
        self.is_woken = False

    def wake(self):
        self.is_woken = True

    def tick(self, now):
        self.wake()

    @property
    def rule(self):
        return self.failover.assignment.rule


class Brokers(Members):
    """Three voters. A winner serves its slaves after `promotion_s`, unless its HA port is `blocked`. The `lagging` slaves copy nothing."""

    def __init__(self, dice):
        super().__init__(dice, tuple(SLAVE_IDS))
        self.brokers = {}
        self.log_starts = {}
        self.promotion_s = 0.0
        self.blocked = set()
        self.lagging = set()
        self.won_at = {}
        """By epoch."""

    def start(self, *names):
        super().start(*names)
        for name in names:
            self.brokers[name] = Broker(self.up[name], self.log_starts.get(name, 0))

    def start_under(self, winner):
        """Start all, and let only `winner` campaign until it has won."""
        self.start(*self.names)
        for name, election in self.up.items():
            election.held_back = name != winner
        self.wait(5, lambda: self.brokers[winner].rule)
        for election in self.up.values():
            election.held_back = False

    def commits(self):
        return any(broker.rule and broker.rule.committed for broker in self.brokers.values())

    def _core(self, name):
        return self.brokers[name]

    def _work(self, name):
        broker = self.brokers[name]
        while broker.is_woken:
            broker.is_woken = False
            broker.voter.tick(self.now)
            for message in self.up[name].ready().messages:
                self._later(DELAY, self._deliver, broker.voter.with_address(message))
            broker.voter.act(self.now)
        if broker.rule is not None:
            won_at = self.won_at.setdefault(broker.failover.assignment.epoch, self.now)
            if name not in self.blocked and self.now >= won_at + self.promotion_s:
                self._replicate(name, broker)

    def _replicate(self, name, master):
        epoch = master.failover.assignment.epoch
        last_epoch, end = self.logs[name]
        if last_epoch != epoch:
            master.rule.start = end
            master.store.max_phy = end + 1
            self.logs[name] = epoch, end + 1
        for other, slave in self.brokers.items():
            follows = (slave.failover.assignment.epoch, slave.failover.assignment.master) == (epoch, name)
            if follows and other != name and other not in self.lagging:
                self.logs[other] = self.logs[name]
                master.rule.replicas.report(SLAVE_IDS[other], other, 0, master.store.max_phy)
        master.rule.advance()


def win_with_a_late_log(dice):
    """The winner has the longest log. Another voter may have older records, and catches up late or never."""
    group = Brokers(dice)
    has_rival = dice.random() < 0.8
    group.logs["n0"] = LONG
    group.log_starts = {"n0": 5, "n1": 0 if has_rival else 5, "n2": 5}
    group.lagging = {"n1"}
    group.wait(dice.choice((0, 100)))
    group.start_under("n0")
    began = group.now
    if dice.random() < 0.4:
        group._later(3 * group.timeout_s, group.lagging.clear)
    group.wait(0.3)

    def readers():
        return [name for name, broker in group.brokers.items() if broker.rule and broker.failover.replica.may_serve_reads]

    group.wait(2 * INTERIM_TIMEOUTS, readers)
    timeouts = (group.now - began) / group.timeout_s
    yield ReadsBegan(timeouts, lacks_older_records=has_rival and readers() == ["n0"], could_hand_over=has_rival and not group.lagging)


@needs_a_leader
def prefer_a_voter_that_fails(dice):
    """Its HA port is blocked, or its requests for votes are lost."""
    group = Brokers(dice)
    group.timeout_ms = dice.choice((1000, 2000))
    group.timeout_s = group.timeout_ms / 1000
    group.start_under("n1")
    group.settle()
    wins = dice.random() < 0.6
    group.blocked = {"n0"}
    group.drops = lambda message: isinstance(message, VoteRequest) and message.sender == "n0" and not wins
    for election in group.up.values():
        election.preferred = "n0"
    periods = group.periods(46 if group.timeout_s == 1 else 33, lambda: group.up["n0"].role in (Role.CANDIDATE, Role.LEADER))
    yield FailingVoterWatched(tuple((begin * group.timeout_s, end * group.timeout_s) for begin, end in periods), wins, group.timeout_s)


def promote_slowly(dice):
    """Each winner needs the same time. Then the master gives up its role, and the next promotion takes no time."""
    group = Brokers(dice)
    group.promotion_s = dice.choice((3.0, 7.0, 12.0))
    shows_progress = dice.random() < 0.4
    group.wait(dice.choice((0, 1000)))
    group.start(*group.names)
    for broker in group.brokers.values() if shows_progress else ():
        broker.failover.work_done = lambda: group.now
    yield _await_commit(group, shows_progress)
    group.promotion_s = 0.0
    group.won_at.clear()
    for broker in group.brokers.values():
        if broker.rule is not None:
            broker.failover.resign(broker.rule)
    yield _await_commit(group, shows_progress=False)


def _await_commit(group, shows_progress):
    seconds = group.wait(SLOW_PROMOTIONS_S / group.timeout_s, group.commits) * group.timeout_s
    return PromotionAwaited(group.promotion_s, shows_progress, len(group.won_at), seconds, group.timeout_s)


class VoterDrills(Drilled):
    ALWAYS = {"A winner without the older records serves no consumer at first": ("P-RAFT-20",)}
    IN_THE_END = {"A voter that cannot serve gives way, and a slow one gets time": ("P-RAFT-21", "P-RAFT-22")}
    CLAUSES = (*clauses_of(ALWAYS, IN_THE_END), "P-RAFT-15")
    DRILLS = (win_with_a_late_log, prefer_a_voter_that_fails, promote_slowly)
