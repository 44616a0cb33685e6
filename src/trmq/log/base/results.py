"""The results of a pull and of an append, and the check of a record's start before it is handed out."""

from __future__ import annotations

import enum
import struct

import msgspec

from trmq.common.record import FIXED_SIZE, MAGIC_V1, MAGIC_V2

_FRONT = struct.Struct(">II20xq")
"""The start of a record: its size, its magic number and its own log offset."""
FRONT_SIZE = _FRONT.size


class PullStatus(enum.StrEnum):
    """Java's `GetMessageStatus`: the remark of the answer."""

    FOUND = "FOUND"
    NO_MATCHED_MESSAGE = "NO_MATCHED_MESSAGE"
    MESSAGE_WAS_REMOVING = "MESSAGE_WAS_REMOVING"
    OFFSET_FOUND_NULL = "OFFSET_FOUND_NULL"
    OFFSET_OVERFLOW_BADLY = "OFFSET_OVERFLOW_BADLY"
    OFFSET_OVERFLOW_ONE = "OFFSET_OVERFLOW_ONE"
    OFFSET_TOO_SMALL = "OFFSET_TOO_SMALL"
    NO_MATCHED_LOGIC_QUEUE = "NO_MATCHED_LOGIC_QUEUE"
    NO_MESSAGE_IN_QUEUE = "NO_MESSAGE_IN_QUEUE"


class Pull(msgspec.Struct, frozen=True, gc=False):
    """The result of reading a queue. The offsets are queue offsets.

    `slices` has whole records, and those that are neighbours in the log share one slice. `size` is their bytes, and `count` their number.
    `last_phy` is the log offset of the last scanned record, or -1 if none was scanned.
    """

    status: PullStatus
    next_offset: int
    min_offset: int
    max_offset: int
    slices: list[memoryview]
    size: int
    count: int
    last_phy: int
    effort: float = 0.0
    """The work that a filter has spent on records, as a share of the limit for one pull (`FILTER_COST_MAX`)."""


class Put(msgspec.Struct, frozen=True, gc=False):
    """Where an appended record will be once `commit` has returned. `size` in bytes."""

    phy_offset: int
    queue_offset: int
    size: int


def record_front(view: memoryview, phy: int) -> int | None:
    """The size of the record that starts at the beginning of `view` (at physical offset `phy`), None if none does."""
    if len(view) < FRONT_SIZE:
        return None
    size, magic, at = _FRONT.unpack_from(view)
    if magic not in (MAGIC_V1, MAGIC_V2) or size < FIXED_SIZE or at != phy:
        return None
    return int(size)
