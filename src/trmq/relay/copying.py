"""Copies the bytes between a client and a broker, for TLS that passes through the proxy."""

from __future__ import annotations

import trio

from trmq.host import Channel, Host, Receiver

from .channel import channel_of, run_to_end
from .room import READ_BYTES, Room

SMALL_READ_BYTES = 4 * 1024


class _Direction:
    """Copies from `source` to `sink`, with the functions of a `Receiver`. It reads only while the sink has no unsent bytes."""

    def __init__(self, source: Channel, sink: Channel, room: Room) -> None:
        self._source = source
        self._sink = sink
        self._room = room
        self._counted = 0
        self.ended = trio.Event()
        """Set when the source sends no more."""

    def wanted(self) -> int:
        if self._sink.unsent:
            return 0
        return SMALL_READ_BYTES if self._room.is_tight else READ_BYTES

    def received(self, data: bytes) -> None:
        if not data:
            self.ended.set()
            return
        self._sink.write(data)
        if self._sink.unsent:
            self.count(self._sink.unsent)

    def sent(self) -> None:
        self.count(self._sink.unsent)
        self._source.resume()

    def count(self, size: int) -> None:
        """Record in the room that this direction now holds `size` bytes."""
        self._room.used += size - self._counted
        self._counted = size
        self._room.on_space()


async def copy_both_ways(host: Host, client: trio.abc.Stream, broker: trio.abc.Stream, room: Room) -> bool:
    """Copy bytes in both directions, until the broker has ended or a connection breaks. Returns True if that was the broker's doing.

    The end of the client's stream is passed on to the broker, after its last requests. A side that does not read stops the reading from the
    other.
    """
    assert isinstance(broker, trio.abc.HalfCloseableStream)
    to_client = channel_of(host, client)
    to_broker = channel_of(host, broker)
    requests = _Direction(to_client, to_broker, room)
    answers = _Direction(to_broker, to_client, room)

    async def hear_client() -> None:
        await run_to_end(to_client, Receiver(requests.wanted, requests.received, answers.sent), nursery.cancel_scope)
        requests.ended.set()

    async def pass_end_on() -> None:
        await requests.ended.wait()
        try:
            await broker.send_eof()
        except trio.BrokenResourceError:
            nursery.cancel_scope.cancel()

    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(hear_client)
            nursery.start_soon(pass_end_on)
            nursery.start_soon(run_to_end, to_broker, Receiver(answers.wanted, answers.received, requests.sent), nursery.cancel_scope)
            await answers.ended.wait()
            nursery.cancel_scope.cancel()
    finally:
        requests.count(0)
        answers.count(0)
    return not requests.ended.is_set()
