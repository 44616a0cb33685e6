"""Keeps concurrent sends with the same sharding key in the order in which the application gave them."""

from __future__ import annotations

from types import TracebackType

import trio


class KeyTurn:
    """The turn of one send. `async with` waits until the earlier sends with the same key are done."""

    __slots__ = ("_before", "_done", "_key", "_order")

    def __init__(self, order: KeyOrder, key: str | None) -> None:
        self._order, self._key = order, key
        self._before: trio.Event | None = None
        self._done: trio.Event | None = None
        if key is not None:
            self._before, self._done = order.last.get(key), trio.Event()
            order.last[key] = self._done

    async def __aenter__(self) -> None:
        if self._before is not None:
            await self._before.wait()

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if self._done is not None and self._key is not None:
            self._done.set()
            if self._order.last.get(self._key) is self._done:
                del self._order.last[self._key]


class KeyOrder:
    """Call `turn` for each message, in send order. A message without a key does not wait."""

    def __init__(self) -> None:
        self.last: dict[str, trio.Event] = {}

    def turn(self, key: str | None) -> KeyTurn:
        return KeyTurn(self, key)
