"""One remoting connection of a client or a server: its outbox, its own requests, and the memory that it holds. `reader.py` reads from it.

The reader writes the answers of a batch itself. All other frames (a held pull, a late acknowledgement, a notification, a request of ours)
are `post`ed. Such a frame joins the outbox, and one task for all connections (`Hub`) hands the outboxes to the transports without waiting.
Only a full transport gets a writer task of its own, until it has caught up.

Rejected: a writer task per connection, which costs memory for each idle connection and a hop for each answer.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Protocol, TypeVar, cast

import attrs
import trio

from trmq.errors import ConnectionLost, RequestTimeout
from trmq.host import Address, Buffer, Host
from trmq.remoting.budget import Budget
from trmq.remoting.jobs import Jobs
from trmq.remoting.limits import Limits
from trmq.remoting.pending import Pending, SharedTimer
from trmq.runtime.signals import Broadcast
from trmq.wire.bodies import Body, encode_body
from trmq.wire.codes import VERSION
from trmq.wire.command import Command, LocalCommand, encode_request, fields_of
from trmq.wire.frame import FrameDecoder, FrameRun
from trmq.wire.hand_over import OWN_LANGUAGE
from trmq.wire.headers import Header
from trmq.wire.signature import Signer

T = TypeVar("T")
log = logging.getLogger("trmq.remoting")
OVER_BUDGET = "incomplete requests and unread answers of all connections exceed %d bytes, and this connection's buffers are the oldest"
CHUNK_BYTES = 256 * 1024
"""Frames are joined into writes of about this size; a larger frame is written by itself, not copied again."""
OPAQUE_MAX = 0x7FFFFFFF
"""The highest *opaque*, which is the id by which an answer names its request."""


class States(Protocol):
    """What the users of a connection know about it: at most one object of each class. It is a plain dictionary, because each pull reads it.

    A state ends with its connection, and must not refer to the connection: that would be a reference cycle.
    """

    def __getitem__(self, kind: type[T], /) -> T: ...
    def __setitem__(self, kind: type[T], state: T, /) -> None: ...
    def __contains__(self, kind: type, /) -> bool: ...


class DirectServer(Protocol):
    """The other end of a connection inside one process: a `DirectReader`."""

    answers: list[Command]

    def take_request(self, command: Command, /) -> bool: ...
    def take_sends(self, data: bytes, leave: Callable[[bytes], None], /) -> None: ...


@attrs.define(eq=False, repr=False)
class Connection:
    """One open stream of commands: it writes frames, and matches answers with its own requests.

    Answers, posted frames and requests share one outbox, and each of them is on the path of every message.

    Posted frames are numbered from 1 and leave in that order. A request whose number is above `_taken` has not left this host, so its
    failure is *definite*: the peer cannot have carried it out.
    """

    stream: trio.abc.Stream
    local: Address
    peer: Address
    decoder: FrameDecoder
    _host: Host
    _limits: Limits
    _budget: Budget[Connection]
    _nursery: trio.Nursery  # for a writer task
    _flush_soon: Callable[[Connection], None]
    _timer: SharedTimer

    states: States = attrs.Factory(lambda: cast(States, {}))
    born_host: bytes = b""  # `peer` as a record holds it. A broker sets it
    jobs: Jobs = attrs.Factory(Jobs)
    steps: Jobs | None = None  # the handler that the reader runs in steps; made for the first one
    interruptions: int = 0  # counts the calls of `interrupt`
    language: str = ""  # of the peer's first frame
    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)  # the reader runs in it
    signer: Signer | None = None
    needs_user: bool = False
    """Set this in `Service.opened`. At the limit of connections, a new one may then replace this one until `keep_place` is called."""
    take_run: Callable[[Connection, FrameRun], Any] | None = None
    """Set this together with `decoder.cut_run`. It handles the next frames of the run, and returns their answers: bytes, a list of
    `Deferred`, or None."""
    direct_server: Callable[[], DirectServer | None] | None = None  # inside one process: the server, if it can take a request now
    closed: bool = False
    """The reader has ended, and `end` has run."""
    reason: str = ""
    """Why the connection ends, or "". It can be set some steps before `closed`."""
    used: bool = True
    """There was traffic since the hub's last idle check."""
    heard: int = 0  # counts reads, and writes that a full transport accepted. If it does not grow, the peer is silent
    idle_since: float = 0.0
    partial_since: float = 0.0  # when the incomplete frame in the decoder began; 0: there is none
    marked: bool = False  # in the hub's list of outboxes to empty
    request_bytes: int = 0  # bytes of the requests that are being answered
    counted: int = 0  # bytes reported to the budget
    _outbox: list[Buffer] = attrs.Factory(list)
    _outbox_bytes: int = 0
    _unsent: int = 0  # bytes of the frames that a writer holds: they stay in memory until the last one is sent
    _sending: bool = False  # a task is inside the stream's send_all, or was interrupted there
    _drained: Broadcast | None = None  # created on first use, like `_line`: an idle connection must cost little
    _line: trio.lowlevel.ParkingLot | None = None  # requests that wait for room in the outbox
    _posted: int = 0  # frames ever posted
    _taken: int = 0  # posted frames that were handed to the transport
    _requests: dict[int, Pending] = attrs.Factory(dict)
    """The open requests for which a task waits, by opaque."""
    _callbacks: dict[int, tuple[Callable[[Command | ConnectionLost], None], int]] = attrs.Factory(dict)
    """The open requests without a task, by opaque: the function for the answer, and the number of the posted frame."""
    _next_opaque: int = 0

    def __repr__(self) -> str:
        return f"<Connection {self.local[0]}:{self.local[1]} - {self.peer[0]}:{self.peer[1]}{' closed' if self.closed else ''}>"

    def state_of(self, kind: type[T]) -> T:
        """The state of this class. It is created at the first use."""
        if kind not in self.states:
            self.states[kind] = kind()
        return self.states[kind]

    def keep_place(self) -> None:
        """Protect this connection: at the server's limit of connections, no new one replaces it from now on."""
        self._budget.spoke(self)

    async def hold_back(self, seconds: float) -> None:
        """Delay the current request, as a penalty.

        If memory runs short meanwhile, the budget may close this connection, like that of a peer that has stalled.
        """
        self._budget.waits_for_peer(self)
        await trio.sleep(seconds)

    # --- writing

    async def write_answers(self, ready: list[Buffer]) -> None:
        """Write the posted frames, then the reader's answers. Waits (a checkpoint) only if the transport does not take all at once."""
        if self._sending:  # the transport is full: queue the answers, and read no more requests meanwhile
            if ready:
                self._outbox.extend(ready)
                self._outbox_bytes += sum(map(len, ready))
            self._budget.waits_for_peer(self)
            self.account()
            self._drained = self._drained or Broadcast()
            await self._drained.wait()
        elif ready:
            rest = self._send_now([*self._take(), *ready] if self._outbox else ready)
            if rest:
                self._sending = True
                self._budget.waits_for_peer(self)
                await self._write_rest(rest)

    def post(self, frame: Buffer, *, soon: bool = True) -> None:
        """Queue a frame for the peer, in order with the other posted ones. No checkpoint; on a closed connection nothing happens.

        With `soon=False` the hub is not woken: the caller must call `flush_now` before it waits. Closes the connection when the outbox
        exceeds `outbox_bytes_max`.
        """
        if self.closed:
            return
        self._outbox.append(frame)
        self._outbox_bytes += len(frame)
        self._posted += 1
        if self._outbox_bytes > self._limits.outbox_bytes_max:
            self._outbox.clear()
            self._outbox_bytes = 0
            self.close_soon(f"the peer does not read: more than {self._limits.outbox_bytes_max} bytes wait for it")
            return
        if self._sending:
            self.account()
        elif soon and not self.marked:
            self._flush_soon(self)
        if self._line:
            self._admit()

    def account(self) -> None:
        """Report this connection's memory to the budget: complete and incomplete requests, and unsent frames."""
        if self.closed:  # a writer started after the end, and its bytes would never be released
            return
        self.counted = self.request_bytes + self.decoder.pending + self._outbox_bytes + self._unsent + self.jobs.size
        if not self.counted:
            self._budget.release(self)
            return
        for oldest in self._budget.hold(self, self.counted):
            oldest.give_up(OVER_BUDGET % self._budget.bytes_max)

    def give_up(self, reason: str) -> None:
        """Close the connection because the budget is exceeded, and free its memory at once."""
        self.close_soon(reason)
        self.decoder.give_up(reason)
        self._outbox.clear()
        self._outbox_bytes = 0

    async def _room(self) -> None:
        """Wait in line while the outbox is above `outbox_bytes_high`. Always a checkpoint.

        The caller must then `post` at once, and must not fail before it. That `post` wakes the next task in line, if there is room.
        """
        await trio.lowlevel.checkpoint()
        if (self._line or self._outbox_bytes > self._limits.outbox_bytes_high) and not self.closed:
            if self._line is None:
                self._line = trio.lowlevel.ParkingLot()
            await self._line.park()

    def _admit(self) -> None:
        """Wake the first task in line, if the outbox has room."""
        if self._line and self._outbox_bytes <= self._limits.outbox_bytes_high:
            self._line.unpark()

    def _take(self) -> list[Buffer]:
        """Empty the outbox and return its frames. From now on they count as possibly sent."""
        frames = self._outbox
        self._outbox = []
        self._outbox_bytes = 0
        self._taken = self._posted
        if self._line:
            self._admit()
        return frames

    def flush_now(self) -> None:
        """Hand the outbox to the transport. If that is full, a writer task sends the rest. Never raises."""
        self.marked = False
        if self._sending or self.closed or not self._outbox:
            return
        try:
            rest = self._send_now(self._take())
        except trio.BrokenResourceError as error:
            self._break(f"connection broken: {error}")
            return
        if rest:
            self._sending = True
            self._nursery.start_soon(self._write_rest_alone, rest)
        elif self._drained is not None:
            self._drained.notify_all()

    def _send_now(self, frames: list[Buffer]) -> list[Buffer]:
        """Send without waiting. Returns the bytes that the transport did not take."""
        chunks = frames if len(frames) == 1 else joined(frames)
        for number, chunk in enumerate(chunks):
            sent = self._host.send_now(self.stream, chunk)
            if sent < len(chunk):
                self._unsent = sum(map(len, frames))
                return [memoryview(chunk)[sent:], *chunks[number + 1 :]]
        self.used = True
        return []

    async def _write_rest_alone(self, rest: list[Buffer]) -> None:
        """The writer task of a full transport: `_write_rest`, where an error ends the connection."""
        try:
            await self._write_rest(rest)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            self._break(f"connection broken: {error}")

    async def _write_rest(self, rest: list[Buffer]) -> None:
        """Send `rest`, and all frames that are posted meanwhile."""
        first = self._unsent  # the caller keeps these bytes in memory
        try:
            while rest:
                for piece in pieces(rest):
                    self.account()
                    await self.stream.send_all(piece)
                    self.used = True
                    self.heard += 1  # the transport was full, so the peer's machine has received data
                    self._budget.renew(self)
                rest = self._take()
                self._unsent = first + sum(map(len, rest))
            self._sending = False  # not after an error: the peer would read the next frame as the rest of an incomplete one
        finally:
            self._unsent = 0
            if not self.closed:
                self.account()
            if self._drained is not None:
                self._drained.notify_all()

    # --- outgoing requests

    async def request(
        self, code: int, fields: Header | Mapping[str, str] | None = None, body: Buffer = b"", *, timeout: float, mark: str | None = None
    ) -> Command:
        """Send a request and wait for its answer, with any code. `timeout` in seconds. `mark` is one of `wire.repeat`.

        Raises `RequestTimeout` or `ConnectionLost`, definite if no byte of the request left this host.
        """
        pending: Pending | None = None
        opaque = self._opaque()
        signed = fields if self.signer is None else self.signer.sign(code, fields_of(fields), body)
        frame = encode_request(code, opaque, signed, body, mark=mark)
        deadline = trio.current_time() + timeout
        has_room = not self._line and self._outbox_bytes <= self._limits.outbox_bytes_high
        if not has_room:
            with trio.move_on_at(deadline):
                await self._room()
                has_room = True
            # Other requests may have passed this one while it waited. The numbers in signatures must grow, so it is signed again.
            if has_room and self.signer is not None:
                frame = encode_request(code, opaque, self.signer.sign(code, fields_of(fields), body), body, mark=mark)
        if has_room and not self.closed:
            is_alone = not self._requests  # a single request saves the switch to the hub; several share one write
            self.post(frame, soon=not is_alone)
            pending = self._requests[opaque] = Pending(self._posted)
            if is_alone:
                self.flush_now()
            try:
                await self._timer.wait(pending, deadline)
            finally:
                del self._requests[opaque]
        if pending is not None and pending.answer is not None:  # also accept an answer that came at the deadline
            return pending.answer
        if self.closed:
            unsent = pending is None or pending.number > self._taken
            raise ConnectionLost(f"lost {self._peer_text} during request {code}: {self.reason}", definite=unsent)
        raise RequestTimeout(f"no answer from {self._peer_text} to request {code} within {timeout:g} s", definite=pending is None)

    def request_then(
        self,
        code: int,
        fields: Header | Mapping[str, str] | None,
        body: Buffer,
        then: Callable[[Command | ConnectionLost], None],
        language: str = OWN_LANGUAGE,
        mark: str | None = None,
    ) -> None:
        """Send a request without a task and without a timeout.

        The reader calls `then` with the answer, or with `ConnectionLost`. On a closed connection, `then` is called at once.
        """
        if self.closed:
            then(self._lost(self._posted + 1))
            return
        opaque = self._opaque()
        signed = fields if self.signer is None else self.signer.sign(code, fields_of(fields), body)
        self.post(encode_request(code, opaque, signed, body, language=language, mark=mark))
        self._callbacks[opaque] = then, self._posted

    def request_now(self, code: int, content: Header | Body, then: Callable[[Command | ConnectionLost], None]) -> None:
        """Like `request_then`, but a server in this process gets the object itself, and usually handles it before this returns.

        If that server does not finish the request, it is sent again as bytes. So it must be safe to begin it twice. Never call this from
        a `then`, which may run inside that server.
        """
        fields, body = (content, None) if isinstance(content, Header) else (None, content)
        if self.direct_server is not None and not (self._outbox or self._sending or self.reason) and (server := self.direct_server()):
            command = LocalCommand(code, self._opaque(), 0, OWN_LANGUAGE, VERSION, content=content, answers=server.answers)
            if self.signer is not None:
                command.body = b"" if body is None else encode_body(body)
                command.fields = self.signer.sign(code, fields_of(fields), command.body)
            self._callbacks[command.opaque] = then, self._taken
            if server.take_request(command):
                return
            del self._callbacks[command.opaque]
        self.request_then(code, fields, b"" if body is None else encode_body(body), then)

    def requests_then(self, count: int, encode: Callable[[int], bytes], then: Callable[[Command | ConnectionLost], None]) -> int:
        """Post `count` sends on an open connection, as `request_then` would. Call `flush_sends` next.

        `encode` gets the first opaque, and returns all frames, numbered from it. Returns that opaque.
        """
        first = 1 if self._next_opaque + count > OPAQUE_MAX else self._next_opaque + 1
        frames = encode(first)
        self._next_opaque = first + count - 1
        if self.signer is not None:
            sign = self.signer.sign
            commands = FrameDecoder().feed(frames)
            frames = b"".join([encode_request(one.code, one.opaque, sign(one.code, one.ext, one.body), one.body) for one in commands])
        self.post(frames, soon=False)
        self._callbacks.update(dict.fromkeys(range(first, first + count), (then, self._posted)))
        return first

    def flush_sends(self) -> None:
        """Like `flush_now`, for the sends of `requests_then`.

        A server in this process stores them at once. So never call this from a `then`, as with `request_now`.
        """
        # A send that the kernel leaves to the reader is checked again there, and a signature is valid only once.
        is_plain = len(self._outbox) == 1 and self._outbox_bytes <= CHUNK_BYTES and not self._sending and self.signer is None
        if is_plain and self.direct_server is not None and (server := self.direct_server()):
            server.take_sends(bytes(self._take()[0]), self.post)
        else:
            self.flush_now()

    def claim(self, opaques: Sequence[int], kind: type[T]) -> tuple[T | None, int]:
        """Take over the first requests of `opaques`, as far as they come from one call of `requests_then`. The caller answers them.

        Returns their `then` and their number. Returns (None, 0) if the first request is not open, or its `then` is no `kind`.
        """
        callbacks = self._callbacks
        count = 0
        if (first := callbacks.get(opaques[0])) is None or not isinstance(then := first[0], kind):
            return None, 0
        for opaque in opaques:
            if callbacks.get(opaque) is not first:
                break
            del callbacks[opaque]
            count += 1
        return then, count

    def _lost(self, number: int) -> ConnectionLost:
        """The error for the request in the posted frame with this number."""
        return ConnectionLost(f"lost {self._peer_text} during a request: {self.reason}", definite=number > self._taken)

    def oneway(self, code: int, fields: Header | Mapping[str, str] | None = None, body: Buffer = b"") -> None:
        """Send a request that gets no answer; it is lost silently with the connection."""
        if self.signer is not None:
            fields = self.signer.sign(code, fields_of(fields), body)
        self.post(encode_request(code, self._opaque(), fields, body, oneway=True))

    async def oneway_in_turn(self, code: int, fields: Header | Mapping[str, str] | None = None, body: Buffer = b"") -> None:
        """Send a request that gets no answer. Waits while the outbox is full."""
        frame = encode_request(code, self._opaque(), fields, body, oneway=True)
        await self._room()
        if self.signer is None:
            self.post(frame)
        else:
            # Sign only after the wait, because the numbers in signatures must grow in the order of the frames.
            self.oneway(code, fields, body)

    def _opaque(self) -> int:
        self._next_opaque = self._next_opaque + 1 & OPAQUE_MAX
        return self._next_opaque

    def answered(self, command: Command) -> None:
        """Give an answer to the request with its opaque. An answer that nobody waits for is dropped."""
        pending = self._requests.get(command.opaque)
        if pending is not None:
            pending.answer = command
            pending.end()
        elif (waiting := self._callbacks.pop(command.opaque, None)) is not None:  # else the request has timed out or was cancelled
            waiting[0](command)

    # --- closing

    @property
    def _peer_text(self) -> str:
        return f"{self.peer[0]}:{self.peer[1]}"

    def close_soon(self, reason: str, level: int = logging.WARNING) -> None:
        """Close the connection and log `reason`. Frames that the transport does not take at once are lost."""
        if self.closed or self.reason:
            return
        log.log(level, "closing the connection from %s to port %s: %s", self._peer_text, self.local[1], reason)
        self._break(reason)

    async def interrupt(self) -> None:
        """End the handlers that have begun. Their requests get an error answer, and the connection stays open."""
        self.interruptions += 1
        for running in (self.steps, self.jobs):  # steps may end with a job
            if running is not None:
                running.cancel()
                await running.fewer_than(1)

    def _break(self, reason: str) -> None:
        """Stop the reader, which then calls `end`. The first reason is kept."""
        self.reason = self.reason or reason
        self.scope.cancel()

    def end(self) -> None:
        """The reader has ended: free all memory and wake all tasks that wait."""
        if not self._sending and self._outbox:
            self._send_last_frames()
        self.closed = True
        self.reason = self.reason or "shut down"
        self._outbox.clear()
        self._outbox_bytes = 0
        self._budget.leave(self)
        for pending in self._requests.values():
            pending.end()
        self.jobs.cancel()
        if self._drained is not None:
            self._drained.notify_all()
        if self._line is not None:
            self._line.unpark_all()
        callbacks = self._callbacks
        self._callbacks = {}
        for then, number in callbacks.values():
            then(self._lost(number))

    def _send_last_frames(self) -> None:
        """Send the outbox, as far as the transport takes it at once."""
        taken = self._taken
        first, *later = joined(self._take())
        try:
            rest = self._send_now([first])
        except trio.BrokenResourceError:
            # The connection was broken already, so these requests still count as not sent.
            self._taken = taken
            return
        if not rest:
            with suppress(trio.BrokenResourceError):  # the peer may have got the first part
                self._send_now(later)


def pieces(frames: list[Buffer]) -> Iterator[Buffer]:
    """The frames as writes of at most `CHUNK_BYTES`."""
    for chunk in joined(frames):
        if len(chunk) <= CHUNK_BYTES:
            yield chunk
        else:
            view = memoryview(chunk)
            yield from (view[at : at + CHUNK_BYTES] for at in range(0, len(view), CHUNK_BYTES))


def joined(frames: list[Buffer]) -> list[Buffer]:
    """The frames as writes of about `CHUNK_BYTES`, because a write costs more than a copy. Large frames are not split."""
    chunks: list[Buffer] = []
    gathered: list[Buffer] = []
    size = 0
    for frame in frames:
        if gathered and size + len(frame) > CHUNK_BYTES:
            chunks.append(gathered[0] if len(gathered) == 1 else b"".join(gathered))
            gathered = []
            size = 0
        gathered.append(frame)
        size += len(frame)
    if gathered:
        chunks.append(gathered[0] if len(gathered) == 1 else b"".join(gathered))
    return chunks
