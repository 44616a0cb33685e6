"""A master's `SyncStateSet` alone. Hypothesis plays the slaves, and a controller that gets proposals late and whose answers get lost."""

from __future__ import annotations

import math

from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.machine import Machine
from trmq.config import BrokerConfig
from trmq.replica.sync_state_set import SyncStateSet
from trmq_specs.elections import HEALS_S, SendOkGiven, ServiceResumed
from trmq_specs.history import GroupFormed, History, SendAcknowledged, SyncStateSetChanged

MASTER, SLAVE_IDS = 1, (2, 3)
SLAVES = st.sampled_from(SLAVE_IDS)
RECORD_BYTES = 8
FATES = st.sampled_from(["is accepted", "is accepted", "is refused", "is accepted, but the answer is lost", "is held up"])
TICK_S = 0.3


def _name(broker_id):
    return f"n{broker_id}"


class SyncSet(Machine):
    """All logs are prefixes of the master's, so `ends` describes them."""

    ALWAYS = {"Each member of the set has every acknowledged record": ("P-EL-7",), "SEND_OK has its copies": ("P-EL-16",)}
    IN_THE_END = {"One slave that keeps up is enough": ("P-EL-14",)}
    CLAUSES = ("P-EL-7", "P-EL-14", "P-EL-16")

    @initialize(
        members=st.sampled_from([(1, 2), (1, 2, 3), (1,)]),
        lag_ms=st.sampled_from([1500, 200]),
        min_in_sync=st.sampled_from([1, 1, 2]),
        stays_dead=st.sampled_from([None, 2, 3]),
    )
    def start(self, members, lag_ms, min_in_sync, stays_dead):
        keys = {"ha_max_time_slave_not_catchup": lag_ms, "min_in_sync_replicas": min_in_sync}
        self.config = BrokerConfig(enable_controller_mode=True, controller_addr="10.0.0.1:1", broker_role="SYNC_MASTER", **keys)
        self.stays_dead = stays_dead
        self.now = 0.0
        self.log = b""
        self.ends = dict.fromkeys(SLAVE_IDS, 0)
        self.events = [GroupFormed("controller", tuple(map(_name, (MASTER, *SLAVE_IDS))), sync_flush=False)]
        self.members = frozenset(members)
        """The controller's set."""
        self.epoch = self.set_epoch = 0
        self.held_up = []
        """Proposals on their way to the controller, each with the epoch of the set that it changes."""
        self.elect_again()
        self.write(2, then_copy=[slave for slave in members if slave != MASTER])

    def history(self):
        return History(tuple(self.events))

    # --- records

    @rule(many=st.integers(1, 3), then_copy=st.lists(SLAVES, unique=True))
    def write(self, many, then_copy):
        for _ in range(many if self.rule.refusal() is None else 0):
            self.waiting.append(len(self.log))
            self.log += RECORD_BYTES.to_bytes(4, "big") + b"%04d" % (len(self.log) // RECORD_BYTES)
        self.answer()
        for slave in then_copy:
            self.report(slave, behind=0)

    @rule(slave=SLAVES, behind=st.sampled_from([0, 0, 1, 2, 100]))
    def report(self, slave, behind):
        """The slave copies all but the last records, and reports its end. It connects if it has not."""
        self.ends[slave] = max(self.ends[slave], len(self.log) - behind * RECORD_BYTES)
        self.rule.replicas.report(slave, "", 0, self.ends[slave])
        self.answer()

    @rule(slave=SLAVES)
    def disconnect(self, slave):
        self.rule.replicas.leave(slave, "", 0)
        self.answer()

    @rule(slaves=st.lists(SLAVES, unique=True), as_what=st.sampled_from(["slow", "learners"]))
    def rate_the_slaves(self, slaves, as_what):
        setattr(self.rule, as_what, lambda: slaves)

    @rule(seconds=st.sampled_from([0.1, 0.3, 2, 7]))
    def let_time_pass(self, seconds):
        self.now += seconds

    # --- the controller

    @rule(fate=FATES, polls=st.booleans())
    def propose(self, fate, polls):
        if polls:
            self.hear_the_controller()
        proposal = self.rule.propose()
        if proposal is not None:
            asked = proposal, self.rule.epoch
            if fate == "is held up":
                self.held_up.append(asked)
            elif fate == "is refused" or not self.accept(*asked):
                self.rule.refused(proposal)
            elif fate == "is accepted":
                self.hear_the_controller()
        self.answer()

    @rule(slave=SLAVES, behind=st.integers(0, 2), meanwhile=st.integers(0, 2), fate=FATES, then=st.integers(0, 2))
    def let_a_slave_nearly_keep_up(self, slave, behind, meanwhile, fate, then):
        """It reaches what was the log's end at the master's last look. The other slave has everything."""
        others = [other for other in SLAVE_IDS if other != slave]
        self.report(slave, behind)
        self.propose(fate, polls=False)
        self.write(meanwhile, then_copy=others)
        self.report(slave, meanwhile)
        self.propose(fate, polls=False)
        self.write(then, then_copy=others)

    @rule(slave=SLAVES, fate=FATES, polls=st.booleans(), arrives=st.booleans())
    def lose_a_slave_that_is_proposed(self, slave, fate, polls, arrives):
        """The proposal is held up, and the slave disconnects. The master looks again, and writes. Only then the proposal `arrives`."""
        self.report(slave, behind=0)
        self.propose("is held up", polls=True)
        self.disconnect(slave)
        self.propose(fate, polls)
        self.write(1, then_copy=[other for other in SLAVE_IDS if other != slave])
        while arrives and self.held_up:
            self.let_a_proposal_arrive(is_oldest=True)

    @precondition(lambda self: self.held_up)
    @rule(is_oldest=st.booleans())
    def let_a_proposal_arrive(self, is_oldest):
        self.accept(*self.held_up.pop(0 if is_oldest else -1))

    @rule(heard=st.lists(SLAVES, unique=True))
    def elect_again(self, heard=SLAVE_IDS):
        """The same broker wins. It does not know how much of its log is committed."""
        self.epoch += 1
        self.change_the_set(self.members)
        self.waiting = []
        self.rule = SyncStateSet(self.config, MASTER, lambda: len(self.log), lambda: self.now, lambda: None)
        self.rule.start = len(self.log)
        self.rule.expect(heard)
        self.hear_the_controller()

    def heal(self):
        began = self.now
        alive = [slave for slave in SLAVE_IDS if slave != self.stays_dead]
        self.rate_the_slaves([], "slow")
        self.rate_the_slaves([], "learners")
        if self.stays_dead:
            self.disconnect(self.stays_dead)
        first_new = len(self.log)
        while self.rule.copied <= first_new and self.now <= began + HEALS_S:
            if self.rule.stuck:
                self.elect_again(alive)
            self.write(1, then_copy=alive)
            self.propose("is accepted", polls=True)
            self.now += TICK_S
        self.events.append(ServiceResumed(f"{alive} keep up", self.now - began if self.rule.copied > first_new else math.inf))

    # --- helpers

    def accept(self, proposal, set_epoch):
        """The controller refuses a stale proposal, and one that changes nothing."""
        is_accepted = set_epoch == self.set_epoch and proposal != self.members
        if is_accepted:
            self.change_the_set(proposal)
        return is_accepted

    def change_the_set(self, members):
        self.members = members
        self.set_epoch += 1
        ids = sorted(members)
        logs = tuple(self.log[: self.ends.get(broker_id)] for broker_id in ids)
        self.events.append(SyncStateSetChanged(_name(MASTER), self.epoch, self.set_epoch, tuple(map(_name, ids)), logs, self.now))

    def hear_the_controller(self):
        self.rule.confirmed(self.members, self.set_epoch, self.now)

    def answer(self):
        """Each committed record gets its success code."""
        committed = self.rule.advance()
        while self.waiting and self.waiting[0] < committed:
            offset = self.waiting.pop(0)
            holders = frozenset(_name(one) for one in (MASTER, *SLAVE_IDS) if self.ends.get(one, len(self.log)) > offset)
            ack = SendAcknowledged(f"{offset // RECORD_BYTES:04d}", _name(MASTER), offset // RECORD_BYTES, offset, holders, self.now)
            self.events.append(ack)
            if offset < self.rule.copied:
                self.events.append(SendOkGiven(ack, self.config.holders_needed))
