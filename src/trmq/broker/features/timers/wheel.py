"""Apache's timer files. trmq reads one of them when it takes a store over, and writes them at a clean stop.

Without them, Apache's broker would deliver every timer of the log again (ref:features#M1).

    config/timercheck   Apache's progress: `Checkpoint`. A copy at byte 64 shows later whether Apache has written since.
                        At byte 128 trmq keeps the last checkpoint that Apache wrote.
    timerlog/           one unit for each pending timer. The units of a slot are a linked list.
    timerwheel          removed: Apache builds it again from the timer log

Source: `TimerMessageStore#recover`, `#doEnqueue`; ref:features#2.2.
"""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator, Iterable
from contextlib import closing
from typing import NamedTuple, TypeAlias

from trmq.common.record import MAGIC_BLANK
from trmq.host import Disk
from trmq.runtime.durable_file import replace_file

CHECK_PATH = "config/timercheck"
LOG_FOLDER = "timerlog"
WHEEL_NAME = "timerwheel"
CHECK_FILE_SIZE = 4096
COPY_AT = 64
KEPT_AT = 128
CHECK = struct.Struct(">7q")
"""lastReadTimeMs, lastTimerLogFlushPos, lastTimerQueueOffset, masterTimerQueueOffset, and the three numbers of a DataVersion."""
UNIT = struct.Struct(">iqiqiqiiq")
"""Size, previous unit of the slot, magic, write time, delay, log offset, record size, hash of the topic, 0."""
BLANK = struct.Struct(">iqI")
"""The mark that fills the rest of a file: its size, 0, and `MAGIC_BLANK`."""
# The bits of a unit's magic.
DEFAULT = 1
ROLL = 2
DELETE = 4
ROLL_WINDOW_SLOTS = 172_800
"""A timer that is this many slots or more ahead gets a unit with `ROLL`, in an earlier slot."""
UNIT_ROOM = UNIT.size + BLANK.size
WheelEntry: TypeAlias = tuple[int, int, int]
"""Slot, log offset and size of a record."""


class Checkpoint(NamedTuple):
    """Apache's progress: below `queue_offset`, the timers of all slots before `read_ms` are done."""

    read_ms: int
    queue_offset: int

    def encode(self) -> bytes:
        """The checkpoint in the form of `CHECK`.

        The flush position is 0, so that Apache reads its whole timer log.
        """
        return CHECK.pack(self.read_ms, 0, self.queue_offset, self.queue_offset, 0, self.read_ms, 0)

    @classmethod
    def decode(cls, data: bytes) -> Checkpoint | None:
        if len(data) < CHECK.size:
            return None
        read_ms, _, _, queue_offset, *_ = CHECK.unpack_from(data)
        return cls(read_ms, queue_offset) if read_ms > 0 and queue_offset >= 0 else None


def read_apache_progress(disk: Disk) -> Checkpoint | None:
    """The last checkpoint of Apache's broker. trmq's own is not used: a truncation may have removed the deliveries that it counts."""
    data = disk.head(CHECK_PATH, KEPT_AT + CHECK.size)
    is_own = data[: CHECK.size] == data[COPY_AT : COPY_AT + CHECK.size]
    return Checkpoint.decode(data[KEPT_AT:] if is_own else data)


async def save_apache_progress(disk: Disk, checkpoint: Checkpoint) -> None:
    """Save the checkpoint that a slave has got from its Apache master. Raises `DiskFull`, `DiskFailed`."""
    await replace_file(disk, CHECK_PATH, checkpoint.encode().ljust(CHECK_FILE_SIZE, b"\0"))


class TimerLog:
    """Encodes the units of a new timer log. Apache reads it from the slot `read_ms` on."""

    def __init__(self, file_size: int, precision_ms: int, now_ms: int, earliest_ms: int) -> None:
        self.file_size = file_size
        self._window_ms = ROLL_WINDOW_SLOTS * precision_ms
        self._now_ms = now_ms // precision_ms * precision_ms
        self.read_ms = max(min(earliest_ms, self._now_ms), self._now_ms - self._window_ms)
        self._past_ms = self.read_ms - precision_ms
        self._last: dict[int, int] = {}
        """The position of each slot's last unit in the timer log."""
        self._end = 0

    def units(self, entries: Iterable[WheelEntry], magic: int = DEFAULT) -> bytes:
        """Encode the next units of the timer log.

        A timer before `read_ms` goes into the slot `read_ms`. A timer beyond the roll window gets a `ROLL` unit in the middle of that
        window.
        """
        roll_from = self._now_ms + self._window_ms
        roll_ms = self._now_ms + self._window_ms // 2
        read_ms = self.read_ms
        return self._encode(
            (roll_ms, magic | ROLL, phy, size) if slot_ms >= roll_from else (slot_ms if slot_ms > read_ms else read_ms, magic, phy, size)
            for slot_ms, phy, size in entries
        )

    def last_unit(self, phy: int, size: int) -> bytes:
        """Encode the unit that ends the timer log. It names the queue's last record, in a past slot.

        Apache reads the timer queue on from the record of the last unit.
        """
        return self._encode([(self._past_ms, DEFAULT, phy, size)])

    def _encode(self, units: Iterable[tuple[int, int, int, int]]) -> bytes:
        """Encode units from (slot, magic, log offset, size), and link each to the previous one of its slot."""
        parts = []
        last = self._last
        end = self._end
        now_ms = self._now_ms
        unit_size = UNIT.size
        file_end = end - end % self.file_size + self.file_size
        for slot_ms, magic, phy, size in units:
            if (rest := file_end - end) < UNIT_ROOM:
                parts.append(BLANK.pack(rest, 0, MAGIC_BLANK).ljust(rest, b"\0"))
                end = file_end
                file_end = file_end + self.file_size
            parts.append(UNIT.pack(unit_size, last.get(slot_ms, -1), magic, now_ms, slot_ms - now_ms, phy, size, 0, 0))
            last[slot_ms] = end
            end += unit_size
        self._end = end
        return b"".join(parts)


async def write_files(disk: Disk, log: TimerLog, pieces: AsyncIterator[bytes], queue_offset: int) -> None:
    """Replace Apache's files. Until the last step, the checkpoint has Apache read the whole queue. So a crash loses no timer."""
    kept = read_apache_progress(disk)
    await _write_check(disk, Checkpoint(log.read_ms, 0), kept)
    for name in disk.names(""):
        if name.partition(".")[0] == WHEEL_NAME:
            disk.remove(name)
    for name in disk.names(LOG_FOLDER):
        disk.remove(f"{LOG_FOLDER}/{name}")
    await _write_log(disk, log.file_size, pieces)
    await _write_check(disk, Checkpoint(log.read_ms, queue_offset), kept)


async def _write_log(disk: Disk, file_size: int, pieces: AsyncIterator[bytes]) -> None:
    """Write the pieces into files of `file_size` bytes, and sync them."""
    end = 0
    async for piece in pieces:
        while piece:
            part = piece[: file_size - end % file_size]
            piece = piece[file_size - end % file_size :]
            with closing(disk.open(f"{LOG_FOLDER}/{end - end % file_size:020d}", file_size)) as file:
                file.write_at(end % file_size, part)
            end += len(part)
    for name in disk.names(LOG_FOLDER):
        with closing(disk.open(f"{LOG_FOLDER}/{name}")) as file:
            await file.sync()
    await disk.sync_all((), (LOG_FOLDER, "") if end else ("",))


async def _write_check(disk: Disk, own: Checkpoint, kept: Checkpoint | None) -> None:
    """Replace the checkpoint file: `own` twice, and then Apache's last checkpoint `kept`."""
    data = own.encode().ljust(COPY_AT, b"\0") * 2 + (b"" if kept is None else kept.encode())
    await replace_file(disk, CHECK_PATH, data.ljust(CHECK_FILE_SIZE, b"\0"))
