"""Reads a store's commit log from its files, without a broker, and compares two logs."""

from __future__ import annotations

import mmap
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from trmq.common.record import BLANK_SIZE_MIN, MAGIC_BLANK
from trmq.log.commitlog.parse import parse_record
from trmq.message import decode_properties
from trmq.wire.transaction import OF_A_COPY

CHUNK = 1 << 20


class Record(NamedTuple):
    offset: int
    size: int
    topic: str
    queue: int
    queue_offset: int
    unique_key: str
    keys: str = ""
    is_copy_of_half: bool = False
    """A broker writes a half message again when it checks the transaction."""

    @property
    def end(self) -> int:
        return self.offset + self.size


def record_of(found: Any) -> Record:
    properties = decode_properties(found.properties)
    unique_key, keys = properties.get("UNIQ_KEY", ""), properties.get("KEYS", "").strip()
    is_copy_of_half = found.topic == "RMQ_SYS_TRANS_HALF_TOPIC" and not OF_A_COPY.isdisjoint(properties)
    return Record(found.phy, found.size, found.topic, found.queue_id, found.queue_offset, unique_key, keys, is_copy_of_half)


class Log:
    """A snapshot of the log: `records` from `start` (default: its first byte) to `end`, where the last valid record ends.
    `reason` describes the bytes after `end` (None: zeros). If the broker is running, its latest writes may be missing."""

    def __init__(self, store: Path, start: int | None = None) -> None:
        folder = store / "commitlog"
        self.files = {int(path.name): path for path in sorted(folder.iterdir()) if path.name.isdigit()} if folder.is_dir() else {}
        self.min = min(self.files, default=0)
        self.end = self.min if start is None else start
        self.reason: str | None = None
        self.records = list(self._scan(self.end))

    def _scan(self, at: int) -> Iterator[Record]:
        for base, path in self.files.items():
            size = path.stat().st_size
            if not base <= at < base + size:
                continue
            with open(path, "rb") as file, mmap.mmap(file.fileno(), size, prot=mmap.PROT_READ) as mapped, memoryview(mapped) as view:
                while True:
                    room = base + size - at
                    head = bytes(view[at - base : at - base + BLANK_SIZE_MIN])
                    if int.from_bytes(head[4:], "big") == MAGIC_BLANK and int.from_bytes(head[:4], "big") == room:
                        at = self.end = base + size
                        break
                    if not any(head):
                        return
                    found = parse_record(view, at - base, room, at)
                    if isinstance(found, str):
                        self.reason = found
                        return
                    at = self.end = at + found.size
                    yield record_of(found)

    def read(self, start: int, size: int) -> bytes:
        """Bytes of one segment, at most to its end."""
        base = max(b for b in self.files if b <= start)
        with open(self.files[base], "rb") as file:
            file.seek(start - base)
            return file.read(size)

    def by_offset(self) -> dict[int, Record]:
        return {record.offset: record for record in self.records}


def records_at(store: Path, offsets: Iterable[int]) -> Iterator[Record | None]:
    """The small records at these offsets; None where none begins. It maps no file, so the broker may truncate its log meanwhile."""
    log = Log(store, start=-1)
    for offset in offsets:
        data = log.read(offset, 4096).ljust(4096, b"\0")
        found = parse_record(memoryview(data), 0, CHUNK, offset)
        yield None if isinstance(found, str) else record_of(found)


def check_equal(a: Path, b: Path, at_least: int = 1) -> tuple[int, int]:
    """Both logs hold the same bytes and the same records wherever both have some. Returns that range, which must hold `at_least` bytes."""
    one, two = Log(a), Log(b)
    low, high = max(one.min, two.min), min(one.end, two.end)
    assert high - low >= at_least, f"nothing to compare: [{one.min}, {one.end}) and [{two.min}, {two.end})"
    at = low
    while at < high:
        mine, theirs = one.read(at, min(CHUNK, high - at)), two.read(at, min(CHUNK, high - at))
        size = min(len(mine), len(theirs))
        assert size > 0, f"nothing at {at}, below the end {high}"
        if mine[:size] != theirs[:size]:
            where = at + next(i for i in range(size) if mine[i] != theirs[i])
            near = [next((r for r in log.records if r.offset <= where < r.end), None) for log in (one, two)]
            raise AssertionError(f"the logs [{one.min}, {one.end}) and [{two.min}, {two.end}) differ at {where}: {near[0]} and {near[1]}")
        at += size
    both = [[r for r in log.records if low <= r.offset and r.end <= high] for log in (one, two)]
    assert both[0] == both[1]
    return low, high


def offset_of(message_id: str) -> int:
    """The commit-log offset in an offsetMsgId (IPv4 or IPv6 host, port, offset)."""
    return int(message_id[-16:], 16)
