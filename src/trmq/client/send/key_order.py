"""Keeps concurrent sends with the same sharding key in the order in which the application gave them."""

from __future__ import annotations

from types import TracebackType

import trio


class KeyTurn:
    """The turn of one send. `async with` waits until the earlier sends with the same key are done. A send without a key does not wait.

    Make the turns in send order. They share `last`, which has the end of the latest turn for each key."""

    __slots__ = ("_before", "_done", "_key", "_last")

    def __init__(self, last: dict[str, trio.Event], key: str | None) -> None:
        self._last = last
        self._key = key
        self._before: trio.Event | None = None
        self._done: trio.Event | None = None
        if key is not None:
            self._before = last.get(key)
            self._done = trio.Event()
            last[key] = self._done

    async def __aenter__(self) -> None:
        if self._before is not None:
            await self._before.wait()

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if self._done is not None and self._key is not None:
            self._done.set()
            if self._last.get(self._key) is self._done:
                del self._last[self._key]
