"""`SimDevice`: the hardware below a simulated file system. Every call of `SimDisk` and `SimFile` passes it, and may be delayed or fail."""

from __future__ import annotations

import errno
import random
from collections import Counter
from collections.abc import Callable
from fnmatch import fnmatchcase
from typing import NamedTuple

import trio

from trmq.common.disk_meter import INDEXES, DiskMeter, Work, work_of_sync
from trmq.errors import DiskFailed, DiskFull, TooManyFiles, Unreadable
from trmq.sim.platter import Platter

FULL = (errno.ENOSPC, errno.EDQUOT)
CHANGING = frozenset({"create", "write", "truncate", "remove", "rename", "sync", "sync_directory"})


class Dead(BaseException):
    """Raised when a crashed incarnation uses its disk or network. An *incarnation* is a host from one start to its crash."""


class Call(NamedTuple):
    """One call on the disk, as `trace` and `on_call` show it, before it takes effect."""

    op: str
    path: str
    offset: int
    size: int


class _Fault(NamedTuple):
    """A planned error: the next call of `op` on a path that matches the pattern `path` fails with the errno `code`."""

    op: str
    path: str
    code: int


class SimDevice:
    """The stored bytes and the faults of one incarnation. Tests set the public attributes; None switches one off.

    fuse      n: the n-th changing call (see `CHANGING`) from now raises `Dead`, and so does every later call
    capacity  bytes; a write beyond it is short and raises `DiskFull`
    inodes    the limit of files; creating another one raises `DiskFull`
    handles   the limit of open files; at the limit, opening a file or listing a folder raises `TooManyFiles`
    latency   seconds that `sync`, `sync_directory` and `load` take, or a function of (op, path)
    hold      called for each group of writes; returns the seconds for which the system blocks it
    mounts    folders on a separate file system; a rename cannot cross their border
    calls     the number of changing calls so far
    trace     a list that collects every `Call`, reads too
    on_call   called with every changing `Call` before it takes effect
    on_death  called when the incarnation ends, by `crash` or by the fuse
    struck    counts the faults that a program met: "io-error", "disk-full", "slow-disk", "too-many-files", "held-write", and
              "cold-read" (a read on the event loop that waited for the disk)
    """

    def __init__(self, seed: object = 0, *, capacity: int | None = None, rng: random.Random | None = None) -> None:
        self.random = rng if rng is not None else random.Random(f"disk/{seed}")
        self.capacity = capacity
        self.inodes: int | None = None
        self.handles: int | None = None
        self.handles_open = 0
        self.handles_lent = 0
        """The files that may be opened beyond `handles`, while the process has freed its reserve of descriptors."""
        self.meter = DiskMeter(trio.current_time)
        self.mounts: set[str] = set()
        self.memory_only = False
        self.on_unreadable: Callable[[str, Unreadable], None] | None = None
        self.latency: float | Callable[[str, str], float] = 0.0
        self.hold: Callable[[], float] | None = None
        self.fuse: int | None = None
        self.calls = 0
        self.trace: list[Call] | None = None
        self.on_call: Callable[[Call], None] | None = None
        self.on_death: Callable[[], None] | None = None
        self.struck: Counter[str] = Counter()
        self._platter = Platter()
        self._faults: list[_Fault] = []
        self._dead = False
        self._interrupted = trio.Event()

    # --- injecting faults

    @property
    def dead(self) -> bool:
        return self._dead

    def fail(self, op: str, code: int = errno.EIO, *, path: str = "*", times: int = 1) -> None:
        """Fail the next `times` calls of `op` ("write", "sync", "read", …) on paths that match the pattern, with this errno.

        After a failed sync, its writes count as clean but are not durable, and the next sync succeeds. Linux does the same.
        """
        self._faults.extend([_Fault(op, path, code)] * times)

    def flip(self, path: str, offset: int, bit: int = 0) -> None:
        """Flip one bit of a file, in the page cache and in the durable layer: bit rot."""
        byte = self._platter.names[path].cache.read(offset, 1)[0]
        self.rot(path, offset, bytes([byte ^ 1 << bit]))

    def rot(self, path: str, offset: int, data: bytes) -> None:
        """Overwrite a part of a file, in the page cache and in the durable layer. Programs that have the file open are not told."""
        node = self._platter.names[path]
        node.cache.write(offset, data)
        node.durable.write(offset, data)

    def shrink(self, path: str, size: int) -> None:
        """Truncate a file in both layers. Programs that have the file open are not told."""
        node = self._platter.names[path]
        node.cache.resize(size)
        node.durable.resize(min(size, node.durable.size))

    def lose(self, path: str) -> None:
        """Let a file vanish for good. Programs that have it open go on using it."""
        del self._platter.names[path]
        self._platter.durable_names.pop(path, None)

    def evict(self, path: str) -> None:
        """Drop a file from the page cache. The next read waits for the disk."""
        self._platter.names[path].cold = True

    def spoil(self, path: str, offset: int, size: int = 1) -> None:
        """Make these bytes unreadable until they are written again."""
        self._platter.names[path].unreadable.append((offset, offset + size))

    def heal(self) -> None:
        """Undo every `spoil`."""
        for node in *self._platter.names.values(), *self._platter.durable_names.values():
            node.unreadable.clear()

    def stop_failing(self) -> None:
        """Undo every `fail`."""
        self._faults.clear()

    def hurry(self) -> None:
        """Let the calls that wait for `latency` or `hold` return now."""
        if not self._dead:
            self._interrupted.set()
            self._interrupted = trio.Event()
            for held in self.meter.noted(Work.WRITE):
                held.ended = min(held.ended, self.meter.clock())

    # --- inspecting

    def peek(self, path: str, *, durable: bool = False) -> bytes:
        """The whole content of a file: the cached layer, or the durable one."""
        node = (self._platter.durable_names if durable else self._platter.names)[path]
        layer = node.durable if durable else node.cache
        return bytes(layer.read(0, layer.size))

    def paths(self, *, durable: bool = False) -> list[str]:
        return sorted(self._platter.durable_names if durable else self._platter.names)

    @property
    def used(self) -> int:
        """Bytes in use. Holes take no space."""
        return sum(node.cache.taken() for node in self._platter.names.values())

    # --- used by `SimDisk` and `SimFile`

    def _alive(self) -> None:
        if self._dead:
            raise Dead("this incarnation was killed; the next one has the disk that crash() returned")

    def _need_handle(self, path: str) -> None:
        """Raise `TooManyFiles` if no file descriptor is free. Like a real system, it does so even if `path` does not exist."""
        self._alive()
        if self.handles is not None and self.handles_open >= self.handles + self.handles_lent:
            self.struck["too-many-files"] += 1
            raise TooManyFiles(f"cannot open {path}: too many open files")

    def _die(self) -> None:
        """End this incarnation, and wake its waiting calls so that they raise `Dead`."""
        self._dead = True
        self._interrupted.set()
        if self.on_death is not None:
            self.on_death()

    def _call(self, op: str, path: str, offset: int = 0, size: int = 0, *, defer_error: bool = False) -> int:
        """Record a call, count down the fuse, and raise a planned error. With `defer_error`, return its errno instead, or 0."""
        self._alive()
        call = Call(op, path, offset, size)
        if self.trace is not None:
            self.trace.append(call)
        if op in CHANGING:
            self.calls += 1
            if self.on_call is not None:
                self.on_call(call)
            if self.fuse is not None:
                self.fuse -= 1
                if self.fuse <= 0:
                    self._die()
                    self._alive()
        return self._inject(op, path, defer_error) if self._faults else 0

    def _inject(self, op: str, path: str, defer_error: bool) -> int:
        """Use up the first planned fault that matches this call, and raise its error or return its errno. Returns 0 if none matches."""
        for number, fault in enumerate(self._faults):
            if fault.op == op and fnmatchcase(path, fault.path):
                del self._faults[number]
                self.struck["disk-full" if fault.code in FULL else "io-error"] += 1
                if defer_error:
                    return fault.code
                error = error_of(fault.code, f"{op} {path}")
                raise self._reported(path, error) if isinstance(error, Unreadable) else error
        return 0

    def _reported(self, path: str, error: Unreadable) -> Unreadable:
        """Pass a failed read to `on_unreadable`, and return the error for the caller to raise."""
        if self.on_unreadable is not None:
            self.on_unreadable(path, error)
        return error

    async def _wait(self, op: str, path: str) -> None:
        """Wait for the latency of an operation, and tell `meter` about it.

        Like a system call, this cannot be cancelled. A crash ends it with `Dead`.
        """
        if op == "load":
            with self.meter.timing(Work.READ):
                await self._delay(op, path)
            self.meter.note_bulk(1)
        elif op == "sync" and path.startswith(INDEXES):
            self.meter.note_bulk(1)
            await self._delay(op, path)
        else:
            with self.meter.timing(work_of_sync(path) if op == "sync" else Work.SAVE, is_proof=op == "sync"):
                await self._delay(op, path)

    def _latency_of(self, op: str, path: str) -> float:
        return self.latency(op, path) if callable(self.latency) else self.latency

    async def _delay(self, op: str, path: str) -> None:
        if (seconds := self._latency_of(op, path)) > 0:
            self.struck["slow-disk"] += 1
            with trio.move_on_after(seconds, shield=True):
                await self._interrupted.wait()
        else:
            await trio.lowlevel.cancel_shielded_checkpoint()
        self._alive()


def text_of(code: int) -> str:
    return errno.errorcode.get(code, str(code))


def error_of(code: int, what: str) -> OSError | DiskFull | DiskFailed | Unreadable:
    """Return the exception for the errno `code`. `what` is the operation and its path, such as "read commitlog/0"."""
    if code in FULL:
        return DiskFull(f"no space left: {what}")
    if code == errno.EIO and what.startswith("read "):
        return Unreadable(f"the disk cannot {what}")
    if code == errno.EIO:
        return DiskFailed(f"input/output error: {what}")
    return OSError(code, text_of(code), what)
