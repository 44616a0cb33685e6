"""Read-only verification of a whole store, Apache's or trmq's: log, consume queues, key index, checkpoint, configuration.

One pass over the log compares all other files with its records. File sizes are taken from the files. The traces of an unclean stop (an
unfinished last record, indexes that lag or run ahead) are not damage. A bad record *followed by good ones* is damage.

Source: ref:store#1 to #3, #7, #9. Checks P-LOG-1, P-CQ-1, P-CQ-2, P-IDX-2.
"""

from __future__ import annotations

import json
import re
import struct
import zlib
from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from trmq.common.record import CRC_MASK, FIXED_SIZE, HEAD_V4, HEADS, MAGIC_BLANK, MAGIC_V1, MAGIC_V2
from trmq.common.remedies import NEW_COPY, forget_table
from trmq.common.store_layout import ABORT, BAK, CHECKPOINT, COMMIT_LOG, CONFIG, TOPICS, is_scrap
from trmq.host import Disk, File
from trmq.log.base.placeholder import is_placeholder
from trmq.log.check.check_checksums import ChecksumCheck
from trmq.log.check.check_index import IndexCheck
from trmq.log.check.check_queues import QueueCheck
from trmq.log.check.check_seals import check_seals
from trmq.log.check.report import CheckReport, Progress
from trmq.message import BORN_HOST_V6, HOSTS_V6, STORE_HOST_V6

REPAIR = f"do not truncate the log here, which would lose messages; {NEW_COPY}"
_WINDOW = 16 << 20
"""Bytes of the log that one read takes."""
_REPORTED_BYTES = 1 << 20
"""The progress is reported after this many bytes of the log. Small records take about a second for each `_WINDOW`."""
_RECORD_MAX = 8 << 20
"""The check assumes that no record has more bytes than this. A raised `maxMessageSize` allows larger ones."""
_CLAIMED_MAX = 64 << 20
"""Larger than any record. A larger size field is damaged."""
_PAIR = struct.Struct(">iI")
"""The first two fields of a record or a blank: size and magic. A blank marks the unused rest of a segment."""


class Seen(NamedTuple):
    """The fields of one record that the other checks need. Offsets are log bytes."""

    phy: int
    size: int
    topic: bytes
    queue_id: int
    queue_offset: int
    sys_flag: int
    store_ms: int
    properties: bytes
    is_placeholder: bool = False


def check_store(
    disk: Disk,
    *,
    commit_log: str = COMMIT_LOG,
    progress: Progress | None = None,
    index_layout: tuple[int, int] | None = None,
    keys_max: int = 100_000,
) -> CheckReport:
    """Verify the store at the disk's root without writing, and return the findings.

    `index_layout` is (slots, entries), for index files with an unusual layout. `keys_max` limits the key look-ups. The report's facts give
    their number.
    """
    report = CheckReport()
    facts = report.facts
    facts["clean"] = not disk.exists(ABORT)
    if disk.exists(ABORT):
        report.add("info", "not-stopped", ABORT, None, "the broker was not stopped cleanly, or is still running on this data directory")
    log = LogCheck(disk, commit_log, report, progress)
    topics = check_config(disk, report)
    check_seals(disk, report)
    queues = QueueCheck(disk, report, topics, clean=facts["clean"], min_phy=log.min_phy)
    index = IndexCheck(disk, report, index_layout, clean=facts["clean"], keys_max=keys_max)
    last_ms = 0
    for seen in log.records():
        if seen.is_placeholder:
            queues.given_up.add(seen.phy)
        queues.record(seen.phy, seen.size, seen.topic, seen.queue_id, seen.queue_offset, seen.sys_flag, seen.store_ms, seen.properties)
        index.record(seen.phy, seen.topic, seen.sys_flag, seen.properties)
        last_ms = seen.store_ms
    queues.finish(log.max_phy)
    index.finish(log.min_phy, log.max_phy)
    check_checkpoint(disk, report, last_ms)
    facts["errors"] = report.error_count
    return report


class LogCheck:
    """Checks the commit log: the constructor checks the names and sizes of the segments, and `records` checks their content.

    After `records()` is exhausted, `max_phy` is the end of the last good record. `size` is the segment size that the files suggest.
    """

    def __init__(self, disk: Disk, folder: str, report: CheckReport, progress: Progress | None) -> None:
        self._disk = disk
        self._folder = folder
        self._report = report
        self._progress = progress
        self._checksums = ChecksumCheck(disk)
        names = [name for name in disk.names(folder) if len(name) == 20 and name.isdecimal()]
        self._bases = [int(name) for name in names]
        self.min_phy = self._bases[0] if names else 0
        self.max_phy = self.min_phy
        self.size = 0
        if not names:
            report.add("info", "no-log", folder, None, "there are no segments: the commit log is empty")
            return
        self.size = self._bases[1] - self._bases[0] if len(names) > 1 else disk.size_of(f"{folder}/{names[0]}")
        for name, base in zip(names, self._bases, strict=True):
            have = disk.size_of(f"{folder}/{name}")
            if have != self.size:
                report.add(
                    "error",
                    "segment-size",
                    f"{folder}/{name}",
                    None,
                    f"has {have} bytes where segments have {self.size}",
                    f"an incomplete last segment is removed at the next start; for any other segment, {NEW_COPY}",
                )
            if self.size and (base - self.min_phy) % self.size:
                report.add("error", "segment-name", f"{folder}/{name}", None, f"the name is not a multiple of the segment size {self.size}")
        for before, after in pairwise(self._bases):
            if after != before + self.size:
                hole = f"the log has a hole: {before + self.size} to {after}"
                report.add("error", "segment-missing", f"{folder}/{after:020d}", None, hole, REPAIR)
        report.facts.update(segments=len(names), segment_size=self.size, min_phy=self.min_phy)

    def records(self) -> Iterator[Seen]:
        """Yield every good record in order, and report the others."""
        count = 0
        total = len(self._bases) * self.size
        for number, base in enumerate(self._bases):
            path = f"{self._folder}/{base:020d}"
            file = self._disk.open_read(path)
            position = 0
            for item in self._segment(file, path, base):
                if isinstance(item, int):
                    position = item
                    if self._progress is not None:
                        self._progress("log", number * self.size + position, total)
                    continue
                count += 1
                yield item
            file.close()
            if position < 0:  # the segment is complete
                self.max_phy = base + self.size
                continue
            self.max_phy = base + position
            if self._judge_end(number, position):
                break
        self._report.facts.update(records=count, records_with_checksum=self._checksums.checked)
        self._report.facts.update(max_phy=self.max_phy, bytes=self.max_phy - self.min_phy)

    def _segment(self, file: File, path: str, base: int) -> Iterator[Seen | int]:
        """Yield the records of one segment up to the first unreadable one, and from time to time the position in the file.

        The last item is the position at which the records end, or -1 for a full segment.
        """
        position = 0
        size = file.size
        self._checksums.segment(base)
        view = memoryview(b"")
        start = reported = 0
        while position < size:
            # The next record may reach beyond the bytes that were read, and would then look malformed.
            if position - start + _RECORD_MAX > len(view) and start + len(view) < size:
                start = position
                view = file.read_at(position, _WINDOW)
            # A raised `maxMessageSize` allows a record that is larger than the window.
            claimed = int.from_bytes(view[position - start :][:4])
            if len(view) - (position - start) < claimed <= min(size - position, _CLAIMED_MAX):
                start = position
                view = file.read_at(position, claimed)
            seen = self._parse(view, position - start, base + position, path, position)
            if seen is None:
                length, magic = _PAIR.unpack_from(view, position - start) if len(view) - (position - start) >= 8 else (0, 0)
                if magic == MAGIC_BLANK and length == size - position:
                    yield -1
                    return
                break
            at = position - start
            self._checksums.record(seen.phy, view[at : at + seen.size], self._report, path, position, REPAIR)
            yield seen
            position += seen.size
            if position - reported >= _REPORTED_BYTES:
                reported = position
                yield position
        yield position if position < size else -1

    def _parse(self, view: memoryview, at: int, phy: int, path: str, position: int) -> Seen | None:
        """Parse the record at `view[at:]`, which has log offset `phy`. Returns None if it is malformed.

        A wrong CRC or log offset is reported for byte `position` of the file `path`, and the record is still returned.
        """
        if len(view) - at < HEAD_V4.size:
            return None
        fields = HEAD_V4.unpack_from(view, at)
        size = fields[0]
        magic = fields[1]
        sys_flag = fields[7]
        if (magic != MAGIC_V1 and magic != MAGIC_V2) or size > len(view) - at or size < FIXED_SIZE:
            return None
        head = HEAD_V4
        if sys_flag & HOSTS_V6:
            head = HEADS[bool(sys_flag & BORN_HOST_V6), bool(sys_flag & STORE_HOST_V6)]
            if size < head.size:
                return None
            fields = head.unpack_from(view, at)
        body_size = fields[14]
        body_at = at + head.size
        width = 1 if magic == MAGIC_V1 else 2
        topic_at = body_at + body_size + width
        if body_size < 0 or topic_at > at + size:
            return None
        topic_size = view[topic_at - 1] if width == 1 else int.from_bytes(view[topic_at - 2 : topic_at], "big")
        properties_at = topic_at + topic_size + 2
        if properties_at > at + size or properties_at + (view[properties_at - 2] << 8 | view[properties_at - 1]) != at + size:
            return None
        if zlib.crc32(view[body_at : body_at + body_size]) & CRC_MASK != fields[2]:
            problem = f"the body of the record at log offset {phy} does not match its CRC"
            self._report.add("error", "body-crc", path, position, problem, REPAIR)
        if fields[6] != phy:
            problem = f"the record at log offset {phy} says it is at {fields[6]}"
            self._report.add("error", "physical-offset", path, position, problem, REPAIR)
        topic = bytes(view[topic_at : topic_at + topic_size])
        return Seen(
            phy,
            size,
            topic,
            queue_id=fields[3],
            queue_offset=fields[5],
            sys_flag=sys_flag,
            store_ms=fields[10],
            properties=bytes(view[properties_at : at + size]),
            is_placeholder=magic == MAGIC_V2 and is_placeholder(view[at:]),
        )

    def _judge_end(self, number: int, position: int) -> bool:
        """Decide why the records stop at `position` of segment `number`, and report it. Returns True if the log ends there.

        If only zeros follow, this is the normal end. Other bytes are an unfinished record. If a good record follows, the log is damaged,
        and the check goes on with the next segment.
        """
        good = self._good_behind(number, position)
        path = f"{self._folder}/{self._bases[number]:020d}"
        phy = self._bases[number] + position
        if good is None:
            return True
        if good < 0:
            self._report.add(
                "info" if not self._report.facts["clean"] else "warning",
                "unfinished-tail",
                path,
                position,
                f"an unfinished record after the end of the log ({phy})",
                "recovery cuts it off; nothing acknowledged is in it",
            )
            return True
        self._report.add(
            "error", "bad-record", path, position, f"no record can be read at log offset {phy}, but a good one follows at {good}", REPAIR
        )
        return False

    def _good_behind(self, number: int, position: int) -> int | None:
        """Search the rest of the log for a good record after `position` of segment `number`, and return its log offset.

        Returns None if only zeros follow, and -1 if there are other bytes but no good record.
        """
        other = False
        for base in self._bases[number:]:
            file = self._disk.open_read(f"{self._folder}/{base:020d}")
            at = position if base == self._bases[number] else 0
            while at < file.size:
                chunk = bytes(file.read_at(at, _WINDOW))
                if chunk.count(0) != len(chunk):
                    other = True
                    found = self._find_record(file, chunk, at, base, position if base == self._bases[number] else -1)
                    if found is not None:
                        return found
                # The chunks overlap, so that a record's header on the border between two chunks is found too.
                at += max(len(chunk) - 64, 1) if at + len(chunk) < file.size else len(chunk)
            file.close()
        return -1 if other else None

    def _find_record(self, file: File, chunk: bytes, start: int, base: int, bad: int) -> int | None:
        """Return the log offset of a good record that begins in `chunk`, after byte `bad` of the file. None if there is none.

        `chunk` begins at byte `start` of the segment at log offset `base`. A candidate has a record's magic, and its header states the log
        offset at which it lies.
        """
        for magic in (MAGIC_V1, MAGIC_V2):
            pattern = magic.to_bytes(4, "big")
            at = chunk.find(pattern)
            while at >= 0:
                position = start + at - 4
                whole = at >= 4 and at + 32 <= len(chunk)
                if position > bad and whole and int.from_bytes(chunk[at + 24 : at + 32], "big") == base + position:
                    # `_parse` reports what it finds. A candidate may be no record at all, so its findings go to a separate report.
                    quiet = LogCheck.__new__(LogCheck)
                    quiet._report = CheckReport()
                    view = file.read_at(position, _RECORD_MAX)
                    if quiet._parse(view, 0, base + position, "", 0) is not None and quiet._report.ok:
                        return base + position
                at = chunk.find(pattern, at + 1)
        return None


def check_checkpoint(disk: Disk, report: CheckReport, last_ms: int) -> None:
    """Check that no time in Apache's `checkpoint` is later than the last record's."""
    if not disk.exists(CHECKPOINT):
        if last_ms:
            report.add("warning", "checkpoint", CHECKPOINT, None, "missing", "the next start parses the whole log")
        return
    raw = bytes(disk.open_read(CHECKPOINT).read_at(0, 40))
    if len(raw) < 40:
        problem = f"has {len(raw)} bytes, 4096 are expected"
        report.add("warning", "checkpoint", CHECKPOINT, None, problem, "the next start parses the whole log")
        return
    log_ms, queues_ms, index_ms, _, _ = struct.unpack(">qqqqq", raw)
    report.facts["checkpoint"] = {"log_ms": log_ms, "queues_ms": queues_ms, "index_ms": index_ms}
    for name, ms in (("log", log_ms), ("queue", queues_ms), ("index", index_ms)):
        if ms > last_ms and ms:
            report.add(
                "warning",
                "checkpoint",
                CHECKPOINT,
                None,
                f"its {name} time {ms} is later than the last record's {last_ms}",
                "records that were once durable may be missing",
            )


def check_config(disk: Disk, report: CheckReport) -> set[str] | None:
    """Check that each `config/*.json`, or else its `.bak`, is readable.

    Returns the topics of `topics.json`, or None if that file is missing or unreadable.
    """
    topics = None
    for name in disk.names(CONFIG):
        if not name.endswith(".json") or is_scrap(name):  # a repair sets the damaged table aside
            continue
        path = f"{CONFIG}/{name}"
        data = _json(disk, path)
        if data is None:
            backup = _json(disk, path + BAK)
            if backup is None:
                report.add("error", "config", path, None, "is not readable as JSON, and there is no readable .bak", forget_table(path))
            else:
                report.add("warning", "config", path, None, "is not readable as JSON", f"{name}.bak is readable and will be used")
            data = backup
        if path == TOPICS and isinstance(data, dict) and isinstance(data.get("topicConfigTable"), dict):
            topics = set(data["topicConfigTable"])
    return topics


def _json(disk: Disk, path: str) -> object | None:
    """The value of a JSON file, with the unquoted integer keys that Apache writes; None if missing, empty or not JSON."""
    if not disk.exists(path):
        return None
    text = bytes(disk.open_read(path).read_at(0, disk.size_of(path))).decode("utf-8", "replace")
    for candidate in (text, re.sub(r"([{,]\s*)(-?\d+)(\s*:)", r'\1"\2"\3', text)):
        try:
            found: object = json.loads(candidate)
            return found
        except ValueError:
            continue
    return None
