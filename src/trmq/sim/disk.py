"""`SimDisk`: a disk that loses unsynced writes, tears sectors, fills up, fails, and can crash inside any call.

Each file has two layers: `cache` (the page cache, which reads see) and `durable` (which survives a power cut). `File.sync` makes the
writes durable that were made before it was *called*. A creation, rename or removal is durable only after `sync_directory`.

A `SimDisk` belongs to one *incarnation* of a host: the time from a start to a crash. `crash` returns the disk of the next incarnation.
The old disk and its files then raise `Dead`, so the `finally` blocks of cancelled tasks cannot write any more:

    disk = SimDisk(seed=7)
    disk.fuse = 12                          # the twelfth changing call from now is the last one
    with suppress(Dead): run(disk)
    disk = disk.crash("power")              # reboot

`crash` leaves only states that a journalling file system with 512-byte sectors can show. The model never loses a directory after a file
in it was synced together with its folders.
"""

from __future__ import annotations

import errno
import random
from collections.abc import Callable, Sequence
from typing import Literal

import trio

from trmq.common.disk_meter import TABLES, TimedCall, Work
from trmq.errors import DiskFailed, DiskFull, StoreLocked, Unreadable
from trmq.host import File, NotInMemory, WouldBlock, Write
from trmq.sim.device import Call, Dead, SimDevice, text_of
from trmq.sim.file import SimFile
from trmq.sim.platter import Change, Kept, Node, Platter, folder_of, lose_power, parents_of

__all__ = ["Call", "Crash", "Dead", "SimDisk", "SimFile"]

Crash = Literal["kill", "os", "power"]


class SimDisk(SimDevice):
    """The file system on a `SimDevice`. Implements `host.Disk`."""

    def clone(self) -> SimDisk:
        """An independent copy of the disk, for trying several crashes from one state."""
        return self._next(self._platter.copy())

    def another_process(self) -> SimDisk:
        """The same disk as a second process on the same machine sees it: same files, its own locks."""
        self._alive()
        return self._next(self._platter)

    def crash(self, how: Crash = "kill", rng: random.Random | None = None, *, kept: Kept | None = None) -> SimDisk:
        """Kill this incarnation and return the disk that the next one finds.

        * "kill": the process dies, and the page cache survives.
        * "power": each file keeps none, all, a prefix or random sectors of its unsynced writes (`kept` chooses). The last kept sector
          may be torn. Each unsynced change of names may be lost.
        * "os": like "power", but with whole pages that are not torn.
        """
        self._die()
        platter = self._platter
        platter.locks.clear()
        if how != "kill":
            lose_power(platter, rng or self.random, kept, torn=how == "power")
        return self._next(platter)

    def _next(self, platter: Platter) -> SimDisk:
        """Make a disk on `platter` with this disk's limits and delays. It has no fuse and no planned faults."""
        other = SimDisk(capacity=self.capacity, rng=random.Random(self.random.random()))
        other.latency = self.latency
        other.struck = self.struck
        other.inodes = self.inodes
        other.handles = self.handles
        other.mounts = self.mounts
        other.hold = self.hold
        other._platter = platter
        return other

    # --- host.Disk

    @property
    def files_max(self) -> int:
        return 8192 if self.handles is None else self.handles

    def write(self, writes: Sequence[Write]) -> None:
        """Do a group of writes. If `hold` blocks them, do only the first few (a random number), and raise `WouldBlock`."""
        seconds = self.hold() if self.hold is not None else 0.0
        if seconds <= 0:
            self.meter.in_a_row[Work.WRITE] = 0
            for file, offset, data in writes:
                file.write_at(offset, data)
            return
        self.struck["held-write"] += 1
        due = trio.current_time() + seconds
        self.meter.note(TimedCall(Work.WRITE, trio.current_time(), due))
        for file, offset, data in writes[: self.random.randrange(len(writes) + 1)]:  # a crash may find only a part of them done
            file.write_at(offset, data)

        async def over() -> None:
            """Wait until the hold is over, and then do all the writes. If several tasks wait, only the first one writes."""
            with trio.move_on_at(due):
                await self._interrupted.wait()
            self._alive()
            if not held.done:
                held.done = True
                try:
                    for file, offset, data in writes:
                        file.write_at(offset, data)
                except (DiskFull, DiskFailed) as error:
                    held.error = error

        held = WouldBlock(over)
        raise held

    async def ready(self) -> None:
        self._alive()

    async def load(self, missing: NotInMemory) -> None:
        """Bring the whole file into the page cache, after the latency of a read."""
        await self._wait("load", missing.file.path)
        node = self._platter.names.get(missing.file.path)
        if node is not None:
            node.cold = False

    async def read_uncached(self, path: str, offset: int, size: int) -> bytes:
        """Read a file without bringing it into the page cache. It takes no time, and no planned fault counts it as a call."""
        await trio.lowlevel.checkpoint()
        self._need_handle(path)
        node = self._platter.names.get(path)
        if node is None:
            return b""
        if any(start < offset + size and offset < end for start, end in node.unreadable or ()):
            raise Unreadable(f"the disk cannot read {size} bytes at {offset} of {path}", span=(offset, size))
        return bytes(node.cache.read(offset, size))

    async def probe(self, log_folder: str) -> bool:
        """Wait for the present delay of each kind of disk work, so that `meter` measures it. See `Host.probe_disk`.

        Returns whether the disk has free space.
        """
        delays_s: dict[Work, Callable[[], float]] = {
            Work.WRITE: lambda: 0.0 if self.hold is None else self.hold(),
            Work.FLUSH: lambda: self._latency_of("sync", f"{log_folder}/probe"),
            Work.READ: lambda: self._latency_of("load", f"{log_folder}/probe"),
            Work.SAVE: lambda: self._latency_of("sync", f"{TABLES}/probe"),
        }
        for work, delay_s in delays_s.items():
            with self.meter.timing(work), trio.move_on_after(delay_s()):
                await self._interrupted.wait()
        return self.space(log_folder)[1] > 0

    def open(self, path: str, size: int = 0) -> SimFile:
        self._need_handle(path)
        node = self._platter.names.get(path)
        if node is not None:
            return SimFile(self, path, node, writable=True)
        if path in self._platter.folders:
            raise IsADirectoryError(errno.EISDIR, "is a folder", path)
        self._call("create", path, 0, size)
        return SimFile(self, path, self._create(path, size), writable=True)

    def open_read(self, path: str) -> SimFile:
        self._need_handle(path)
        return SimFile(self, path, self._node(path), writable=False)

    def head(self, path: str, size: int) -> bytes:
        self._need_handle(path)
        if not self.exists(path):
            return b""
        file = self.open_read(path)
        try:
            return bytes(file.read_at(0, size))
        finally:
            file.close()

    def exists(self, path: str) -> bool:
        self._alive()
        return path in self._platter.names or self.is_folder(path)

    def size_of(self, path: str) -> int:
        self._alive()
        return self._node(path).cache.size

    def names(self, folder: str) -> list[str]:
        self._need_handle(folder)
        return self._platter.names_in(folder)

    def is_folder(self, path: str) -> bool:
        self._alive()
        return path in self._platter.folders

    def remove(self, path: str) -> None:
        if path in self._platter.names:
            self._call("remove", path)
            del self._platter.names[path]
            self._platter.changes.append(Change({folder_of(path)}, {path: None}))
        elif self.is_folder(path):
            if self._platter.names_in(path):
                raise OSError(errno.ENOTEMPTY, "folder not empty", path)
            self._call("remove", path)
            self._platter.remove_folder(path)

    async def freed(self) -> None:
        await trio.lowlevel.checkpoint()

    def rename(self, old: str, new: str) -> None:
        self._call("rename", old)
        if self._device(old) != self._device(new):
            raise OSError(errno.EXDEV, "another file system", old)
        self._platter.rename(old, new)

    async def sync_files(self, files: Sequence[File]) -> None:
        """Sync the files concurrently. Raises the first `DiskFailed` after all syncs have ended."""
        failed: list[DiskFailed] = []

        async def sync(file: File) -> None:
            try:
                await file.sync()
            except DiskFailed as error:
                failed.append(error)

        async with trio.open_nursery() as nursery:
            for file in files:
                nursery.start_soon(sync, file)
        if failed:
            raise failed[0]

    async def sync_all(self, files: Sequence[File], folders: Sequence[str]) -> None:
        await self.sync_files(files)
        for folder in folders:
            await self.sync_directory(folder)

    async def sync_directory(self, folder: str) -> None:
        """Make the folder's creations, renames and removals durable, but only those that were made before this call."""
        await trio.lowlevel.checkpoint_if_cancelled()
        changes = self._platter.changes_in(folder)
        error = self._call("sync_directory", folder, defer_error=True)
        await self._wait("sync_directory", folder)
        if error:
            raise DiskFailed(f"cannot make the names in {folder or '.'} durable: {text_of(error)}")
        self._platter.settle_names(changes)

    def lock(self, path: str) -> None:
        self._alive()
        holder = self._platter.locks.get(path)
        if holder is not None:
            who = "this process" if holder is self else "another process"
            raise StoreLocked(f"{who} holds {path}: stop it, or give this one a store folder of its own")
        if path not in self._platter.names:
            self._create(path, 0)
        self._platter.locks[path] = self

    def unlock(self, path: str) -> None:
        self._alive()
        if self._platter.locks.get(path) is self:
            del self._platter.locks[path]

    def space(self, folder: str) -> tuple[int, int]:
        self._alive()
        total = 1 << 40 if self.capacity is None else self.capacity
        return total, max(0, total - self.used)

    def usage(self, folder: str) -> float:
        self._alive()
        return 0.0 if self.capacity is None else min(1.0, self.used / self.capacity)

    # --- helpers

    def _node(self, path: str) -> Node:
        try:
            return self._platter.names[path]
        except KeyError:
            raise FileNotFoundError(errno.ENOENT, "no such file", path) from None

    def _device(self, path: str) -> str:
        """The file system that `path` lies on."""
        return max((mount for mount in self.mounts if f"{path}/".startswith(f"{mount}/")), key=len, default="")

    def _create(self, path: str, size: int) -> Node:
        """Create a file of `size` zero bytes, and its folders. Its name is not durable yet. Raises `DiskFull` at the limit `inodes`."""
        if self.inodes is not None and len(self._platter.names) >= self.inodes:
            self.struck["disk-full"] += 1
            raise DiskFull(f"no space left for another file: {path}")
        node = self._platter.names[path] = Node(size)
        self._platter.folders.update(parents_of(path))
        self._platter.changes.append(Change({folder_of(path)}, {path: node}))
        return node
