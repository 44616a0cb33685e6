"""Saves the tail of a diverged log to a file, before `StoreService.truncate` removes it.

The tail may hold acknowledged messages. Its raw bytes go into `trmq/tail-<from>-<to>.log`, record after record as in the log. A later tail
may have the same offsets and other messages. It gets the name `trmq/tail-<from>-<to>-2.log`.

Source: ref:design#D7; Apache truncates (`AutoSwitchHAService#truncateInvalidMsg`) and keeps nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import closing
from functools import partial
from itertools import count

from trmq.errors import DiskFull, OffsetOutOfRange
from trmq.host import Disk
from trmq.log.base.cold_reads import loaded
from trmq.log.commitlog.commit_log import CommitLog
from trmq.runtime.durable_file import Replacement

COPY_BYTES = 4 << 20
UNFINISHED = "trmq/tail.new"


def tail_path(start: int, end: int, number: int = 1, label: str = "") -> str:
    """Return the name of a tail file. `number` distinguishes tails with the same offsets. Those of a forced switch have a `label`."""
    return f"trmq/tail-{start}-{end}{label}{'' if number == 1 else f'-{number}'}.log"


async def remove_tail(
    log: CommitLog, at: int, saved: Callable[[str], None], truncate: Callable[[int], Awaitable[None]], label: str = ""
) -> None:
    """Run the driver's `truncate` if the log reaches beyond `at`. Save the tail first and give its path to `saved`."""
    if at < log.max_phy:
        saved(await save_tail(log.disk, log, at, label))
        await truncate(at)


async def save_tail(disk: Disk, log: CommitLog, at: int, label: str = "") -> str:
    """Copy the log from `at` on into a durable file and return its path. Raises `DiskFull`, `DiskFailed`, `OffsetOutOfRange`."""
    end = log.max_phy
    for number in count(1):
        path = tail_path(at, end, number, label)
        if not disk.exists(path):
            await _copy(disk, path, log, at, end)
            break
        if await _holds(disk, path, log, at, end):  # an earlier attempt wrote it
            await disk.sync_directory("trmq")
            break
    return path


async def _copy(disk: Disk, path: str, log: CommitLog, at: int, end: int) -> None:
    """Copy the log from `at` to `end` into a temporary file, and give it the name `path` when it is complete and durable."""
    position = at
    with closing(Replacement(disk, path, temporary=UNFINISHED)) as file:
        try:
            while position < end:
                piece = await next_piece(disk, log, position, end)
                file.write(piece)
                position += len(piece)
            await file.finish()
        except DiskFull:
            disk.remove(UNFINISHED)  # a partial copy is useless and takes the last space
            raise


async def _holds(disk: Disk, path: str, log: CommitLog, at: int, end: int) -> bool:
    """Whether the file equals the log from `at` to `end`."""
    with closing(disk.open_read(path)) as file:
        position = at
        while position < end:
            piece = await next_piece(disk, log, position, end)
            if bytes(file.read_at(position - at, len(piece))) != piece:
                return False
            position += len(piece)
        return file.size == end - at


async def next_piece(disk: Disk, log: CommitLog, position: int, end: int) -> bytes:
    """Let other tasks run, and then return the next bytes of the log: at most `COPY_BYTES`, from one segment, and not beyond `end`."""
    await disk.sync_all((), ())  # an empty sync lets other tasks run
    await disk.ready()
    return await loaded(disk, partial(_piece, log, position, end), is_patient=False)


def _piece(log: CommitLog, position: int, end: int) -> bytes:
    segment = log.segment_at(position)
    if segment is None:
        raise OffsetOutOfRange(f"retention has removed the log at {position} before that part could be read")
    return bytes(segment.file.read_at(position - segment.base, min(end, segment.end, position + COPY_BYTES) - position))
