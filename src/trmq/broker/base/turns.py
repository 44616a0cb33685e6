"""Runs long encoding and decoding work in steps, so that other tasks can run in between."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any, TypeAlias, TypeVar, cast

import trio

from trmq.host import WouldBlock
from trmq.wire.fastjson import Steps

T = TypeVar("T")
Work: TypeAlias = Generator[Any, None, T]
"""A part of a handler in `HandlerSteps`."""
PIECE_BYTES = 32 << 10
"""The number of bytes that are encoded between two checkpoints."""


def clock_ms() -> int:
    """Monotonic clock, ms: for the expiry of locks."""
    return int(trio.current_time() * 1000)


def gathered(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Regroup the bytes into pieces of about `PIECE_BYTES`. Yields at least one piece."""
    parts = []
    size = 0
    for piece in pieces:
        parts.append(piece)
        size += len(piece)
        if size >= PIECE_BYTES:
            yield b"".join(parts)
            parts = []
            size = 0
    yield b"".join(parts)


def joined_in_steps(pieces: Iterable[bytes]) -> Steps[bytes]:
    """Join the pieces. A short text takes one step."""
    made: list[bytes] = []
    for piece in gathered(pieces):
        if made:
            yield
        made.append(piece)
    return b"".join(made)


async def finished(steps: Steps[T]) -> T:
    """Run all steps, with a checkpoint after each, and return the result."""
    while True:
        try:
            next(steps)
        except StopIteration as done:
            return cast(T, done.value)
        await trio.lowlevel.checkpoint()


def patiently(call: Callable[[], T]) -> Work[T]:
    """For a handler in steps: repeat only this call after `WouldBlock`, and not the whole request."""
    while True:
        try:
            return call()
        except WouldBlock as blocked:
            wait = blocked.over
        yield wait
