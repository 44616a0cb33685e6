"""Level 2: a discrete-event simulation of the shipped classes, without Trio. The same scenario always gives the same run.

    world       the event queue and the network      master        drives `WritePolicy` and `PendingAcks`
    disk        page cache and platter               ha_port       drives `MasterSessions`
    node        a broker's machine and rounds        slave         drives `SlaveJoin`, `SlaveSession` and `Follower`
    observer    reads and damages logs on the disk   store         drives recovery, `Store` with its queues, and `Durability`
    ending      the operator and the final read      store_timers  drives `FlushSchedule` and `WriteBackSchedule`
    invariants  checks beside the clauses            client        drives `SendTries`, `QueueChooser` and `LostBrokers`

The shipped classes decide. These modules carry bytes, keep timers and write the history. So this level finds wrong decisions fast.
The next level (`trmq_lab.cluster_sim`) checks the Trio tasks too.
"""

from __future__ import annotations

from trmq.replica.transfer import encode_report
from trmq_lab.atlas import KIND
from trmq_lab.coverage_goals import in_flight
from trmq_lab.event_sim.client import Client
from trmq_lab.event_sim.configs import VARIANTS, broker_configs
from trmq_lab.event_sim.ending import final_read, restore
from trmq_lab.event_sim.ha_port import ROGUE_PEER, HaLink
from trmq_lab.event_sim.master import MasterRole
from trmq_lab.event_sim.node import BrokerGroup, BrokerNode
from trmq_lab.event_sim.role import Role
from trmq_lab.event_sim.slave import SlaveRole
from trmq_lab.event_sim.world import MS, EventWorld, Machine, S
from trmq_lab.hindrances import Hindrances
from trmq_lab.run import ScenarioRun
from trmq_lab.scenario import CLIENT, Scenario, Step
from trmq_specs.history import FaultsHealed, History, LogCorrupted, NodePaused, NodeResumed, StepApplied

HOW = {"kill": "kill", "os-crash": "os", "power": "power", "machine": "machine", "disk": "disk"}


def make_role(node: BrokerNode) -> Role:
    return SlaveRole(node) if node.config.is_slave else MasterRole(node)


class Player:
    """Plays one scenario. Each `do_` method applies a step, and returns True if its fault had an effect."""

    def __init__(self, scenario: Scenario) -> None:
        self.scenario = scenario
        self.world = world = EventWorld("heap", scenario.seed)  # another label would change the run of every seed
        sync = scenario.mode == "sync-pair"
        variant = rng.randrange(1, len(VARIANTS)) if sync and (rng := world.stream("config")).random() < 0.25 else 0
        self.groups: dict[str, BrokerGroup] = {}
        self.nodes: dict[str, BrokerNode] = {}
        for number, name in enumerate(scenario.nodes, 1):
            group = self.groups.setdefault(name[0], BrokerGroup(name[0], make_role))
            node = self.nodes[name] = BrokerNode(name, number, world, group, broker_configs(name, sync, scenario.flush == "sync", variant))
            group.nodes.append(node)
            if name[1:] == "0":
                group.master = node
        self.client = Client(world, self.groups)
        self.hindrances = Hindrances(self.nodes)
        world.hits.on = self.struck

    def run(self) -> ScenarioRun:
        world = self.world
        for node in self.nodes.values():
            node.start()
        world.run(20 * MS)
        for step in self.scenario.steps:
            world.run(20 * MS + int(step.at * S))
            self.do(step)
        self.end()
        return ScenarioRun(
            self.scenario,
            History(tuple(world.history), origin=f"trmq sim --seed {self.scenario.seed}"),
            world.events,
            world.seconds,
            world.hits,
            world.sometimes,
            world.fingerprint(),
        )

    # --- verbs

    def do(self, step: Step) -> None:
        self.world.note(StepApplied(" ".join((step.verb, *step.args)), self.world.seconds))
        for event in self.hindrances.events(step, self.world.seconds):
            self.world.note(event)
        struck = getattr(self, "do_" + step.verb.replace("-", "_"))(*step.args)
        if struck:
            self.world.hits[KIND[step.verb]] += 1

    def struck(self, kind: str) -> None:
        if self.client.sending:
            self.world.sometimes[in_flight(kind)] += 1
            self.world.sometimes["a fault struck while a send was in flight"] += 1

    def do_send(self, count: str) -> None:
        self.client.send(int(count))

    def do_start(self, name: str) -> None:
        node = self.nodes[name]
        if not node.up and not node.lost:
            node.start()

    def do_promote(self, name: str) -> None:
        node = self.nodes[name]
        group = node.group
        if group.master.up or node.lost or node is group.master:
            return
        self.do_resume(name)
        group.promote(node)

    def do_switch(self) -> None:
        """This level has no hand-over, so it ignores this step. Half of its promotions keep the store open instead."""

    def do_close(self, name: str) -> bool:
        return self.nodes[name].end_round(close=True)

    def _die(self, name: str, verb: str) -> bool:
        node = self.nodes[name]
        was_up = node.up
        return (node.die(HOW[verb]) and was_up) if not node.lost else False

    def do_kill(self, name: str) -> bool:
        return self._die(name, "kill")

    def do_os_crash(self, name: str) -> bool:
        return self._die(name, "os-crash")

    def do_power(self, name: str) -> bool:
        return self._die(name, "power")

    def do_machine(self, name: str) -> bool:
        return self._die(name, "machine")

    def do_disk(self, name: str) -> bool:
        return self._die(name, "disk")

    def do_pause(self, name: str) -> bool:
        node = self.nodes[name]
        if not node.up or node.paused:
            return False
        self.world.note(NodePaused(name, self.world.seconds))
        node.paused = True
        return True

    def do_resume(self, name: str) -> None:
        node = self.nodes[name]
        if node.up and node.paused:
            self.world.note(NodeResumed(name, self.world.seconds))
            if node.backlog:
                self.world.sometimes["a resumed process found a backlog"] += 1
            self.world.resume(node)

    def do_cut(self, one: str, other: str) -> bool:
        self.world.blocked |= {(one, other), (other, one)}
        return bool(self.world.between(one, other))

    def do_cut_one_way(self, one: str, other: str) -> bool:
        self.world.blocked.add((one, other))
        return bool(self.world.between(one, other))

    def do_part(self, one: str, other: str) -> bool:
        struck = self.do_cut(one, other)
        for conn in self.world.between(one, other):
            self.world.break_off(conn, one_end=self.world.random() < 0.5)
        return struck

    def do_heal(self) -> None:
        self.world.heal()

    def do_reset(self, one: str, other: str) -> bool:
        found = self.world.between(one, other)
        for conn in found:
            self.world.break_off(conn)
        return bool(found)

    def do_drop(self, one: str, other: str, count: str) -> None:
        for conn in self.world.between(one, other):
            (conn.there if conn.there.source.name == one else conn.back).budget = int(count)

    def do_slow(self, one: str, other: str, seconds: str) -> bool:
        self.world.slow[one, other] = int(float(seconds) * S)
        return bool(self.world.between(one, other))

    def do_clog(self, name: str) -> bool:
        self.world.blocked |= {(other, name) for other in (*self.nodes, CLIENT) if other != name}
        return bool(self.nodes[name].conns)

    def do_split(self) -> bool:
        self.world.split = not self.world.split
        return self.world.split and bool(self.world.conns)

    def do_disk_full(self, name: str) -> None:
        self.nodes[name].disk.full = True

    def do_disk_free(self, name: str) -> None:
        self.nodes[name].disk.full = False

    def do_slow_disk(self, name: str, seconds: str) -> bool:
        self.nodes[name].disk.latency = int(float(seconds) * S)
        return self.nodes[name].up

    def do_sync_fails(self, name: str) -> None:
        self.nodes[name].disk.failing.append("sync")

    def do_write_fails(self, name: str) -> None:
        self.nodes[name].disk.failing.append("write")

    def do_read_fails(self, name: str) -> None:
        self.nodes[name].disk.failing.append("read")

    def do_rot(self, name: str, number: str) -> bool:
        return self._alter(name, int(number), misdirect=False)

    def do_misdirect(self, name: str, number: str) -> bool:
        return self._alter(name, int(number), misdirect=True)

    def _alter(self, name: str, number: int, *, misdirect: bool) -> bool:
        if self.nodes[name].lost or not self.nodes[name].observer.alter(number, misdirect=misdirect):
            return False
        self.world.note(LogCorrupted(name, self.world.seconds))
        return True

    def do_jump(self, name: str, seconds: str) -> bool:
        self.nodes[name].skew_ms += int(float(seconds) * 1000)
        return self.nodes[name].up

    def do_drift(self, name: str, number: str) -> bool:
        self.nodes[name].rate = float(number)
        return self.nodes[name].up

    def do_fake_slave(self, name: str, count: str) -> bool:
        role = self.nodes[name].role
        if not isinstance(role, MasterRole):
            return False
        link = role.port.accept(Machine(ROGUE_PEER, 8), lambda data: None, lambda: None)
        self.world.after(200, self.nodes[name], self.lie, role, link, int(count))
        return False  # counted when it is refused

    def do_garbage(self, port: str, what: str) -> bool:
        """This level has no remoting port, so it ignores malformed input."""
        return False

    def lie(self, role: MasterRole, link: HaLink, count: int) -> None:
        """Deliver a fake slave's report. The offset is beyond the log, because the master cannot detect a smaller false one."""
        role.port.receive(link, encode_report(role.store.log.max_phy + count))

    # --- the end

    def end(self) -> None:
        """Heal all faults, let the sends finish, and look at the result."""
        world = self.world
        for name, node in self.nodes.items():
            self.do_resume(name)
            node.disk.full = False
            node.disk.latency = 0
            node.disk.failing.clear()
        world.heal()
        world.split = False
        world.note(FaultsHealed(world.seconds))
        if self.client.sending:
            world.run(world.now + 8 * S, lambda: not self.client.sending)
        world.run(world.now + 1 * S)
        restore(world, self.groups.values())
        final_read(world, self.groups.values())


def play(scenario: Scenario, *, masters_too: bool = False) -> ScenarioRun:
    """Play one scenario. With `masters_too`, the history also gets the master's durable offset before each answer."""
    played = Player(scenario)
    played.world.masters_too = masters_too
    return played.run()
