"""All consume queues of a store, by (topic, queue id): opened when first asked for, written back when dirty.

A start only lists the folders. A queue is read on first use. The shared `FileCache` limits the open handles, so 5,000 queues work with
1,024 file descriptors. Queues are visited in sorted order wherever the order has an effect.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterator, Mapping
from contextlib import suppress
from itertools import chain, count

from trmq.errors import ConfigError, DiskFull
from trmq.host import Disk
from trmq.log.base.index_files import OPEN_FILES_MAX, CorruptIndex, FileCache, ToSync, UnitCounter
from trmq.log.consumequeue.queue_ends import REMEDY, Ends
from trmq.log.consumequeue.queue_index import UNITS_PER_FILE, QueueIndex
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
        self.check_end: Callable[[QueueIndex, str, int], None] | None = None
        """Checks a queue when it is opened, if its end was not recorded: see `end_check`."""
        self.closed_below = 1 << 63
        """No unopened queue has a record from this log offset on. Recovery sets it."""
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

        Opening leaves out the units from log offset `below` on: see `QueueIndex.recover`. It may raise `CorruptIndex` or `StoreMismatch`.
        """
        key = (topic, queue_id)
        queue = self._open.get(key)
        if queue is None and key in self._closed:
            queue = self._make(topic, queue_id)
            counter = self._closed[key] = self._closed[key] or UnitCounter(self._disk)
            queue.recover(clean=self._clean, min_phy=self.min_phy, below=below, counter=counter)
            if self.check_end is not None and key not in self._expected:
                self.check_end(queue, topic, queue_id)
            queue.hide_below(self.hidden_below(topic))
            self._compare(queue, key)
            self._closed.pop(key, None)
            self._open[key] = queue
        return queue

    def expect(self, ends: Ends, min_phy: int) -> None:
        """Set the queue ends of the last clean stop, when the log began at `min_phy`. A queue with other ends is refused on opening."""
        self._expected = {key: ends[key] for key in ends if key not in self._open}
        self._expected_at = min_phy

    def _compare(self, queue: QueueIndex, key: tuple[str, int]) -> None:
        """Raise `CorruptIndex` if a queue that was just read has other ends than at the last clean stop.

        The queue may begin earlier than it did. It may begin later only if the log's start has moved since.
        """
        low, high = self._expected.get(key, (queue.stored_from, queue.max_offset))
        if queue.max_offset == high and (queue.stored_from <= low or self.min_phy != self._expected_at):
            self._expected.pop(key, None)
            return
        raise CorruptIndex(
            f"queue {queue.folder}: its files hold queue offsets {queue.stored_from} to {queue.max_offset} (exclusive) but held {low} to "
            f"{high} when the store was closed, so they were cut or removed since; {REMEDY}"
        )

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
            queue.hide_below(self.hidden_below(topic))
        return queue

    def resume(self, topic: str, queue_id: int, queue_offset: int, below: int) -> QueueIndex:
        """Open a queue for recovery, without the units from log offset `below` on.

        The caller appends those units again, beginning with `queue_offset`. A start may have to do this for 100,000 queues, so the fast
        `QueueIndex.resume` is tried first.
        """
        key = (topic, queue_id)
        if key in self._closed and key not in self._expected:
            queue = self._make(topic, queue_id)
            if queue.resume(queue_offset, self.min_phy, below):
                self._closed.pop(key, None)
                self._open[key] = queue
                return queue
        queue = self.get(topic, queue_id, below) or self.get_or_create(topic, queue_id)
        queue.truncate(below, followed=True)
        return queue

    def _make(self, topic: str, queue_id: int) -> QueueIndex:
        folder = f"{self._folders.of(topic)}/{queue_id}"
        return QueueIndex(self._disk, folder, self._per_file, files=self.files, on_dirty=self._writer.add)

    def keys(self) -> list[tuple[str, int]]:
        """Every known (topic, queue id), sorted."""
        return sorted([*self._closed, *self._open])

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

    def end_phy(self) -> int:
        """The end (exclusive) of the last record that any queue points to. Opens every queue."""
        return max((queue.end_phy for queue in self), default=0)

    def remove_queue(self, topic: str, queue_id: int) -> None:
        """Remove one queue from memory and disk, even an unreadable one. Its topic was deleted, or it is to be built again."""
        key = (topic, queue_id)
        self.removed += 1
        self._expected.pop(key, None)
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
        if self._put_aside(folder):
            self.files.drop_below(folder)
            for key in self.of_topic(topic):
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
        self.files.close()
