"""A balancer in front of a server, and a look at a peer's connection."""

from __future__ import annotations

from contextlib import suppress

import trio


async def is_closed(stream: trio.abc.Stream, within: float) -> bool:
    with trio.move_on_after(within) as limit, suppress(trio.BrokenResourceError):
        while await stream.receive_some():
            pass
    return not limit.cancelled_caught


class Balancer:
    """A host that begins each connection with `pieces`."""

    def __init__(self, host, *pieces):
        self._host, self._pieces = host, pieces

    def __getattr__(self, name):
        return getattr(self._host, name)

    async def connect(self, address):
        stream = await self._host.connect(address)
        for piece in self._pieces:
            await trio.sleep(0.1)
            await stream.send_all(piece)
        return stream
