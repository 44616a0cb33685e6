"""The part of `check_store` that compares the consume queues with the log.

It computes the unit that each record should have. These expected units are gathered per queue, and compared with the files as bytes.
"""

from __future__ import annotations

from trmq.common.inner_batch import inner_count
from trmq.common.remedies import NEW_COPY
from trmq.common.store_layout import QUEUES
from trmq.errors import StoreMismatch
from trmq.host import Disk
from trmq.log.base.deleted_topics import PATH as DELETED_PATH
from trmq.log.base.deleted_topics import read_deleted_topics
from trmq.log.base.dispatch import INNER_TAGS, TIMED_TOPICS, UNQUEUED
from trmq.log.base.index_files import UNIT, UNIT_SIZE, ReadOnlyFiles
from trmq.log.check.report import FINDINGS_PER_KIND_MAX, CheckReport
from trmq.log.consumequeue.batch_queues import BATCH_FOLDER
from trmq.log.consumequeue.queue_ends import REMEDY
from trmq.log.consumequeue.queue_index import DUMMY, valid_prefix
from trmq.log.consumequeue.topic_folders import TopicFolders
from trmq.message import TRANSACTION_MASK, java_hash

_COMPARE_BYTES = 64_000
"""A queue's expected units are compared with its files when they have reached this size."""
_OPEN_MAX = 256
_ADDRESS_BELOW = -(1 << 31)
"""A tags code below this value is no hash, but an address in Apache's extension files (`enableConsumeQueueExt`)."""
_pack = UNIT.pack


class QueueFiles:
    """Read-only view of one queue's files.

    `starts` has the queue offset at which each file begins. `per_file` is the number of units in a file. It is taken from the files, and is
    0 if there are none.
    """

    def __init__(self, disk: Disk, folder: str, handles: ReadOnlyFiles) -> None:
        self.folder = folder
        self._disk = disk
        self._handles = handles
        names = [name for name in disk.names(folder) if len(name) == 20 and name.isdecimal()]
        self.starts = [int(name) // UNIT_SIZE for name in names]
        self.per_file = disk.size_of(f"{folder}/{names[0]}") // UNIT_SIZE if names else 0
        if len(names) > 1:
            self.per_file = self.starts[1] - self.starts[0]

    def path(self, unit: int) -> str:
        """The path of the file for queue offset `unit`. The file need not exist."""
        start = unit // self.per_file * self.per_file if self.per_file else 0
        return f"{self.folder}/{start * UNIT_SIZE:020d}"

    def read(self, unit: int, count: int) -> bytes:
        """Read `count` units from queue offset `unit` on. Missing files and parts of files read as zeros."""
        if not self.per_file:
            return bytes(count * UNIT_SIZE)
        parts = []
        while count:
            start = unit // self.per_file * self.per_file
            n = min(count, start + self.per_file - unit)
            at = (unit - start) * UNIT_SIZE
            raw = bytes(self._handles.get(self.path(unit)).read_at(at, n * UNIT_SIZE)) if start in self.starts else b""
            parts.append(raw.ljust(n * UNIT_SIZE, b"\0"))
            unit = unit + n
            count = count - n
        return b"".join(parts)

    def end(self) -> int:
        """The offset after the last valid unit of the last file that has one."""
        for start in reversed(self.starts):
            valid = valid_prefix(self.read(start, self.per_file))
            if valid:
                return start + valid
        return self.starts[0] if self.starts else 0


class _Queue:
    """The state of the check for one queue that has records in the log."""

    __slots__ = ("expected", "files", "first", "last_phy", "missing", "next", "schedule", "suspects", "topic")

    def __init__(self, topic: str, files: QueueFiles) -> None:
        self.topic = topic
        self.schedule = topic in TIMED_TOPICS  # its units hold a delivery time in place of the tags code
        self.files = files
        self.expected = bytearray()  # the units of queue offsets [first, next), not yet compared
        self.first = self.next = -1
        self.last_phy = -1
        self.missing = -1  # the first queue offset whose unit the files lack, -1 if there is none
        # (queue offset, expected, found) of the units that point to a later log offset than expected. They are errors, unless a later
        # record uses their queue offset again.
        self.suspects: list[tuple[int, tuple[int, ...], tuple[int, ...]]] = []


def _deletions(disk: Disk, report: CheckReport) -> dict[bytes, int]:
    """Read the deleted topics: for each, the log offset below which its records have no units. Reports a damaged file."""
    try:
        return {topic.encode(): end for topic, end in read_deleted_topics(disk).items()}
    except StoreMismatch as error:
        report.add("error", "config", DELETED_PATH, None, str(error))
        return {}


class QueueCheck:
    """Checks that each record has its unit, and that no queue goes on behind its last record.

    Call `record` for every record in log order, then `finish`. `topics` are the configured topics, None if they are unknown. `clean` says
    whether the store was stopped cleanly. If it was not, a queue may lag behind the log or run ahead of it.
    """

    def __init__(self, disk: Disk, report: CheckReport, topics: set[str] | None, *, clean: bool, min_phy: int) -> None:
        self._deleted = _deletions(disk, report)
        self._disk = disk
        self._report = report
        self._topics = topics
        self._clean = clean
        self._min_phy = min_phy
        self._queues: dict[tuple[bytes, int], _Queue] = {}
        self._handles = ReadOnlyFiles(disk, _OPEN_MAX)
        self._codes: dict[bytes, int] = {}  # a cache of the hash of each tag
        self._units = 0
        self.given_up: set[int] = set()
        """The log offsets of placeholders. Their units keep the tags codes of the lost messages."""
        self._folders = TopicFolders(self._disk, QUEUES)
        self._folders.load()

    def record(
        self, phy: int, size: int, topic: bytes, queue_id: int, queue_offset: int, sys_flag: int, store_ms: int, properties: bytes
    ) -> None:
        """Add the record's units, if it has any, to the expected units of its queue. Report a queue offset that is out of order."""
        if sys_flag & TRANSACTION_MASK in UNQUEUED or phy < self._deleted.get(topic, 0):
            return
        queue = self._queues.get((topic, queue_id))
        if queue is None:
            name = topic.decode("utf-8", "replace")
            files = QueueFiles(self._disk, f"{self._folders.of(name)}/{queue_id}", self._handles)
            queue = self._queues[topic, queue_id] = _Queue(name, files)
            queue.first = queue.next = queue_offset
        if queue_offset != queue.next:
            self._compare(queue)
            if queue_offset > queue.next:
                self._report.add(
                    "error",
                    "queue-order",
                    queue.files.folder,
                    None,
                    f"the record at log offset {phy} has queue offset {queue_offset} where {queue.next} comes next",
                    f"the log itself is inconsistent; {NEW_COPY}",
                )
            else:
                # The queue offsets went back. At 0 the topic was created again, which needs no warning. The files hold the units of the
                # later messages, so the differences that were noted for these offsets do not count.
                if queue_offset:
                    self._report.add(
                        "warning",
                        "queue-offset-reused",
                        queue.files.folder,
                        None,
                        f"queue offsets {queue_offset} to {queue.next} (exclusive) were given out again from log offset {phy} on, as "
                        "Apache's broker does after a loss of power: the earlier messages with them are in no queue",
                    )
                if queue.missing >= queue_offset:
                    queue.missing = -1
                queue.suspects = [suspect for suspect in queue.suspects if suspect[0] < queue_offset]
            queue.first = queue_offset
        # In the properties, byte 1 ends a name and byte 2 ends a value.
        at = properties.find(b"TAGS\x01")
        code = 0
        if at >= 0 and (at == 0 or properties[at - 1] == 2):
            end = properties.find(b"\x02", at)
            tags = properties[at + 5 : end if end >= 0 else len(properties)]
            known = self._codes.get(tags)
            code = self._codes[tags] = java_hash(tags.decode("utf-8", "replace")) if known is None else known
        # An inner batch is one record with several messages. Each of them has a unit.
        inner = inner_count(sys_flag, queue_offset, properties)
        queue.expected += _pack(phy, size, INNER_TAGS) * inner if inner else _pack(phy, size, code)
        queue.next = queue_offset + (inner or 1)
        queue.last_phy = phy
        self._units += inner or 1
        if len(queue.expected) >= _COMPARE_BYTES:
            self._compare(queue)

    def _compare(self, queue: _Queue) -> None:
        """Compare the gathered units with the files, all at once; one by one only if they differ."""
        expected = bytes(queue.expected)
        first = queue.first
        queue.expected.clear()
        queue.first = queue.next
        found = queue.files.read(first, len(expected) // UNIT_SIZE) if expected else b""
        if found == expected:
            return
        pairs = zip(UNIT.iter_unpack(expected), UNIT.iter_unpack(found), strict=True)
        for number, (want, have) in enumerate(pairs, first):
            if want == have:
                continue
            # Only the tags code differs, and the unit holds something else there: a delivery time, or an address in an extension file.
            if want[:2] == have[:2] and (queue.schedule or have[2] < _ADDRESS_BELOW or want[0] in self.given_up):
                continue
            if have[1] == 0:
                queue.missing = number if queue.missing < 0 else queue.missing
            elif have[0] > want[0]:
                if len(queue.suspects) < FINDINGS_PER_KIND_MAX:
                    queue.suspects.append((number, want, have))
            else:
                self._wrong(queue, number, want, have)

    def _wrong(self, queue: _Queue, number: int, want: tuple[int, ...], have: tuple[int, ...]) -> None:
        """Report that the unit of queue offset `number` differs from its record."""
        path = queue.files.path(number)
        at = number % queue.files.per_file * UNIT_SIZE
        problem = f"entry {number} has (offset, size, tags) {have}, but its record has {want}"
        self._report.add("error", "queue-unit", path, at, problem, REMEDY)

    def _missing(self, queue: _Queue, unit: int) -> None:
        """Report that the queue's files lack queue offset `unit`.

        This is an error only after a clean stop, and not for a deleted topic or for a queue that Apache keeps in its batch format.
        """
        files = queue.files
        if not files.starts and self._disk.is_folder(f"{BATCH_FOLDER}/{queue.topic}"):
            problem = f"this queue of a batch topic is in Apache's {BATCH_FOLDER}/, which is not checked"
            self._report.add("info", "queue-behind", files.folder, None, problem, "the next start builds it")
        elif not files.starts and self._topics is not None and queue.topic not in self._topics:
            problem = "records of a topic that does not exist any more are still in the log"
            self._report.add("info", "deleted-topic", files.folder, None, problem)
        elif self._clean:
            self._report.add("error", "queue-missing", files.folder, None, f"the entry for queue offset {unit} is missing", REMEDY)
        else:
            self._report.add(
                "info",
                "queue-behind",
                files.folder,
                None,
                f"entries from queue offset {unit} on are not written yet",
                "the next start builds them",
            )

    def finish(self, max_phy: int) -> None:
        """Compare the remaining expected units, then look for units that have no record. `max_phy` is the log's end."""
        for queue in self._queues.values():
            self._compare(queue)
            for suspect in queue.suspects:
                self._wrong(queue, *suspect)
            if queue.missing >= 0:
                self._missing(queue, queue.missing)
        count = 0
        # The folders are listed again, because a broker may be running on the store.
        for topic in self._folders.load():
            for name in self._disk.names(folder := self._folders.of(topic)):
                if not name.isdecimal():
                    continue
                count += 1
                known = self._queues.get((topic.encode(), int(name)))
                files = known.files if known else QueueFiles(self._disk, f"{folder}/{name}", self._handles)
                self._check_end(files, known, max(self._min_phy, self._deleted.get(topic.encode(), 0)), max_phy)
        self._handles.close()
        self._report.facts.update(queues=count, units=self._units)

    def _check_end(self, files: QueueFiles, known: _Queue | None, min_phy: int, max_phy: int) -> None:
        """Report a queue whose files go on behind its last record in the log.

        `known` is None if the log has no record of the queue. Then the last unit is checked, else the first surplus one. A unit that points
        below `min_phy` is fine: its record has expired, or its topic was deleted.
        """
        end = files.end()
        if known is None or end > known.next:
            unit = end - 1 if known is None else known.next
            raw = files.read(unit, 1) if end > 0 and files.starts and end > files.starts[0] else bytes(UNIT_SIZE)
            phy, size, _ = UNIT.unpack(raw)
            if raw == DUMMY or not size or phy < min_phy:
                return
            at = unit % files.per_file * UNIT_SIZE
            if phy >= max_phy and not self._clean:
                problem = f"entry {unit} points beyond the end of the log"
                self._report.add("info", "queue-ahead", files.path(unit), at, problem, "recovery cuts it off")
            else:
                self._report.add(
                    "error",
                    "queue-phantom",
                    files.path(unit),
                    at,
                    f"entry {unit} points to log offset {phy}, where no record of this queue is",
                    REMEDY,
                )
