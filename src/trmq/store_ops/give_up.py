"""Plans and does the work of `trmq store give-up`: gives up the damaged records of a stopped broker's log.

It leaves recovery to the broker's next start. After a crash, the queues lack their newest units. So the lost messages are also found from
the gaps between the queue offsets of the sound records, and from the consumer offsets.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress

import attrs
from msgspec.structs import replace

from trmq.common.inner_batch import inner_count
from trmq.common.remedies import NEW_COPY
from trmq.errors import ConfigError, CorruptRecord, RemoteProtocolError, StoreMismatch
from trmq.host import Disk
from trmq.log.base.config import StoreConfig
from trmq.log.base.config_file import load_json_text
from trmq.log.base.damage import Damaged
from trmq.log.base.deleted_topics import read_deleted_topics
from trmq.log.base.dispatch import UNQUEUED
from trmq.log.base.index_files import UNIT, UNIT_SIZE, UNUSABLE
from trmq.log.commitlog.checked import PIECE_BYTES
from trmq.log.commitlog.checksums import checks_until
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.parse import Scanned, parse_record
from trmq.log.commitlog.scan import Scan, end_after_damage
from trmq.log.commitlog.segment import load_segments, segment_name
from trmq.log.consumequeue.queue_ends import first_file, read_ends
from trmq.log.consumequeue.queue_table import QueueIndexSet
from trmq.log.durability.checkpoint import Checkpoints
from trmq.log.mending.giving_up import give_up, loss_at
from trmq.log.mending.loss import Loss
from trmq.log.mending.lost_files import accept_lost_start, lost_parts, restore_lost_files
from trmq.log.mending.note import read_note, save_note
from trmq.log.mending.patch import Patch
from trmq.log.store import QUEUE_FOLDER
from trmq.message import TRANSACTION_MASK
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.group import ConsumerOffsetWrapper

Key = tuple[str, int]


class GiveUpPlan:
    """The damage in the log of one store. The caller holds the store's lock, and calls `close` at the end.

    Raises `ConfigError` for a store that trmq has not run last: only its checkpoint tells damage from a torn end.
    """

    def __init__(self, disk: Disk, commit_log: str) -> None:
        checkpoints = Checkpoints(disk)
        if checkpoints.marks is None or checkpoints.foreign():
            raise ConfigError(f"this data directory has no valid checkpoint of trmq, so the end of its log is unknown; {NEW_COPY}")
        self.losses: list[Loss] = []
        self._disk = disk
        self._marks = checkpoints.marks
        config = StoreConfig(commit_log_path=commit_log, segment_size=self._marks.segment_size)
        if (found := first_file(disk, QUEUE_FOLDER)) is not None and found[1] >= UNIT_SIZE:
            config = attrs.evolve(config, queue_units=found[1] // UNIT_SIZE)
        self._config = config
        self._indexes = QueueIndexSet(disk, QUEUE_FOLDER, config.queue_units)
        self._log: CommitLog | None = None
        self._deleted = read_deleted_topics(disk)
        self._ends: dict[Key, tuple[int, int]] = {}
        """For each queue: the queue offset and the log offset after its last message so far."""

    def lost_files(self) -> list[str]:
        """The segments that are missing or truncated. `find` gives them their size again."""
        size = self._config.segment_size
        bases = [place.start - place.start % size for place in lost_parts(self._disk, self._config)]
        return [f"{self._config.commit_log_path}/{segment_name(base)}" for base in bases]

    async def find(self) -> None:
        """Read the whole log, and fill `losses`. Raises `CorruptRecord` if the lost messages cannot be told."""
        disk = self._disk
        config = self._config
        accept_lost_start(disk, config)
        await restore_lost_files(disk, config)
        segments, _ = load_segments(disk, config.commit_log_path, config.segment_size, self._marks.flushed, self._marks.write_limit)
        log = self._log = CommitLog(disk, config.commit_log_path, config.segment_size, segments)
        log.open.durable = 1 << 62
        log.max_phy = proven_end(log, self._marks.flushed)
        self._indexes.load(clean=self._marks.clean)
        self._indexes.min_phy = log.min_phy
        async for record in self._durable_records(log):
            self._take(record)
        if self.losses:
            for record in Scan(log, log.max_phy):
                self._take(record)
            for key, offset in self._reached_offsets():
                if key in self._ends:
                    self._add_missing(key, offset)

    async def carry_out(self, now_ms: int) -> list[str]:
        """Give all losses up, and return the files that keep their bytes."""
        assert self._log is not None
        paths = [await give_up(self._log, loss, now_ms) for loss in self.losses]
        await save_note(self._disk, replace(read_note(self._disk), places=()))
        return paths

    def describe(self, loss: Loss) -> str:
        assert self._log is not None
        return self._log.damage.describe(self._log.damage.note(loss.start))

    def close(self) -> None:
        self._indexes.close()
        if self._log is not None:
            self._log.close()

    async def _durable_records(self, log: CommitLog) -> AsyncIterator[Scanned]:
        """Yield the sound records, and add a loss for each damaged place between them."""
        at = log.min_phy
        while at < log.max_phy:
            try:
                run = log.checked.run(at, PIECE_BYTES)
            except Damaged as damaged:
                await Patch(log, damaged.place).measure()
                self._add_loss(await loss_at(log, self._indexes, damaged.place, skips_unusable=True))
                at = damaged.place.end
                continue
            position = 0
            while not isinstance(record := parse_record(run, position, 1 << 62, at + position, check_body=False), str):
                yield record
                position += record.size
            at += len(run)

    def _add_loss(self, loss: Loss) -> None:
        self.losses.append(loss)
        for run in list(loss.runs):
            phy, size, _ = UNIT.unpack(run.units[-UNIT_SIZE:])
            self._ends[run.topic, run.queue_id] = run.end, phy + size

    def _take(self, record: Scanned) -> None:
        """Note a sound record. The queue offsets that it skips were in the damaged places before it."""
        if record.sys_flag & TRANSACTION_MASK in UNQUEUED or record.phy < self._deleted.get(record.topic, 0):
            return
        key = record.topic, record.queue_id
        if self.losses and not self._add_missing(key, record.queue_offset):
            raise CorruptRecord(
                f"topic {record.topic}, queue {record.queue_id} lacks more messages before offset {record.queue_offset} than the damaged "
                f"places can hold, so discarding the damaged records cannot repair the log; {NEW_COPY}"
            )
        count = inner_count(record.sys_flag, record.queue_offset, record.properties) or 1
        self._ends[key] = record.queue_offset + count, record.phy + record.size

    def _add_missing(self, key: Key, until: int) -> bool:
        """Add the messages of a queue from its end so far up to queue offset `until` to the losses. Returns whether all have fitted."""
        offset, after = self._ends.get(key) or self._first_offset(key, until)
        losses = [loss for loss in self.losses if loss.end > after] if offset < until else []
        for loss in losses:
            if added := loss.add_unplaced(*key, range(offset, until), after):
                offset += added
                phy, size, _ = UNIT.unpack(loss.runs[-1].units[-UNIT_SIZE:])
                self._ends[key] = offset, phy + size
        return offset >= until or not losses

    def _first_offset(self, key: Key, default: int) -> tuple[int, int]:
        """Like an entry of `_ends`, for a queue without a record so far. It has the queue offset `default` if its start is unknown."""
        assert self._log is not None
        deleted_at = self._deleted.get(key[0], 0)
        with suppress(*UNUSABLE):
            if (queue := self._indexes.get(*key)) is not None and queue.max_offset:
                return queue.find(self._log.min_phy), deleted_at
        return (0 if deleted_at >= self._log.min_phy else default), deleted_at

    def _reached_offsets(self) -> Iterator[tuple[Key, int]]:
        """Queue offsets that the queues are known to have reached. If one were given out again, a consumer would skip that message."""
        ends = read_ends(self._disk)
        if ends is not None and self._marks.clean and (ends.incarnation, ends.flushed) == (self._marks.incarnation, self._marks.flushed):
            yield from ((key, high) for key, (_, high) in ends.ends.items())
        with suppress(StoreMismatch, RemoteProtocolError):
            text = load_json_text(self._disk, "config/consumerOffset.json") or b"{}"
            for name, offsets in decode_body(text, ConsumerOffsetWrapper).offset_table.items():
                yield from (((name.partition("@")[0], queue_id), offset) for queue_id, offset in offsets.items())


def proven_end(log: CommitLog, flushed: int) -> int:
    """The log offset below which recovery takes each bad record for damage: the mark `flushed`, or beyond it if such a record follows."""
    end = flushed
    while True:
        position = checks_until(log.disk, log.segment_at(end), end).position
        scan = Scan(log, end, checksum_position=position, proven=flushed)
        deque(scan, maxlen=0)
        if (further := end_after_damage(log, scan)) is None:
            return end
        end = further
