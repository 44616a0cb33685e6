"""The simulated producer: drives the shipped `SendTries`, `QueueChooser` and `LostBrokers` from the event queue."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from trmq.client.core.lost_brokers import ANSWER, PROBE, LostBrokers
from trmq.client.send.failover import RETRIES, QueueChooser, SendTries
from trmq.client.values.retry import Verdict
from trmq.message import MessageQueue
from trmq_lab.event_sim.invariants import Invariant
from trmq_lab.event_sim.node import BrokerGroup, BrokerNode
from trmq_lab.event_sim.role import Request
from trmq_lab.event_sim.store import QUEUES
from trmq_lab.event_sim.world import MS, Conn, EventWorld, Machine, S
from trmq_specs.history import AnswerReceived, SendAttempted, SendFinished

TIMEOUT = 6 * S
"""This producer waits longer than the default, so that it gets the answers after a flush timeout or a slave timeout."""
SIZES = (10, 10, 40, 40, 100, 300, 700, 1500)
REFUSED_US = 200
ROUTE_US = 1 * S
"""The client learns of a new master after this time, or after a failed try."""
NO_CLIENT = "client"


class Sending:
    """One send, over all its tries."""

    __slots__ = ("attempt", "began", "body", "conn", "failed_at", "id", "tries", "wait")

    def __init__(self, id: str, body: bytes, wait: bool, began: int) -> None:
        self.id = id
        self.body = body
        self.wait = wait
        self.began = began
        self.tries = SendTries(RETRIES)
        self.attempt = 0
        self.failed_at: frozenset[str] = frozenset()
        """The groups whose connection failed. The history has no event for a failed connect, so it lists them as bad."""
        self.conn: Conn | None = None


class Client(Machine):
    def __init__(self, world: EventWorld, groups: Mapping[str, BrokerGroup]) -> None:
        super().__init__(NO_CLIENT, 9)
        self.up = True
        self.world = world
        self.groups = groups
        self.rng = world.stream("client")
        self.chooser = QueueChooser(self.rng.randrange(4))
        self.nodes = {node.name: node for group in groups.values() for node in group.nodes}
        self.route: dict[str, str] = {}
        """Broker group -> its master. The name of a node is its address."""
        self.queues: list[MessageQueue] = []
        self.writable: dict[str, int] = {}
        self.links: dict[str, Conn] = {}
        self.down = LostBrokers()
        self.unreachable: set[str] = set()
        """The nodes that failed this client and have not answered a probe since. Only the history uses this."""
        self.waiting: dict[Sending, None] = {}
        self.begun = 0
        self.sending: dict[str, Sending] = {}
        for group in groups.values():
            group.on_master = partial(world.after, ROUTE_US, self, self.refresh)

    def send(self, count: int) -> None:
        for number in range(count):
            self.world.after(number * MS, self, self.begin)

    def begin(self) -> None:
        self.begun += 1
        id = f"m{self.begun}"
        size = self.rng.choice(SIZES)
        sending = Sending(id, (id.encode() * size)[:size], self.rng.random() >= 0.04, self.world.now)
        self.sending[id] = sending
        self.try_once(sending)

    # --- routes and lost brokers

    def refresh(self) -> None:
        """Fetch the current route from the simulated name servers."""
        route = {name: master.name for name, group in self.groups.items() if (master := group.registered_master) is not None}
        if route == self.route:
            return
        if not route.items() <= self.route.items():
            self.broker_appeared()
        self.route = route
        self.writable = dict.fromkeys(sorted(self.route), QUEUES)
        self.queues = [MessageQueue("T", name, number) for name in self.writable for number in range(QUEUES)]

    def lose(self, node: BrokerNode) -> None:
        self.unreachable.add(node.name)
        if (pause_s := self.down.add(node.name, self.world.seconds)) is not None:
            self.world.after(int(pause_s * S) + REFUSED_US, self, self.probe, node)

    def probe(self, node: BrokerNode) -> None:
        """A heartbeat to a lost broker."""
        silent = node.paused or not node.powered or not self.world.way(self.name, node.name)
        if node.name in self.route.values() and (silent or not node.up):
            self.world.after(int((PROBE + ANSWER * silent) * S), self, self.probe, node)
        else:
            self.unreachable.discard(node.name)
            self.down.remove(node.name, self.world.seconds)
            self.broker_appeared()

    def broker_appeared(self) -> None:
        waiting = self.waiting
        self.waiting = {}
        for sending in waiting:
            sending.tries.master_changed()
            self.world.after(1 * MS, self, self.try_once, sending)

    # --- one try

    def try_once(self, sending: Sending) -> None:
        world = self.world
        tries = sending.tries
        left = sending.began + TIMEOUT - world.now
        if not tries.left or left <= 0:
            self.give_up(sending)
            return
        if not self.route:
            self.refresh()
        down = self.down.groups(self.route, self.route.get) if self.down.addresses else ()
        queue = self.chooser.choose(self.queues, tries.avoid, down, world.now / MS)
        if queue is None:
            self.unanswered(sending, None, definite=True)
            return
        node = self.nodes[self.route[queue.broker_name]]
        if (conn := self.links.get(node.name) or self.reach(sending, node, left)) is not None:
            self.transmit(sending, queue, conn, left)

    def reach(self, sending: Sending, node: BrokerNode, left: int) -> Conn | None:
        """Connect to the node, or schedule the failure of this try."""
        if not node.powered or not self.world.way(self.name, node.name):
            connect_s = sending.tries.connect_s(left / S)
            Invariant.CONNECT_TIME.check(self.name, holds=sending.tries.left == 1 or connect_s < left / S)
            self.world.after(max(1, int(connect_s * S)), self, self.failed, sending, node)
        elif not node.up:
            self.world.after(REFUSED_US, self, self.failed, sending, node)
        else:
            return self.dial(node)
        return None

    def transmit(self, sending: Sending, queue: MessageQueue, conn: Conn, left: int) -> None:
        world = self.world
        sending.attempt += 1
        bad = sending.failed_at.union(self.chooser.slow(world.now / MS))
        if self.unreachable:
            bad = bad.union(name for name, master in self.route.items() if master in self.unreachable)
        world.note(
            SendAttempted(
                sending.id, self.name, queue.broker_name, queue.queue_id, sending.attempt, "T", self.writable, bad, at=world.seconds
            )
        )
        sending.conn = conn
        world.after(left, self, self.timed_out, sending, sending.attempt, queue.broker_name)
        world.send(conn.there, (sending.id, sending.attempt, queue.queue_id, sending.body, sending.wait), len(sending.body) + 150)

    def dial(self, node: BrokerNode) -> Conn:
        made: list[Conn] = []

        def read(message: tuple[str, int, int, bytes, bool]) -> None:
            node.role.request(Request(made[0], *message))

        def over(host: Machine) -> None:
            if host is self:
                self.link_lost(node, made[0])
            else:
                node.role.client_ended(made[0])

        made.append(self.world.connect(self, node, read, self.answer, over))
        self.links[node.name] = made[0]
        return made[0]

    # --- the result of a try

    def answer(self, message: tuple[str, int, int, str, str]) -> None:
        id, attempt, code, remark, status = message
        world = self.world
        sending = self.sending.get(id)
        if sending is None or sending.attempt != attempt or sending.conn is None:
            world.sometimes["a send was answered late"] += 1
            return
        node = sending.conn.there.target
        world.note(AnswerReceived(id, node.name, status, world.seconds))
        sending.conn = None
        verdict = sending.tries.answered(node.name[0], code, remark)
        if verdict is Verdict.STORED:
            del self.sending[id]
            world.note(SendFinished(id, status, sending.began / S, at=world.seconds))
            return
        if verdict is Verdict.REFUSED:
            self.give_up(sending)
            return
        self.refresh()
        world.after(1 * MS, self, self.try_once, sending)

    def link_lost(self, node: BrokerNode, conn: Conn) -> None:
        if self.links.get(node.name) is conn:
            del self.links[node.name]
        self.lose(node)
        for sending in list(self.sending.values()):
            if sending.conn is conn:
                sending.conn = None
                self.failed(sending, node, definite=False)

    def failed(self, sending: Sending, node: BrokerNode, *, definite: bool = True) -> None:
        sending.failed_at |= {node.group.name}
        self.lose(node)
        self.unanswered(sending, node.group.name, definite=definite)

    def unanswered(self, sending: Sending, name: str | None, *, definite: bool) -> None:
        sending.tries.unanswered(name, definite=definite)
        if self.down.send_waits(self.route, self.route.get, definite=definite):
            self.waiting[sending] = None
            self.world.after(max(0, sending.began + TIMEOUT - self.world.now), self, self.no_master_came, sending)
        else:
            self.world.after(1 * MS, self, self.try_once, sending)
        self.refresh()

    def no_master_came(self, sending: Sending) -> None:
        if sending in self.waiting:
            del self.waiting[sending]
            self.give_up(sending)

    def timed_out(self, sending: Sending, attempt: int, name: str) -> None:
        if sending.conn is None or sending.attempt != attempt or sending.id not in self.sending:
            return
        self.chooser.report_timeout(name, self.world.now / MS)
        sending.conn = None
        sending.tries.unanswered(name, definite=False)
        self.give_up(sending)

    def give_up(self, sending: Sending) -> None:
        del self.sending[sending.id]
        status = "UNKNOWN" if sending.tries.unknown else "FAILED"
        self.world.note(SendFinished(sending.id, status, sending.began / S, at=self.world.seconds))
        self.world.sometimes["a send's outcome is unknown" if sending.tries.unknown else "a send failed for certain"] += 1
