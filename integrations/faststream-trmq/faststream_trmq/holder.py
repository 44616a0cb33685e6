"""`Holder`: turns an `async with` block of trmq into FastStream's `start` and `stop`, which different tasks may call."""

from __future__ import annotations

import asyncio
import logging
from contextlib import AbstractAsyncContextManager
from typing import Any, Generic, TypeVar

logger = logging.getLogger("trmq.faststream")

T = TypeVar("T")


class Holder(Generic[T]):
    """A task that stays inside `manager` until `release`."""

    def __init__(self, manager: AbstractAsyncContextManager[T]) -> None:
        self._value: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._released = asyncio.Event()
        self._task = asyncio.create_task(self._hold(manager))

    async def _hold(self, manager: AbstractAsyncContextManager[T]) -> None:
        try:
            async with manager as value:
                self._value.set_result(value)
                await self._released.wait()
        except Exception:
            if self._value.done() and not self._released.is_set():  # nobody waits for this task now
                logger.exception("the client has failed; restart the application")
            raise

    async def value(self) -> T:
        """Wait until the block is entered. Raises the error that prevented it, or that ended it."""
        if not self._value.done():
            either: list[asyncio.Future[Any]] = [self._value, self._task]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        if self._task.done():
            self._task.result()
        return self._value.result()

    @property
    def failed(self) -> bool:
        return self._task.done() and not self._released.is_set()

    def release(self) -> None:
        """Begin to leave the block. An attempt to enter it is cancelled."""
        self._released.set()
        if not self._value.done():
            self._task.cancel()

    async def close(self) -> None:
        """Leave the block, and wait for its end. Its error is not raised again: `value` or the log has reported it."""
        reported = self._task.done()
        self.release()
        await asyncio.wait([self._task])
        if not self._task.cancelled() and (error := self._task.exception()) is not None and not reported:
            raise error
