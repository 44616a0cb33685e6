"""The store of one simulated broker: the shipped `Recovery`, `Store` and `Durability`, driven by events instead of tasks.

Segments and queue files are small, so that they roll often. The key index is switched off.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable

from trmq.common.record import HEAD_V4, MAGIC_BLANK, MAGIC_V1
from trmq.log import opening
from trmq.log.base.config import StoreConfig
from trmq.log.base.results import Put
from trmq.log.base.scheduling import Scheduling
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.parse import parse_record
from trmq.log.consumequeue.queue_table import QueueIndexSet
from trmq.log.durability.checkpoint import Checkpoints
from trmq.log.durability.draining import drain, flush_all
from trmq.log.durability.durability import Durability, FlushGroup
from trmq.log.recovery.recovery import Recovery, RecoveryReport
from trmq.log.store import Store
from trmq_lab.event_sim.disk import EventSimDisk, SyncStart, at_once
from trmq_specs.history import LogRecord

SEGMENT = 2048
QUEUES = 2
QUEUE_UNITS = 16
HOST = bytes((10, 0, 0, 1, 0, 0, 42, 159))
TOPIC = "T"
UNIQUE = b"UNIQ_KEY\x01"
CONFIGS = {
    sync: StoreConfig(segment_size=SEGMENT, queue_units=QUEUE_UNITS, index_enabled=False, sync_flush=sync, store_host=HOST)
    for sync in (False, True)
}
ONE_AT_A_TIME = Scheduling()
FIRST_START: dict[str, bytes] = {}
"""The files after a start on an empty disk. Every seed begins with such starts, so their result is copied."""
_head = HEAD_V4.unpack_from


class EventSimStore:
    """The store of one incarnation. The constructor recovers it, and raises the errors of `open_store`."""

    def __init__(self, disk: EventSimDisk, sync_flush: bool, now_ms: Callable[[], int]) -> None:
        self.disk = disk
        self.flushing: tuple[FlushGroup, SyncStart] | None = None
        start = self._copy_first_start if FIRST_START and not (disk.names_now or disk.full or disk.failing) else self._recover
        self.durability, self.report = start(CONFIGS[sync_flush], now_ms)
        self.store = self.durability.store
        self.log = self.store.log

    def _recover(self, config: StoreConfig, now_ms: Callable[[], int]) -> tuple[Durability, RecoveryReport]:
        was_empty = not self.disk.names_now
        recovered = at_once(opening.recover(Recovery(self.disk, config, now_ms), ONE_AT_A_TIME))
        durability = at_once(opening.begin_use(recovered, 1, ONE_AT_A_TIME))
        if was_empty and not self.disk.full:
            FIRST_START.update({path: bytes(inode.durable) for path, inode in self.disk.durable_names.items()})
        return durability, recovered.report

    def _copy_first_start(self, config: StoreConfig, now_ms: Callable[[], int]) -> tuple[Durability, RecoveryReport]:
        self.disk.restore(FIRST_START)
        log = CommitLog(self.disk, config.commit_log_path, SEGMENT, [])
        checkpoints = Checkpoints(self.disk)
        assert checkpoints.marks is not None
        log.write_limit = checkpoints.marks.write_limit
        store = Store(self.disk, config, now_ms, log, QueueIndexSet(self.disk, units_per_file=QUEUE_UNITS), None)
        return Durability(store, checkpoints, ONE_AT_A_TIME), RecoveryReport("new", 0, 0, 0, None, ())

    def append(self, id: str, queue_id: int, body: bytes, born_ms: int) -> Put:
        """Gather one record. Raises `DiskFull`; then nothing has changed."""
        return self.store.append(TOPIC, queue_id, body, UNIQUE + id.encode() + b"\x02", 0, 0, born_ms, HOST, 0, 0, ())

    def begin_flush(self) -> None:
        group = self.durability.begin_flush()
        self.flushing = group, self.disk.begin_sync(group.files)

    async def end_flush(self) -> None:
        """Finish the flush that is under way, if there is one. Raises `DiskFailed`: then the process must stop."""
        if self.flushing is not None:
            group, self.disk.sync_start = self.flushing
            self.flushing = None
            try:
                await self.durability.sync(group)
            finally:
                self.disk.sync_start = None
            await self.durability.end_flush(group)

    async def flush(self) -> None:
        await self.end_flush()
        if self.durability.unflushed:
            self.begin_flush()
            await self.end_flush()

    def drain(self) -> bool:
        return at_once(drain(self.store, self.flush, ONE_AT_A_TIME.pause))

    async def truncate(self, at: int) -> None:
        await flush_all(self.store, self.flush)
        await self.durability.truncate(at)

    def close(self) -> None:
        at_once(self.durability.close(self.flush))


def walk(data: bytes, start: int) -> list[tuple[int, int, int, int]]:
    found = []
    at = 0
    size = len(data)
    while at + 8 <= size:
        length = int.from_bytes(data[at : at + 4], "big")
        magic = int.from_bytes(data[at + 4 : at + 8], "big")
        if magic == MAGIC_V1 and at + HEAD_V4.size <= size:
            fields = _head(data, at)
            found.append((start + at, length, fields[3], fields[5]))
        elif magic != MAGIC_BLANK or length < 8:
            break
        at += length
    return found


def visible(disk: EventSimDisk, *, durable: bool = False) -> tuple[int, bytes]:
    """Read the log straight from the disk. Returns its start offset, and its bytes up to the end of the last whole record or blank."""
    view = disk.durable_names if durable else disk.names_now
    bases = sorted(int(path[10:]) for path in view if path.startswith("commitlog/"))
    if not bases:
        return 0, b""
    parts = []
    for number, base in enumerate(bases):
        if base != bases[0] + number * SEGMENT:
            break
        inode = view[f"commitlog/{base:020d}"]
        parts.append(bytes(inode.durable if durable else inode.cache).ljust(SEGMENT, b"\0"))
    data = b"".join(parts)
    at = 0
    while at + 8 <= len(data):
        length = int.from_bytes(data[at : at + 4], "big")
        magic = int.from_bytes(data[at + 4 : at + 8], "big")
        if length < 8 or at + length > len(data) or magic not in (MAGIC_V1, MAGIC_BLANK):
            break
        if magic == MAGIC_V1 and int.from_bytes(data[at + 28 : at + 36], "big") != bases[0] + at:
            break
        at += length
    return bases[0], data[:at]


def records_of(start: int, data: bytes) -> tuple[tuple[LogRecord, ...], frozenset[int]]:
    """The records of a log, and the starts of those that no reader would accept."""
    found = []
    bad = []
    view = memoryview(data)
    for phy, size, queue_id, queue_offset in walk(data, start):
        at = phy - start
        record = parse_record(view, at, SEGMENT - phy % SEGMENT, phy)
        if isinstance(record, str):
            id = "?"
            bad.append(phy)
        else:
            id = record.properties[len(UNIQUE) : -1].decode("ascii", "replace")
        found.append(LogRecord(id, ("T", queue_id), queue_offset, phy, size, zlib.crc32(view[at : at + size])))
    return tuple(found), frozenset(bad)
