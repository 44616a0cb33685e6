"""The records of `CARRIED_TOPIC`. They are stored in the log, so the order of the fields must not change.

queue 0   a chunk: its body is records of one queue, one after the other
queue 1   a directory: its body is a list of `Entry`, as MessagePack. It follows the chunks that it names.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence

import msgspec

from trmq.errors import CorruptRecord

CHUNKS = 0
DIRECTORIES = 1

KEY_SLOTS = 4
"""A row has the hashes of this many keys."""
HASH_SIZE = 4
KEYS_SIZE = KEY_SLOTS * HASH_SIZE
ANY_KEY = b"\xff" * HASH_SIZE
"""Stands in the last slot of a message with more keys than slots. Each search reads that message."""


class Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One carried message. `phy`, `size` and `code` are its unit in the consume queue. The messages of an inner batch share them."""

    offset: int
    phy: int
    size: int
    code: int
    store_ms: int
    at: int
    """Where its record begins in the chunk's body."""
    keys: bytes
    """See `key_slots`."""


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """Of the queue offsets [`first`, `end`), exactly those of `rows` are carried from now on. Without rows, it only drops messages."""

    topic: str
    queue_id: int
    first: int
    end: int
    queue_end: int
    """The queue's max offset. A new slave may have no record of the queue, and continues its numbering there."""
    chunk_phy: int = 0
    chunk_size: int = 0
    rows: Sequence[Row] = ()


def encode_directory(entries: Sequence[Entry]) -> bytes:
    return msgspec.msgpack.encode(entries)


def decode_directory(body: bytes) -> list[Entry]:
    """Raises `CorruptRecord`."""
    try:
        return msgspec.msgpack.decode(body, type=list[Entry])
    except msgspec.DecodeError as error:
        raise CorruptRecord(f"a directory of carried messages cannot be decoded: {error}") from None


def key_hash(key: str) -> bytes:
    return zlib.crc32(key.encode()).to_bytes(HASH_SIZE, "big")


def key_slots(keys: Sequence[str]) -> bytes:
    """The `KEYS_SIZE` bytes by which a search finds a message with these keys."""
    hashes = [key_hash(key) for key in keys[:KEY_SLOTS]]
    if len(keys) > KEY_SLOTS:
        hashes[-1] = ANY_KEY
    return b"".join(hashes).ljust(KEYS_SIZE, b"\0")
