"""A group with two sites: a planned switch loses nothing, and a forced one only what it tells.

The voters are "b0" to "b2" at first, and the other brokers are standbys. A bare client sends to each broker that takes itself for the
master, also in a site that is cut off. A consumer like Java's follows the routes. The loss of a site and a cut last until `repair`.
"""

from __future__ import annotations

import trio
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule

from property.machine import SEEDS, SimulatedMachine, among
from property.settings import HARMS, SCRUBS, SETTINGS, WHENS
from simulated.failover.sites.two_sites import SILENCE_S, two_sites
from trmq_lab.testbed.damage import damage_any_file
from trmq_lab.testbed.plan import DAMAGE
from trmq_specs import SITES

SIDES, SIZES = st.sampled_from([1, 0]), st.sampled_from([3, 1, 2])
STOPS = st.sampled_from(["kill", "power"])
VICTIMS = st.sampled_from(["the first", "nobody", "the list", "all"])
REPAIRS_MAX = 2
"""Each waits until the group has settled, which costs as much as ten other steps."""


class StandbySite(SimulatedMachine):
    ALWAYS = {
        "A standby only copies": ("P-SITE-1",),
        "An epoch has one master, and replaced or empty voters take nothing over": ("P-SITE-4", "P-SITE-5"),
        "Logs with the same epoch are equal": ("P-EL-3",),
    }
    IN_THE_END = {"A switch finishes, and loses only what it tells and sends again": ("P-SITE-2", "P-SITE-3")}
    CLAUSES = (*SITES, "P-EL-3", "P-HEAL-1", "P-DMG-1", "P-DMG-3")

    @initialize(seed=SEEDS, standbys=st.sampled_from([3, 1]), sync_flush=st.sampled_from([True, False]), settings=SETTINGS, scrubs=SCRUBS)
    def start(self, seed, standbys, sync_flush, settings=None, scrubs=False):
        self.group = self.boot(
            seed, two_sites(seed, standbys=standbys, sync_flush=sync_flush, kinds=(DAMAGE,) * scrubs, **(settings or {}))
        )
        self.bed = self.group.bed
        self.repairs = 0

    # --- the application

    @rule(then_s=st.sampled_from([0.02, 0.3, 1.5]))
    def send(self, then_s):
        self.bed.nursery.start_soon(self.group.send, 2)
        self.run(trio.sleep, then_s)
        self.run(self.group.look_at_the_route)

    # --- operators

    @precondition(lambda self: self.bed.masters())
    @rule(side=SIDES, victim=VICTIMS, how=STOPS, saves=st.integers(1, 40))
    def switch(self, side, victim, how, saves):
        """The crash comes while a broker saves its vote or its roster. The first victim is the master."""
        voters = self.group.sites[side]
        self.crash_at_a_save(saves, self.victims(victim, self.bed.masters()[0], voters), how)
        self.run(self.group.switch, voters)
        for _ in range(4):
            self.send(0.2)

    @rule(side=SIDES, size=SIZES, victim=VICTIMS, how=STOPS, saves=st.integers(1, 8))
    def lose_a_site_and_force(self, side, size, victim, how, saves):
        """`side` survives. The first victim is the broker that the operator asks."""
        voters = self.group.sites[side][:size]
        self.await_the_repair()
        self.await_a_send()
        self.stop(self.group.sites[1 - side], how)
        self.bed.start(*voters)
        self.run(trio.sleep, SILENCE_S)
        self.crash_at_a_save(saves, self.victims(victim, voters[0], voters), how)
        self.run(self.group.force, voters)
        self.run(trio.sleep, 0.5)

    @rule(first=SIDES, sizes=st.tuples(SIZES, SIZES), restart=st.booleans())
    def force_on_both_sides(self, first, sizes, restart):
        """Only the first side reaches the name server. With `restart`, the voters' side has no master when its operator asks."""
        self.await_the_repair()
        self.split(1 - first)
        if restart:
            self.stop(self.group.servers.brokers, "kill")
            for side in (0, 1):
                self.bed.start(*self.group.sites[side][-sizes[side] :])
        self.run(trio.sleep, 0.5 if restart else SILENCE_S)
        for side in (first, 1 - first):
            self.run(self.group.force, self.group.sites[side][-sizes[side] :])
        self.run(trio.sleep, 1)
        self.send(0.3)

    @precondition(lambda self: self.repairs < REPAIRS_MAX)
    @rule(wipe=st.booleans())
    def repair(self, wipe):
        """All faults end, and the lost messages are sent again. With `wipe`, a majority of the voters then loses its disks."""
        self.repairs += 1
        if not self.run(self.settle):
            return
        self.run(self.group.resend)
        if wipe and self.run(self.settle):
            self.run(self.group.empty_the_voters, survivors=(len(self.group.voters) - 1) // 2)
            self.run(self.settle)

    # --- faults

    @rule(node=among(lambda self: self.bed.nodes), how=STOPS, down_s=st.sampled_from([0.3, 2.5]))
    def crash(self, node, how, down_s):
        self.await_a_send()
        self.stop([node], how, down_s)

    @precondition(lambda self: DAMAGE in self.bed.plan.kinds and self.repairs < REPAIRS_MAX)
    @rule(node=among(lambda self: self.bed.brokers), harm=HARMS, when=WHENS)
    def damage_a_file(self, node, harm, when):
        """It strikes a settled group. Kills, cuts and planned switches may come before the repair, but a forced switch waits for it."""
        self.repairs += 1
        if self.run(self.settle):
            self.run(self.group.resend)  # no other broker has a tail file
            self.run(damage_any_file, self.group.faults, node, harm, when, 0.3)

    @rule(without_names=st.sampled_from([None, 0, 1]))
    def split(self, without_names):
        self.await_a_send()
        self.group.split(() if without_names is None else self.group.sites[without_names])

    @rule()
    def restore_the_power(self):
        """A cut stays."""
        self.bed.start(*self.bed.nodes)
        self.run(trio.sleep, 1.5)

    async def recover(self):
        self.disarm()
        await self.group.finish()

    # --- helpers

    async def settle(self):
        self.disarm()
        return await self.group.settle()

    def stop(self, nodes, how, down_s=float("inf")):
        """Under ASYNC_FLUSH, a group does not survive several power cuts. Nor does it beside damaged files."""
        self.group.crash(nodes, how if self.bed.plan.sync_flush and not self.group.servers.mending else "kill", down_s)

    def await_the_repair(self):
        if self.group.servers.mending:
            self.run(self.settle)

    def victims(self, victim, first, voters):
        return {"the first": [first], "nobody": [], "the list": voters, "all": self.bed.brokers}[victim]

    def crash_at_a_save(self, saves, nodes, how):
        async def strike():
            await trio.sleep(self.group.faults.rng.random() * self.bed.plan.disk_s)
            self.stop(nodes, how, 1.0)

        def count(moment, _node):
            nonlocal saves
            saves -= moment == "a vote"
            if not saves:
                self.disarm()
                self.bed.nursery.start_soon(strike)

        self.group.servers.on_moment = count

    def disarm(self):
        self.group.servers.on_moment = lambda moment, node: None

    def await_a_send(self):
        self.bed.nursery.start_soon(self.group.send)
        self.run(trio.sleep, self.group.faults.rng.random() * 0.004)

    def history(self):
        assert not self.bed.failures, f"a server has ended with an error: {self.bed.failures[0]}"
        self.group.servers.look()
        return self.bed.history()
