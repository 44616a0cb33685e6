"""Gives up a damaged place of the log: it keeps the damaged bytes in a file, and writes placeholders over them.

The placeholders contradict the saved checksums, so the place stays damaged until the last step removes those. A crash in between leaves
a place that can be given up again. The scrubber writes new checksums later.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterable
from contextlib import closing, suppress
from functools import partial

import trio

from trmq.common.record import MAGIC_V1, store_time
from trmq.common.store_layout import GIVEN_UP
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Damaged, Place
from trmq.log.base.index_files import UNUSABLE
from trmq.log.base.results import record_front
from trmq.log.commitlog.checked import PIECE_BYTES
from trmq.log.commitlog.checksum_lookup import HEADER_BYTES, WORD
from trmq.log.commitlog.checksums import checksum_path
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.consumequeue.queue_table import QueueIndexSet
from trmq.log.mending.loss import Loss, LostRun
from trmq.log.mending.patch import Obsolete, overwrite
from trmq.runtime.durable_file import sync_name
from trmq.runtime.signals import paced

logger = logging.getLogger("trmq.broker")

_FRONT = re.compile(rb"(?=....%b)" % re.escape(MAGIC_V1.to_bytes(4, "big")[:3]), re.DOTALL)
"""Matches where a record of either version may begin."""


async def loss_at(log: CommitLog, indexes: QueueIndexSet, place: Place, *, skips_unusable: bool = False) -> Loss:
    """Find the messages of a measured place in the queues. Raises one of `UNUSABLE` for a damaged queue, unless `skips_unusable`."""
    loss = Loss(place.start, place.end, closes_segment=place.end % log.segment_size == 0)

    def run_of(topic: str, queue_id: int) -> LostRun | None:
        if (queue := indexes.get(topic, queue_id)) is None:
            return None
        first = queue.find(loss.start)
        units = bytes(queue.units(first, queue.find(loss.end) - first))
        return LostRun(topic, queue_id, first, units) if units else None

    async for key in paced(indexes.keys()):
        with suppress(*UNUSABLE if skips_unusable else ()):
            if (run := await loaded(log.disk, partial(run_of, *key), is_patient=False)) is not None:
                loss.runs.append(run)
    return loss


async def give_up(log: CommitLog, loss: Loss, now_ms: int) -> str:
    """Replace a damaged range by placeholders. Returns the file that keeps its bytes. The caller then removes the place.

    Raises `CorruptRecord` before any change, and `Obsolete`, `DiskFull` and `DiskFailed`.
    """
    shrinks = log.shrinks
    segment = log.segment_at(loss.start)

    def check_current() -> None:
        if segment is None or log.shrinks != shrinks or log.segment_at(loss.start) is not segment:
            raise Obsolete

    check_current()
    store_ms = await loaded(log.disk, partial(_neighbours_ms, log, loss)) or now_ms
    async for _ in paced(loss.records(store_ms)):  # a trial, which raises if the queues do not fit
        pass
    path = await _keep(log, loss)
    at = loss.start
    piece = bytearray()
    async for record in paced(loss.records(store_ms)):
        piece += record
        if len(piece) >= PIECE_BYTES or at + len(piece) == loss.end:
            await log.disk.ready()
            check_current()
            await overwrite(log, at, bytes(piece))
            at += len(piece)
            piece.clear()
    check_current()
    await drop_checksums(log, loss.start, loss.end)
    logger.warning(
        "the log from offset %d to %d is given up: it was damaged, and placeholders now replace its records. "
        "Lost: %s. The file %s keeps the damaged bytes",
        loss.start,
        loss.end,
        loss.summary(),
        path,
    )
    return path


def _neighbours_ms(log: CommitLog, loss: Loss) -> int | None:
    """The store time of a sound record next to the range. With that time, the times of the log still ascend."""
    base = (loss.start - 1) - (loss.start - 1) % log.segment_size
    before = log.checked.last_sound(max(base, loss.start - PIECE_BYTES), loss.start) if loss.start > log.min_phy else None
    phy = loss.end if before is None else before.start
    is_there = phy < log.max_phy and log.checked.begins_sound(phy)
    return store_time(record) if is_there and (record := log.checked.record(phy)) is not None else None


async def _keep(log: CommitLog, loss: Loss) -> str:
    """Copy the damaged bytes to a sparse file, unless an interrupted attempt has done so. Returns its path."""
    disk = log.disk
    path = GIVEN_UP.replace("*", f"{loss.start:020d}-{loss.end - loss.start}")
    if not disk.exists(path):
        await disk.ready()
        with closing(disk.open(f"{path}.new")) as file:
            file.truncate(loss.end - loss.start)
            async for at in paced(range(loss.start, loss.end, PIECE_BYTES)):
                piece = await loaded(disk, partial(log.checked.raw, at, min(PIECE_BYTES, loss.end - at)))
                if piece != bytes(len(piece)):
                    await disk.ready()
                    file.write_at(at - loss.start, piece)
            await file.sync()
        disk.rename(f"{path}.new", path)
        await sync_name(disk, path)
    return path


async def drop_checksums(log: CommitLog, start: int, end: int) -> None:
    """Zero the groups of checksums that cover [start, end), which has placeholders now. Raises `DiskFull` and `DiskFailed`."""
    base = start - start % log.segment_size
    groups = await loaded(log.disk, partial(log.checked.saved.groups_over, start, end))
    if not groups:
        return
    # The groups cover other records too. Damage that only they reveal would pass as sound from now on.
    position, _, checks = groups[-1]
    await _expose_damage(log, groups[0][1], start)
    covered_end = await loaded(log.disk, partial(log.checked.saved.start_after, groups[-1]))
    await _expose_damage(log, end, min(covered_end or base + log.segment_size, log.max_phy), records_max=len(checks))
    low = groups[0][0]
    high = position + HEADER_BYTES + WORD * len(checks)
    await log.disk.ready()
    with closing(log.disk.open(checksum_path(base))) as file:
        file.write_at(low, bytes(high - low))
        log.checked.saved.forget(base)
        await file.sync()


async def _expose_damage(log: CommitLog, at: int, stop: int, records_max: int = 1 << 62) -> None:
    """Break the magic of each damaged record from `at` on, so that it stays damaged without its checksum.

    The search ends at `stop`, or after `records_max` sound records.
    """
    checked = log.checked

    def sound_size(phy: int) -> int:
        with suppress(Damaged):
            return len(checked.run(phy, 1))
        return 0

    def fronts(low: int) -> tuple[Iterable[int], int]:
        """The starts of the damaged records in the next piece, and the end of the damage within that piece."""
        high = min(stop, low + PIECE_BYTES)
        if (sound := checked.first_sound(low, high)) is not None:
            high = sound.start
        data = checked.raw(low, high - low + 64)
        starts = [low + match.start() for match in _FRONT.finditer(data) if low + match.start() < high]
        return [phy for phy in starts if record_front(memoryview(data)[phy - low :], phy)], high

    while at < stop and records_max > 0:
        await trio.lowlevel.checkpoint()
        if await loaded(log.disk, partial(checked.begins_sound, at)):
            at += await loaded(log.disk, partial(sound_size, at))
            records_max -= 1
        else:
            damaged, at = await loaded(log.disk, partial(fronts, at))
            for phy in damaged:
                await overwrite(log, phy + 4, b"\0")
