"""The faults of a run. Most wait for a step of a failover, so a run has little idle time. Unless the plan is reckless, the group must
survive them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from trmq.replica.sync_state_set import SyncStateSet
from trmq_lab.coverage_goals import FAILOVER_MOMENTS as MOMENTS
from trmq_lab.election_sim.broker import Broker
from trmq_lab.election_sim.controller import ControllerNode
from trmq_lab.election_sim.group import Group
from trmq_lab.election_sim.voting import Voting
from trmq_lab.election_sim.world import sleep
from trmq_lab.event_sim.world import Machine, S
from trmq_specs.history import FaultBegan, FaultsHealed, GroupWhole, NodeStopped

Server = Broker | ControllerNode
KINDS = ("kill", "kill", "power", "power", "blackout", "disk", "pause", "isolate", "isolate", "cut", "reset", "slow", "transfer")
CRASHES = ("kill", "power", "blackout", "disk")
DEPOSING = (*CRASHES, "kill", "kill", "power", "pause", "isolate", "isolate", "transfer")
LASTS_S = (0.0, 0.05, 0.3, 1.2, 2.5, 2.5, 4.0)
REBOOT_S = 5.0
FAILOVER_S = 3.0
"""A failover after a silent death takes less than this."""


class Faults:
    """Each fault ends by itself, or at `heal`. They run on `host`, which no fault strikes."""

    def __init__(self, group: Group, host: Machine) -> None:
        self._group = group
        self._world = group.world
        self._plan = group.world.plan
        self._host = host
        self._brokers = list(group.brokers.values())
        self._ends: dict[Callable[[], object], None] = {}
        self._wanted: tuple[str, ...] = ()
        self._found: tuple[str, Machine] | None = None
        self._wiped = False
        group.on_moment = self._on_moment

    async def run(self) -> None:
        world = self._world
        group = self._group
        plan = self._plan
        hunts = plan.faults > 2 and world.random() < 0.4
        await (self._hunt_the_master() if hunts else self._depose())
        for _ in range(plan.faults - 1):
            await (self._hunt_the_master() if hunts else self._strike_at_a_moment())
        if await self.until((world.pick("a new master", "a join", "a join"),)) or group.masters():
            await self._send_some()

    async def _depose(self) -> None:
        """The first fault mostly costs the master its role."""
        world = self._world
        kind = self._plan.kinds[0]
        if world.random() < 0.95:
            await self.until(world.pick((), (), ("a join",)))
        await self._send_some()
        await self.strike(kind, self._target(0.95), world.pick(*LASTS_S) if kind in CRASHES else FAILOVER_S)

    async def _strike_at_a_moment(self) -> None:
        world = self._world
        found = await self.until((world.pick(*MOMENTS), world.pick(*MOMENTS), world.pick("a truncation", "a join")))
        await self._send_some()
        if found is not None:
            world.sometimes[f"a fault during {found[0]}"] += 1
        node = found[1] if found is not None and world.random() < 0.5 else self._target(0.5)
        assert isinstance(node, Server)
        await self.strike(world.pick(*self._plan.kinds), node, world.pick(*LASTS_S))

    async def _hunt_the_master(self) -> None:
        """End an epoch before or just after its first commit. The logs then have tails of different epochs."""
        world = self._world
        await self.until(("a new master",))
        if world.random() < 0.5:
            self._group.produce()
        else:
            await self.until(("a join",))
            await sleep(world.random() * 4 * (self._plan.network_s + self._plan.disk_s))
        await self.strike("kill", self._target(1.0), world.pick(0.05, 0.3, 0.3, 1.2))

    async def _send_some(self) -> None:
        """So that the next step finds records on their way."""
        world = self._world
        plan = self._plan
        self._group.produce()
        await sleep(world.random() * world.pick(0, 1, 3, 8) * world.pick(plan.network_s, plan.disk_s))
        if world.random() < 0.4:
            self._group.produce()

    def heal(self) -> None:
        """End every fault."""
        for end in list(self._ends):
            self._end(end)
        self._world.note(FaultsHealed(self._world.seconds))

    async def whole(self, within_s: float) -> bool:
        """Wait until the group is whole, and record that. It must stay so while the messages of earlier faults arrive."""
        world = self._world
        group = self._group
        deadline = self._world.seconds + within_s
        while world.seconds < deadline and await group.until(group.whole_in, deadline - world.seconds):
            epoch = group.whole_in()
            await sleep(4 * (self._plan.network_s + self._plan.disk_s))
            if epoch and group.whole_in() == epoch:
                world.note(GroupWhole(world.seconds))
                self._wiped = False
                return True
        return False

    # --- moments and targets

    def _on_moment(self, moment: str, node: Machine) -> None:
        if moment in self._wanted and self._found is None:
            self._found = moment, node

    async def until(self, wanted: tuple[str, ...]) -> tuple[str, Machine] | None:
        """Wait for one of these moments. None comes if the group is whole and without a fault."""
        group = self._group
        self._wanted = wanted
        self._found = None
        if group.whole_in():
            await group.until(lambda: self._found, 4 * self._plan.network_s)
        await group.until(lambda: self._found or (not self._ends and group.whole_in()), FAILOVER_S)
        self._wanted = ()
        return self._found

    def _target(self, master_share: float) -> Server:
        world = self._world
        masters = self._group.masters()
        node: Server = masters[0] if masters and world.random() < master_share else world.pick(*self._group.servers)
        return node

    # --- faults that keep all data

    async def strike(self, kind: str, node: Server, lasts_s: float) -> None:
        world = self._world
        world.hits[kind] += 1
        if kind in CRASHES:
            await self._crash_somehow(kind, node, lasts_s)
            return
        world.note(FaultBegan(node.name, kind, world.seconds))
        if kind == "pause" and node.up and not node.paused:
            node.paused = True
            self._lasts(lasts_s, partial(world.resume, node))
        elif kind in ("isolate", "cut", "slow"):
            self._hinder(kind, node, lasts_s)
        elif kind == "reset":
            for conn in [conn for conn in node.conns if world.random() < 0.7]:
                world.break_off(conn)
            self._tell_voters(node)
        elif kind == "transfer":
            self.transfer(world.pick(*self._brokers))

    def _lasts(self, seconds: float, end: Callable[[], object]) -> None:
        self._ends[end] = None
        self._world.after(int(seconds * S), self._host, self._end, end)

    def _end(self, end: Callable[[], object]) -> None:
        if end in self._ends:
            del self._ends[end]
            end()
            self._group.changed()

    def _hinder(self, kind: str, node: Server, seconds: float) -> None:
        world = self._world
        servers = self._group.servers
        others = [other for other in world.pick(servers, servers, self._brokers) if other is not node]
        outward = {(node.name, other.name) for other in (others if kind == "isolate" else [world.pick(*others)])}
        inward = {(other, one) for one, other in outward}
        links = world.pick(outward, inward, outward | inward, outward | inward, outward | inward)
        if kind == "slow":
            world.slow |= dict.fromkeys(links, int(world.pick(0.1, 0.4, 1.1) * S))
        else:
            world.blocked |= links
        self._lasts(seconds, partial(self._mend, links))

    def cut(self, node: Server, links: set[tuple[str, str]], seconds: float) -> None:
        """Like `strike`, but the caller chooses the node's links."""
        self._world.note(FaultBegan(node.name, "cut", self._world.seconds))
        self._world.blocked |= links
        self._lasts(seconds, partial(self._mend, links))

    def slow_down(self, node: Server, links: set[tuple[str, str]], delay_s: float, seconds: float) -> None:
        self._world.note(FaultBegan(node.name, "slow", self._world.seconds))
        self._world.slow |= dict.fromkeys(links, int(delay_s * S))
        self._lasts(seconds, partial(self._mend, links))

    def block_ha_port(self, node: Broker, seconds: float) -> None:
        """No slave reaches this broker, but votes and heartbeats do."""
        self._world.note(FaultBegan(node.name, "cut", self._world.seconds))
        node.ha_port_is_blocked = True
        for conn in [conn for conn in node.conns if conn.there.target is node]:
            self._world.break_off(conn)
        self._lasts(seconds, partial(setattr, node, "ha_port_is_blocked", False))

    def slow_down_disks(self, disk_s: float, seconds: float) -> None:
        """An fsync of any server takes up to `disk_s`."""
        for server in self._group.servers:
            self._world.note(FaultBegan(server.name, "slow-disk", self._world.seconds))
        self._world.disk_s = disk_s
        self._lasts(seconds, partial(setattr, self._world, "disk_s", self._plan.disk_s))

    def _mend(self, links: set[tuple[str, str]]) -> None:
        world = self._world
        blocked = world.blocked - links
        slow = {link: delay for link, delay in world.slow.items() if link not in links}
        world.heal()
        world.blocked = blocked
        world.slow = slow

    def _tell_voters(self, lost: Server) -> None:
        for node in self._brokers:
            if node is not lost and node.up and isinstance(node.elector, Voting):
                self._world.post(lost, node, node.elector.on_lost, lost.name)

    def transfer(self, to: Broker) -> None:
        if (controller := self._group.controller) is not None and controller.up:
            self._world.after(0, controller, controller.transfer, to.failover.own_id)
        for node in self._group.masters():
            if isinstance(node.elector, Voting):
                self._world.after(0, node, node.elector.transfer, to.name)

    # --- crashes

    async def _crash_somehow(self, kind: str, node: Server, down_s: float) -> None:
        world = self._world
        plan = self._plan
        if kind == "kill" or (isinstance(node, ControllerNode) and kind != "blackout"):
            self._crash(node, "kill" if kind == "kill" else "power", down_s)
        elif kind == "disk":
            if plan.controllers:
                await self._alone(node, "disk", down_s)
            elif not self._wiped or await self._heal_wholly():
                self._wiped = True
                self._crash(node, "disk", down_s)
        elif not (plan.sync_flush or plan.reckless):
            await self._alone(node, "power", down_s if plan.controllers else REBOOT_S)
        else:
            if plan.reckless:  # a power cut without another fault is promised only after `_alone`'s precautions
                await self.strike("reset", world.pick(*self._brokers), 0.0)
            for one in [node] if kind == "power" else [one for one in self._group.servers if world.random() < 0.8]:
                self._crash(one, "power", down_s * world.random())

    async def _alone(self, node: Server, how: str, down_s: float) -> None:
        """Strike a whole group, and wait until it is whole again."""
        if await self._heal_wholly():
            self._group.produce()
            await sleep(self._world.random() * 4 * self._plan.network_s)
            self._crash(node, how, down_s)
            await sleep(down_s)
            await self._heal_wholly()

    async def _heal_wholly(self) -> bool:
        self.heal()
        return await self.whole(self._plan.patience_s)

    def _crash(self, node: Server, how: str, down_s: float) -> None:
        """Does nothing to a server that is down."""
        world = self._world
        if not node.up:
            return
        world.note(NodeStopped(node.name, how, world.seconds))
        world.kill(node, silent=how != "kill")
        node.powered = how == "kill"
        if how == "kill":
            self._tell_voters(node)
        if isinstance(node, Broker):
            self._lose_data(node, how)
        self._lasts(down_s, partial(self._restart, node))

    def _lose_data(self, node: Broker, how: str) -> None:
        rule = node.failover.assignment.rule
        before = node.log.max_phy
        sometimes = self._world.sometimes
        if isinstance(rule, SyncStateSet):
            sometimes["a master died while its set was changing"] += rule.quorum.size != len(rule.members)
        node.role = None
        if how == "power":
            node.log.lose_power()
            node.rebooted = not node.log.sync_flush
            sometimes["a power cut took records"] += node.log.max_phy < before
        elif how == "disk":
            node.log.wipe()
            node.store_id = str(node.incarnation)
        if how == "disk" or node.log.max_phy < before:
            node.note_step("lose", term=0)

    def _restart(self, node: Server) -> None:
        if not node.powered:
            node.powered = True
            self._world.reset_half_open(node)
        node.start()
        self._group.moment("a recovery", node)
