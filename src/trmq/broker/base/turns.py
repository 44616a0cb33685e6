"""Runs long encoding and decoding work in steps, so that other tasks can run in between."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeVar, cast

import trio

from trmq.wire.fastjson import Steps

T = TypeVar("T")
PIECE_BYTES = 32 << 10
"""The number of bytes that are encoded between two checkpoints."""


def gathered(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Regroup the bytes into pieces of about `PIECE_BYTES`. Yields at least one piece."""
    parts, size = [], 0
    for piece in pieces:
        parts.append(piece)
        size += len(piece)
        if size >= PIECE_BYTES:
            yield b"".join(parts)
            parts, size = [], 0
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
