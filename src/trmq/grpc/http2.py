"""The server side of gRPC over HTTP/2. Only this module uses the library `ngh2`.

A `Channel` is one client connection, and a `Call` is one stream on it. The channel cuts the gRPC messages out of each read, and gives them,
still encoded, to the `Method` of their path (see `service`). Handlers respond through the `Call`, and never wait for the write.

A bad header or message ends its own stream. Only a peer that breaks HTTP/2 itself loses the connection.

A response can be *watched*, to learn whether the peer has read it (`Call.when_in_time`, `watches`).

Source: ref:grpc#1.
"""

from __future__ import annotations

import logging
import math
import struct
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from enum import IntEnum
from functools import partial
from typing import Any
from urllib.parse import quote

import msgspec
import ngh2
import trio

from trmq import kernel
from trmq.host import Address, Host, rest_switch
from trmq.remoting import Budget
from trmq.remoting.budget import LARGE_FRAME_BYTES
from trmq.remoting.connection import CHUNK_BYTES, OVER_BUDGET
from trmq.runtime.signals import Broadcast

from .descriptors import Proto
from .transport_writer import PING_BYTES, TransportWriter
from .watches import PING_GAP_S, Watches

log = logging.getLogger("trmq.grpc")

STREAMS_MAX = 2048
"""The most open calls of one connection. A client queues further calls."""

READ_BYTES = 48 << 10
"""The most bytes of one read."""
ANSWER_PASSES = 3
"""After a large read with requests, the next read waits for this many passes of the event loop.

In that time a broker in this process commits the sends, and their responses leave. So the client works on those while the server handles
the next read. Otherwise all calls of the client would travel together, and each side would be idle while the other works."""

WINDOW_BYTES = 16 << 20
"""A connection is not read while its unanswered requests have more than this."""

CALL_BYTES = 1024
"""The memory of a call, without the texts of its headers."""
_OPTIONS = ngh2.Configuration(stream_reset_rate_limit=(4 * STREAMS_MAX, STREAMS_MAX))
"""Allows many resets of streams in a short time: a client cancels all its calls when they time out together."""
METADATA = (b"x-mq-client-id", b"authorization", b"x-mq-date-time", b"x-mq-language", b"x-mq-client-version", b":authority")
"""The headers that a call keeps."""
_PREFIX = struct.Struct(">BI")
"""The 5 bytes before each gRPC message: whether it is compressed, and its length."""
_PREFIX_BYTES = _PREFIX.size
_RESPONSE_HEADERS = [(b":status", b"200"), (b"content-type", b"application/grpc")]
_OK_TRAILERS = [(b"grpc-status", b"0")]
"""The trailers of a call that ends with the gRPC status OK."""
_UNITS = dict(zip(b"HMSmun", (3600.0, 60.0, 1.0, 1e-3, 1e-6, 1e-9), strict=True))
"""The seconds of each unit of the header `grpc-timeout`."""
_SETTINGS = bytes.fromhex("000006 04 00 00000000 0002 00000000")
"""A SETTINGS frame, with which an HTTP/2 server may begin. It is sent to a peer that does not speak HTTP/2."""


Fields = tuple[tuple[bytes, bytes], ...]


def read_headers(fields: Fields) -> tuple[bytes, bytes | None, tuple[bytes, ...], int]:
    """Return a request's path, its `grpc-timeout`, the values of `METADATA`, and the total size of those values.

    This is the Python twin of the kernel's `HeaderReader`.
    """
    headers = dict(fields)
    metadata = tuple([headers.get(name, b"") for name in METADATA])
    return headers.get(b":path", b""), headers.get(b"grpc-timeout"), metadata, sum(map(len, metadata))


def framed(message: Proto) -> bytes:
    """Encode a message, with gRPC's prefix before it."""
    data = message.SerializeToString()
    return _PREFIX.pack(0, len(data)) + data


class GrpcStatus(IntEnum):
    """gRPC's own error codes, which travel in the trailers. RocketMQ's codes (`schema.Code`) travel inside a response."""

    INVALID_ARGUMENT = 3
    NOT_FOUND = 5
    RESOURCE_EXHAUSTED = 8
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


class Method(msgspec.Struct, frozen=True):
    """How a channel serves the calls of one path.

    `take` gets the messages of one read, each with its call. Unless the client `streams`, a call has only one message. `bytes_max` limits
    the size of a message, and 0 makes each call fail as UNIMPLEMENTED.
    """

    take: Callable[[Requests], None]
    bytes_max: int
    streams: bool = False
    failed: Callable[[Call, GrpcStatus, str], None] | None = None
    """Is called for each `Call.fail`, to count and log the refusal."""


OTHER = b"/apache.rocketmq."
"""The key of the `Method` for unknown paths that begin like this. That method only records the refusals. Any other unknown path does not
come from a RocketMQ client, and is refused without a record."""
_UNKNOWN = Method(lambda requests: None, 0)


class Call(msgspec.Struct, eq=False):
    """One gRPC call, which is one HTTP/2 stream. When it is no longer `open`, its methods send nothing."""

    channel: Channel
    number: int
    """The id of the stream."""
    method: Method
    metadata: tuple[bytes, ...]
    """The values of the headers in `METADATA`."""
    size: int
    """The memory that is counted for the call and its headers."""
    deadline: float = math.inf
    """When the client gives up, in Trio's time."""
    open: bool = True
    taken: bool = False
    """A complete request has arrived."""
    answered: bool = False
    """`Channel.answer` has queued the headers of the response."""
    begun: bytearray | None = None
    """The bytes so far of a message that is still incomplete."""
    on_end: Callable[[Call], None] | None = None
    """Is called when the call ends. A send sets it while it waits for its broker, to learn that the client has given up."""

    def text(self, name: bytes) -> str:
        """Return the value of a header in `METADATA`. It is empty if the client has not sent the header."""
        return self.metadata[METADATA.index(name)].decode("utf-8", "replace")

    def put(self, *messages: Proto, last: bool = False) -> None:
        """Queue responses. With `last`, the call ends after them with the gRPC status OK."""
        self.put_framed(b"".join(map(framed, messages)), last=last)

    def put_framed(self, data: bytes, *, last: bool = False) -> None:
        """`put` for responses that are `framed` already."""
        if self.open:
            self.channel.answer(self, data, _OK_TRAILERS if last else None)

    def when_in_time(self, then: Callable[[], None]) -> None:
        """Watch the response: call `then` if the client has read it before the call's deadline.

        The proof is the peer's answer to a ping that follows the response. Behind a balancer, that answer is the balancer's.
        """
        self.channel.watches.unsent[self.number] = self.deadline, then

    def fail(self, status: GrpcStatus, text: str) -> None:
        """Refuse the call with a gRPC status, and report that to `Method.failed`."""
        if self.open and self.method.failed is not None:
            self.method.failed(self, status, text)
        self.end(status, text)

    def end(self, status: GrpcStatus, text: str) -> None:
        """End the call with a gRPC status, without `Method.failed`: this end is no refusal, or it is counted already."""
        if self.open:
            self.channel.answer(self, b"", [(b"grpc-status", b"%d" % status), (b"grpc-message", quote(text, " :,;()/=").encode())])

    def end_for_stop(self) -> None:
        """End the call as UNAVAILABLE, because the endpoint is stopping. Clients repeat such a call at another endpoint."""
        self.end(GrpcStatus.UNAVAILABLE, "this endpoint is stopping: connect again")


Requests = list[tuple[Call, bytes]]


class Channel:
    """One HTTP/2 connection of a client. `methods` are found by their path.

    This class turns frames into calls, and responses into frames. `Watches` knows which responses the peer has read, and `TransportWriter`
    has the bytes that have not left.

    `run` reads, and may write at once after a read. A second task does the other writes, and alone waits for the transport. Handlers only
    queue frames in `ngh2`, and `_flush` wakes that task.

    Invariants:

    * A call is `open` exactly while it is in `_calls`, and `_call_bytes` is the memory of those calls.
    * The service must report each request that it got to `finished`, also if the call was cancelled.
    * The work on a request may outlast the connection. So `finished`, `complete` and the methods of `Call` also work on a `closed`
      channel, and then send nothing.
    """

    # These exist only while `run` is running.
    _nursery: trio.Nursery
    _writer: TransportWriter

    def __init__(
        self, host: Host, methods: Mapping[bytes, Method], budget: Budget[Any], stream: trio.abc.Stream, local: Address, peer: Address
    ) -> None:
        self.local = local
        self.peer = peer
        self.closed = False
        self.needs_user = False
        """The port checks users, and no call here has had a valid signature yet. While this is set, a new connection may replace this one
        at the limit of connections."""
        self.now = trio.current_time()
        """The time of the last read, or of the end of a blocked write."""
        self.requests = 0
        self.request_bytes = 0
        """The number and the size of the requests in work. The service calls `finished` for each message that it took."""
        self.watches = Watches(STREAMS_MAX)
        self._has_ping_timer = False
        """A task waits for `watches.ping_at`."""

        self._host = host
        self._stream = stream
        self._methods = methods
        self._budget = budget
        self._h2 = ngh2.Connection(ngh2.Role.SERVER, _OPTIONS)
        self._read_headers = kernel.native.HeaderReader(METADATA).read if kernel.compiled else read_headers
        self._set_resting = rest_switch(stream)
        self._scope = trio.CancelScope()

        # The calls, and their memory.
        self._calls: dict[int, Call] = {}
        self._arrived: dict[Callable[[Requests], None], Requests] = defaultdict(list)
        """The requests of the present read, by the `Method.take` that gets them."""
        self._call_bytes = 0
        """The memory of the open calls and of their incomplete messages."""
        self._is_in_budget = False
        """The server's budget counts memory for this connection."""

        # The reader.
        self._may_read = Broadcast()
        """Wakes the reader when it may be able to go on."""
        self._is_reading = False
        """The reader is handling the events of a read. It starts the write afterwards, so `_flush` does nothing meanwhile."""

        # What the peer has shown of itself.
        self._has_settings = False
        """The peer has sent its HTTP/2 settings, so it speaks HTTP/2."""
        self._is_multiplexed = False
        """Several calls have been open at once."""
        self._first_client: bytes | None = None
        """The client id of the first call."""
        self._is_shared = False
        """Calls of several clients have come on this connection, as from a balancer."""

        # Whether the first and the second step of an orderly stop have begun.
        self._stopping = False
        self._refuses_calls = False

    async def run(self, idle_s: float) -> None:
        """Serve until either side ends the connection. The caller closes the stream."""
        self._h2.initiate_connection({ngh2.Setting.MAX_CONCURRENT_STREAMS: STREAMS_MAX, ngh2.Setting.INITIAL_WINDOW_SIZE: 1 << 20})
        self._h2.set_local_window_size(WINDOW_BYTES)
        try:
            with self._scope:
                async with trio.open_nursery() as self._nursery:
                    self._writer = TransportWriter(self._host, self._stream, self._nursery, partial(self._budget.renew, self))
                    self._nursery.start_soon(self._write)
                    self._nursery.start_soon(self._close_when_idle, idle_s)
                    await self._read()
                    self._nursery.cancel_scope.cancel()
        except* (trio.BrokenResourceError, trio.ClosedResourceError):
            pass
        except* ngh2.NGH2Error as errors:
            if self._has_settings:
                self.close_soon(f"HTTP/2 has ended ({errors.exceptions[0]})", logging.INFO)
            else:
                # The peer may be a remoting client at the wrong port. From this frame, trmq's client can tell its user that this is a gRPC
                # port.
                with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                    self._host.send_now(self._stream, _SETTINGS)
                self.close_soon(f"it does not speak gRPC ({errors.exceptions[0]}); a client of the remoting protocol needs the name server")
        except* Exception:  # a client must not be able to stop the server with a bug
            log.exception(
                "the connection from %s:%d has failed with an unexpected error, and is closed; the server keeps running", *self.peer
            )
        finally:
            self.closed = True
            self._take_end_for_answer()
            for call in list(self._calls.values()):
                self._drop(call)
            # The callbacks can refer back to this channel, which would be a reference cycle.
            self.watches.clear()
            self._budget.leave(self)
            # A session may refer to this object for a while, and would keep their memory. The writer also refers back to it.
            del self._h2, self._nursery, self._writer

    def _take_end_for_answer(self) -> None:
        """Count the end of the connection as the answer to a ping, if this peer would not have answered one.

        Some peers end the connection as soon as they have read a response, and so answer no ping after it. nginx does that: it has one call
        at a time on a connection. Any peer does it after a GOAWAY.
        """
        if not self._calls and (self._stopping or not self._is_multiplexed):
            self.watches.assume_read(trio.current_time())

    async def _close_when_idle(self, idle_s: float) -> None:
        """Close the connection when nothing has been read for `idle_s`.

        A peer with an open call is not idle: nginx gives a silent Telemetry stream a connection of its own. Such a peer gets a ping after
        half the time. If the peer is alive, its answer counts as a read.
        """
        while trio.current_time() < self.now + idle_s:
            heard = self.now
            await trio.sleep_until(heard + idle_s / 2)
            if self.now == heard:
                if any(call.taken for call in self._calls.values()):
                    self._after_ping(lambda: None)
                await trio.sleep_until(heard + idle_s)
        self.close_soon(f"idle for {idle_s:g} s", logging.INFO)

    def close_soon(self, reason: str, level: int = logging.WARNING) -> None:
        """Log the reason, and make `run` return."""
        log.log(level, "closing the connection from %s:%d to %d: %s", *self.peer, self.local[1], reason)
        self._scope.cancel()

    give_up = close_soon
    """The name by which the server's budget closes a connection."""

    def rest(self, resting: bool) -> None:
        """Set whether the connection may be read a moment late, because the client's next calls are not urgent (`host.rest_switch`).

        The calls of other clients may be urgent. So a shared connection, as a balancer's may be, never rests.
        """
        self._set_resting(resting and not self._is_shared)

    # --- an orderly stop (RFC 9113, 6.8)

    @property
    def calls(self) -> list[Call]:
        """The calls that have not had their last response."""
        return list(self._calls.values())

    def announce_stop(self, heard: Callable[[], None]) -> None:
        """Send the first GOAWAY, which tells the peer to take new calls elsewhere.

        Calls that are on their way are still served. `heard` is called when the peer has answered a ping, so all of them have arrived.
        """
        self._stopping = True
        if not self.closed:
            with suppress(ngh2.NGH2Error):  # the peer has ended HTTP/2
                self._h2.send_shutdown_notice()
            self._after_ping(heard)

    def refuse_new_calls(self) -> None:
        """Send the second GOAWAY, which names the last call that is served. The connection ends with the last response."""
        self._refuses_calls = True
        if self.closed:
            return
        if not self._has_settings:
            self.close_soon("the client has not begun HTTP/2 yet, and this endpoint is stopping", logging.DEBUG)
            return
        with suppress(ngh2.NGH2Error):
            self._h2.send_goaway()
        self._flush()

    # --- reading

    async def _read(self) -> None:
        """Read and handle the peer's frames until it closes the connection."""
        while data := await self._stream.receive_some(READ_BYTES):
            previous_read_at = self.now
            requests_before = self.requests
            self.now = trio.current_time()
            self._h2.receive_data(data)
            self._is_reading = True
            self._take_events()
            self._is_reading = False
            # Several responses are to come, or a write is due already. The writing task gathers them into one write.
            if self.requests > requests_before + 1 or self._writer.due.is_set():
                self._account()
                if len(data) > READ_BYTES // 2:
                    for _ in range(ANSWER_PASSES):
                        await trio.lowlevel.checkpoint()
                self._flush()  # only now, so that the answer to a ping shares the write of the responses
            else:  # at most one further response is near, so a switch to the writing task would gather little
                self._write_now(peer_is_busy=self.now < previous_read_at + PING_GAP_S)
            # Backpressure: the peer does not read its responses, or its requests in work are too large.
            while self._writer.blocked or self.request_bytes > WINDOW_BYTES:
                await self._may_read.wait()

    def _take_events(self) -> None:
        """Handle the events that `ngh2` has after a read or a write. Then give each method its new requests in one call."""
        calls = self._calls
        watches = self.watches
        for event in self._h2.events():
            if type(event) is ngh2.DataReceived:
                if (call := calls.get(event.stream_id)) is not None:
                    self._take_data(call, event.data, event.end_stream)
            elif type(event) is ngh2.RequestReceived:
                call = self._begin(event.stream_id, event.headers)
                if event.end_stream and call.open:
                    self._take_data(call, b"", True)
            elif type(event) is ngh2.StreamClosed:
                if (call := calls.get(event.stream_id)) is not None:
                    self._drop(call)
                if event.stream_id in watches.unsent:
                    watches.stream_closed(event.stream_id, has_failed=event.error_code != 0)
            elif type(event) is ngh2.PingAcknowledged:
                watches.ping_answered(self.now)
            elif type(event) is ngh2.SettingsReceived:
                self._has_settings = True
                if not self.needs_user:
                    self.keep_place()
            elif type(event) is ngh2.ConnectionClosed:
                self.close_soon(f"HTTP/2 has ended with code {event.error_code}", logging.WARNING if event.error_code else logging.DEBUG)
        needs_ping = watches.unpinged and not watches.pinged
        # A timer that is running will send the ping, unless a near deadline has made it due already.
        if needs_ping and (not self._has_ping_timer or self.now >= watches.ping_at):
            self._ping_when_due()
        if self._arrived:
            arrived = self._arrived
            self._arrived = defaultdict(list)
            for take, requests in arrived.items():
                take(requests)

    def _begin(self, number: int, fields: Fields) -> Call:
        """Make the `Call` for a new stream. The call has ended already if its headers are refused, or if the endpoint is stopping."""
        path, timeout, metadata, size = self._read_headers(fields)
        if self._calls:
            self._is_multiplexed = True
        client_id = metadata[0]
        if self._first_client is None:
            self._first_client = client_id
        elif client_id != self._first_client and not self._is_shared:
            self._is_shared = True
            self.rest(False)
        method = self._methods.get(path)
        if method is None:
            method = self._methods.get(OTHER, _UNKNOWN) if path.startswith(OTHER) else _UNKNOWN
        call = Call(self, number, method, metadata, CALL_BYTES + size)
        self._calls[number] = call
        self._call_bytes += call.size
        # The call came after the second GOAWAY was queued. That GOAWAY makes the client repeat the call, so a send that is served here
        # would be stored twice.
        if self._refuses_calls:
            call.end_for_stop()
        elif not method.bytes_max:  # `_UNKNOWN`, or the method under `OTHER`
            call.fail(GrpcStatus.UNIMPLEMENTED, f"there is no method {path[:200].decode('latin-1')}: use a client for RocketMQ 5")
        elif timeout is not None:
            digits = timeout[:-1]
            if len(timeout) < 20 and digits.isdigit() and timeout[-1] in _UNITS:
                call.deadline = self.now + int(digits) * _UNITS[timeout[-1]]
            else:
                call.fail(GrpcStatus.INTERNAL, "grpc-timeout is not a valid duration: give digits and one of the units H M S m u n")
        return call

    def _take_data(self, call: Call, data: bytes | bytearray, ends: bool) -> None:
        """Cut the complete gRPC messages out of a call's data, for its method. An incomplete rest waits in `call.begun`.

        `ends` says that the client sends no more on this stream.
        """
        if call.begun is not None:
            self._call_bytes -= len(call.begun)
            call.begun += data
            data = call.begun
            call.begun = None
        method = call.method
        at = 0
        length = len(data)
        while length - at >= _PREFIX_BYTES and call.open:
            compressed, size = _PREFIX.unpack_from(data, at)
            end = at + _PREFIX_BYTES + size
            if compressed:
                call.fail(GrpcStatus.UNIMPLEMENTED, "the message is compressed: switch gRPC's compression off")
            elif size > method.bytes_max:
                call.fail(GrpcStatus.RESOURCE_EXHAUSTED, f"the request has {size} bytes: send at most {method.bytes_max}")
            elif call.taken and not method.streams:
                call.fail(GrpcStatus.UNIMPLEMENTED, "the call has a second request: send one for each call")
            elif self.requests >= 2 * STREAMS_MAX:
                # The work of a cancelled call goes on. So the limit of streams alone does not bound the work of a client that cancels.
                call.fail(GrpcStatus.RESOURCE_EXHAUSTED, f"{self.requests} requests of this connection are in progress: try again later")
            elif end > length:
                break
            else:
                call.taken = True
                at = end
                self.requests += 1
                self.request_bytes += size
                request = data[end - size : end]
                if type(request) is not bytes:
                    request = bytes(request)
                if method.streams:  # at once, because the stream may end with this read
                    method.take([(call, request)])
                else:
                    self._arrived[method.take].append((call, request))
                    if at == length:  # the usual call: one whole message, and nothing after it
                        return
        has_rest = at < length
        lacks_request = not call.taken and not method.streams
        if ends and (has_rest or lacks_request):
            call.fail(GrpcStatus.INTERNAL, "the call ended without a complete request: send the whole message")
        elif ends and method.streams:
            call.put(last=True)
        elif has_rest and call.open:
            # A large message comes in many frames. Its buffer is used again, because a copy for each frame would take quadratic time.
            call.begun = data if not at and isinstance(data, bytearray) else bytearray(data[at:])
            self._call_bytes += len(call.begun)

    def keep_place(self) -> None:
        """Tell the budget that no new connection may replace this one at the limit of connections."""
        self.needs_user = False
        self._budget.spoke(self)

    def finished(self, size: int, count: int = 1) -> None:
        """Record that the work on `count` requests, with `size` bytes in all, has ended. A reader that has paused for them may go on."""
        if self.request_bytes > WINDOW_BYTES:
            self._may_read.notify_all()
        self.requests -= count
        self.request_bytes -= size
        if self._is_in_budget:
            self._flush()

    def _drop(self, call: Call) -> None:
        """Mark a call as ended, forget it, and call its `on_end`. Its requests still count until they are `finished`."""
        del self._calls[call.number]
        self._call_bytes -= call.size if call.begun is None else call.size + len(call.begun)
        call.open = False
        call.begun = None
        if call.on_end is not None:
            call.on_end(call)

    # --- responses

    def answer(self, call: Call, data: bytes, trailers: list[tuple[bytes, bytes]] | None) -> None:
        """Queue framed responses for an open call. With `trailers`, the call ends."""
        h2 = self._h2
        try:
            # A call that ends without any response gets headers and trailers in one frame: gRPC's "Trailers-Only".
            if not call.answered and not data and trailers:
                h2.send_response(call.number, _RESPONSE_HEADERS + trailers, end_stream=True)
            else:
                if not call.answered:
                    call.answered = True
                    h2.send_response(call.number, _RESPONSE_HEADERS)
                h2.send_data(call.number, data)
                if trailers:
                    h2.send_trailers(call.number, trailers)
        except ngh2.NGH2Error:
            # A later frame of the same read has ended the stream or the connection. Any trailers make the code below drop the call.
            trailers = _OK_TRAILERS
        if trailers:
            self._drop(call)
        self._flush()

    def complete(self, calls: Requests, responses: Iterable[bytes]) -> None:
        """End calls that have had no response yet, each with one `framed` response. This also calls `finished` for their requests."""
        size = 0
        for (call, request), response in zip(calls, responses, strict=True):
            size += len(request)
            if call.open:
                h2 = self._h2
                number = call.number
                try:
                    h2.send_response(number, _RESPONSE_HEADERS)
                    h2.send_data(number, response)
                    h2.send_trailers(number, _OK_TRAILERS)
                except ngh2.NGH2Error:  # as in `answer`
                    pass
                self._drop(call)
        self.finished(size, len(calls))
        self._flush()

    # --- pings

    def _after_ping(self, then: Callable[[], None]) -> None:
        """Call `then` when the peer has answered a ping that leaves from now on."""
        self.watches.unpinged.append((math.inf, then))
        if not self.watches.pinged:
            self._ping()

    def _ping_when_due(self) -> None:
        """Send a ping now if the gap since the last one has passed. Otherwise let a task send it at the end of the gap."""
        if trio.current_time() >= self.watches.ping_at:
            self._ping()
        elif not self._has_ping_timer:
            self._has_ping_timer = True
            self._nursery.start_soon(self._ping_later)

    async def _ping_later(self) -> None:
        """Send the ping at the end of the gap, unless another one has left meanwhile."""
        await trio.sleep_until(self.watches.ping_at)
        self._has_ping_timer = False
        if self.watches.unpinged and not self.watches.pinged:
            self._ping()

    def _ping(self) -> None:
        """Queue a ping behind all frames so far. No other ping may be in flight."""
        self.watches.ping_sent(trio.current_time())
        with suppress(ngh2.NGH2Error):  # the connection has ended
            self._h2.ping()
        self._flush()

    # --- writing

    def _flush(self) -> None:
        """Wake the writing task if it has work. So all that is queued in this pass of the event loop leaves in one write."""
        # The work of calls goes on after the end of their connection, so this is also called on a closed channel.
        if self.closed or self._is_reading:
            return
        # A stop may come before the peer's first bytes. Those tell whether the peer speaks TLS, so nothing can be written yet. The GOAWAY
        # is written after they are read.
        if not self._has_settings:
            return
        try:
            if self._writer.blocked:
                self._account()
            # A connection that the budget counts needs the task even with nothing to write: the task reports the freed memory.
            if not self._writer.due.is_set() and (self._h2.want_write or self._is_in_budget or self._h2.queued_body_size()):
                self._writer.due.set()
        except ngh2.NGH2Error:
            # A fatal frame, such as too large headers, has just ended HTTP/2. `run` needs some steps to close the connection. Meanwhile
            # other tasks finish their calls, and must not get this error.
            pass

    async def _write(self) -> None:
        """The writing task: it writes what is queued, and waits for the transport after a blocked write. Never returns."""
        while True:
            await self._writer.due.wait()
            if self._writer.blocked:
                await self._writer.drain()
                self.now = trio.current_time()
                self._may_read.notify_all()
                self._budget.renew(self)
                self._take_events()
                self._account()
                # The next write waits for a pass of the loop, so that the reader gets its turn while a backlog drains.
                self._writer.due.set()
            else:
                self._write_now()

    def _write_now(self, *, peer_is_busy: bool = False) -> None:
        """Write one chunk of the queued frames without waiting. The writing task goes on with what is left.

        If the `peer_is_busy`, a further response is likely to come soon. Then an answer to a ping is held for it, and not written alone.
        """
        writer = self._writer
        if not writer.blocked and (data := self._h2.data_to_send(CHUNK_BYTES)):
            is_held = peer_is_busy and len(data) == PING_BYTES and writer.hold_ping_ack(data, until=self.now + PING_GAP_S)
            if not is_held:
                writer.send(data)
        # The events of a write say that a response has left, or that the connection has ended with it. Both must wait for its last byte.
        if not writer.blocked:
            self._take_events()
        self._account()

    def _account(self) -> None:
        """Report this connection's memory to the server's budget, and close the connections that the budget names.

        Up to `LARGE_FRAME_BYTES`, a connection's memory is not counted.
        """
        held = self._call_bytes + self.request_bytes + self._h2.queued_body_size()
        if held > LARGE_FRAME_BYTES:
            self._is_in_budget = True
            for oldest in self._budget.hold(self, held):
                oldest.give_up(OVER_BUDGET % self._budget.bytes_max)
        elif self._is_in_budget:
            self._is_in_budget = False
            self._budget.release(self)
