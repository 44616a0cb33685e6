"""Gives the log's lost and truncated files their size again, so that a repair can fill them. A file that has vanished is not retention.

The marks say where the log ends. Its start is known from the checksum files, because retention removes those before their segments.
"""

from __future__ import annotations

import logging
from contextlib import closing

from msgspec.structs import replace

from trmq.common.store_layout import COMMIT_LOG
from trmq.host import Disk
from trmq.log.base.config import StoreConfig
from trmq.log.commitlog.checksums import FOLDER as CHECKSUM_FOLDER
from trmq.log.commitlog.checksums import checksum_path
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.segment import NAME, segment_name
from trmq.log.durability.checkpoint import Checkpoints
from trmq.log.mending.note import NotedPlace, read_note, save_note
from trmq.log.truncate import next_piece
from trmq.runtime.durable_file import Replacement

logger = logging.getLogger("trmq.broker")

DELETED_BY_HAND = "%s was not deleted by retention, and no other broker of the group has it: its messages are gone"


def _bases(disk: Disk, folder: str) -> set[int]:
    return {int(name) for name in disk.names(folder) if NAME.match(name)}


def _vanished_before(disk: Disk, first: int, segment_size: int) -> list[int]:
    """The bases of the segments that are missing just before the one at `first`, although their checksums are there."""
    with_checksums = _bases(disk, CHECKSUM_FOLDER)
    found: list[int] = []
    while (first := first - segment_size) in with_checksums:
        found.insert(0, first)
    return found


def lost_parts(disk: Disk, config: StoreConfig) -> list[NotedPlace]:
    """The places at which files of the log have lost bytes that were proven durable."""
    checkpoints = Checkpoints(disk)
    marks = checkpoints.marks
    size = config.segment_size
    if marks is None or checkpoints.foreign() or marks.segment_size != size:
        return []
    present = _bases(disk, config.commit_log_path)
    # The log's disk may not be mounted. Recovery refuses that, and the log must not be copied onto another disk.
    if not present and (config.commit_log_path != COMMIT_LOG or not disk.is_folder(COMMIT_LOG)):
        return []
    first = min(present, default=marks.flushed - marks.flushed % size)
    # The log was copied here from another store, or has segments of another size. Recovery refuses both.
    if first > marks.flushed or first % size:
        return []
    found = []
    for base in (*_vanished_before(disk, first, size), *range(first, marks.flushed, size)):
        if base not in present:
            found.append(NotedPlace(base, has_vanished=True))
        elif (left := disk.size_of(f"{config.commit_log_path}/{segment_name(base)}")) < size:
            found.append(NotedPlace(base + left))
    return found


async def restore_lost_files(disk: Disk, config: StoreConfig) -> bool:
    """Note the `lost_parts` for the repair, and then fill their files with zeros. Returns whether there were any."""
    lost = lost_parts(disk, config)
    if lost:
        note = read_note(disk)
        await save_note(disk, replace(note, places=(*lost, *note.places)))
    for place in lost:
        base = place.start - place.start % config.segment_size
        await restore_file(disk, f"{config.commit_log_path}/{segment_name(base)}", config.segment_size)
    return bool(lost)


async def restore_file(disk: Disk, path: str, size: int) -> None:
    """Create or extend a segment's file durably. Raises `DiskFull`."""
    with closing(disk.open(path, size)) as file:
        file.truncate(size)
        await disk.sync_all([file], [path.rpartition("/")[0]])


async def rescue_open_files(log: CommitLog) -> None:
    """Write the newest segments again if their files were removed while they are open. Call it after the log's last write.

    No other member may have their last records. Raises `DiskFull`.
    """
    for segment in log.segments:
        if segment.is_open and segment.end > log.open.durable and not log.disk.exists(segment.path):
            end = min(segment.end, log.max_phy)
            with closing(Replacement(log.disk, segment.path)) as fresh:
                at = segment.base
                while at < end:
                    fresh.write(piece := await next_piece(log.disk, log, at, end))
                    at += len(piece) or segment.size
                await fresh.finish()
            await restore_file(log.disk, segment.path, segment.size)


def accept_lost_start(disk: Disk, config: StoreConfig) -> None:
    """Warn once of the oldest segments that a lone broker's operator has deleted."""
    if present := _bases(disk, config.commit_log_path):
        checkpoints = Checkpoints(disk)
        # Apache's retention leaves the checksums, and a power cut may take a file that was never flushed.
        flushed = 0 if checkpoints.marks is None or checkpoints.foreign() else checkpoints.marks.flushed
        for base in _vanished_before(disk, min(present), config.segment_size):
            if base < flushed:
                logger.warning(DELETED_BY_HAND, f"{config.commit_log_path}/{segment_name(base)}")
            disk.remove(checksum_path(base))
