"""The servers of a run, their observer, and the clients.

The clients reach every broker without delay. So they see each state of a broker, and an answer is judged at the moment that it leaves.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial

from trmq.controller.state import BrokerGroup
from trmq.replica.epochs import EpochList
from trmq.replica.standing.assignment import PATH as EPOCHS
from trmq_lab.election_sim import retries
from trmq_lab.election_sim.broker import Broker
from trmq_lab.election_sim.controller import ControllerNode
from trmq_lab.election_sim.master import SEND_OK, STORED, MasterRound
from trmq_lab.election_sim.node import GROUP, Node
from trmq_lab.election_sim.steps import Step
from trmq_lab.election_sim.store import SIZE, TOPIC, message
from trmq_lab.election_sim.talking import given_id
from trmq_lab.election_sim.voting import Voting, first_vote
from trmq_lab.election_sim.world import Wake, World
from trmq_lab.event_sim.world import Machine
from trmq_specs.elections import LogCommitted, SendOkGiven
from trmq_specs.history import (
    EpochsSeen,
    GroupFormed,
    MasterBegan,
    MessageHandled,
    QueueListed,
    RecordRead,
    SendAcknowledged,
    SyncStateSetChanged,
    TopicDrained,
)

CONSUMERS = "g"

# The share of runs that begin with empty stores, and of answers that do not reach the producer.
NEW_GROUPS = 0.1
LOST_ANSWERS = 0.05

MESSAGES_MAX = 99


@lru_cache(1024)
def _last_epoch(saved: bytes) -> int:
    return EpochList.decode(saved).last_number if saved else 0


class Send:
    """A stored message that waits for its answer."""

    def __init__(self, group: Group, node: Broker, began: float, record: bytes, offset: int, repeats: bool) -> None:
        self._group = group
        self._node = node
        self._began = began
        self._record = record
        self._offset = offset
        self._repeats = repeats

    def post(self, frames: bytes, /, *, soon: bool) -> None:
        group = self._group
        world = self._node.world
        found = message(self._record)
        assert found is not None
        if frames not in (SEND_OK, STORED):
            world.sometimes["a send was not committed in time"] += 1
            return
        holders = frozenset([name for name, node in group.brokers.items() if node.log.kept().startswith(self._record, self._offset)])
        ack = SendAcknowledged(found[0], self._node.name, found[1], self._offset, holders, self._began, world.seconds, self._repeats)
        world.note(ack)
        if frames == SEND_OK:
            group.last_send_ok = max(group.last_send_ok, self._began)
            if group.controller is not None:
                world.note(SendOkGiven(ack, self._node.config(0).holders_needed))
        retries.note_answer(self._node, *found, self._offset)
        group.last_success = max(group.last_success, self._began)
        group.changed()
        if world.random() < LOST_ANSWERS:
            world.sometimes["a success code was lost"] += 1
        else:
            group.unanswered.pop(found[0], None)

    def flush_now(self) -> None: ...


class Group:
    """Brokers "n0", "n1", and the controller "c"."""

    def __init__(self, world: World) -> None:
        self.world = world
        plan = world.plan
        known = world.random() > NEW_GROUPS
        self.controller = ControllerNode(world, self, self._set_changed, knows_brokers=known) if plan.controllers else None
        self.brokers = {f"n{number}": Broker(world, self, number, self.controller, self._master_began) for number in range(plan.brokers)}
        self.servers: list[Broker | ControllerNode] = [*([self.controller] if self.controller else []), *self.brokers.values()]
        self.on_moment: Callable[[str, Machine], None] = lambda moment, node: None
        self._condition: Callable[[], object] | None = None
        self._fulfilled = Wake()
        self.unanswered: dict[str, None] = {}
        self.last_success = self.last_send_ok = -1.0
        """When the latest send with a success code began, and the latest with SEND_OK."""
        self._sent = self._consumed = self._masters = 0
        self._read = b""
        world.note(GroupFormed(plan.mode, tuple(self.brokers), plan.sync_flush))
        for node in self.brokers.values() if known else ():
            node.files.now |= given_id(node.number + 1) if plan.controllers else first_vote(node.name)

    # --- observing

    async def until(self, condition: Callable[[], object], within_s: float) -> bool:
        """Returns whether the condition became true in time. It is tested at each `changed`."""
        if condition():
            return True
        self._condition = condition
        await self._fulfilled.wait(max(0.0, within_s))
        fulfilled = self._condition is None
        self._condition = None
        return fulfilled

    def changed(self) -> None:
        if self._condition is not None and self._condition():
            self._condition = None
            self._fulfilled.set()

    def moment(self, moment: str, node: Machine) -> None:
        self.on_moment(moment, node)
        self.changed()

    def masters(self) -> list[Broker]:
        """The brokers that serve as the master, the newest first."""
        found = [node for node in self.brokers.values() if isinstance(node.role, MasterRound)]
        return found if len(found) < 2 else sorted(found, key=lambda node: -node.failover.serving.epoch)

    def _master_began(self, node: Broker) -> None:
        world = self.world
        world.note(MasterBegan(node.name, node.failover.serving.epoch, _last_epoch(node.files.durable.get(EPOCHS, b"")), world.seconds))
        world.sometimes["two masters at once"] += len(self.masters()) > 1
        world.sometimes["a failover"] += self._masters > 0
        self._masters += 1
        self.look()
        self.moment("a new master", node)

    def committed(self, node: Node, epoch: int, end: int) -> None:
        """The master of `epoch` has raised its commit mark."""
        world = self.world
        elector = self.brokers[node.name].elector
        if isinstance(elector, Voting):
            world.steps.append(Step(world.events, "commit", node.name, epoch, end))
            prefix = node.log.data[:end]
            holders = frozenset([name for name, other in self.brokers.items() if other.log.kept().startswith(prefix)])
            world.note(LogCommitted(node.name, epoch, elector.term, node.failover.epochs.at(end - 1).number, holders))

    def _set_changed(self, group: BrokerGroup) -> None:
        assert self.controller is not None
        members = tuple([group.members[id].address for id in group.in_sync])
        logs = tuple([self.brokers[name].log.kept() for name in members])
        self.world.note(SyncStateSetChanged(group.master_address, group.master_epoch, group.set_epoch, members, logs, self.world.seconds))
        self.moment("a change at the controller", self.brokers.get(group.master_address or "", self.controller))

    def look(self) -> None:
        """Record the log and the epochs of each serving broker."""
        for name, node in self.brokers.items():
            if node.role is not None and node.log.data:
                self.world.note(EpochsSeen(name, tuple(node.failover.epochs.entries), node.log.data, self.world.seconds))

    def whole_in(self) -> int:
        """The master's epoch if all servers run, and all brokers follow that master and have its log. Else 0."""
        epoch = 0
        master = None
        for node in self.brokers.values():
            if (role := node.role) is None or not role.epoch or epoch not in (0, role.epoch):
                return 0
            epoch = role.epoch
            if isinstance(role, MasterRound):
                master = role
                end = node.log.max_phy
        if master is None or master.rule.over or list(master.rule.replicas.identified.values()).count(end) != len(self.brokers) - 1:
            return 0
        if (controller := self.controller) is not None:
            state = controller.state.groups[GROUP]
            ids = {node.failover.own_id for node in self.brokers.values()}
            if not controller.up or state.master_epoch != master.epoch or set(state.in_sync) != ids:
                return 0
        return master.epoch

    # --- the producer

    def produce(self) -> None:
        """Send one message to each broker that takes itself for the master. A message without a success code is sent again."""
        for node in self.masters():
            if self.unanswered and (self.world.random() < 0.4 or self._sent == MESSAGES_MAX):
                id = next(iter(self.unanswered))
            else:
                self._sent = min(self._sent + 1, MESSAGES_MAX)
                id = f"<m{self._sent:02}>"
                self.unanswered[id] = None
            if node.paused:
                self.world.after(0, node, self._deliver, node, id, self.world.seconds)
            else:
                self._deliver(node, id, self.world.seconds)

    def _deliver(self, node: Broker, id: str, began: float) -> None:
        if isinstance(node.role, MasterRound):
            retries.note_send(node, id)
            if not node.role.send(id, partial(Send, self, node, began)):
                self.world.sometimes["a master refused a send"] += 1

    # --- readers

    def show(self, node: Node) -> None:
        """A reader at this broker gets all that it serves. Only a record that differs from the last reading is noted. The consumer keeps
        its queue offset from broker to broker. After a reckless power cut it goes back to a replaced record, as a broker makes it do."""
        log = node.log
        world = self.world
        if log.confirm == log.max_phy:
            self.changed()
        if self._read.startswith(shown := log.data[: log.confirm]) or node.role is None or not node.failover.replica.may_serve_reads:
            return
        for at in range(len(self._read) if shown.startswith(self._read) else 0, len(shown), SIZE):
            if not self._read.startswith(record := shown[at : at + SIZE], at) and (found := message(record)) is not None:
                world.note(RecordRead(found[0], node.name, found[1], at, world.seconds, world.seconds))
                if found[1] >= self._consumed or (world.plan.reckless and world.sometimes["a power cut took records"]):
                    self._consumed = found[1] + 1
                    world.note(MessageHandled("client", CONSUMERS, found[0], (TOPIC, 0), GROUP, found[1], True, world.seconds))
        self._read = shown

    def is_settled(self, since: float) -> bool:
        """Whether a send after this time has succeeded, the group is whole, and every broker serves its whole log."""
        return self.last_success >= since and self.whole_in() > 0 and all(map(_shows_all, self.brokers.values()))

    def list_queues(self) -> None:
        now = self.world.seconds
        for name, node in self.brokers.items():
            retries.note_log(node)
            if node.role is not None and node.failover.replica.may_serve_reads:
                self.world.note(QueueListed(name, _listed(node.log.data[: node.log.confirm]), now))
        self.world.note(TopicDrained(CONSUMERS, TOPIC, now))


def _shows_all(node: Node) -> bool:
    return node.log.confirm == node.log.max_phy and node.failover.replica.may_serve_reads


@lru_cache(1)
def _listed(log: bytes) -> tuple[tuple[str, int], ...]:
    return tuple([(found[0], at) for at in range(0, len(log), SIZE) if (found := message(log[at : at + SIZE])) is not None])
