"""A producer and a consumer that leave a failover to the proxy. Each has one connection to the port of the first group's master."""

from __future__ import annotations

import math
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import count

import trio
from msgspec.structs import replace

from trmq.common.record import decode_records
from trmq.message import UNIQ_KEY, encode_properties
from trmq.relay.ports import FIRST_MASTER
from trmq.sim.pipe import Pipe
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.client import ConsumerData, ConsumerList, HeartbeatData, SubscriptionData
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_request
from trmq.wire.headers import Header
from trmq.wire.headers.pull import GetConsumerListByGroup, PullMessage
from trmq_lab.features.play import Run
from trmq_lab.group_clients.clients import SEND, SUSPEND, WITH_SUBSCRIPTION, id_of
from trmq_lab.official.habits import GO, PRESETS, Habits
from trmq_lab.official.link import CONNECT_S, Channel
from trmq_lab.official.producer import STORED
from trmq_lab.testbed.nodes import until
from trmq_lab.testbed.settings import PROXY, PROXY_PORT
from trmq_specs import proxy as page
from trmq_specs.history import FaultBegan, FaultEnded, NodeStopped

CLAUSES = ("P-PXY-5", "P-PXY-6", "P-PXY-7", "P-PXY-8", "P-PXY-9")
NAME = "steady"
"""Of the host, the topic, the consumer and its group."""
BODY = re.compile(rb"<steady\d+>")

# Go's timeout of a pull, and its pause after one that failed.
PULL_S = 30.0
AFTER_ERROR_S = 3.0

SETTLES_S = 90.0
LOOK_S = 0.5
PULL = PullMessage(
    consumer_group=NAME,
    topic=NAME,
    queue_id=0,
    queue_offset=0,
    max_msg_nums=32,
    sys_flag=SUSPEND,
    commit_offset=0,
    suspend_timeout_millis=20_000,
    sub_version=0,
    expression_type="TAG",
)
PULLED = (ResponseCode.SUCCESS, ResponseCode.PULL_NOT_FOUND, ResponseCode.PULL_RETRY_IMMEDIATELY, ResponseCode.PULL_OFFSET_MOVED)


def _ids(pulled: Command) -> tuple[str, ...]:
    return tuple(id_of(one.body) for one in decode_records(pulled.body))


class ProxyTap:
    """Notes each of the producer's sends that the proxy writes to a broker."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._read_at: dict[bytes, float] = {}

    def read(self, pipe: Pipe, data: bytes) -> None:
        if pipe.name == (NAME, "proxy"):
            self._read_at |= dict.fromkeys(BODY.findall(data), trio.current_time())

    def sent(self, pipe: Pipe, data: bytes) -> None:
        if pipe.name[0] == "proxy" and pipe.name[1] in self._run.servers.brokers:
            for body in BODY.findall(data):
                if body in self._read_at:  # else it came in two pieces
                    self._run.note(page.SendPassedOn(id_of(body), self._read_at[body], trio.current_time()))

    def opened(self, there: Pipe, back: Pipe) -> None: ...
    def ended(self, pipe: Pipe, by: str) -> None: ...


class Connection:
    def __init__(self, number: int, channel: Channel, habits: Habits) -> None:
        self.number = number
        self.channel = channel
        self._habits = habits
        self._opaques = count()

    async def ask(self, code: int, fields: Header | None, body: bytes = b"", within: float = page.TIMEOUT_S) -> Command | None:
        """Requests are written in the order of the calls. None if no answer came."""
        opaque = next(self._opaques)
        frame = encode_request(code, opaque, fields, body, language=self._habits.language, version=self._habits.version)
        with trio.move_on_after(within):
            return await self.channel.ask(opaque, frame)
        return None


class SteadyClients:
    """The producer never retries, and has several sends under way. The consumer acts as Go's: only its heartbeats have its subscription.

    `pause_s` is the longest time between two bursts of sends.
    """

    def __init__(self, run: Run, pause_s: float) -> None:
        self._run = run
        self._pause_s = pause_s
        self._host = run.host(NAME)
        self._rng = run.bed.world.rng(NAME)
        self._nodes = (*run.servers.nodes, NAME)
        self._tap = ProxyTap(run)
        self._numbers = count()
        self._sending = trio.CancelScope()
        self._pause = trio.CancelScope()
        self._began_at: dict[str, float] = {}
        self._undelivered: set[str] = set()
        self._acknowledged: set[str] = set()
        self._worked_at = self._settled_at = -math.inf
        """`_worked_at` is when the newest send began whose message the consumer has got."""
        self._disturbed_at = 0.0
        self._events_seen = 0

    async def run_during(self, faults: Callable[[], Awaitable[None]]) -> None:
        """`faults` is called when the group is settled. It must heal them."""
        run = self._run
        await run.create_topic(NAME)
        run.bed.world.net.tap = self._tap
        run.clients.on_send_soon = lambda: self._pause.cancel()
        async with trio.open_nursery() as self._nursery:
            for task in (self._produce, self._consume, self._watch):
                self._nursery.start_soon(task)
            await self._settle()
            await faults()
            await self._settle()
            self._sending.cancel()
            await until(lambda: self._acknowledged.isdisjoint(self._undelivered), page.DELIVERED_S)
            self._nursery.cancel_scope.cancel()
        await self._read_queue()

    async def _connect(self, habits: Habits) -> Connection:
        async def read(channel: Channel) -> None:
            await channel.read(lambda request: None)
            self._run.note(page.ConnectionEnded(trio.current_time()))

        while True:
            with trio.move_on_after(CONNECT_S), suppress(OSError):
                channel = Channel(await self._host.connect((PROXY, PROXY_PORT + FIRST_MASTER)))
                self._nursery.start_soon(read, channel)
                return Connection(next(self._numbers), channel, habits)
            await self._run.pace(LOOK_S)

    # --- the producer

    async def _produce(self) -> None:
        habits = self._rng.choice(list(PRESETS.values()))
        with self._sending:
            async with trio.open_nursery() as sends:
                while True:
                    connection = await self._connect(habits)
                    while connection.channel.is_open:
                        for _ in range(self._rng.choice((1, 2))):
                            sends.start_soon(self._send_new_message, connection)
                        with trio.CancelScope() as self._pause:
                            await self._run.pace(self._rng.random() * self._pause_s)

    async def _send_new_message(self, connection: Connection) -> None:
        """Some are sent twice on purpose: in the same millisecond, or after the first SEND_OK."""
        id = f"<steady{next(self._numbers)}>"
        again = self._rng.choice(("never", "never", "never", "at once", "afterwards"))
        if any("duplicate_window_keys" in other.config for other in self._run.others):  # a window is meant to merge them
            again = "never"
        self._began_at[id] = trio.current_time()
        self._undelivered.add(id)
        async with trio.open_nursery() as sends:
            for _ in range(2 if again == "at once" else 1):
                sends.start_soon(self._send, connection, id)
        if again == "afterwards" and id in self._acknowledged:
            await self._send(connection, id)

    async def _send(self, connection: Connection, id: str) -> None:
        properties = encode_properties({UNIQ_KEY: id.strip("<>")}).decode()
        fields = replace(SEND, topic=NAME, born_timestamp=self._host.wall_ms(), properties=properties)
        began = trio.current_time()
        offset = None
        error = ""
        self._run.note(page.TryBegan(id, connection.number, began))
        answer = await connection.ask(RequestCode.SEND_MESSAGE_V2, fields, id.encode())
        if answer is None or answer.code not in STORED:
            error = "no answer" if answer is None else f"{answer.code} {answer.remark}"
        elif answer.code == ResponseCode.SUCCESS:
            offset = int(answer.ext["queueOffset"])
            self._acknowledged.add(id)
        self._run.note(page.TryEnded(id, began, trio.current_time(), offset, error))

    # --- the consumer

    async def _consume(self) -> None:
        offset = 0
        while True:
            connection = await self._connect(GO)
            async with trio.open_nursery() as duties:
                await duties.start(self._keep_beating, connection)
                duties.start_soon(self._keep_rebalancing, connection)
                while connection.channel.is_open:
                    offset = await self._pull(connection, offset)
                duties.cancel_scope.cancel()

    async def _pull(self, connection: Connection, offset: int) -> int:
        """Returns the next offset."""
        answer = await connection.ask(RequestCode.PULL_MESSAGE, replace(PULL, queue_offset=offset), within=PULL_S)
        if answer is None or answer.code not in PULLED:
            self._run.note(page.PullFailed(trio.current_time(), "no answer" if answer is None else f"{answer.code} {answer.remark}"))
            await trio.sleep(AFTER_ERROR_S)
            return offset
        if ids := _ids(answer):
            self._note_delivered(ids)
        return int(answer.ext["nextBeginOffset"])

    def _note_delivered(self, ids: tuple[str, ...]) -> None:
        self._run.note(page.MessagesPulled(ids, trio.current_time()))
        self._undelivered.difference_update(ids)
        self._worked_at = max(self._worked_at, self._began_at[ids[-1]])

    async def _keep_beating(self, connection: Connection, *, task_status: trio.TaskStatus[None]) -> None:
        group = ConsumerData(NAME, subscription_data_set=[SubscriptionData(topic=NAME, sub_string="*", sub_version=0)])
        body = encode_body(HeartbeatData(client_id=NAME, consumer_data_set=[group]))
        await connection.ask(RequestCode.HEART_BEAT, None, body)
        task_status.started()
        while True:
            await trio.sleep(GO.heartbeat_s)
            await connection.ask(RequestCode.HEART_BEAT, None, body)

    async def _keep_rebalancing(self, connection: Connection) -> None:
        while True:
            await self._run.pace(1.0)
            began = trio.current_time()
            answer = await connection.ask(RequestCode.GET_CONSUMER_LIST_BY_GROUP, GetConsumerListByGroup(NAME))
            members = decode_body(answer.body, ConsumerList).consumer_id_list if answer and answer.code == ResponseCode.SUCCESS else []
            self._run.note(page.MembersTold(began, trio.current_time(), members == [NAME]))

    # --- observing

    def _last_disturbance(self) -> float:
        events = self._run.bed.events
        for one in events[self._events_seen :]:
            match one:
                case FaultBegan() | FaultEnded() | NodeStopped() if one.node in self._nodes:
                    self._disturbed_at = one.at
                case page.MasterListed() if one.group == self._run.servers.name:
                    self._disturbed_at = one.at
        self._events_seen = len(events)
        is_in_force = any(place in self._nodes for fault in self._run.faults.in_force.faults for place in fault.places)
        return math.inf if is_in_force else self._disturbed_at

    async def _watch(self) -> None:
        servers = self._run.servers

        def works_again() -> bool:
            return self._settled_at <= self._last_disturbance() < self._worked_at

        while True:
            await trio.sleep(LOOK_S)
            if works_again() and await servers.is_whole() and works_again():
                master = self._run.bed.listed_master(servers.name)
                if servers.masters() == [master]:
                    self._settled_at = trio.current_time()
                    self._run.note(page.GroupSettled(self._settled_at, servers.name, master, self._nodes))

    async def _settle(self) -> None:
        assert await until(lambda: self._settled_at > self._last_disturbance(), SETTLES_S), "no message goes through the proxy"

    async def _read_queue(self) -> None:
        first = 0
        ids = list[str]()
        with trio.fail_after(SETTLES_S):
            while True:
                fields = replace(PULL, consumer_group="readers", sys_flag=WITH_SUBSCRIPTION, subscription="*")
                answer = await self._run.ask(RequestCode.PULL_MESSAGE, replace(fields, queue_offset=first + len(ids)))
                if answer is None or answer.code not in PULLED:
                    await trio.sleep(LOOK_S)
                elif answer.code == ResponseCode.PULL_OFFSET_MOVED:
                    first = int(answer.ext["minOffset"])
                    ids = []
                elif answer.code == ResponseCode.PULL_NOT_FOUND:
                    break
                else:
                    ids += _ids(answer)
        self._run.note(page.QueueRead(first, tuple(ids)))
