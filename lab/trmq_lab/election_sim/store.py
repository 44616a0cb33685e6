"""A model of a store: one log of equal-sized records, and small files. The real store would take most of the time of a run.

It has only those members of `Store`, `CommitLog` and `Disk` that the driven classes use.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import lru_cache
from types import SimpleNamespace
from typing import Any

from trmq.common.record import encode_record
from trmq.message import UNIQ_KEY, encode_properties
from trmq_lab.election_sim.world import Wake, World, sleep

TOPIC = "queue"
QUEUE = TOPIC.encode()
MARKS = b"marks"
HOST = bytes(8)
FIELDS = struct.Struct(">20xq60x5s")


@lru_cache(1 << 15)
def record(id: str, epoch: int, queue_offset: int, offset: int) -> bytes:
    """Without an id, the record that begins an epoch. The epoch stands for the store time, so that two masters write different bytes."""
    topic, name, body = (QUEUE, UNIQ_KEY, id) if id else (MARKS, "-" * len(UNIQ_KEY), "-----")
    return encode_record(topic, 0, queue_offset, offset, body.encode(), encode_properties({name: body}), 0, 0, 0, HOST, epoch, HOST)


SIZE = len(record("", 0, 0, 0))


@lru_cache(1 << 15)
def message(data: bytes) -> tuple[str, int] | None:
    """The id and the queue offset in a record, if it belongs to the queue."""
    queue_offset, id = FIELDS.unpack_from(data)
    return (id.decode(), queue_offset) if QUEUE in data else None


class File:
    def __init__(self, files: dict[str, bytes], path: str) -> None:
        self._files = files
        self._path = path
        self.size = len(files.setdefault(path, b""))

    def read_at(self, at: int, size: int) -> bytes:
        return self._files[self._path][at : at + size]

    def write_at(self, at: int, data: bytes) -> None:
        self._files[self._path] = self._files[self._path][:at] + data

    async def sync(self) -> None:
        """The sync of the folder takes the time of both."""

    def close(self) -> None: ...


class Files:
    """`on_rename` gets the new name of a file, which is not durable yet."""

    def __init__(self, world: World, on_rename: Callable[[str], None]) -> None:
        self.now: dict[str, bytes] = {}
        self.durable: dict[str, bytes] = {}
        self._world = world
        self._on_rename = on_rename

    async def ready(self) -> None: ...

    def exists(self, path: str) -> bool:
        return path in self.now

    def open(self, path: str) -> File:
        return File(self.now, path)

    open_read = open

    def remove(self, path: str) -> None:
        self.now.pop(path, None)

    def rename(self, old: str, new: str) -> None:
        self.now[new] = self.now.pop(old)
        self._on_rename(new)

    async def sync_directory(self, folder: str) -> None:
        if changed := {path: data for path, data in self.now.items() - self.durable.items() if path.rpartition("/")[0] == folder}:
            await sleep(self._world.fsync_s())
            self.durable |= changed


class MemoryLog:
    """What a window needs of a store. It has no consume queues, so no record counts as dispatched."""

    min_phy = dispatched = 0
    segment_size = record_bytes_max = 1 << 20
    delay_levels_ms = ()

    def __init__(self, data: bytes = b"") -> None:
        self.config = self.log = self.checked = self
        self.disk: Any = SimpleNamespace()
        self.data = data
        self.max_phy = len(data)
        self.grown = Wake()

    @property
    def next_phy(self) -> int:
        return self.max_phy

    def read(self, at: int, size: int) -> memoryview | None:
        return memoryview(self.data)[at : at + size] if at + size <= self.max_phy else None

    record = read

    def end_of_placeholders(self, _start: int, _end: int) -> None:
        """No record of this log is ever given up."""

    def run(self, at: int, size: int) -> memoryview:
        return memoryview(self.data)[at : at + size]


class MemoryStore(MemoryLog):
    """It is also its own configuration, its log and the log's only segment."""

    base = 0
    end = MemoryLog.segment_size
    disk: Files
    segments = (None,)
    refuse_writes = None

    def __init__(self, world: World, disk: Files) -> None:
        super().__init__()
        self._world = world
        self.disk = disk
        self.sync_flush = world.plan.sync_flush
        self.blocks = self.file = self
        self.flushed = self.confirm = 0
        self.confirm_limit: int | None = None

    def segment_at(self, _offset: int) -> MemoryStore:
        return self

    def read_at(self, at: int, size: int) -> bytes:
        return self.data[at : at + size]

    just_written = read_at

    def set_confirm(self, offset: int) -> None:
        self.confirm = max(self.confirm, offset if self.confirm_limit is None else min(offset, self.confirm_limit))

    def append(self, records: bytes | memoryview) -> None:
        self.data += records
        self.max_phy = len(self.data)
        self.grown.set()

    def end_at(self, end: int) -> None:
        """The state after a truncation, a recovery or a round: the whole log is durable and dispatched."""
        self.data = self.data[:end]
        self.max_phy = self.flushed = self.confirm = len(self.data)

    async def flush(self) -> None:
        if (end := self.max_phy) > self.flushed:
            await sleep(self._world.fsync_s())
            self.flushed = max(self.flushed, end)

    def lose_power(self) -> None:
        """Some of the unflushed records remain, or none. A rename that was not synced remains or not."""
        world = self._world
        disk = self.disk
        self.end_at(self.flushed + SIZE * int(world.random() ** 2 * (1 + (self.max_phy - self.flushed) // SIZE)))
        disk.now = disk.durable | {path: data for path, data in disk.now.items() if world.random() < 0.3}

    def wipe(self) -> None:
        self.end_at(0)
        self.disk.now = {}
        self.disk.durable = {}

    def kept(self) -> bytes:
        """The log; under SYNC_FLUSH, its durable part."""
        return self.data[: self.flushed] if self.sync_flush else self.data
