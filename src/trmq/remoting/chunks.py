"""Groups frames into writes. Small frames are joined, because a write costs more than a copy."""

from __future__ import annotations

from collections.abc import Iterator

from trmq.host import Buffer

CHUNK_BYTES = 256 * 1024
"""Frames are joined into writes of about this size; a larger frame is written by itself, not copied again."""


def pieces(frames: list[Buffer]) -> Iterator[Buffer]:
    """The frames as writes of at most `CHUNK_BYTES`."""
    for chunk in joined(frames):
        if len(chunk) <= CHUNK_BYTES:
            yield chunk
        else:
            view = memoryview(chunk)
            yield from (view[at : at + CHUNK_BYTES] for at in range(0, len(view), CHUNK_BYTES))


def joined(frames: list[Buffer]) -> list[Buffer]:
    """The frames as writes of about `CHUNK_BYTES`. Large frames are not split."""
    chunks: list[Buffer] = []
    gathered: list[Buffer] = []
    size = 0
    for frame in frames:
        if gathered and size + len(frame) > CHUNK_BYTES:
            chunks.append(gathered[0] if len(gathered) == 1 else b"".join(gathered))
            gathered, size = [], 0
        gathered.append(frame)
        size += len(frame)
    if gathered:
        chunks.append(gathered[0] if len(gathered) == 1 else b"".join(gathered))
    return chunks
