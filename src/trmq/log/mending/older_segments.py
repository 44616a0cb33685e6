"""`OlderSegments`: puts copied segments in front of a log that began later than its group's.

They wait in the folder `older` of the log, which no broker reads, and the log stays in use meanwhile. The file `older/complete` says that
all are durable. A start that finds it moves them into the log, and lets recovery build the indexes again. It removes that file last, so a
start after a crash does the rest. Without that file, a start deletes them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import closing, suppress

import trio
from msgspec.structs import replace

from trmq.host import Disk
from trmq.log.commitlog.segment import NAME, segment_name
from trmq.log.commitlog.walk import walk_records
from trmq.log.dropping import drop_indexes
from trmq.log.durability.checkpoint import Checkpoints
from trmq.runtime.durable_file import Replacement, remove_file, sync_name

Fetch = Callable[[int, int], Awaitable[bytes]]
"""Gives whole records of the group's log from a log offset on, about this many bytes. It gives none if it has none now."""


class OlderSegments:
    """The waiting segments of the log in `log_folder`."""

    def __init__(self, disk: Disk, log_folder: str, segment_size: int) -> None:
        self._disk = disk
        self._log_folder = log_folder
        self._size = segment_size
        self._folder = f"{log_folder}/older"
        self._marker = f"{self._folder}/complete"

    @property
    def is_complete(self) -> bool:
        return self._disk.exists(self._marker)

    def missing(self, start: int, end: int) -> list[int]:
        """The bases of the segments in [start, end) that are not copied yet, the newest first."""
        bases = range(end - self._size, start - self._size, -self._size)
        return [base for base in bases if not self._disk.exists(f"{self._folder}/{segment_name(base)}")]

    async def copy(self, base: int, fetch: Fetch) -> bool:
        """Copy one segment durably. Returns False if `fetch` gives no sound records for a part of it. Raises `DiskFull`, `DiskFailed`."""
        at = base
        end = base + self._size
        path = f"{self._folder}/{segment_name(base)}"
        with closing(Replacement(self._disk, path)) as file:
            while at < end:
                records = await fetch(at, end - at)
                if not records or walk_records(records, at, end).end != at + len(records):
                    return False
                await self._disk.ready()
                file.write(records)
                at += len(records)
            await file.finish()
        return True

    async def note_complete(self) -> None:
        """Let the next start use the copied segments. Raises `DiskFull`, `DiskFailed`."""
        self._disk.open(self._marker).close()
        await sync_name(self._disk, self._marker)

    async def adopt(self) -> None:
        """Before recovery: move complete segments into the log, and delete any others. Raises `DiskFailed`."""
        disk = self._disk
        if not disk.is_folder(self._folder):
            return
        present = [int(name) for name in disk.names(self._log_folder) if NAME.match(name)]
        # Retention or a new copy may have moved the log's start since.
        if self.is_complete and present and not self.missing(present[0] - self._size, present[0]):
            await self._void_indexes()
            for name in reversed([name for name in disk.names(self._folder) if NAME.match(name)]):
                disk.rename(f"{self._folder}/{name}", f"{self._log_folder}/{name}")
                for folder in (self._log_folder, self._folder):  # one by one, so that a power cut leaves no gap
                    await disk.sync_directory(folder)
        await remove_file(disk, self._marker)
        for name in disk.names(self._folder):
            await trio.lowlevel.checkpoint()
            disk.remove(f"{self._folder}/{name}")
        with suppress(OSError):  # it holds a folder of another program
            disk.remove(self._folder)

    async def _void_indexes(self) -> None:
        """Make recovery build all indexes from the log's start."""
        with closing(Checkpoints(self._disk)) as checkpoints:
            if checkpoints.marks is not None and not checkpoints.foreign():
                await checkpoints.save(replace(checkpoints.marks, queues=0, index=0), checkpoints.apache)
        await drop_indexes(self._disk)
