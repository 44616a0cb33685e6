"""Gives a killed manual master the damaged records back that it had not flushed yet.

Recovery would end the log at such damage, as at a torn write. The slaves would then be ahead of their master, and could not follow it. But
a kill tears no record that a slave has, and the checksums show which records the log had. An elected master needs none of this: it counts
as one that may lack records, so another broker wins.
"""

from __future__ import annotations

from contextlib import closing, suppress
from functools import partial

import trio

from trmq.broker.state.process import BrokerProcess
from trmq.common.damage_report import Finding
from trmq.errors import DiskFull
from trmq.log.base.cold_reads import loaded
from trmq.log.base.config import StoreConfig
from trmq.log.commitlog.checked import PIECE_BYTES
from trmq.log.commitlog.checksums import checksum_path
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.segment import Segment
from trmq.log.durability.checkpoint import Checkpoints
from trmq.log.mending.lost_files import restore_file
from trmq.log.mending.note import read_note
from trmq.log.mending.patch import overwrite
from trmq.replica.standing.identity import load_identity

from .at_start import has_members, member_client
from .members import Members

ASK_S = 3.0
"""The start waits no longer for a copy. A kill between a checksum and its record looks the same, and no slave has that record."""
KEY = "unflushed tail"


async def mend_unflushed_tail(broker: BrokerProcess, config: StoreConfig) -> None:
    """Copy the damaged records above the durable mark from a running slave. Call it with the store's lock, before recovery."""
    host = broker.host
    if broker.config.elects or broker.is_slave or not has_members(broker):
        return
    checkpoints = Checkpoints(host.disk)
    marks = checkpoints.marks
    if marks is None or marks.clean or checkpoints.foreign() or marks.segment_size != config.segment_size:
        return
    if not host.boot_id or load_identity(host).boot_id != host.boot_id or not host.disk.is_folder(config.commit_log_path):
        return
    segments = []
    base = marks.flushed - marks.flushed % config.segment_size
    while host.disk.exists(checksum_path(base)):
        segments.append(Segment(host.disk, config.commit_log_path, base, config.segment_size))
        base += config.segment_size
    with closing(CommitLog(host.disk, config.commit_log_path, config.segment_size, segments)) as log, suppress(DiskFull):
        log.max_phy = base
        at = marks.flushed
        while segments and at < log.max_phy:
            await trio.lowlevel.checkpoint()
            sound = await loaded(host.disk, partial(_sound_bytes, log, at))
            size = sound or (await _copy_records(broker, log, at) if await loaded(host.disk, partial(_went_on, log, at)) else 0)
            if not size:
                return
            at += size


def _segment(log: CommitLog, at: int) -> Segment:
    segment = log.segment_at(at)
    assert segment is not None
    return segment


def _sound_bytes(log: CommitLog, at: int) -> int:
    """The size of some sound records from this log offset on. 0 if none begins there."""
    if not log.disk.exists(_segment(log, at).path) or not log.checked.begins_sound(at):
        return 0
    return len(log.checked.run(at, PIECE_BYTES))


def _went_on(log: CommitLog, at: int) -> bool:
    """Whether the log may have had a record at this offset, or after it."""
    segment = _segment(log, at)
    return segment.end < log.max_phy or not log.disk.exists(segment.path) or log.checked.saved.has_record_at(at, log.checked.raw)


async def _copy_records(broker: BrokerProcess, log: CommitLog, at: int) -> int:
    """Write the next records of a member's log, as far as they match this log's checksums. Returns their size."""
    segment = _segment(log, at)
    remembered = read_note(log.disk).members
    async with member_client(broker) as client:
        members = Members(broker, client, lambda: remembered)
        copies = []
        with trio.move_on_after(ASK_S):
            for address in await members.addresses():
                copies.append((address, (await members.fetch(address, at, min(PIECE_BYTES, segment.end - at))).records))
    for address, records in copies:
        if not records:
            continue
        await restore_file(log.disk, segment.path, segment.size)
        if size := await loaded(log.disk, partial(log.checked.sound_end, records, at, strictly=True)) - at:
            broker.damage.note(KEY, Finding(segment.path, f"{segment.path} is damaged at byte {at - segment.base} (log offset {at})"))
            await overwrite(log, at, records[:size])
            broker.damage.note_repaired(KEY, f"from the copy at {address}")
            return size
    return 0
