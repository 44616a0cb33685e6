"""The broker's tables on disk: written in the background when they change, and once more at a clean stop.

**A table becomes durable only after the log that it refers to.** If consumer offsets or the delay progress survived a power loss and their
messages did not, new messages would get the same offsets and be skipped. So every write, on master and slave, has three steps: encode the
table, flush the log up to its current end, and then put the new file in place.

A table is encoded in short steps. Other tasks may change it between two steps. They mark it, and it is written again.

Changes that come while a file is being written are gathered into one more write, so a burst of new topics costs a few
writes, not one each. A failed disk stops the broker; on a full one the tables stay in memory until there is room.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing
from typing import Protocol

import trio

from trmq.broker.base.turns import gathered
from trmq.common.file_seal import seal_of
from trmq.errors import DiskFull, RemoteProtocolError
from trmq.host import Disk
from trmq.log.base.inventory import Inventory, is_copied
from trmq.runtime.durable_file import Replacement
from trmq.runtime.signals import Signal
from trmq.runtime.watermark import Watermark
from trmq.wire.codes import ResponseCode

logger = logging.getLogger("trmq.broker")

FULL_DISK_PAUSE_S = 5.0
SAVED_S = 2.0
"""The longest wait of `saved`."""
CONFIRMED_S = 15.0
"""The longest wait of `confirmed`."""


class Supplement(Protocol):
    """A small file with the changes since a table was encoded last."""

    path: str

    def suffices(self) -> bool: ...

    def encode(self) -> Iterable[bytes]: ...


class Metadata:
    """Writes the registered tables to their files. `flush_log` makes the whole log durable.

    The owner of a table calls `mark` after a change, and `run` writes the marked tables. The marks are numbered, so that a caller can wait
    until all changes up to its own are durable.
    """

    def __init__(self, disk: Disk, flush_log: Callable[[], Awaitable[object]], inventory: Inventory | None = None) -> None:
        self._disk = disk
        self.inventory = inventory or Inventory(disk)
        self._flush_log = flush_log
        self._encoders: dict[str, Callable[[], Iterable[bytes]]] = {}
        self._supplements: dict[str, Supplement] = {}
        self._as_encoded: set[str] = set()
        """The tables whose last encoding is durable. Only for these may a supplement be written instead of the table."""
        self._dirty: dict[str, None] = {}
        """The tables to write, in the order in which they were marked."""
        self._marked = Signal()
        self._writing = trio.Lock()
        self._marks = 0
        self._last_mark: dict[str, int] = {}
        """The number of each table's latest mark."""
        self._saved = Watermark()
        """The number of marks whose changes are durable."""
        self.full = False
        """The last write failed on a full disk, so marked changes are in memory only."""
        self._after: set[str] = set()
        """The files that were registered with `after_all`."""
        self._unused: set[str] = set()
        """The optional files that were never marked. They are not written."""
        self.whole: set[str] = set()
        """The files that this process has found valid or has written. They need no `.bak`."""
        self.on_mark: Callable[[str], None] | None = None
        """Called with each marked path. A master uses it to notify its slaves."""

    def register(
        self,
        path: str,
        encode: Callable[[], Iterable[bytes]],
        *,
        after_all: bool = False,
        supplement: Supplement | None = None,
        optional: bool = False,
    ) -> None:
        """Set the encoder of a file. This writes nothing.

        With `after_all`, the file is written last, and only if all other tables fitted on the disk: the role file must not be newer than
        the tables. A `supplement` is a small file of changes, which can be written in place of the whole table. An `optional` file is not
        written before its first mark.
        """
        if optional:
            self._unused.add(path)
        self._encoders[path] = encode
        if supplement is not None:
            self._supplements[path] = supplement
        if after_all:
            self._after.add(path)

    @property
    def paths(self) -> Iterable[str]:
        """The tables that were registered."""
        return self._encoders

    def mark(self, path: str) -> None:
        """Schedule a write of the table at `path`. This is cheap, and allowed at any time."""
        assert path in self._encoders, f"{path} was never registered"
        self._unused.discard(path)
        self._dirty[path] = None
        self._last_mark[path] = self._marks = self._marks + 1
        self._marked.set()
        if self.on_mark is not None:
            self.on_mark(path)

    def mark_whole(self, path: str) -> None:
        """Like `mark`, for a table with a damaged file. A supplement is not enough then."""
        self._as_encoded.discard(path)
        self.whole.discard(path)
        self.mark(path)

    def is_marked(self, path: str) -> bool:
        """Whether this table waits for a write.

        After a `write` that raised `DiskFull`, this tells whether this table was one that failed.
        """
        return path in self._dirty

    def is_saved(self, path: str) -> bool:
        """Whether all marked changes of this table are durable."""
        return self._saved.value >= self._last_mark.get(path, 0)

    async def saved(self) -> None:
        """Wait until all marked changes are durable, but at most 2 s, because the disk may be full."""
        with trio.move_on_after(SAVED_S):
            await self._saved.reach(self._marks)

    async def saved_within(self, seconds: float) -> bool:
        """Whether all marked changes become durable within `seconds`. On a full disk this waits at most 2 s."""
        marks = self._marks
        with trio.move_on_after(seconds):
            await self.saved()
            if not self.full:
                await self._saved.reach(marks)
                return True
        return False

    async def confirmed(self) -> None:
        """Wait until a change is durable, before the client gets its answer. Raises `RemoteProtocolError` on a timeout."""
        if not await self.saved_within(CONFIRMED_S):
            state = "full" if self.full else "slow"
            remark = f"the change is in effect, but the disk is {state} and does not have it yet: a crash would undo it"
            raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)

    async def run(self) -> None:
        """Write marked tables until cancelled. Retries on a full disk. Raises `DiskFailed`."""
        while True:
            await self._marked.wait()
            try:
                await self.write()
            except DiskFull:
                await trio.sleep(FULL_DISK_PAUSE_S)  # no event reports free space
                self._marked.set()

    async def write(self, *, everything: bool = False) -> None:
        """Write the marked tables, or all, durably. Raises `DiskFailed` or `DiskFull`. On a full disk, the tables that fit are written and
        the others stay marked."""
        async with self._writing:  # `Replacement` allows one write at a time
            marks = self._marks
            full: DiskFull | None = None
            for path in sorted(self._encoders if everything else self._dirty, key=self._after.__contains__):
                if path in self._unused or (full is not None and path in self._after):
                    continue
                self._dirty.pop(path, None)
                try:
                    await self._write_table(path, everything=everything)
                except DiskFull as error:
                    self._dirty[path] = None
                    full = error
                except BaseException:
                    self._dirty[path] = None
                    raise
            self.full = full is not None
            if full is not None:
                raise full
            self._saved.advance(marks)

    async def write_or_wait(self) -> None:
        """Write the marked tables. On a full disk, log a warning and leave them to `run`. Raises `DiskFailed`."""
        try:
            await self.write()
        except DiskFull as error:
            logger.warning("the metadata files in config/ will be written when the disk has room: %s", error)

    async def write_last(self) -> None:
        """Write all tables at an orderly stop. A full disk causes only a warning, because the messages are safe. Raises `DiskFailed`."""
        try:
            await self.write(everything=True)
        except DiskFull as error:
            logger.warning("stopped without saving the last changes of a metadata file in config/: %s", error)

    async def _write_table(self, path: str, *, everything: bool) -> None:
        """Write the table's supplement if that is enough, and otherwise the whole table. `everything` forces the whole table."""
        supplement = self._supplements.get(path)
        if supplement is not None and not everything and path in self._as_encoded and supplement.suffices():
            await self._write(supplement.path, supplement.encode)
            return
        # If this write fails, the file is older than the encoding to which the next supplement would refer.
        self._as_encoded.discard(path)
        await self._write(path, lambda: self._encoders[path]())
        self._as_encoded.add(path)

    async def _write(self, path: str, encode: Callable[[], Iterable[bytes]]) -> None:
        """Write one file. On a full disk, delete its `.bak` and try again, so that consumer offsets can still be saved."""
        try:
            await self._replace(path, encode)
        except DiskFull:
            if path not in self.whole or not self._disk.exists(path):  # the `.bak` is the only valid copy
                raise
            await self._disk.sync_directory(path.rpartition("/")[0])  # the renames of a killed process may not be durable yet
            self._disk.remove(f"{path}.bak")
            await self._replace(path, encode)
        self.whole.add(path)

    async def _replace(self, path: str, encode: Callable[[], Iterable[bytes]]) -> None:
        """Encode a file in steps, flush the log, and then seal the new file and put it in place. The former file becomes the `.bak`."""
        await self._disk.ready()  # until a write would probably not block the event loop
        async with self.inventory.holding(path):
            with closing(Replacement(self._disk, path, backup=True, aside=self.inventory.aside.get(path))) as fresh:
                crc = 0
                kept = bytearray()
                for piece in gathered(encode()):
                    fresh.write(piece)
                    crc = zlib.crc32(piece, crc)
                    if is_copied(path):
                        kept += piece
                    await trio.lowlevel.checkpoint()
                await self._log_is_durable()
                fresh.write(seal_of(crc))
                content = bytes(kept) + seal_of(crc)
                with self.inventory.renaming(path, content):
                    await fresh.finish()
            await self.inventory.written(path, content)

    async def _log_is_durable(self) -> None:
        """Flush the log. The encoded table refers to nothing beyond its current end."""
        await self._flush_log()
