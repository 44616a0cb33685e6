"""Copies the bytes between a client and a broker."""

from __future__ import annotations

from contextlib import suppress

import trio

READ_BYTES = 64 * 1024


async def copy_both_ways(client: trio.abc.Stream, broker: trio.abc.Stream) -> None:
    """Returns when the broker has ended and its last bytes are passed on, or when a connection breaks. The client's end is passed on too,
    and it still gets its answers. A side that does not read stops the reading from the other.

    A stream of the real host does all this without a task for each direction (`real_host/joining.py`).
    """
    if (join := getattr(client, "join", None)) is not None:
        await join(broker)
        return
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_copy_requests, client, broker, nursery.cancel_scope)
        with suppress(trio.BrokenResourceError):
            await _copy(broker, client)
        nursery.cancel_scope.cancel()


async def _copy_requests(client: trio.abc.Stream, broker: trio.abc.Stream, link: trio.CancelScope) -> None:
    assert isinstance(broker, trio.abc.HalfCloseableStream)
    try:
        await _copy(client, broker)
        await broker.send_eof()
    except trio.BrokenResourceError:
        link.cancel()


async def _copy(source: trio.abc.Stream, sink: trio.abc.Stream) -> None:
    while data := await source.receive_some(READ_BYTES):
        await sink.send_all(data)
