"""Flows: handlers that wait without a task. A task for each call would cost more than the broker's work on its message.

A flow is a generator. It yields a *step*: a function that arranges one later call of `resume`, with a result or an error. So the reader of
a broker's connection runs a flow on, and all responses of one read leave in one write. A rare wait for Trio gets a task (`Tasks`).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator, Hashable, Sequence
from functools import partial
from typing import Any, TypeAlias, TypeVar

import trio

from trmq.errors import TrmqError
from trmq.runtime.signals import paced

T = TypeVar("T")
Resume: TypeAlias = Callable[[Any], None]
Flow: TypeAlias = Generator[Callable[[Resume], None], Any, T]


def run(flow: Flow[None], result: object = None) -> None:
    """Run a flow up to its next step. The flow handles its own errors."""
    try:
        step = flow.throw(result.with_traceback(None)) if isinstance(result, Exception) else flow.send(result)
    except StopIteration:
        return
    step(partial(run, flow))


def quietly(flow: Flow[object]) -> Flow[None]:
    """For work that is repeated later, or that only saves time."""
    try:
        yield from flow
    except TrmqError:
        return


def together(flows: Sequence[Flow[T]]) -> Flow[list[T]]:
    """Begin the flows in their order, and wait for all. Then the first error is raised, if there is one."""
    if len(flows) == 1:
        return [(yield from flows[0])]
    results: dict[int, T] = {}
    errors: list[Exception] = []
    waiting: list[Resume] = []

    def one(number: int) -> Flow[None]:
        try:
            results[number] = yield from flows[number]
        except Exception as error:
            errors.append(error)
        if waiting and len(results) + len(errors) == len(flows):
            waiting.pop()(None)

    for number in range(len(flows)):
        run(one(number))
    if len(results) + len(errors) < len(flows):
        yield waiting.append
    if errors:
        raise errors[0]
    return [results[number] for number in range(len(flows))]


class Tasks:
    """Runs the waits of flows in `nursery`."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._waiting: dict[Hashable, list[Resume]] = {}

    def wait(self, work: Callable[[], Awaitable[T]], key: Hashable = None) -> Flow[T]:
        """The result of `work`. Flows with the same `key` share one run of it, and go on in the order in which they came."""
        key = work if key is None else key
        if key not in self._waiting:
            self._waiting[key] = []
            self._nursery.start_soon(self._run, work, key)
        result: T = yield self._waiting[key].append
        return result

    async def _run(self, work: Callable[[], Awaitable[object]], key: Hashable) -> None:
        try:
            result = await work()
        except Exception as error:  # each flow gets it
            result = error
        async for resume in paced(self._waiting.pop(key)):
            resume(result)
