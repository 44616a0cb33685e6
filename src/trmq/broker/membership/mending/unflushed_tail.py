"""Gives a manual master the damaged records above its durable mark back, after a kill or, under SYNC_FLUSH, a power cut.

Recovery may end the log at such damage, as at a torn write. But the records may have been acknowledged: before their flush, or before a
power cut took the newest mark. The slaves would then be ahead of their master, and could not follow it. An elected master needs none of
this: it counts as one that may lack records, so another broker wins.

A slave's log may have diverged, so its copy needs a proof: this log's checksums, or, if a power cut has taken them, the records' remains.
"""

from __future__ import annotations

from contextlib import closing, suppress
from functools import partial
from itertools import pairwise

import trio

from trmq.broker.membership.joining.member_client import member_client
from trmq.broker.state.process import BrokerProcess
from trmq.common.damage_report import Finding
from trmq.common.record import FIXED_SIZE
from trmq.errors import DiskFull
from trmq.log.base.cold_reads import loaded
from trmq.log.base.config import StoreConfig
from trmq.log.commitlog.checked import PIECE_BYTES
from trmq.log.commitlog.checksums import checksum_path
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.segment import Segment, segment_name
from trmq.log.commitlog.walk import walk_records
from trmq.log.durability.checkpoint import Checkpoints
from trmq.log.mending.lost_files import restore_file
from trmq.log.mending.note import read_note
from trmq.log.mending.patch import overwrite
from trmq.replica.standing.identity import load_identity

from .at_start import has_members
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
    only_killed = bool(host.boot_id) and load_identity(host).boot_id == host.boot_id
    if not (only_killed or config.sync_flush) or not host.disk.is_folder(config.commit_log_path):
        return
    segments = []
    base = marks.flushed - marks.flushed % config.segment_size
    while host.disk.exists(checksum_path(base)) or host.disk.exists(f"{config.commit_log_path}/{segment_name(base)}"):
        segments.append(Segment(host.disk, config.commit_log_path, base, config.segment_size))
        base += config.segment_size
    with closing(CommitLog(host.disk, config.commit_log_path, config.segment_size, segments)) as log, suppress(DiskFull):
        log.max_phy = base
        at = await _next_damage(log, marks.flushed) if segments else None
        if at is None:
            return
        remembered = read_note(host.disk).members
        async with member_client(broker) as client:
            members = Members(broker, client, lambda: remembered)
            addresses = await members.addresses()
            while at is not None and (size := await _copy_records(broker, members, addresses, log, at)):
                at = await _next_damage(log, at + size)


async def _next_damage(log: CommitLog, at: int) -> int | None:
    """The log offset of the first damaged record from `at` on. None if the log ends with sound records."""
    while at < log.max_phy:
        await trio.lowlevel.checkpoint()
        size = await loaded(log.disk, partial(_sound_bytes, log, at))
        if not size:
            return at if await loaded(log.disk, partial(_went_on, log, at)) else None
        at += size
    return None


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
    if segment.end < log.max_phy or not log.disk.exists(segment.path):
        return True
    return log.checked.saved.has_record_at(at, log.checked.raw) or bool(log.checked.raw(at, PIECE_BYTES).strip(b"\0"))


async def _copy_records(broker: BrokerProcess, members: Members, addresses: list[str], log: CommitLog, at: int) -> int:
    """Write the first copy of the next records that is proven to be this log's. Returns its size, or 0 if there is none.

    All members are asked at once, so a silent one takes no time from another.
    """
    answered, answers = trio.open_memory_channel[tuple[str, bytes]](len(addresses))

    async def ask(address: str) -> None:
        records = b""
        with trio.move_on_after(ASK_S):
            records = (await members.fetch(address, at, min(PIECE_BYTES, _segment(log, at).end - at))).records
        answered.send_nowait((address, records))

    size = 0
    async with trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(ask, address)
        for _ in addresses:
            address, records = await answers.receive()
            if records and (size := await _write_copy(broker, log, at, address, records)):
                break
        nursery.cancel_scope.cancel()
    return size


async def _write_copy(broker: BrokerProcess, log: CommitLog, at: int, address: str, records: bytes) -> int:
    """Write the records of the member at `address`, as far as they are proven to be this log's. Returns their size."""
    segment = _segment(log, at)
    await restore_file(log.disk, segment.path, segment.size)
    size = await loaded(log.disk, partial(_proven_end, log, at, records)) - at
    if size:
        broker.damage.note(KEY, Finding(segment.path, f"{segment.path} is damaged at byte {at - segment.base} (log offset {at})"))
        await overwrite(log, at, records[:size])
        broker.damage.note_repaired(KEY, f"from the copy at {address}")
    return size


def _proven_end(log: CommitLog, at: int, records: bytes) -> int:
    """The log offset up to which another broker's `records` from `at` on are this log's own."""
    if (end := log.checked.sound_end(records, at, strictly=True)) > at:
        return end
    sound = records[: log.checked.sound_end(records, at) - at]
    remains = log.checked.raw(at, len(sound))
    starts = [start - at for start in walk_records(sound, at, _segment(log, at).end).starts]
    for low, high in pairwise([*starts, len(sound)]):
        # A header has the record's place and times, and equal records have equal logs before them.
        has_same_header = remains[low : low + FIXED_SIZE] == sound[low : low + FIXED_SIZE]
        has_same_rest = low == 0 and remains[FIXED_SIZE:high] == sound[FIXED_SIZE:high]
        if has_same_header or has_same_rest:
            return at + high
    return at
