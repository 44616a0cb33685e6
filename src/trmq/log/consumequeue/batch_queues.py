"""Reads Apache's `batchconsumequeue/`, which trmq does not write: it builds the queues of batch topics from the log.

Only the names of the queues and their ends are needed. The end keeps the numbering of a queue whose messages have all expired.
Source: ref:store#2.2.
"""

from __future__ import annotations

import struct
from contextlib import closing

from trmq.host import Disk
from trmq.log.base.index_files import first_true
from trmq.log.consumequeue.queue_ends import queue_files

BATCH_FOLDER = "batchconsumequeue"
_UNIT = struct.Struct(">28xqh8x")
"""The queue offset of a record's first message, and the number of its messages."""


def batch_queue_ends(disk: Disk) -> dict[tuple[str, int], int]:
    """(topic, queue id) → the next queue offset."""
    ends = {}
    for folder, names in queue_files(disk, BATCH_FOLDER):
        _, topic, queue_id = folder.split("/")
        ends[topic, int(queue_id)] = max((_end(disk, f"{folder}/{name}") for name in names[-2:]), default=0)  # the last may be empty
    return ends


def _end(disk: Disk, path: str) -> int:
    """The queue offset after the last message in one queue file, or 0 if the file has no unit. Unused units have a count of 0."""
    with closing(disk.open_read(path)) as file:

        def unit(number: int) -> tuple[int, int]:
            return _UNIT.unpack(file.read_at(number * _UNIT.size, _UNIT.size))

        count = first_true(0, file.size // _UNIT.size, lambda number: unit(number)[1] <= 0)
        return sum(unit(count - 1)) if count else 0
