"""A producer of one queue that behaves as Java's does with its defaults (ref:client#3). It shares no code with trmq's client.

It gets no notices. It polls its route each 30 s, and before a send if the route has no queue to write to. A send has three tries within
3 s, without a pause between them.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import trio
from msgspec.structs import replace

from trmq.message import UNIQ_KEY, WRITE, encode_properties
from trmq.remoting import parse_address
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import TopicRouteData
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_request
from trmq.wire.frame import FrameDecoder
from trmq.wire.headers import Header
from trmq.wire.headers.route import GetRouteInfo
from trmq_lab.clients import TOPIC
from trmq_lab.elections.clients import SEND, SUCCESS, Clients, id_of
from trmq_lab.testbed.servers import Servers
from trmq_specs.proxy import SendEnded

POLL_S, SEND_S, TRIES = 30.0, 3.0, 3
RETRIED = (1, 2, 14, 16, 17, 204, 205, 1500)


class Channel:
    """One connection, for one request at a time. It is closed when it ends, or when a frame cannot be decoded."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self.is_open, self._stream, self._opaques = True, stream, count()
        self._answers, self._answered = trio.open_memory_channel[Command](float("inf"))

    async def read(self) -> None:
        decoder = FrameDecoder()
        with self._answers, suppress(trio.BrokenResourceError):
            while decoder.failed is None and (data := await self._stream.receive_some()):
                for command in decoder.feed(bytes(data)):
                    self._answers.send_nowait(command)
        self.is_open = False
        await self._stream.aclose()

    async def ask(self, code: int, fields: Header, body: bytes) -> Command | None:
        """None if the connection ends."""
        opaque = next(self._opaques)
        with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            await self._stream.send_all(encode_request(code, opaque, fields, body, language="JAVA"))
            async for answer in self._answered:
                if answer.is_response and answer.opaque == opaque:
                    return answer
        self.is_open = False
        return None


class JavaProducer:
    """It sends each `pause_s`. A short `poll_s` lets a poll meet each moment of a failover."""

    def __init__(self, servers: Servers, clients: Clients, *, pause_s: float, poll_s: float = POLL_S) -> None:
        self._servers, self._clients, self._pause_s, self._poll_s = servers, clients, pause_s, poll_s
        self._host = servers.world.host("client")
        self._channels: dict[str, Channel] = {}
        self._master, self._poll_at = "", 0.0

    async def keep_sending(self) -> None:
        while self._clients.sending:
            if not self._master or trio.current_time() >= self._poll_at:
                await self._poll()
            body, began = self._clients.new_body(), trio.current_time()
            error = "no answer in time"
            with trio.move_on_after(SEND_S):
                error = await self._send(body, began) if self._master else "the route has no queue"
            self._servers.events.append(SendEnded(id_of(body), began, trio.current_time(), error))
            await trio.sleep(self._pause_s)

    async def _poll(self) -> None:
        self._poll_at = trio.current_time() + self._poll_s
        with trio.move_on_after(SEND_S):
            answer = await self._ask(self._servers.entrance, RequestCode.GET_ROUTEINFO_BY_TOPIC, GetRouteInfo(TOPIC))
            if answer is not None and answer.code == ResponseCode.SUCCESS:
                route = decode_body(answer.body, TopicRouteData)
                self._master = route.broker_datas[0].broker_addrs.get(0, "") if any(one.perm & WRITE for one in route.queue_datas) else ""

    async def _send(self, body: bytes, began: float) -> str:
        """Returns the errors of the tries, or "" after a success."""
        fields, errors = replace(SEND, properties=encode_properties({UNIQ_KEY: id_of(body)}).decode()), list[str]()
        for _ in range(TRIES):
            self._clients.note_try(id_of(body), self._servers.brokers[0])  # the clause about the window needs only the group
            answer = await self._ask(self._master, RequestCode.SEND_MESSAGE_V2, fields, body)
            if answer is not None and answer.code in SUCCESS:
                self._servers.sometimes["a retry through the proxy succeeded"] += bool(errors)
                self._clients.note_success(id_of(body), "", int(answer.ext["queueOffset"]), answer.ext["msgId"], began)
                return ""
            errors.append("the connection ended" if answer is None else f"{answer.code} {answer.remark}")
            if answer is not None and answer.code not in RETRIED:
                break
        return "; ".join(errors)

    async def _ask(self, address: str, code: int, fields: Header, body: bytes = b"") -> Command | None:
        if (channel := self._channels.get(address)) is None or not channel.is_open:
            try:
                channel = self._channels[address] = Channel(await self._host.connect(parse_address(address)))
            except OSError:
                return None
            self._servers.nursery.start_soon(channel.read)
        return await channel.ask(code, fields, body)
