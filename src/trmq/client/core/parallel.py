"""Asks several brokers or name servers in parallel, so that a silent one does not delay the others.

    answers, failures = await ask_each(by_master, lambda address: lock(address, by_master[address]), patience=3.0)

Each `ask` runs in its own task. Put work into `ask` if it must not wait for the slowest server. Put all requests for one broker into one
`ask`: the first `ConnectionLost` or `RequestTimeout` then ends them all, so a silent broker costs only one wait.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TypeVar

import trio

from trmq.errors import ConnectionLost, RequestTimeout, TrmqError

K = TypeVar("K")
V = TypeVar("V")

TOGETHER = 32
"""The most requests that `ask_together` has in flight by default."""
NO_ANSWER = (ConnectionLost, RequestTimeout)
"""The errors of a server that did not answer. Any other `TrmqError` counts as an answer."""


def log_level(error: TrmqError) -> int:
    """The level for a failed request that is repeated later. `BrokerHealth` and `NameServers` report a lost server, and only once."""
    return logging.DEBUG if isinstance(error, NO_ANSWER) else logging.INFO


async def ask_each(
    keys: Iterable[K], ask: Callable[[K], Awaitable[V]], *, patience: float | None = None
) -> tuple[dict[K, V], dict[K, TrmqError]]:
    """Run `ask(key)` for all keys in parallel. Returns the results and the `TrmqError`s, each in the order of `keys`.

    A call that takes more than `patience` seconds fails with `RequestTimeout`. An error that is no `TrmqError` ends all calls.
    """
    wanted = list(dict.fromkeys(keys))
    answers: dict[K, V] = {}
    failures: dict[K, TrmqError] = {}

    async def one(key: K) -> None:
        try:
            answers[key] = await (ask(key) if patience is None else within(patience, key))
        except TrmqError as error:
            failures[key] = error

    async def within(seconds: float, key: K) -> V:
        with trio.move_on_after(seconds):
            return await ask(key)
        raise RequestTimeout(f"no answer from {key} within {seconds:g} s")

    if len(wanted) == 1:
        await one(wanted[0])
    else:
        async with trio.open_nursery() as nursery:
            for key in wanted:
                nursery.start_soon(one, key)
    return {key: answers[key] for key in wanted if key in answers}, {key: failures[key] for key in wanted if key in failures}


async def ask_together(items: Iterable[K], ask: Callable[[K], Awaitable[V]], *, at_once: int = TOGETHER) -> list[V]:
    """Run `ask(item)` for all items, `at_once` at a time, and return the results in their order. Use it to ask one broker about many
    queues. It stops at the first `TrmqError` and raises it, so a silent broker costs only one wait."""
    wanted = list(items)
    errors = list[TrmqError]()
    left = enumerate(wanted)
    results: dict[int, V] = {}

    async def work() -> None:
        for number, item in left:
            try:
                results[number] = await ask(item)
            except TrmqError as error:
                errors.append(error)
                nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for _ in wanted[:at_once]:
            nursery.start_soon(work)
    if errors:
        raise errors[0]
    return [results[number] for number in range(len(wanted))]


async def ask_first(keys: Sequence[K], ask: Callable[[K], Awaitable[V]], *, head_start: float) -> tuple[K, V]:
    """Returns the key that answers first, and its answer. Use it when every server can give the same answer.

    The next key is asked when the previous one fails or takes more than `head_start` seconds. An answer cancels the other calls. A refusal
    counts as an answer, and is raised. If no server answers, the last failure is raised.
    """
    answers: list[tuple[K, V]] = []
    refusals: list[TrmqError] = []
    problem: TrmqError | None = None

    async def one(key: K, failed: trio.Event) -> None:
        nonlocal problem
        try:
            answers.append((key, await ask(key)))
        except NO_ANSWER as error:
            problem = error
            failed.set()
            return
        except TrmqError as error:
            refusals.append(error)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for key in keys:
            failed = trio.Event()
            nursery.start_soon(one, key, failed)
            with trio.move_on_after(head_start):
                await failed.wait()
    if answers:
        return answers[0]
    if refusals:
        raise refusals[0]
    assert problem is not None, "keys must not be empty"
    raise problem
