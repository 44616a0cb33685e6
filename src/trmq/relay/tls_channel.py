"""`TlsChannel`: TLS on a `host.Channel`. With it, the proxy serves a connection with TLS without waking a task for each read."""

from __future__ import annotations

from collections import deque

import trio

from trmq.host import Channel, Receiver
from trmq.runtime.signals import Signal
from trmq.tls.stream import CHUNK_BYTES, RECORD_BYTES, TlsStream


class TlsChannel:
    """Implements `host.Channel` for a `TlsStream` whose handshake is complete. `below` is the channel of the stream's transport.

    The usual read is decrypted and passed to the receiver within the call from `below`. A task takes over if the receiver wants less than
    a read has brought, or if the peer must wait for its turn (see `TlsStream`). Nothing is read from `below` meanwhile.
    So `below` may be paused although `is_paused` is false, and the task resumes it.
    """

    def __init__(self, stream: TlsStream, below: Channel) -> None:
        self.unsent = 0
        self.is_paused = False
        self._stream = stream
        self._below = below
        self._receiver: Receiver | None = None
        """Set while `run` is running, until the connection breaks."""
        self._running = trio.CancelScope()
        self._pieces: deque[memoryview] = deque()
        """The written bytes that are not encrypted yet, because the transport is full. `_piece_bytes` is their total size."""
        self._piece_bytes = 0
        self._allowed = 0
        """The bytes that the receiver has asked for before the present read."""
        self._read_bytes_max = RECORD_BYTES
        """Three times the content of the last read. So a peer with tiny records, which are slow to decrypt, gets only small reads."""
        self._may_read = True
        """False while the task has work, and after the peer's end."""
        self._has_work = Signal()
        self._resumed = Signal()

    async def run(self, receiver: Receiver) -> None:
        try:
            with self._running:
                async with trio.open_nursery() as nursery:
                    self._receiver = receiver
                    nursery.start_soon(self._finish_reads, receiver)
                    # These bytes have come with the handshake or an earlier read, so `below` will never report them.
                    if early := self._stream.early_records():
                        self._allowed = receiver.wanted()
                        self._received(early)
                    elif self._stream.has_content or self._stream.has_ended:
                        self._leave_to_task()
                    await self._below.run(Receiver(self._wanted, self._received, self._sent))
                    nursery.cancel_scope.cancel()
        finally:
            self._break()

    def _break(self) -> None:
        """End `run`, and ignore further reads of `below`."""
        self._receiver = None
        self._running.cancel()

    # --- receiving

    def resume(self) -> None:
        if self.is_paused:
            self.is_paused = False
            self._resumed.set()
            self._below.resume()

    def _wanted(self) -> int:
        """How many encrypted bytes `below` may read now."""
        if self._receiver is None or not self._may_read:
            return 0
        self._allowed = self._receiver.wanted()
        self.is_paused = not self._allowed
        return 0 if self.is_paused else self._stream.read_size(min(self._allowed, self._read_bytes_max))

    def _received(self, data: bytes) -> None:
        """Decrypt one read of `below`, and give the receiver as much of it as it has asked for."""
        receiver = self._receiver
        if receiver is None:
            return
        stream = self._stream
        try:
            stream.feed(data)
        except trio.BrokenResourceError:
            self._break()
            return
        content = stream.take(self._allowed)
        self._read_bytes_max = 3 * len(content)
        if content:
            receiver.received(content)
        if stream.has_content or (stream.must_wait and not stream.has_ended):
            self._leave_to_task()
        elif stream.has_ended:
            self._may_read = False
            receiver.received(b"")

    def _leave_to_task(self) -> None:
        self._may_read = False
        self._has_work.set()

    async def _finish_reads(self, receiver: Receiver) -> None:
        """Do what `_received` has left: pass on the rest of a read, and wait for the stream's turn. Returns at the peer's end."""
        stream = self._stream
        while True:
            await self._has_work.wait()
            while stream.has_content:
                if size := receiver.wanted():
                    receiver.received(stream.take(size))
                    await trio.lowlevel.checkpoint()
                else:
                    self.is_paused = True
                    await self._resumed.wait()
            if stream.has_ended:
                receiver.received(b"")
                return
            await stream.wait_for_turn()
            self._may_read = True
            self._below.resume()

    # --- sending

    def write(self, data: bytes) -> None:
        if len(data) <= CHUNK_BYTES and not self.unsent:
            self._send(data)
            self.unsent = self._below.unsent
        else:
            self._pieces.append(memoryview(data))
            self._piece_bytes += len(data)
            self._send_pieces()

    def _sent(self) -> None:
        self._send_pieces()
        if self._receiver is not None:
            self._receiver.sent()

    def _send_pieces(self) -> None:
        """Encrypt and send waiting bytes until the transport is full. So a step takes only as much of a large frame as a socket does."""
        while self._pieces and not self._below.unsent:
            piece = self._pieces.popleft()
            if len(piece) > CHUNK_BYTES:
                self._pieces.appendleft(piece[CHUNK_BYTES:])
                piece = piece[:CHUNK_BYTES]
            self._piece_bytes -= len(piece)
            self._send(piece)
        self.unsent = self._piece_bytes + self._below.unsent

    def _send(self, data: bytes | memoryview) -> None:
        """Encrypt `data`, and give it to `below`. After the connection has broken, it is dropped."""
        if self._running.cancel_called:
            return
        try:
            self._below.write(self._stream.encrypt(data))
        except trio.BrokenResourceError:  # for example, the peer's certificate was revoked
            self._break()
