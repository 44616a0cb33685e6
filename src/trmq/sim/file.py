"""`SimFile`: an open file of a `SimDisk`."""

from __future__ import annotations

from bisect import bisect_right

import trio

from trmq.errors import DiskFailed, DiskFull, Unreadable
from trmq.host import Buffer, NotInMemory
from trmq.sim.device import Dead, SimDevice, text_of
from trmq.sim.platter import Node


class SimFile:
    """An open file of a simulated disk, for one run of its host. Implements `host.File`.

    Reads and writes use the simulated page cache, and `sync` makes the writes durable. The disk's planned faults strike in these calls.
    """

    __slots__ = ("_disk", "_node", "_writable", "closed", "path")

    def __init__(self, disk: SimDevice, path: str, node: Node, *, writable: bool) -> None:
        self.path = path
        self.closed = False
        self._disk = disk
        self._node = node
        self._writable = writable
        disk.handles_open += 1

    @property
    def size(self) -> int:
        return self._node.cache.size

    def read_at(self, offset: int, size: int) -> memoryview:
        """Read up to `size` bytes from the page cache.

        Raises `NotInMemory` for a cold file while the disk is `memory_only`, and `Unreadable` for a damaged range.
        """
        disk = self._disk
        assert not self.closed
        assert offset >= 0
        # Without a crash, a planned fault or a trace, `_call` has nothing to do for a read.
        if disk._dead or disk._faults or disk.trace is not None:
            disk._call("read", self.path, offset, size)
        node = self._node
        if node.cold:
            if disk.memory_only:
                raise NotInMemory(self, offset, size)
            disk.struck["cold-read"] += 1
            node.cold = False
        if node.unreadable and any(start < offset + size and offset < end for start, end in node.unreadable):
            disk.struck["io-error"] += 1
            sentence = f"the disk cannot read {size} bytes at {offset} of {self.path}"
            raise disk._reported(self.path, Unreadable(sentence, span=(offset, size)))
        return node.cache.read(offset, size)

    def next_data(self, offset: int) -> int:
        """The first offset from `offset` on that is not in a hole, or the file's size."""
        assert not self.closed
        return self._node.cache.next_written(offset)

    def write_at(self, offset: int, data: Buffer) -> None:
        """Write `data` to the page cache. A write that fails may leave a first part of the data, as on a real disk."""
        assert not self.closed
        assert self._writable
        assert offset >= 0
        disk = self._disk
        size = memoryview(data).nbytes
        try:
            disk._call("write", self.path, offset, size)
        except Dead:
            # The planned crash has come during this very call, so a part may be written.
            if disk.fuse == 0:
                disk.fuse = -1
                self._put(offset, data, disk.random.choice((0, disk.random.randrange(size + 1))))
            raise
        except (DiskFull, DiskFailed):
            self._put(offset, data, disk.random.randrange(size + 1))
            raise
        fits = size if disk.capacity is None else self._fitting(offset, size, disk.capacity - disk.used)
        self._put(offset, data, fits)
        if fits < size:
            disk.struck["disk-full"] += 1
            raise DiskFull(f"no space left to write {size} bytes to {self.path}")

    def _fitting(self, offset: int, size: int, free: int) -> int:
        """How many of `size` bytes can be written at `offset` with `free` bytes left on the disk."""
        node = self._node
        now = self._node.cache.taken()
        if node.cache.taken(offset, size) - now <= free:
            return size
        return bisect_right(range(1, size), max(0, free), key=lambda some: node.cache.taken(offset, some) - now)

    def _put(self, offset: int, data: Buffer, size: int) -> None:
        """Write the first `size` bytes of `data` to the page cache, and note them as not yet durable."""
        if size:
            kept = bytes(memoryview(data).cast("B")[:size])
            self._node.cache.write(offset, kept)
            if self._node.unreadable:
                self._node.heal(offset, size)
            self._node.note(offset, kept)

    def truncate(self, size: int) -> None:
        assert not self.closed
        assert self._writable
        disk = self._disk
        disk._call("truncate", self.path, size)
        self._node.cache.resize(size)
        self._node.note(size, None)

    async def sync(self) -> None:
        """Make the writes durable that were made before this call.

        After a planned error, these writes are lost instead: no later sync makes them durable. Then this raises `DiskFailed`.
        """
        assert not self.closed
        await trio.lowlevel.checkpoint_if_cancelled()
        node = self._node
        snapshot = node.order
        error = self._disk._call("sync", self.path, defer_error=True)
        await self._disk._wait("sync", self.path)
        node.settle(snapshot, lost=bool(error))
        if error:
            raise DiskFailed(f"cannot make {self.path} durable: {text_of(error)}")

    def close(self) -> None:
        if not self.closed:
            self._disk.handles_open -= 1
        self.closed = True
