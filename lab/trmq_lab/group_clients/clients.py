"""The clients of a run. Bare connections ask any broker, whatever its role. trmq's producer and consumer ask for routes."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from itertools import count

import trio
from msgspec.structs import replace

import trmq
from trmq.common.record import decode_records
from trmq.credentials import Credentials
from trmq.errors import TrmqError
from trmq.message import UNIQ_KEY, encode_properties
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers import Header
from trmq.wire.headers.admin import CreateTopic
from trmq.wire.headers.pull import PullMessage
from trmq.wire.headers.send import SendMessageV2
from trmq_lab.clients import TOPIC
from trmq_lab.group_clients.content import content_sent, content_served
from trmq_lab.taps.network_tap import PORT
from trmq_lab.testbed.nodes import until
from trmq_lab.testbed.plan import DAMAGE
from trmq_lab.testbed.servers import Servers
from trmq_lab.testbed.settings import SEGMENT
from trmq_specs.history import (
    LogRecord,
    LogSnapshot,
    MessageHandled,
    QueueListed,
    RecordRead,
    SendAcknowledged,
    SendAttempted,
    SendReceived,
    TopicDrained,
)

SUCCESS = (ResponseCode.SUCCESS, ResponseCode.FLUSH_DISK_TIMEOUT, ResponseCode.FLUSH_SLAVE_TIMEOUT, ResponseCode.SLAVE_NOT_AVAILABLE)
"""The codes that Apache's clients do not retry."""
CONSUMERS = "g"
ORDERLY = "orderly"
POPPING = "popping"
ASK_S = 4.0
"""Longer than slaveTimeout, so that late answers arrive."""
SUSPEND = 2
WITH_SUBSCRIPTION = 4
SEND = SendMessageV2(
    producer_group="p",
    topic=TOPIC,
    default_topic="TBW102",
    default_topic_queue_nums=1,
    queue_id=0,
    sys_flag=0,
    born_timestamp=0,
    flag=0,
    properties="",
)


def id_of(body: bytes) -> str:
    return bytes(body).rstrip(b".").decode()


class Clients:
    """All run on the host "client", which no fault strikes."""

    def __init__(self, servers: Servers) -> None:
        self.sending = True
        self.on_send_soon: Callable[[], None] = lambda: None
        self.acknowledged: set[str] = set()
        self._handled: dict[str, set[str]] = {}
        """By consumer group."""
        self._keys: set[str] = set()
        self._servers = servers
        self._events = servers.events
        self._host = servers.world.host("client", "10.0.9.1")
        self._remoting = RemotingClient(self._host, servers.nursery, connect_timeout=1.0)
        self._rng = servers.world.rng("clients")
        self._numbers = count(1)
        self._judges_content = DAMAGE in servers.plan.kinds

    def sign_with(self, credentials: Credentials | None) -> None:
        self._remoting.credentials = credentials

    async def ask(self, node: str, code: int, fields: Header | None, body: bytes = b"", port: int = PORT) -> Command | None:
        """None if no answer came."""
        with suppress(TrmqError):
            return await self._remoting.request((self._servers.ips[node], port), code, fields, body, timeout=ASK_S)
        return None

    async def create_topic(self) -> None:
        fields = CreateTopic(TOPIC, "TBW102", 1, 1, 6, "SINGLE_TAG", False)
        answer = await self.ask(self._servers.masters()[0], RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
        assert answer is not None
        assert answer.code == ResponseCode.SUCCESS, answer.remark

    # --- sends

    def new_body(self, padding: int = 0) -> bytes:
        return f"<m{next(self._numbers)}>".encode() + b"." * padding

    async def send(self, node: str, body: bytes = b"") -> bool:
        """Returns whether a success code came."""
        body = body or self.new_body()
        began = trio.current_time()
        id = id_of(body)
        fields = SEND
        repeats = id in self._keys
        if self._servers.plan.window:
            self.note_try(id, node)
        if self._servers.plan.window or self._servers.plan.tapped:
            fields = replace(SEND, properties=encode_properties({UNIQ_KEY: id}).decode())
        if self._judges_content:
            self._events.append(content_sent(id, fields, body))
        answer = await self.ask(node, RequestCode.SEND_MESSAGE_V2, fields, body)
        if answer is None or answer.code not in SUCCESS:
            return False
        self.note_success(id, node, int(answer.ext["queueOffset"]), answer.ext["msgId"], began, repeats=repeats)
        return True

    def note_try(self, id: str, node: str) -> None:
        """A send with this UNIQ_KEY begins."""
        now = trio.current_time()
        self._keys.add(id)
        if not self._servers.plan.tapped:  # the tap records both
            self._events += SendAttempted(id, "client", self._servers.name, 0, topic=TOPIC, at=now), SendReceived(id, node, at=now)

    def note_success(self, id: str, node: str, queue_offset: int, message_id: str, began: float, *, repeats: bool = False) -> None:
        """`repeats`: a window may have recognised the send. The client cannot tell."""
        servers = self._servers
        offset = int(message_id[-16:], 16)
        holders = frozenset(name for name in servers.brokers if id.encode() in servers.kept(name, offset, SEGMENT // 16))
        self.acknowledged.add(id)
        self._events.append(SendAcknowledged(id, node, queue_offset, offset, holders, began, trio.current_time(), repeats))

    def send_soon(self) -> None:
        """Start a send to each broker that takes itself for the master, so that a fault finds records on their way."""
        self.on_send_soon()
        for node in self._servers.masters():
            self._servers.nursery.start_soon(self.send, node, self.new_body(self._rng.choice((0, 0, 700, 1500))))

    async def keep_sending(self) -> None:
        """Mostly to the masters. A message without a success code is sent again."""
        servers = self._servers
        rng = self._rng
        body = b""
        while self.sending:
            body = body or self.new_body(rng.choice((0, 0, 0, 300)))
            if await self.send(rng.choice((rng.random() < 0.9 and servers.masters()) or servers.brokers), body):
                body = b""
            await trio.sleep(rng.choice((0.0, 0.05, 0.3, 0.6)))

    # --- pulls

    async def read(self, node: str, offset: int = 0, *, wait: bool = False) -> list[RecordRead] | None:
        """One pull. None if the broker does not serve it."""
        flags = WITH_SUBSCRIPTION | SUSPEND * wait
        began = trio.current_time()
        fields = PullMessage(
            consumer_group="readers",
            topic=TOPIC,
            queue_id=0,
            queue_offset=offset,
            max_msg_nums=32,
            sys_flag=flags,
            commit_offset=0,
            suspend_timeout_millis=3000,
            sub_version=0,
            subscription="*",
            expression_type="TAG",
        )
        answer = await self.ask(node, RequestCode.PULL_MESSAGE, fields)
        if answer is None or answer.code not in (ResponseCode.SUCCESS, ResponseCode.PULL_NOT_FOUND):
            return None
        now = trio.current_time()
        found = [RecordRead(id_of(one.body), node, one.queue_offset, one.phy_offset, began, now) for one in decode_records(answer.body)]
        self._events += found
        if self._judges_content:
            self._events += [content_served(id_of(one.body), node, one) for one in decode_records(answer.body)]
        return found

    async def keep_reading(self, node: str) -> None:
        offset = 0
        while True:
            found = await self.read(node, offset, wait=True)
            offset += len(found or ())
            await trio.sleep(self._rng.choice((0.0, 0.2, 0.6)) if found else 0.3)

    async def list_queue(self, node: str) -> None:
        records: list[tuple[str, int]] = []
        await self.read(node)  # a connection from before a power cut fails at its first use
        while found := await self.read(node, len(records)):
            records += [(one.id, one.log_offset) for one in found]
        if found is not None:
            self._events.append(QueueListed(node, tuple(records), trio.current_time()))
            if self._servers.plan.window:
                listed = tuple(LogRecord(id, (TOPIC, 0), number, offset, 0, 0) for number, (id, offset) in enumerate(records))
                self._events.append(LogSnapshot(node, self._servers.name, 0, 0, b"", listed, trio.current_time()))

    # --- applications

    async def run_applications(self, *, task_status: trio.TaskStatus[None]) -> None:
        self._handled = {group: set() for group in ((CONSUMERS, ORDERLY, POPPING) if self._servers.plan.proxy else (CONSUMERS,))}
        await trio.sleep(0.2)  # the name server learns of the topic
        async with (
            trmq.connect(self._servers.entrance, host=self._host, credentials=self._remoting.credentials) as client,
            client.producer(group="p") as producer,
            client.consumer(TOPIC, group=CONSUMERS, from_where=trmq.FromWhere.FIRST) as consumer,
            trio.open_nursery() as nursery,
        ):
            task_status.started()
            nursery.start_soon(self._produce, producer)
            if self._servers.plan.proxy:
                nursery.start_soon(self._consume_in_order, client)
                nursery.start_soon(self._pop, client)
            await self._consume(CONSUMERS, consumer)

    async def _consume_in_order(self, client: trmq.Client) -> None:
        async with client.consumer(TOPIC, group=ORDERLY, from_where=trmq.FromWhere.FIRST, orderly=True) as consumer:
            await self._consume(ORDERLY, consumer)

    async def _pop(self, client: trmq.Client) -> None:
        async with client.simple_consumer(TOPIC, group=POPPING, from_where=trmq.FromWhere.FIRST, invisible=10.0) as consumer:
            await self._consume(POPPING, consumer)

    async def _consume(self, group: str, consumer: trmq.Consumer | trmq.SimpleConsumer) -> None:
        handled = self._handled[group]
        async for message in consumer:
            async with message:
                handled.add(id := id_of(message.body))
                self._events.append(
                    MessageHandled("client", group, id, (TOPIC, 0), self._servers.name, message.offset, True, trio.current_time())
                )

    async def _produce(self, producer: trmq.Producer) -> None:
        while self.sending:
            body = self.new_body()
            began = trio.current_time()
            with suppress(TrmqError):
                result = await producer.send(TOPIC, body)
                self.note_success(id_of(body), "", result.offset, result.offset_message_id, began)
            await trio.sleep(self._rng.choice((0.05, 0.6)))

    async def drained(self, within: float) -> None:
        await until(lambda: all(self.acknowledged <= ids for ids in self._handled.values()), within)
        self._events += [TopicDrained(group, TOPIC, trio.current_time()) for group in self._handled]
