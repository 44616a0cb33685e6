"""Compresses the bodies that are sent, and unpacks those that are received.

Source: `DefaultMQProducerImpl#tryToCompressMessage`, `MessageDecoder`.
"""

from __future__ import annotations

import zlib
from typing import Any

from trmq.common.installation import needs_extra
from trmq.errors import MessageIllegal
from trmq.message import COMPRESSED, COMPRESSION_LZ4, COMPRESSION_MASK, COMPRESSION_ZLIB, COMPRESSION_ZSTD

UNPACKED_BYTES_MAX = 64 << 20
"""Without this limit, one stored body could unpack to gigabytes in every consumer."""
ZSTD_FRAMES_MAX = 64
"""Clients write one frame. Each further frame costs a copy of the remaining bytes."""
COMPRESS_OVER = 4096
COMPRESS_LEVEL = 5


def compress(body: bytes, over: int | None) -> tuple[bytes, int]:
    """Returns the body to send and its sysFlag bits. A body above `over` bytes (None: never) gets zlib level 5, as in Java.

    A body that does not shrink is sent uncompressed. Otherwise a body of the maximum size would be refused.
    """
    if over is None or len(body) <= over:
        return body, 0
    packed = zlib.compress(body, COMPRESS_LEVEL)
    return (packed, COMPRESSED | COMPRESSION_ZLIB) if len(packed) < len(body) else (body, 0)


def decompress(body: bytes, sys_flag: int) -> bytes:
    """The body as the sender wrote it. Raises `MessageIllegal` when it is damaged, too long, or needs an extra that isn't installed."""
    if not sys_flag & COMPRESSED:
        return body
    kind = sys_flag & COMPRESSION_MASK
    try:
        if kind == COMPRESSION_LZ4:
            import lz4.frame  # type: ignore[import-untyped, import-not-found, unused-ignore]  # an extra without type information

            room = min(256 * len(body), UNPACKED_BYTES_MAX)  # lz4 allocates all of it first; its ratio is below 256
            return _unpack(lz4.frame.LZ4FrameDecompressor(), body, room)
        if kind == COMPRESSION_ZSTD:
            return _unzstd(body)
        return _unpack(zlib.decompressobj(), body, UNPACKED_BYTES_MAX)
    except ImportError as error:
        name = "lz4" if kind == COMPRESSION_LZ4 else "zstd"
        raise MessageIllegal(f"the body is compressed with {name}, and reading it {needs_extra(name)}") from error
    except Exception as error:
        raise MessageIllegal(f"the compressed body cannot be read: {error}") from error


def _unzstd(body: bytes) -> bytes:
    """Unpack all zstd frames of a body. `UNPACKED_BYTES_MAX` applies to their sum."""
    try:
        from compression import zstd  # type: ignore[import-not-found, unused-ignore]  # in the standard library from 3.14 on
    except ImportError:
        from backports import zstd  # type: ignore[import-not-found, no-redef, unused-ignore]  # an extra before
    parts: list[bytes] = []
    for _ in range(ZSTD_FRAMES_MAX):
        frame = zstd.ZstdDecompressor()
        parts.append(_unpack(frame, body, UNPACKED_BYTES_MAX - sum(map(len, parts))))
        body = frame.unused_data
        if not body:
            return b"".join(parts)
    raise ValueError(f"it has more than {ZSTD_FRAMES_MAX} frames")


def _unpack(decompressor: Any, body: bytes, room: int) -> bytes:
    """Unpack one compressed stream. Raises `ValueError` if it has more than `room` bytes, or is cut off."""
    plain = bytes(decompressor.decompress(body, room + 1))
    if len(plain) > room:
        raise ValueError(f"it unpacks to more than {UNPACKED_BYTES_MAX} bytes")
    if not decompressor.eof:
        raise ValueError("its end is missing")
    return plain
