"""The connections and the routes of one simulated official client. It gets no notice of a new route."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable
from contextlib import suppress
from itertools import count

import trio

from trmq.credentials import Credentials
from trmq.host import Host
from trmq.message import READ, WRITE, MessageQueue
from trmq.remoting import parse_address
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import QueueData, TopicRouteData
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_request, fields_of
from trmq.wire.frame import FrameDecoder
from trmq.wire.headers import Header
from trmq.wire.headers.route import GetRouteInfo
from trmq.wire.signature import ACCESS_KEY, SIGNATURE, signature, signed_values
from trmq_lab.official.habits import Habits

MASTER = 0
CONNECT_S = 3.0
ANSWER_S = 3.0


class Channel:
    """One connection. It is closed when it ends, or when a frame cannot be decoded."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self.is_open = True
        self._stream = stream
        self._writing = trio.Lock()
        self._waiting: dict[int, trio.Event] = {}
        self._answers: dict[int, Command] = {}

    async def read(self, on_request: Callable[[Command], None]) -> None:
        decoder = FrameDecoder()
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while decoder.failed is None and (data := await self._stream.receive_some()):
                for command in decoder.feed(bytes(data)):
                    if not command.is_response:
                        on_request(command)
                    elif command.opaque in self._waiting:
                        self._answers[command.opaque] = command
                        self._waiting[command.opaque].set()
        self._end()
        await self._stream.aclose()

    def _end(self) -> None:
        self.is_open = False
        for answered in self._waiting.values():
            answered.set()

    async def write(self, frame: bytes) -> None:
        try:
            async with self._writing:
                await self._stream.send_all(frame)
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self._end()

    async def ask(self, opaque: int, frame: bytes) -> Command | None:
        """None if the connection ends."""
        answered = self._waiting[opaque] = trio.Event()
        try:
            await self.write(frame)
            if self.is_open:
                await answered.wait()
            return self._answers.pop(opaque, None)
        finally:
            del self._waiting[opaque]


class Link:
    """Its tasks, and those of the consumer that uses it, run in `nursery`. `name_server` may be a list with ';'."""

    def __init__(self, host: Host, nursery: trio.Nursery, habits: Habits, name_server: str, user: Credentials | None = None) -> None:
        self.host = host
        self.nursery = nursery
        self.habits = habits
        self.brokers: dict[str, dict[int, str]] = {}
        """Broker group -> broker id -> address, from the last route that had the group."""
        self.on_connect: Callable[[str], None] = lambda address: None
        self.on_request: Callable[[Command], None] = lambda command: None
        self._name_servers = deque(name_server.split(";"))
        self._user = user
        self._queues: dict[str, list[QueueData]] = {}
        self._polled_at: dict[str, float] = {}
        self._channels: dict[str, Channel] = {}
        self._dialling: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._opaques = count()

    # --- requests

    async def ask(self, address: str, code: int, fields: Header | None, body: bytes = b"", within: float = ANSWER_S) -> Command | None:
        """None if no answer came, or if the address is empty."""
        with trio.move_on_after(within):
            if (channel := await self._channel(address)) is not None:
                opaque = next(self._opaques)
                return await channel.ask(opaque, self._frame(code, opaque, fields, body, oneway=False))
        return None

    async def tell(self, address: str, code: int, fields: Header | None, body: bytes = b"") -> None:
        """Send a one-way request."""
        if (channel := await self._channel(address)) is not None:
            await channel.write(self._frame(code, next(self._opaques), fields, body, oneway=True))

    def _frame(self, code: int, opaque: int, fields: Header | None, body: bytes, *, oneway: bool) -> bytes:
        habits = self.habits
        signed = None
        if (user := self._user) is not None:
            signed = ({} if fields is None else fields_of(fields)) | {ACCESS_KEY: user.access_key}
            signed[SIGNATURE] = signature(user.secret_key.encode(), signed_values(signed, habits.version), body).decode()
        return encode_request(code, opaque, signed or fields, body, oneway=oneway, language=habits.language, version=habits.version)

    def _open_channel(self, address: str) -> Channel | None:
        channel = self._channels.get(address)
        return channel if channel is not None and channel.is_open else None

    async def _channel(self, address: str) -> Channel | None:
        if address and self._open_channel(address) is None:
            with trio.move_on_after(CONNECT_S), suppress(OSError):
                async with self._dialling[address]:
                    if self._open_channel(address) is None:
                        channel = self._channels[address] = Channel(await self.host.connect(parse_address(address)))
                        self.nursery.start_soon(channel.read, self.on_request)
                        self.on_connect(address)
        return self._open_channel(address)

    # --- routes

    async def poll(self, topic: str) -> None:
        """The client keeps its route if the name server gives none."""
        self._polled_at[topic] = trio.current_time()
        answer = await self._ask_for_route(topic)
        if answer is not None and answer.code == ResponseCode.SUCCESS:
            route = decode_body(answer.body, TopicRouteData)
            self.brokers |= {group.broker_name: group.broker_addrs for group in route.broker_datas if group.broker_addrs}
            self._queues[topic] = [one for one in route.queue_datas if one.broker_name in self.brokers]

    async def _ask_for_route(self, topic: str) -> Command | None:
        """Go asks its name servers in turn, until one answers. Java has one try, and keeps a name server until that fails."""
        servers = self._name_servers
        takes_turns = self.habits.language == "GO"
        if not takes_turns and servers[0] in self._channels and self._open_channel(servers[0]) is None:
            servers.rotate(-1)
        for _ in range(len(servers) if takes_turns else 1):
            answer = await self.ask(servers[0], RequestCode.GET_ROUTEINFO_BY_TOPIC, GetRouteInfo(topic))
            if takes_turns or answer is None:
                servers.rotate(-1)
            if answer is not None:
                return answer
        return None

    def is_poll_due(self, topic: str) -> bool:
        return topic not in self._polled_at or trio.current_time() >= self._polled_at[topic] + self.habits.route_s

    def master(self, broker_group: str) -> str:
        """Empty if the route has none."""
        return self.brokers.get(broker_group, {}).get(MASTER, "")

    def readable(self, topic: str) -> list[MessageQueue]:
        groups = [one for one in self._queues.get(topic, ()) if one.perm & READ]
        return sorted(MessageQueue(topic, one.broker_name, id) for one in groups for id in range(one.read_queue_nums))

    def writable(self, topic: str) -> list[MessageQueue]:
        groups = [one for one in self._queues.get(topic, ()) if one.perm & WRITE and self.master(one.broker_name)]
        queues = [MessageQueue(topic, one.broker_name, id) for one in groups for id in range(one.write_queue_nums)]
        return sorted(queues) if self.habits.queue_order == "sorted" else queues
