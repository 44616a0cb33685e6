"""`host.Channel` for any stream, such as a simulated one. A plain socket has a cheaper one (`real_host/channels.py`)."""

from __future__ import annotations

from collections import deque
from contextlib import suppress

import trio

from trmq.host import Channel, Host, Receiver
from trmq.runtime.signals import Signal
from trmq.tls.stream import TlsStream

from .tls_channel import TlsChannel

FIRST_READ_BYTES = 4 * 1024
WRITE_BYTES = 64 * 1024


def channel_of(host: Host, stream: trio.abc.Stream) -> Channel:
    """Return the stream's own channel if it offers one, or else a `StreamChannel`. A `TlsStream` gets a `TlsChannel` around that."""
    if isinstance(stream, TlsStream):
        return TlsChannel(stream, channel_of(host, stream.below))
    channel: Channel = stream.channel() if hasattr(stream, "channel") else StreamChannel(host, stream)
    return channel


async def run_to_end(channel: Channel, receiver: Receiver, scope: trio.CancelScope) -> None:
    """Run the channel, and cancel `scope` when its connection breaks."""
    await channel.run(receiver)
    scope.cancel()


class BrokenChannel:
    """Implements `host.Channel` for a connection that has broken. It drops all that is written."""

    unsent = 0
    is_paused = False

    def write(self, data: bytes) -> None:
        pass

    def resume(self) -> None:
        pass

    async def run(self, receiver: Receiver) -> None:
        await trio.lowlevel.checkpoint()


class StreamChannel:
    """Implements `host.Channel` with two tasks: one reads, and one sends the bytes that `write` could not send at once."""

    def __init__(self, host: Host, stream: trio.abc.Stream) -> None:
        self.unsent = 0
        self.is_paused = False
        self._host = host
        self._stream = stream
        self._pieces: deque[memoryview] = deque()
        self._resumed = Signal()
        self._written = Signal()

    async def run(self, receiver: Receiver) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._read, receiver, nursery.cancel_scope)
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await self._send_rests(receiver)
            nursery.cancel_scope.cancel()

    def write(self, data: bytes) -> None:
        try:
            sent = 0 if self.unsent else self._host.send_now(self._stream, data[:WRITE_BYTES])
        except trio.BrokenResourceError:  # the writing task meets it too
            sent = 0
        if sent < len(data):
            self._pieces.append(memoryview(data)[sent:])
            self.unsent += len(data) - sent
            self._written.set()

    def resume(self) -> None:
        if self.is_paused:
            self.is_paused = False
            self._resumed.set()

    async def _read(self, receiver: Receiver, running: trio.CancelScope) -> None:
        """Pass each read to the receiver, until the stream ends. Cancels `running` if the connection breaks.

        A waiting read cannot be taken back when the receiver wants no more. So only a peer that fills its reads gets large ones.
        """
        size_max = FIRST_READ_BYTES
        while True:
            while not (size := receiver.wanted()):
                self.is_paused = True
                await self._resumed.wait()
            try:
                data = bytes(await self._stream.receive_some(min(size, size_max)))
            except (trio.BrokenResourceError, trio.ClosedResourceError):
                running.cancel()
                return
            size_max = max(FIRST_READ_BYTES, 2 * len(data))
            receiver.received(data)
            if not data:
                return

    async def _send_rests(self, receiver: Receiver) -> None:
        while True:
            await self._written.wait()
            while self._pieces:
                await self._send(self._pieces.popleft(), receiver)

    async def _send(self, piece: memoryview, receiver: Receiver) -> None:
        for at in range(0, len(piece), WRITE_BYTES):
            await self._stream.send_all(part := piece[at : at + WRITE_BYTES])
            self.unsent -= len(part)
            receiver.sent()
