"""`trmq/queue-starts-N`: the offsets at which some queues go on when the log begins at log offset N.

Without its oldest segment, only the queue files know a queue's next offset. On a completely full disk they cannot be written: each queue
may need a page. This file needs a few bytes for each, so the segment can go first. Recovery uses it until the checkpoint has passed N.

    zlib([["orders", 0, 1200], ...])
"""

from __future__ import annotations

import zlib

import msgspec

from trmq.common.remedies import NEW_COPY
from trmq.errors import StoreMismatch
from trmq.host import Disk

FOLDER = "trmq"
PREFIX = "queue-starts-"
Starts = dict[tuple[str, int], int]


def starts_path(min_phy: int) -> str:
    return f"{FOLDER}/{PREFIX}{min_phy}"


def read_starts(disk: Disk, min_phy: int) -> Starts:
    """Empty if there is no such file. Raises `StoreMismatch`."""
    if not disk.exists(path := starts_path(min_phy)):
        return {}
    content = disk.head(path, disk.size_of(path))
    try:
        rows = msgspec.json.decode(zlib.decompress(content), type=list[tuple[str, int, int]])
    except (zlib.error, msgspec.DecodeError) as error:
        raise StoreMismatch(f"{path} in the store cannot be read ({error}): {NEW_COPY}") from None
    return {(topic, queue_id): offset for topic, queue_id, offset in rows}


def encode_starts(starts: Starts) -> bytes:
    return zlib.compress(msgspec.json.encode([(*key, offset) for key, offset in starts.items()]), 1)


def remove_other_starts(disk: Disk, min_phy: int) -> None:
    for name in disk.names(FOLDER):
        if name.startswith(PREFIX) and name != f"{PREFIX}{min_phy}":
            disk.remove(f"{FOLDER}/{name}")
