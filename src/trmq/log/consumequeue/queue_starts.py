"""`trmq/queue-starts-N`: the offsets at which some queues go on when the log begins at log offset N.

When the segment with a queue's last record is deleted, only the queue files know that queue's next offset. So they must be written first.
On a completely full disk they cannot be, because each queue may need a page. This file needs only a few bytes for each queue, so with it
the segment can be deleted first. Recovery uses the file until the checkpoint has passed N.

    zlib([["orders", 0, 1200], ...])    topic, queue id, queue offset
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
    """Read the file for a log that begins at `min_phy`. The result is empty if there is no such file. Raises `StoreMismatch`."""
    if not disk.exists(path := starts_path(min_phy)):
        return {}
    content = disk.head(path, disk.size_of(path))
    try:
        rows = msgspec.json.decode(zlib.decompress(content), type=list[tuple[str, int, int]])
    except (zlib.error, msgspec.DecodeError) as error:
        raise StoreMismatch(f"{path} in the data directory cannot be read ({error}): {NEW_COPY}") from None
    return {(topic, queue_id): offset for topic, queue_id, offset in rows}


def encode_starts(starts: Starts) -> bytes:
    return zlib.compress(msgspec.json.encode([(*key, offset) for key, offset in starts.items()]), 1)


def remove_other_starts(disk: Disk, min_phy: int) -> None:
    """Remove the files for all other starts of the log than `min_phy`."""
    for name in disk.names(FOLDER):
        if name.startswith(PREFIX) and name != f"{PREFIX}{min_phy}":
            disk.remove(f"{FOLDER}/{name}")
