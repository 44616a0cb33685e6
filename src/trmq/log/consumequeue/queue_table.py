"""All consume queues of a store, by (topic, queue id): opened when first asked for, written back when dirty.

A start only lists the folders. A queue is read on first use. The shared `FileCache` limits the open handles, so 5,000 queues work with
1,024 file descriptors. Queues are visited in sorted order wherever the order has an effect.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import chain, count

from trmq.errors import ConfigError, DiskFull
from trmq.host import Disk
from trmq.log.base.index_files import OPEN_FILES_MAX, UNIT, UNIT_SIZE, CorruptIndex, FileCache, ToSync, UnitCounter, valid_prefix
from trmq.log.carried.queue import CarriedQueue
from trmq.log.consumequeue.queue_ends import Ends
from trmq.log.consumequeue.queue_index import UNITS_PER_FILE, QueueIndex
from trmq.log.consumequeue.queue_ledger import ROWS_A_STEP, IndexSpans, QueueLedger, QueueRow
from trmq.log.consumequeue.queue_repair import LIGHT_PREFIX, QueueRepair
from trmq.log.consumequeue.queue_writer import QUEUES_A_STEP, QueueWriter
from trmq.log.consumequeue.topic_folders import TopicFolders

UNKNOWN_END = 1 << 63
"""Beyond all queue offsets."""
REMOVED = "trmq/removed"
"""The folders of deleted topics are moved here and numbered, until the cleaner removes them."""


class QueueIndexSet:
    """The table of all queues under `folder` ("consumequeue"). Call `load` once before anything else.

    A queue is either *open* or *closed*. An open queue has a `QueueIndex`. Of a closed (unopened) queue, only the folder is known. A queue
    becomes open at its first use, and stays open until it is removed.
    """

    def __init__(
        self, disk: Disk, folder: str = "consumequeue", units_per_file: int = UNITS_PER_FILE, *, open_files_max: int = OPEN_FILES_MAX
    ) -> None:
        self.folder = folder
        self.bins = REMOVED, f"{folder}/.removed"
        """Folders for deleted topics. The second is used if the queues have their own file system. No topic name has a dot."""
        self.files = FileCache(disk, open_files_max)
        self.ledger = QueueLedger(disk)
        self.repair: QueueRepair | None = None
        """Set when the log's end is known. Until then, damage raises `CorruptIndex`, and recovery builds the queue again."""
        self._changed: dict[QueueIndex, None] = {}
        """The queues whose row in the ledger may be out of date, as an ordered set."""
        self._half_open: dict[tuple[str, int], QueueIndex] = {}
        """Closed queues whose end is known. The search for their start may have to wait for the disk, or for a repair."""
        self._repaired: list[tuple[str, int]] = []
        """The queues whose ends were repaired since the last truncation."""
        self._unsaved: dict[tuple[str, int], None] = {}
        """The queues whose row has changed in memory only, as an ordered set."""
        self._disk = disk
        self._folders = TopicFolders(disk, folder)
        self._per_file = units_per_file
        self._open: dict[tuple[str, int], QueueIndex] = {}
        # The value is the progress of an opening that had to wait for the disk, or None.
        self._closed: dict[tuple[str, int], UnitCounter | None] = {}
        self._writer = QueueWriter(self.files)
        self._numbers = count(1)  # for the folders in `bins`
        self._clean = True
        self.min_phy = 0
        """The log's start. A queue drops the units below it when it is opened. An open queue needs `correct_min`."""
        self.hidden_below: Callable[[str], int] = lambda topic: 0
        """The log offset below which a topic's messages are hidden. When it changes, an open queue needs `hide`."""
        self._carried: dict[tuple[str, int], CarriedQueue] = {}
        self.check_end: Callable[[QueueIndex, str, int], None] | None = None
        """Checks a queue when it is opened, if it has no row in the ledger: see `end_check`."""
        self.closed_below = 1 << 63
        """No unopened queue has a record from this log offset on. Recovery sets it."""
        self.recovered_end = 1 << 63
        """The log's end, once the scan of recovery has found it."""
        self.removed = 0
        """Grows whenever queues are removed, or a slave's queue begins again at a lower offset."""
        self._expected: dict[tuple[str, int], tuple[int, int]] = {}  # (min offset, max offset) of unopened queues at the last clean stop
        self._expected_at = 0  # the log's start when those ends were recorded

    def load(self, *, clean: bool) -> None:
        """Learn which queues exist; their files are read when first asked for. `clean` says how the store was stopped."""
        self._clean = clean
        for topic in self._folders.load():
            for name in self._disk.names(self._folders.of(topic)):
                if name.isdecimal():
                    self._closed[topic, int(name)] = None

    def get(self, topic: str, queue_id: int, below: int | None = None) -> QueueIndex | None:
        """Return the queue, and open it if necessary. Returns None if it never had a record.

        Opening leaves out the units from log offset `below` on: see `QueueIndex.read_files`. It repairs a queue that has lost an end.
        During recovery it raises `CorruptIndex` instead. It may raise `StoreMismatch`.
        """
        key = (topic, queue_id)
        while (queue := self._open.get(key)) is None and key in self._closed:
            if (queue := self._half_open.get(key)) is not None:
                queue.correct_min(self.min_phy)
                queue.hide_below(self.hidden_below(topic))
                self._admit(queue)
            elif self.repair is None or not self.repair.resume(key):
                self._open_or_begin_repair(self._make(topic, queue_id), below)
        return queue

    def _open_or_begin_repair(self, queue: QueueIndex, below: int | None) -> None:
        key = queue.key
        row = self.ledger.rows.get(key)
        counter = self._closed[key] = self._closed[key] or UnitCounter(self._disk)
        try:
            queue.read_files(clean=self._clean, min_phy=self.min_phy, below=below, counter=counter)
            if row is None:
                self._check_without_row(queue)
            else:
                self._compare(queue, row)
        except CorruptIndex as error:
            if self.repair is None or key[0].startswith(LIGHT_PREFIX):
                raise CorruptIndex(f"queue {queue.folder}: {error}") from None
            self.repair.search_end(queue, row, str(error), self.closed_below, partial(self._hold_repaired, queue))
            return
        self._hold(queue)

    def _hold_repaired(self, queue: QueueIndex) -> None:
        self._repaired.append(queue.key)
        self._hold(queue)

    def _hold(self, queue: QueueIndex) -> None:
        queue.keeper = self
        self._half_open[queue.key] = queue

    def _admit(self, queue: QueueIndex) -> None:
        """Let a closed queue be open."""
        queue.keeper = self
        queue.show_carried(self._carried.get(queue.key))
        self._closed.pop(queue.key, None)
        self._half_open.pop(queue.key, None)
        self._expected.pop(queue.key, None)
        self._open[queue.key] = queue
        self._changed[queue] = None

    def expect(self, ends: Ends, min_phy: int) -> None:
        """Set the queue ends of the last clean stop, when the log began at `min_phy`. A queue with other ends is repaired on opening."""
        self._expected = {key: ends[key] for key in ends if key not in self._open}
        self._expected_at = min_phy
        rows = self.ledger.rows
        rows.update({key: QueueRow(*self._expected[key], min_phy) for key in self._expected if key not in rows})

    def _compare(self, queue: QueueIndex, row: QueueRow) -> None:
        """Raise `CorruptIndex` if a queue that was just read has other ends than its row. Otherwise take the row's values.

        The queue may begin later only if its first unit has expired since. It may end later only with units of later records.
        """
        held = (
            f"its files contain queue offsets {queue.stored_from} to {queue.max_offset} (exclusive), but earlier contained {row.first} to "
            f"{row.end}, so the consume queue is damaged"
        )
        begins_later = row.first < min(queue.stored_from, row.end)
        if begins_later and (self.min_phy == row.min_phy or int.from_bytes(queue.unchecked(queue.stored_from, 1)[:8]) >= self.min_phy):
            queue.forget()  # so the repair keeps no unit, and begins at the log's start
            raise CorruptIndex(held)
        if queue.max_offset == row.end:
            queue.take_row(row)
            if self.min_phy == row.min_phy and queue.stored_from <= row.first:
                queue.stored_from = queue.min_offset = row.first
                queue.corrected_phy = row.min_phy
            if row.end_phy is None:
                self._check_last_unit(queue)
        elif queue.max_offset < row.end or row.end_phy is None or not _ends_beyond(queue, row.end_phy):
            raise CorruptIndex(held)
        else:  # garbage after the end may look like units
            self._check_last_unit(queue)

    def _check_without_row(self, queue: QueueIndex) -> None:
        if self.check_end is not None:
            self.check_end(queue, *queue.key)
        self._check_last_unit(queue)

    def _check_last_unit(self, queue: QueueIndex) -> None:
        """Raise `CorruptIndex` if the last unit is wrong. The queue would take later records for ones that it has already."""
        is_sound = queue.end_phy <= self.recovered_end if self.repair is None else self.repair.has_sound_end(queue)
        if not is_sound:
            raise CorruptIndex(f"its last entry, {queue.max_offset - 1}, is damaged")

    def unknown(self) -> list[tuple[str, int]]:
        """The queues for which `ends` is missing or out of date until `correct_min` is called."""
        moved = self.min_phy != self._expected_at
        return [key for key in self.stale() if moved or key in self._open or key not in self._expected]

    def ends(self) -> dict[tuple[str, int], tuple[int, int]]:
        """(min offset, max offset) by (topic, queue id). Unopened queues have the values of the last stop."""
        found = {key: self._expected[key] for key in self._closed if key in self._expected}
        found.update((key, (queue.stored_from, queue.max_offset)) for key, queue in self._open.items() if queue.max_offset)
        return found

    def ends_by_topic(self) -> dict[str, dict[int, int]]:
        """The max offset of each queue, by topic and queue id. It reads no file, so after a crash an unopened queue has `UNKNOWN_END`."""
        found = defaultdict[str, dict[int, int]](dict)
        expected = self._expected
        for key in self._closed:
            found[key[0]][key[1]] = expected[key][1] if key in expected else UNKNOWN_END
        for (topic, queue_id), queue in self._open.items():
            found[topic][queue_id] = queue.max_offset
        return dict(found)

    def known_end(self, topic: str, queue_id: int) -> int:
        """Like `ends_by_topic`, for one queue. 0 if it does not exist."""
        if (queue := self._open.get(key := (topic, queue_id))) is not None:
            return queue.max_offset
        return self._expected.get(key, (0, UNKNOWN_END))[1] if key in self._closed else 0

    @property
    def closed(self) -> Collection[tuple[str, int]]:
        """The queues that were not opened yet."""
        return self._closed.keys()

    def beyond(self, counts: Mapping[str, int]) -> list[tuple[str, int]]:
        """The queues whose id is at least their topic's number of queues in `counts`, sorted. Other topics are left out."""
        return sorted([key for key in chain(self._closed, self._open) if key[1] >= counts.get(key[0], UNKNOWN_END)])

    def get_or_create(self, topic: str, queue_id: int) -> QueueIndex:
        queue = self._open.get((topic, queue_id)) or self.get(topic, queue_id)
        if queue is None:
            queue = self._open[topic, queue_id] = self._make(topic, queue_id)
            queue.keeper = self
            queue.carried = self._carried.get(queue.key)
            queue.hide_below(self.hidden_below(topic))
        return queue

    def resume(self, topic: str, queue_id: int, queue_offset: int, below: int) -> QueueIndex:
        """Open a queue for recovery, without the units from log offset `below` on.

        The caller appends those units again, beginning with `queue_offset`. A start may have to do this for 100,000 queues, so the fast
        `QueueIndex.resume` is tried first.
        """
        key = (topic, queue_id)
        if key in self._closed and key not in self._expected and key not in self._half_open:
            queue = self._make(topic, queue_id)
            if queue.resume(queue_offset, self.min_phy, below):
                if (row := self.ledger.rows.get(key)) is not None and row.end == queue_offset:
                    queue.take_row(row)
                self._admit(queue)
                return queue
        queue = self.get(topic, queue_id, below) or self.get_or_create(topic, queue_id)
        queue.truncate(below, followed=True)
        return queue

    def _make(self, topic: str, queue_id: int) -> QueueIndex:
        folder = f"{self._folders.of(topic)}/{queue_id}"
        queue = QueueIndex(self._disk, folder, self._per_file, files=self.files, on_dirty=self._on_dirty, key=(topic, queue_id))
        if (row := self.ledger.rows.get(queue.key)) is not None:
            queue.begin_phy = row.begin_phy
        return queue

    def _on_dirty(self, queue: QueueIndex) -> None:
        self._writer.add(queue)
        self._changed[queue] = None

    def sound_units(self, queue: QueueIndex, block: int, end: int) -> bytes:
        """See `Keeper`. During recovery the log cannot confirm a unit, so only a hole or a wrong order raises `CorruptIndex`.

        A CRC that differs may be out of date. That is left to the repair of the open store.
        """
        if self.repair is not None:
            return self.repair.sound_units(queue, block, end)
        units = queue.block(block)
        has_hole = valid_prefix(units) * UNIT_SIZE < len(units) and block >= queue.stored_from
        if has_hole or (queue.checks.sound_count(block, units) is None and not _ascend(units)):
            raise CorruptIndex(f"queue {queue.folder}: its entries from queue offset {block} on are damaged")
        return units[: (end - block) * UNIT_SIZE]

    def on_cut(self, queue: QueueIndex, end: int) -> None:
        """See `Keeper`."""
        if self.repair is not None:
            self.repair.cancel(queue.key)
        if (row := self.ledger.rows.get(queue.key)) is None or end >= row.end:
            return
        self._unsaved[queue.key] = None
        if end and row.end_phy is not None:
            # A truncation has lowered the checkpoint, so no start trusts the saved row.
            del self.ledger.rows[queue.key]
        else:
            self.ledger.drop([queue.key])

    def on_expiry(self, queue: QueueIndex) -> None:
        """See `Keeper`."""
        if self.repair is not None:
            self.repair.cancel(queue.key)
        self.ledger.raise_first(queue.key, queue.stored_from, queue.corrected_phy)

    def save_ledger(self, mark: int, index_files: IndexSpans) -> Iterator[ToSync]:
        """Make the ledger durable for a checkpoint at log offset `mark`, in steps like `write_back`. Call it after that."""
        return self._save_rows(list(self._changed), mark, index_files)

    def finish_truncation(self, phy: int, mark: int) -> Iterator[ToSync]:
        """Save the rows that a truncation at log offset `phy` has changed. Call it after `write_truncations`, with the lowered `mark`."""
        # No queue has units from there on any more. A repair must not take the records that will lie there.
        self.closed_below = min(self.closed_below, phy)
        if self.repair is not None:
            self.repair.end_searches_at(phy)
        # A repaired queue may have old units in memory only. Its row is the only sign of that, and no start would trust it any more.
        if self._repaired:
            for key in self._repaired:
                if (row := self.ledger.rows.get(key)) is not None and (row.end_phy or 0) > phy:
                    del self.ledger.rows[key]
                self._unsaved[key] = None
            self._repaired = []
            yield from self.write_back(phy)
        if self._unsaved:
            yield from self._save_rows([self._open[key] for key in self._unsaved if key in self._open], mark, self.ledger.index_files)

    def _save_rows(self, queues: list[QueueIndex], mark: int, index_files: IndexSpans) -> Iterator[ToSync]:
        rows = self.ledger.rows
        for number, queue in enumerate(queues, 1):
            row = queue.row(mark) if self._open.get(queue.key) is queue else None
            if not queue.dirty:
                self._changed.pop(queue, None)
            if row is not None and (row.end or row.end_phy) and row != rows.get(queue.key):
                rows[queue.key] = row
                self._unsaved[queue.key] = None
            if not number % ROWS_A_STEP:
                yield ToSync([], [])
        keys = list(self._unsaved)
        yield from self.ledger.save(keys, mark, index_files)
        for key in keys:
            del self._unsaved[key]

    def keys(self) -> list[tuple[str, int]]:
        """Every known (topic, queue id), sorted."""
        return sorted([*self._closed, *self._open])

    def unsorted_keys(self) -> list[tuple[str, int]]:
        """Like `keys`, and quick enough for one step even with 100,000 queues."""
        return [*self._closed, *self._open]

    def topics(self) -> set[str]:
        """The topics that have queues."""
        return {topic for topic, _ in chain(self._closed, self._open)}

    def of_topic(self, topic: str) -> list[tuple[str, int]]:
        return sorted(key for key in chain(self._closed, self._open) if key[0] == topic)

    def of_topics(self, topics: Container[str]) -> dict[str, list[int]]:
        """The queue ids of these topics. Topics without queues are left out."""
        found: dict[str, list[int]] = {}
        for topic, queue_id in sorted(key for key in chain(self._closed, self._open) if key[0] in topics):
            found.setdefault(topic, []).append(queue_id)
        return found

    def __len__(self) -> int:
        return len(self._open) + len(self._closed)

    def __iter__(self) -> Iterator[QueueIndex]:
        """Every queue, opened one after the other."""
        for key in self.keys():
            queue = self.get(*key)
            if queue is not None:
                yield queue

    def write_back(self, below: int | None = None, batch: int = QUEUES_A_STEP, stop: Callable[[], bool] = bool) -> Iterator[ToSync]:
        """Write the dirty queues in steps, but only units below log offset `below`. Sync the files of each step before taking the next. At
        the end, every such unit appended before the call is durable. Appends may go on between steps. The iterator ends early when `stop`
        returns True.

        Raises `DiskFull` or `DiskFailed`. Unwritten queues then stay dirty, and the next call yields the unsynced files again."""
        return self._writer.write_back(below, batch, stop)

    def write_truncations(self, keys: list[tuple[str, int]]) -> Iterator[ToSync]:
        """Make the truncation of these queues durable, and all removals of queues, in steps like `write_back`."""
        return self._writer.write_truncations([self._open[key] for key in keys if key in self._open])

    def truncate(self, phy: int) -> None:
        """Drop the units from log offset `phy` on, in all queues. After an unclean stop `phy` is the last proven point, so units that are
        dispatched again are also written again. Opens every queue."""
        for queue in self:
            queue.truncate(phy)

    def open_beyond(self, phy: int) -> list[tuple[str, int]]:
        """The open queues that have units from log offset `phy` on."""
        return [key for key, queue in self._open.items() if queue.end_phy > phy]

    def stale(self) -> list[tuple[str, int]]:
        """The queues whose minimum was not yet compared with the log's start, in any order."""
        return [*self._closed, *(key for key, queue in self._open.items() if queue.corrected_phy < self.min_phy)]

    def correct_min(self, topic: str, queue_id: int) -> None:
        """Raise a queue's minimum to the log's beginning and remove its expired files. Reads a little of it. Raises one of `UNUSABLE`."""
        queue = self.get(topic, queue_id)
        if queue is not None:
            queue.correct_min(self.min_phy)
            self._changed[queue] = None

    def open_of(self, topics: Container[str]) -> list[tuple[str, int]]:
        """The open queues of these topics."""
        return [key for key in self._open if key[0] in topics]

    def hide(self, topic: str, queue_id: int) -> None:
        """Apply a raised `hidden_below` to a queue, if it is open. Reads a little of the queue. Raises one of `UNUSABLE`."""
        if (queue := self._open.get((topic, queue_id))) is not None:
            queue.hide_below(self.hidden_below(topic))

    def show(self, topic: str, queue_id: int) -> None:
        """Apply a lowered `hidden_below` to a queue, if it is open, so that consumers get the hidden messages again."""
        if (queue := self._open.get((topic, queue_id))) is not None:
            queue.hidden_below = self.hidden_below(topic)
            queue.min_offset = queue.find(max(self.min_phy, queue.hidden_below))
            queue.show_carried(queue.carried)

    def show_carried(self, key: tuple[str, int], carried: CarriedQueue | None) -> None:
        """Let a queue begin with these carried messages. A closed queue does so when it is opened."""
        if carried is None:
            self._carried.pop(key, None)
        else:
            self._carried[key] = carried
        if (queue := self._open.get(key)) is not None:
            queue.show_carried(carried)

    def end_phy(self) -> int:
        """The end (exclusive) of the last record that any queue points to. Opens every queue."""
        return max((queue.end_phy for queue in self), default=0)

    def remove_queue(self, topic: str, queue_id: int) -> None:
        """Remove one queue from memory and disk, even an unreadable one. Its topic was deleted, or it is to be built again."""
        key = (topic, queue_id)
        self.removed += 1
        self._expected.pop(key, None)
        self.ledger.drop([key])
        self._cancel_opening(key)
        queue = self._open.pop(key, None)
        if queue is None:
            self._closed.pop(key, None)
            queue = self._make(topic, queue_id)
        self._writer.discard(queue)
        queue.remove_all()
        self._writer.discard(queue)
        self._writer.removals |= queue.new_folders

    def delete_topic(self, topic: str) -> None:
        """Remove all queues of a topic. The next `write_back` makes this durable. A topic may have thousands of files, so its folder is
        only moved. `StoreService.cleaner` removes it later."""
        folder = self._folders.of(topic)
        self.removed += 1
        keys = self.of_topic(topic)
        self.ledger.drop(keys)
        if self._put_aside(folder):
            self.files.drop_below(folder)
            for key in keys:
                self._cancel_opening(key)
                self._expected.pop(key, None)
                self._closed.pop(key, None)
                queue = self._open.pop(key, None)
                if queue is not None:
                    queue.forget()
                    self._writer.discard(queue)
        else:
            # The folder could not be moved, so its files are removed here.
            for _, queue_id in self.of_topic(topic):
                self.remove_queue(topic, queue_id)
            with suppress(OSError):  # the folder holds other files
                self._disk.remove(folder)
        if not self._disk.exists(folder):
            self._folders.forget(topic)
        self._writer.forget_folder(folder)
        self._writer.removals.add(self.folder)

    def _cancel_opening(self, key: tuple[str, int]) -> None:
        """Forget the repair and the unfinished opening of a queue that is being removed."""
        for queue in (None if self.repair is None else self.repair.cancel(key), self._half_open.pop(key, None)):
            if queue is not None:
                self._writer.discard(queue)

    def _put_aside(self, folder: str) -> bool:
        """Move a topic's folder into one of `bins`, under a name that is no queue id. This needs no file descriptor.

        Returns True if the folder is gone or never existed, and False if it could not be moved.
        """
        for place in self.bins:
            aside = next(path for number in self._numbers if not self._disk.exists(path := f"{place}/topic-{number}"))
            try:
                self._disk.rename(folder, aside)
            except (OSError, DiskFull, ConfigError):
                # Try the next bin. If the folder does not exist, no queue of the topic was written yet, and there is nothing to move.
                if self._disk.exists(folder):
                    continue
            else:
                self._writer.removals.add(place)
            return True
        return False

    def close(self) -> None:
        """Close all handles without writing. Call `write_back` first."""
        if self.repair is not None:
            self.repair.close()
        self.files.close()


def _ascend(units: bytes) -> bool:
    """Whether these units are in the order of the log, which a binary search needs."""
    offsets = [unit[0] for unit in UNIT.iter_unpack(units)]
    return offsets == sorted(offsets)


def _ends_beyond(queue: QueueIndex, phy: int) -> bool:
    """Whether the queue has no units, or its last one points at or after this log offset."""
    return queue.stored_from == queue.max_offset or UNIT.unpack(queue.unchecked(queue.max_offset - 1, 1))[0] >= phy
