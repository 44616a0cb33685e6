"""Copies the bytes between a client and a broker."""

from __future__ import annotations

from contextlib import suppress

import trio

from .java_ending import FrameEnds

READ_BYTES = 64 * 1024


async def copy_both_ways(client: trio.abc.Stream, broker: trio.abc.Stream, answers: FrameEnds | None) -> None:
    """Returns when the broker has ended, or when a connection breaks. The client's end is passed on to the broker, after its last
    requests. A side that does not read stops the reading from the other. `answers` is fed what the client is sent.

    A stream of the real host does all this without a task for each direction (`real_host/joining.py`).
    """
    if (join := getattr(client, "join", None)) is not None:
        await join(broker, None if answers is None else answers.feed)
        return
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_copy_requests, client, broker, nursery.cancel_scope)
        with suppress(trio.BrokenResourceError):
            await _copy_answers(broker, client, answers or FrameEnds())
        nursery.cancel_scope.cancel()


async def _copy_requests(client: trio.abc.Stream, broker: trio.abc.Stream, link: trio.CancelScope) -> None:
    assert isinstance(broker, trio.abc.HalfCloseableStream)
    try:
        while data := await client.receive_some(READ_BYTES):
            await broker.send_all(data)
        await broker.send_eof()
    except trio.BrokenResourceError:
        link.cancel()


async def _copy_answers(broker: trio.abc.Stream, client: trio.abc.Stream, answers: FrameEnds) -> None:
    while data := await broker.receive_some(READ_BYTES):
        answers.uncertain = True
        await client.send_all(data)
        answers.uncertain = False
        answers.feed(bytes(data))
