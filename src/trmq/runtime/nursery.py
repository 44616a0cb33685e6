"""Helpers for nurseries: find the cause of a failure, name a task, and cancel work when an event is set."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar, TypeVarTuple, Unpack

import trio

T = TypeVar("T")
Arguments = TypeVarTuple("Arguments")


def first_cause(group: BaseException) -> BaseException:
    """The first error in an exception group that is not a cancellation."""
    error = group
    while isinstance(error, BaseExceptionGroup):
        error = next((inner for inner in error.exceptions if not isinstance(inner, trio.Cancelled)), error.exceptions[0])
    return error


def name_task_after(work: Callable[..., object]) -> None:
    """Name the running task as if a nursery had started `work`. `trio.serve_listeners` gives the tasks of all ports the same name."""
    trio.lowlevel.current_task().name = f"{work.__module__}.{work.__qualname__}"


async def unless(event: trio.Event, work: Callable[[Unpack[Arguments]], Awaitable[T]], *arguments: *Arguments) -> T | None:
    """Run `work` and return its result. If `event` is set first, cancel `work` and return None."""
    result: T | None = None
    async with trio.open_nursery() as nursery:

        async def end() -> None:
            await event.wait()
            nursery.cancel_scope.cancel()

        nursery.start_soon(end)
        result = await work(*arguments)
        nursery.cancel_scope.cancel()
    return result
