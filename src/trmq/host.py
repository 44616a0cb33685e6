"""Protocols for the outside world: a disk, a network, a clock and random numbers.

All code reaches the machine through a `Host`. `real_host/` uses the operating system. `sim/` simulates a machine from a seed: it loses
unsynced writes, tears sectors and cuts connections. In all other ways the two must behave the same.

A write is synchronous and cheap: it reaches the page cache, and every reader sees it at once. Durability is asynchronous (`sync`). So a
broker needs only one thread switch per *group* of records.

Paths are relative to the disk's root, use "/" and never start with it. Sizes and offsets are bytes; ends are exclusive.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import NamedTuple, Protocol, TypeAlias, TypeVar

import trio.abc

from trmq.common.disk_meter import DiskMeter
from trmq.errors import Unreadable

T = TypeVar("T")
Buffer: TypeAlias = bytes | bytearray | memoryview
Address: TypeAlias = tuple[str, int]
"""(ip, port); the ip is a literal IPv4 or IPv6 address or a host name to be resolved."""


class File(Protocol):
    """An open file. It is valid for one run of a host's process. Readers see every write at once; only `sync` makes it durable."""

    @property
    def path(self) -> str: ...
    @property
    def size(self) -> int: ...

    def read_at(self, offset: int, size: int) -> memoryview:
        """Up to `size` bytes from `offset`; shorter at the end of the file. The view may show later writes to the same place. Waits for the
        disk if the bytes are not in memory, unless `Disk.memory_only` is set. Raises `Unreadable`."""
        ...

    def next_data(self, offset: int) -> int:
        """The first offset from `offset` on that may hold data, or the file's size if there is none. The bytes before it are a hole:
        they are zero and need not be read."""
        ...

    def write_at(self, offset: int, data: Buffer) -> None:
        """Write all of `data`, extending the file if needed. Raises `DiskFull` (some of it may be written) or `DiskFailed`."""
        ...

    def truncate(self, size: int) -> None: ...

    async def sync(self) -> None:
        """Return when every write made before this call is durable. Raises `DiskFailed`; never retry after that. A sync that has started
        cannot be cancelled."""
        ...

    def close(self) -> None:
        """Close the file. Views from `read_at` stay valid."""
        ...


class NotInMemory(Exception):
    """A read needs bytes that are not in memory (a cold read). `Disk.load` fetches them in a thread, then the read can be tried again."""

    ahead: Sequence[tuple[int, int]] = ()
    """The offsets and sizes in the same file that the reader needs next. A load may fetch them too, which saves a load for each."""

    def __init__(self, file: File, offset: int, size: int) -> None:
        super().__init__(f"{size} bytes at {offset} of {file.path}")
        self.file = file
        self.offset = offset
        self.size = size

    async def load(self, disk: Disk) -> None:
        """Wait until the read can be tried again."""
        await disk.load(self)


class WouldBlock(Exception):
    """The system blocks a write, because the disk is slow or a snapshot is being taken. The write continues in the background."""

    def __init__(self, over: Callable[[], Awaitable[None]]) -> None:
        super().__init__("the system blocks a write")
        self.over = over
        """Waits until the write has succeeded or failed. Several tasks may call it, also again after a cancellation."""
        self.done = False
        self.error: Exception | None = None
        """The error of the write, once it is done."""


Write: TypeAlias = "tuple[File, int, Buffer]"
"""A file, an offset and the data to write there."""


class Disk(Protocol):
    """The files and folders below one root folder."""

    memory_only: bool
    """While this is set, `File.read_at` raises `NotInMemory` instead of waiting for the disk. Set and reset it with no checkpoint in
    between. So a handler can try a whole request, and load missing bytes in a thread."""
    on_unreadable: Callable[[str, Unreadable], None] | None
    """Gets the path and the error of each failed read, before that is raised. It may raise another error."""

    @property
    def files_max(self) -> int:
        """How many files may be open at the same time. Connections cannot use these descriptors."""
        ...

    def write(self, writes: Sequence[Write]) -> None:
        """Do the writes in order, without blocking the event loop for long. Raises the errors of `write_at`, or `WouldBlock`. After
        `WouldBlock`, the files stay open until the write is `over`."""
        ...

    async def ready(self) -> None:
        """Wait until a write would probably not block. Background tasks call this before they write much, or create or remove files. Not
        always a checkpoint."""
        ...

    async def load(self, missing: NotInMemory) -> None:
        """Load the missing bytes into memory, in a thread. Never raises: the next read reports an error."""
        ...

    async def read_uncached(self, path: str, offset: int, size: int) -> bytes:
        """Read from the medium itself, in a thread, and leave the page cache as it is. Fewer bytes at the end, none of a missing file.

        Raises `Unreadable`, without a call of `on_unreadable`.
        """
        ...

    def open(self, path: str, size: int = 0) -> File:
        """Open for reading and writing. A missing file is created (with its folders) and, if `size` is given, made
        exactly `size` zero bytes, sparse. Raises `DiskFull`, `DiskFailed`."""
        ...

    def open_read(self, path: str) -> File:
        """Open an existing file for reading only. Raises `FileNotFoundError`."""
        ...

    def head(self, path: str, size: int) -> bytes:
        """The first `size` bytes of a file: fewer if it is shorter, b"" if it is missing. Cheap enough for thousands of files. Raises
        `Unreadable`."""
        ...

    def exists(self, path: str) -> bool: ...
    def size_of(self, path: str) -> int: ...

    def names(self, folder: str) -> list[str]:
        """Names (not paths) directly inside `folder`, files and folders alike, sorted; [] if there is no such folder."""
        ...

    def is_folder(self, path: str) -> bool: ...
    def remove(self, path: str) -> None:
        """Remove a file or an empty folder, if it exists. The name is gone at once. The space may be freed later: see `freed`."""
        ...

    async def freed(self) -> None:
        """Wait until the space of all removed files is free. Always a checkpoint."""
        ...

    def rename(self, old: str, new: str) -> None:
        """Rename atomically, and replace `new` if it exists."""
        ...

    async def sync_files(self, files: Sequence[File]) -> None:
        """Sync the files, in any order or at the same time. Raises `DiskFailed` if one fails."""
        ...

    async def sync_all(self, files: Sequence[File], folders: Sequence[str]) -> None:
        """Sync the files and then the folders, or all at the same time. Raises `DiskFailed`."""
        ...

    async def sync_directory(self, folder: str) -> None:
        """Make creations, renames and removals inside `folder` durable."""
        ...

    def lock(self, path: str) -> None:
        """Take the store's process lock on `path` (byte 0, exclusive, as Java's FileLock), held until the process
        ends or `unlock`. Raises `StoreLocked`."""
        ...

    def unlock(self, path: str) -> None: ...

    def usage(self, folder: str) -> float:
        """Share of the file system under `folder` in use, 0.0 to 1.0."""
        ...

    def space(self, folder: str) -> tuple[int, int]:
        """(total, free) bytes of the file system under `folder`."""
        ...


class Descriptors(Protocol):
    """The file descriptors of a process.

    A broker sets some aside as a *reserve*, so that it can change its role and delete files when no other descriptor is free.
    """

    def are_short(self) -> bool:
        """Whether no descriptor is free beside the reserve, or new connections are not accepted."""
        ...

    def keep_reserve(self) -> None:
        """Set the reserve aside, as far as descriptors are free."""
        ...

    def lend_reserve(self, *, only_for_files: bool = False) -> None:
        """Free the reserve, until the next `keep_reserve`. With `only_for_files`, new connections must not use it up."""
        ...


class Host(Protocol):
    """One process's access to its machine: the disk, the network, clocks, random numbers and threads."""

    @property
    def name(self) -> str: ...
    @property
    def disk(self) -> Disk: ...
    @property
    def disk_meter(self) -> DiskMeter: ...
    @property
    def descriptors(self) -> Descriptors: ...
    @property
    def random(self) -> random.Random: ...
    @property
    def process_id(self) -> int: ...
    @property
    def boot_id(self) -> str:
        """An id that changes each time the machine starts. While it stays the same, no write was lost, synced or not. Empty if unknown."""
        ...

    async def probe_disk(self, log_folder: str) -> bool:
        """Do a little of each kind of disk work, so that `disk_meter` also has measurements of an idle disk.

        Returns whether all of it succeeded. It changes no file of the store, and can be cancelled.
        """
        ...

    def step_clock(self) -> float:
        """A clock in seconds. A long loop measures its work with it, to know when other tasks must run (`runtime.pacing`)."""
        ...

    def wall_ms(self) -> int:
        """Wall clock, ms since the epoch. May jump and drift; durations and deadlines use Trio's clock."""
        ...

    def uptime_ms(self) -> int:
        """A monotonic clock, which nobody can set. It is the same in all processes with one `boot_id`."""
        ...

    def clock_is_synchronised(self) -> bool:
        """Whether the system reports that a time service keeps the wall clock right. False if it cannot tell."""
        ...

    def secret_bits(self, count: int) -> int:
        """A random number that no peer can predict. `random` can be predicted from its earlier numbers."""
        ...

    async def connect(self, address: Address) -> trio.abc.Stream:
        """Open a TCP connection. Raises `OSError` when refused or unreachable."""
        ...

    async def resolve(self, name: str) -> list[str]:
        """The IP addresses that a host name has now: at least one. Raises `OSError`. The caller limits the time."""
        ...

    async def listen(self, address: Address, *, key: str = "listenPort") -> Sequence[trio.abc.Listener[trio.abc.Stream]]:
        """Listen at a TCP address. Port 0 picks a free one, which `bound` tells.

        Raises `ConfigError`, which names `key` as the setting for this port.
        """
        ...

    def bound(self, listener: trio.abc.Listener[trio.abc.Stream]) -> Address: ...

    def ends(self, stream: trio.abc.Stream) -> tuple[Address, Address]:
        """(local, peer) addresses of a connected stream, as numbers."""
        ...

    def send_now(self, stream: trio.abc.Stream, data: Buffer) -> int:
        """Send without waiting, and return the number of bytes sent (0 if the transport is full).

        No task may be inside the stream's `send_all`. Raises `trio.BrokenResourceError`.
        """
        ...

    def open_files_max(self) -> int:
        """How many files and connections this process may have open, all together; `Disk.files_max` of them are for files."""
        ...

    def reset(self, stream: trio.abc.Stream) -> None:
        """Close a stream at once. Data that has not reached the peer is dropped and never arrives."""
        ...

    async def calculate(self, work: Callable[[], T]) -> T:
        """Run a long calculation in a thread. `work` must not use shared state."""
        ...

    def memory_bytes(self) -> int:
        """The machine's memory."""
        ...

    def local_ip(self) -> str:
        """The best guess of this host's address, as other machines see it."""
        ...


class Receiver(NamedTuple):
    """The functions that a `Channel` calls."""

    wanted: Callable[[], int]
    """Returns the most bytes for the next read. After 0, the channel is paused until `resume`."""
    received: Callable[[bytes], None]
    """Gets the bytes of each read. No bytes mean that the peer sends no more."""
    sent: Callable[[], None]
    """Is called when `Channel.unsent` has become less."""


class Channel(Protocol):
    """A connection that is used without `await`: `write` buffers what the transport does not take, and a `Receiver` gets the reads.

    A stream that has a cheap implementation of this offers it as `channel()`.
    """

    unsent: int
    """The written bytes that the transport has not taken yet."""
    is_paused: bool

    def write(self, data: bytes) -> None: ...
    def resume(self) -> None: ...

    async def run(self, receiver: Receiver) -> None:
        """Call the receiver's functions until the connection breaks, and return then. Raises the receiver's errors."""


def address_text(ip: str, port: int) -> str:
    """An address as clients take it: an IPv6 one has brackets."""
    return f"[{ip}]:{port}" if ":" in ip else f"{ip}:{port}"


def close_and_take(listener: trio.abc.Listener[trio.abc.Stream]) -> list[trio.abc.Stream]:
    """Stop listening, and return the connections that wait to be accepted. `aclose` would reset them, although their clients may have sent
    a request already. No task may be inside `accept`. Call `aclose` afterwards, because a listener need not have this method."""
    take: Callable[[], list[trio.abc.Stream]] = getattr(listener, "close_and_take", list)
    return take()


def layers_of(stream: trio.abc.Stream) -> Iterator[trio.abc.Stream]:
    """Yield the stream and the streams that it wraps, the transport last. TLS is a layer, and so is the reader of a balancer's header."""
    layer: trio.abc.Stream | None = stream
    while layer is not None:
        yield layer
        layer = getattr(layer, "below", None)


def rest_switch(stream: trio.abc.Stream) -> Callable[[bool], None]:
    """Return a function that sets whether the stream *rests*: no input that may come now is urgent.

    The host may then notice the input a fraction of a second late, together with that of other resting streams, because waking up costs
    more than a small request. The function does nothing if the transport cannot rest.
    """
    *_, transport = layers_of(stream)
    return getattr(transport, "set_resting", lambda resting: None)


def priority_switch(stream: trio.abc.Stream) -> Callable[[bool], None]:
    """Return a function that sets whether the stream has *priority*: its next bytes come soon, and other tasks can wait some ms.

    The host may then return the stream's reads without a checkpoint, because a round of the event loop costs more than a small read. The
    function does nothing if the transport has no priorities.
    """
    *_, transport = layers_of(stream)
    return getattr(transport, "set_priority", lambda has_priority: None)


def reported(disk: Disk, path: str, error: Unreadable) -> Unreadable:
    """Report a failed read to `disk.on_unreadable`, and return the error. A disk raises the result of this for each failed read."""
    if disk.on_unreadable is not None:
        disk.on_unreadable(path, error)
    return error
