"""A small gRPC client on any `Host`. The official ones cannot run in a simulation."""

from __future__ import annotations

import hmac
import math
from collections.abc import Mapping
from contextlib import suppress
from itertools import count
from typing import Any, TypeVar

import ngh2
import trio

from trmq.credentials import Credentials
from trmq.errors import ConnectionLost, RequestTimeout, TrmqError
from trmq.grpc import schema as pb
from trmq.grpc.descriptors import Proto
from trmq.grpc.http2 import framed
from trmq.grpc.status import Refused
from trmq.host import Address, Host
from trmq.runtime.signals import Broadcast, Signal

P = TypeVar("P", bound=Proto)
TIMEOUT_S = 3.0
HEARTBEAT_S = 10.0


def checked(status: pb.Status) -> None:
    if status.code not in (pb.Code.OK, pb.Code.MESSAGE_NOT_FOUND):
        raise Refused(pb.Code(status.code), status.message)


class Wire:
    """One connection."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self.stream = stream
        self.h2 = ngh2.Connection(ngh2.Role.CLIENT)
        self.streams = dict[int, "Stream"]()
        self.to_write = Signal()
        self.scope = trio.CancelScope()
        self.h2.initiate_connection()

    async def run(self) -> None:
        try:
            async with self.stream:
                with self.scope:
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(self._write)
                        await self._read()
                        self.scope.cancel()
        except* (trio.BrokenResourceError, trio.ClosedResourceError, ngh2.NGH2Error):  # the last: a frame follows the final GOAWAY
            self.scope.cancel()
        for stream in self.streams.values():
            stream.news.notify_all()

    async def _write(self) -> None:
        while True:
            await self.to_write.wait()
            await self.stream.send_all(self.h2.data_to_send())

    async def _read(self) -> None:
        async for data in self.stream:
            self.h2.receive_data(data)
            for event in self.h2.events():
                if isinstance(event, ngh2.DataReceived):
                    self.streams[event.stream_id].data += event.data
                elif isinstance(event, ngh2.ResponseReceived | ngh2.TrailersReceived):
                    self.streams[event.stream_id].headers |= {name.decode(): value.decode() for name, value in event.headers}
                elif not isinstance(event, ngh2.StreamClosed):
                    continue
                self.streams[event.stream_id].news.notify_all()
                if isinstance(event, ngh2.StreamClosed):
                    self.streams.pop(event.stream_id).headers.setdefault("grpc-status", "reset")
            self.to_write.set()


class Stream:
    def __init__(self, wire: Wire, headers: Mapping[str, str]) -> None:
        self.data = bytearray()
        self.headers = dict[str, str]()
        self.news = Broadcast()
        self._wire = wire
        self._number = wire.h2.send_request([(name.encode(), value.encode()) for name, value in headers.items()])
        wire.streams[self._number] = self

    def write(self, data: bytes, *, end: bool = False) -> None:
        self._wire.h2.send_data(self._number, data, end_stream=end)
        self._wire.to_write.set()

    def cancel(self) -> None:
        if "grpc-status" not in self.headers:
            self._wire.h2.reset_stream(self._number)
            self._wire.to_write.set()

    async def read(self, kind: type[P]) -> P | None:
        """None at the end. Raises `ConnectionLost` unless that has the gRPC status 0."""
        while len(self.data) < (end := 5 + int.from_bytes(self.data[:5])):
            if self.headers.get("grpc-status") == "0":
                return None
            if "grpc-status" in self.headers or self._wire.scope.cancel_called:
                raise ConnectionLost(f"gRPC status {self.headers.get('grpc-status')}: {self.headers.get('grpc-message')}")
            await self.news.wait()
        message = kind.FromString(bytes(self.data[5:end]))
        self.data = self.data[end:]
        return message


class GrpcClient:
    """Each call has one try. Its methods raise `Refused`, `ConnectionLost` or `RequestTimeout`."""

    def __init__(self, host: Host, address: Address, nursery: trio.Nursery, client_id: str) -> None:
        self.headers = {"content-type": "application/grpc", "x-mq-client-id": client_id}
        self.wire: Wire | None = None
        self._host = host
        self._address = address
        self._nursery = nursery
        self._dialling = trio.Lock()
        self._ids = (f"{client_id}-{number}" for number in count())

    def move_to(self, address: Address) -> None:
        """Use this endpoint from now on. The open calls at another one fail."""
        if address != self._address and self.wire is not None:
            self.wire.scope.cancel()
        self._address = address

    def sign(self, user: Credentials, time: str = "20260101T000000Z") -> None:
        signature = hmac.digest(user.secret_key.encode(), time.encode(), "sha1").hex()
        self.headers["authorization"] = f"MQv2-HMAC-SHA1 Credential={user.access_key}, SignedHeaders=x-mq-date-time, Signature={signature}"
        self.headers["x-mq-date-time"] = time

    async def open(self, method: str, headers: Mapping[str, str] | None = None) -> Stream:
        async with self._dialling:
            if self.wire is None or self.wire.scope.cancel_called:
                try:
                    self.wire = Wire(await self._host.connect(self._address))
                except OSError as error:
                    raise ConnectionLost(str(error), definite=True) from None
                self._nursery.start_soon(self.wire.run)
        target = {":method": "POST", ":scheme": "http", ":path": pb.SERVICE + method, ":authority": "{}:{}".format(*self._address)}
        return Stream(self.wire, {**target, **self.headers, **(headers or {})})

    async def responses(self, method: str, request: Proto, kind: type[P], timeout: float = TIMEOUT_S) -> list[P]:
        with trio.move_on_after(timeout):
            stream = await self.open(method, {"grpc-timeout": f"{math.ceil(timeout * 1000)}m"})
            found = []
            stream.write(framed(request), end=True)
            try:
                while (response := await stream.read(kind)) is not None:
                    found.append(response)
            finally:
                stream.cancel()
            return found
        raise RequestTimeout(f"no response to {method} within {timeout:g} s")

    async def call(self, method: str, **fields: Any) -> Any:
        """A call with one response. `topic` and `group` are names."""
        fields |= {key: pb.Resource(name=fields[key]) for key in ("topic", "group") if key in fields}
        request: Any = getattr(pb, f"{method}Request", pb.GroupRequest)
        (response,) = await self.responses(method, request(**fields), getattr(pb, f"{method}Response", pb.Response))
        checked(response.status)
        return response

    async def keep_alive(self) -> None:
        while True:
            await trio.sleep(HEARTBEAT_S)
            with suppress(TrmqError):
                await self.call("Heartbeat")

    async def telemetry(self, settings: pb.Settings) -> Stream:
        stream = await self.open("Telemetry")
        stream.write(framed(pb.TelemetryCommand(settings=settings)))
        return stream

    def message(self, topic: str, body: bytes, properties: Mapping[str, str] | None = None, **system: Any) -> pb.Message:
        fields = pb.SystemProperties(**{"message_id": next(self._ids), "born_timestamp": pb.time_of(self._host.wall_ms()), **system})
        return pb.Message(topic=pb.Resource(name=topic), body=body, user_properties=properties or {}, system_properties=fields)

    async def send(self, topic: str, body: bytes, properties: Mapping[str, str] | None = None, **system: Any) -> pb.SendResultEntry:
        response: pb.SendMessageResponse = await self.call("SendMessage", messages=[self.message(topic, body, properties, **system)])
        return response.entries[0]

    async def end(self, topic: str, message_id: str, transaction_id: str, *, commit: bool, source: int = 1) -> None:
        ids = {"message_id": message_id, "transaction_id": transaction_id}
        await self.call("EndTransaction", topic=topic, resolution=1 if commit else 2, source=source, **ids)

    async def receive(
        self, topic: str, group: str, count: int = 32, *, invisible: float | None = 10.0, wait: float = 2.0, broker: str = "", **more: Any
    ) -> list[pb.Message]:
        """Without `invisible`, as a push consumer."""
        queue = pb.MessageQueue(topic=pb.Resource(name=topic), id=-1, broker=pb.Broker(name=broker))
        more |= {"auto_renew": True} if invisible is None else {"invisible_duration": pb.time_of(int(invisible * 1000))}
        more |= {"long_polling_timeout": pb.time_of(int(wait * 1000))}
        request = pb.ReceiveMessageRequest(group=pb.Resource(name=group), message_queue=queue, batch_size=count, **more)
        first, *rest = await self.responses("ReceiveMessage", request, pb.ReceiveMessageResponse, wait + TIMEOUT_S)
        checked(first.status)
        return [response.message for response in rest if response.HasField("message")]

    async def ack(self, group: str, *messages: pb.Message) -> None:
        entries = [pb.AckMessageEntry(receipt_handle=message.system_properties.receipt_handle) for message in messages]
        await self.call("AckMessage", topic=messages[0].topic.name, group=group, entries=entries)

    async def change(self, group: str, message: pb.Message, invisible: float) -> None:
        system = message.system_properties
        time = pb.time_of(int(invisible * 1000))
        fields = {"topic": message.topic.name, "group": group, "receipt_handle": system.receipt_handle, "invisible_duration": time}
        system.receipt_handle = (await self.call("ChangeInvisibleDuration", **fields)).receipt_handle
