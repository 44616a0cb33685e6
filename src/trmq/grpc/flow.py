"""Flows: the coroutines of the gRPC endpoint. They wait without a Trio task, which would cost more than the broker's work on a message.

A *flow* is a generator, and calls another one with `yield from`. To wait, it yields a *step*: a function that takes a callback `resume`.
The step arranges that `resume` is called exactly once, with the result or with an exception. That becomes the value of the `yield`, or is
raised there:

    answer = yield partial(conn.request_then, code, fields, body)    # the connection calls `resume` with the broker's answer
    yield waiters.append                                             # another flow calls `resume` later

There is no scheduler and no queue: `resume` runs the flow at once, up to its next step. So the task that reads a broker's connection runs
the flows of all answers in one read, and their responses leave in one write. A broker in this process runs them as it writes its answers.

Each flow has an *owner*, which gets an exception that escapes it. That is its call (`service`), its client's `Background`, or the
`gather` that has started it.

A flow has no timeout, and cannot be cancelled. After a wait it must check itself whether its call is still open. A flow cannot `await`
either: `Tasks.wait` starts a task for the rare wait that needs Trio, such as a connect or a sleep.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Generator, Hashable, Sequence
from functools import partial
from typing import Any, TypeAlias, TypeVar

import trio

from trmq.errors import TrmqError
from trmq.runtime.signals import paced

logger = logging.getLogger("trmq.grpc")

T = TypeVar("T")
Resume: TypeAlias = Callable[[Any], None]
Flow: TypeAlias = Generator[Callable[[Resume], None], Any, T]
Owner: TypeAlias = Callable[[Exception], None]
"""Gets the exception that has ended a flow. It must not raise."""
BugHandler: TypeAlias = Callable[[str, Exception], None]
"""Gets the name of the work that has failed, and the exception that nobody expected."""


def log_bug(work: str, error: Exception) -> None:
    """The `BugHandler` of a server: it goes on for its other clients."""
    logger.error("%s has failed with an unexpected error; the server keeps running", work, exc_info=error)


def run(flow: Flow[None], owner: Owner, result: object = None) -> None:
    """Start a flow, or resume it with `result`, and run it up to its next step.

    An exception that escapes the flow goes to `owner`. It never reaches the caller, which may be the reader of a connection that many
    clients share.
    """
    try:
        if not isinstance(result, Exception):
            step = flow.send(result)
        elif isinstance(result, TrmqError):
            # Several flows may get the same error of a connection. Its traceback would else collect the frames of them all.
            step = flow.throw(result.with_traceback(None))
        else:
            step = flow.throw(result)
    except StopIteration:
        return
    except Exception as error:
        owner(error)
        return
    try:
        step(partial(run, flow, owner))
    except Exception as error:
        # A step that fails will not call `resume`. The flow gets the error instead, or it would wait for ever.
        run(flow, owner, error)


class Background:
    """The owner of the flows that run for one client, and for which no call waits: reports, renewals and answers to brokers.

    It reports a bug in such a flow, and ends nothing else. Most such work is repeated at a later tick, or its lease or request runs out.
    """

    def __init__(self, client_id: str, on_bug: BugHandler) -> None:
        self._client_id = client_id
        self._on_bug = on_bug

    def start(self, flow: Flow[object]) -> None:
        """Run `flow` up to its first wait, and let it go on by itself. A `TrmqError`, as from a broker that is down, is dropped."""
        run(ignoring_errors(flow), self._report)

    def _report(self, error: Exception) -> None:
        self._on_bug(f"background work for client {self._client_id!r:.100}", error)


def ignoring_errors(flow: Flow[object]) -> Flow[None]:
    """Run `flow`, and drop its `TrmqError`. For work that is repeated later, or that only saves time."""
    try:
        yield from flow
    except TrmqError:
        return


def gather(flows: Sequence[Flow[T]]) -> Flow[list[T]]:
    """Run the flows concurrently, starting them in their order, and return their results in that order.

    An error cancels no other flow. The earliest error is raised when all have ended.
    """
    if len(flows) == 1:
        return [(yield from flows[0])]
    results: dict[int, T] = {}
    errors: list[Exception] = []
    waiting: list[Resume] = []  # resumes this flow; empty until all flows are started

    def one(number: int) -> Flow[None]:
        try:
            results[number] = yield from flows[number]
        except Exception as error:
            errors.append(error)
        if waiting and len(results) + len(errors) == len(flows):
            waiting.pop()(None)

    for number in range(len(flows)):
        run(one(number), errors.append)
    # All flows may have ended without a wait. Then nothing would resume this one, so it must not yield.
    if len(results) + len(errors) < len(flows):
        yield waiting.append
    if errors:
        raise errors[0]
    return [results[number] for number in range(len(flows))]


class Tasks:
    """Lets a flow wait for an async function, which runs as a task in `nursery`."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._waiting: dict[Hashable, list[Resume]] = {}

    def wait(self, work: Callable[[], Awaitable[T]], key: Hashable = None) -> Flow[T]:
        """Return the result of `work`, or raise its error.

        A flow that finds a task with the same `key` running joins it, and its own `work` is not called. So a hundred sends to a new broker
        open one connection. The flows resume in the order in which they came.
        """
        key = work if key is None else key
        if key not in self._waiting:
            self._waiting[key] = []
            self._nursery.start_soon(self._run, work, key)
        result: T = yield self._waiting[key].append
        return result

    async def _run(self, work: Callable[[], Awaitable[object]], key: Hashable) -> None:
        try:
            result = await work()
        except Exception as error:
            # `run` raises it in each waiting flow.
            result = error
        # The key is removed first, so a resumed flow that waits with the same key starts a new task.
        async for resume in paced(self._waiting.pop(key)):
            resume(result)
