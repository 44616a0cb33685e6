"""`trmq/inventory.json`: which small files a store must have, and a copy of those that no other broker can supply.

    {"files": {"config/topics.json": null, "brokerIdentity": "c#a#2"}, "replayFrom": {}}

A seal shows that a file has changed (`file_seal`). Only this list shows that a file has vanished. Only a store in a broker group has the
file; a lone broker keeps the list in memory. A store may lack the file at any time, and the next start makes it again.

**The file is never older than an action that relies on a listed file.** An owner writes its file with `replace`, which saves the
inventory before it returns. If the disk has no room for that, the inventory's file is removed. Only a start that mends files keeps it,
and waits for room.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from datetime import UTC, datetime
from enum import Enum, auto
from posixpath import dirname
from typing import NamedTuple

import msgspec
import trio

from trmq.common.damage_report import DamageReport
from trmq.common.file_seal import seal_holds, sealed
from trmq.common.store_layout import ASIDE_PREFIX, INVENTORY, PARTS, UNFINISHED_ENDING, Mend
from trmq.errors import DiskFull, Unreadable
from trmq.host import Disk
from trmq.runtime.durable_file import read_file, remove_file, replace_file
from trmq.runtime.nursery import first_cause

from .config_file import is_whole

SMALL_FILES = {part.path: part for part in PARTS if part.mend is not None}
WRITTEN = "by writing it again"
ENCODING = "latin-1"
"""It maps each byte to one character, so a copy may have any content."""


class State(Enum):
    """What a file's own content shows."""

    SOUND = auto()
    UNSEALED = auto()
    """It is complete, and another program has written it."""
    ALTERED = auto()
    """It is complete, but its seal does not fit."""
    BROKEN = auto()
    MISSING = auto()


class Listed(msgspec.Struct, rename="camel"):
    """The content of the file."""

    files: dict[str, str | None] = msgspec.field(default_factory=dict)
    """The path of each small file -> its content, if it is mended from a copy."""
    replay_from: dict[str, int] = msgspec.field(default_factory=dict)
    """The path of a table that has come from another broker -> the log offset from which it may lack changes."""


class Offer(NamedTuple):
    """Another broker's table of progress. It has each change below the log offset `start`, and counts no message beyond `end`."""

    start: int
    end: int
    text: bytes


def state_of(content: bytes | None) -> State:
    """Judge the content of a file that trmq seals: a JSON object or a number."""
    if content is None:
        return State.MISSING
    if holds := seal_holds(content):
        return State.SOUND
    if not (content.strip().isdigit() or is_whole(content)):
        return State.BROKEN
    return State.UNSEALED if holds is None else State.ALTERED


def is_copied(path: str) -> bool:
    """Whether the inventory keeps a copy of this file."""
    return path in SMALL_FILES and SMALL_FILES[path].mend is Mend.FROM_COPY


def read_listed(disk: Disk) -> Listed | None:
    """Read the inventory. None if it is missing or damaged."""
    with suppress(Unreadable, msgspec.DecodeError):
        if (content := read_file(disk, INVENTORY)) is not None and seal_holds(content):
            return msgspec.json.decode(content, type=Listed)
    return None


def is_interrupted(disk: Disk, path: str) -> bool:
    """Whether a crash has come between the two renames that replace this file. Its `.bak` then counts."""
    return not disk.exists(path) and state_of(read_file(disk, path + UNFINISHED_ENDING)) is State.SOUND


def aside_name(path: str, now_ms: int) -> str:
    """A name for a damaged file that no broker reads, in the same folder."""
    folder, slash, name = path.rpartition("/")
    return f"{folder}{slash}{ASIDE_PREFIX}{datetime.fromtimestamp(now_ms // 1000, UTC):%Y%m%d-%H%M%S}-{name}"


def keep_aside(disk: Disk, path: str, now_ms: int) -> None:
    """Give a file its `aside_name`. A missing file is ignored."""
    if disk.exists(path):
        disk.rename(path, aside_name(path, now_ms))


class Inventory:
    """Holds the list as `listed`, and saves it while `is_in_group`. It lives as long as the broker."""

    def __init__(self, disk: Disk, damage: DamageReport | None = None) -> None:
        self._disk = disk
        self._damage = damage or DamageReport()
        self.listed = Listed()
        self.is_in_group: Callable[[], bool] = bool
        self.rewriters: dict[str, Callable[[], Awaitable[object]]] = {}
        """The path of a file that is neither copied nor a table -> the function with which its owner writes it again."""
        self.unsealed: set[str] = set()
        """The files that another program or an operator has written last. Only their loss can be noticed."""
        self.aside: dict[str, str] = {}
        """The path of a damaged file -> the name that it gets when its new content is durable. Until then it stays, as the evidence."""
        self.offers: dict[str, Offer] = {}
        """The tables of progress that a start has fetched. They wait until the store is open, and the end of its log is known."""
        self.is_mending = False
        """A start is mending files. The inventory may be the only evidence of the damage, so a full disk must not remove it."""
        self._saved: bytes | None = None
        """The content of the file, None if there is none."""
        self._has_saved = False
        """The file was written since `begin`, so the name of its folder is durable."""
        self._held: dict[str, trio.Event] = {}
        """The paths that a task holds now. Each event is set when the task lets go."""

    def begin(self, listed: Listed | None) -> None:
        """Take the list that a start has found in the store."""
        self.listed = listed or Listed()
        self._saved = None if listed is None else sealed(msgspec.json.encode(listed))
        self._has_saved = False
        self.rewriters = {}
        self.aside = {}
        self.offers = {}

    def copy_of(self, path: str) -> bytes | None:
        copy = self.listed.files.get(path)
        return None if copy is None else copy.encode(ENCODING)

    @asynccontextmanager
    async def holding(self, path: str) -> AsyncIterator[None]:
        """Keep other tasks from changing this file. It waits only if one does so now."""
        while path in self._held:
            await self._held[path].wait()
        self._held[path] = trio.Event()
        try:
            yield
        finally:
            self._held.pop(path).set()

    async def replace(self, path: str, content: bytes, *, backup: bool = False, how: str = WRITTEN) -> None:
        """Replace a small file durably, and list it. `how` is for `written`. Raises `DiskFull` or `DiskFailed`."""
        async with self.holding(path):
            is_durable = self._has_saved and dirname(path) == dirname(INVENTORY)
            with self.renaming(path, content):
                await replace_file(self._disk, path, content, backup=backup, aside=self.aside.get(path), is_folder_durable=is_durable)
            await self.written(path, content, how)

    async def replace_in_parallel(self, path: str, content: bytes) -> None:
        """Like `replace`, but save the inventory at the same time. It is for a copied file that sends wait for in a failover.

        After a crash, the copy may be newer than the file. So the file must have a checksum of its own.
        """
        # A file is listed only once it exists, or a crash would leave a vanished file.
        if not self.is_in_group() or self.copy_of(path) is None or path in self.aside:
            await self.replace(path, content)
            return
        async with self.holding(path):
            try:
                await self._write_with_copy(path, content)
            except DiskFull:
                await self.save()  # the saved copy may have content that the file has not got
                raise
            await self.written(path, content)

    async def _write_with_copy(self, path: str, content: bytes) -> None:
        """Write a file and the inventory concurrently. After an error, the copy in memory is equal to the file."""
        former = self.listed.files[path]
        self._enter(path, content)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.save)
                await replace_file(self._disk, path, content)
        except BaseException as errors:
            self.listed.files[path] = former
            with self.renaming(path, content):
                raise first_cause(errors) from None

    async def restore(self, path: str, content: bytes, how: str, now_ms: int) -> None:
        """Replace a damaged file at a start, and keep it aside. Raises `DiskFull`; the damaged file then stays.

        The file is listed first, so that a crash between the two renames leaves a vanished file.
        """
        self._enter(path, content)
        await self.save()
        self.aside[path] = aside_name(path, now_ms)
        await self.replace(path, content, how=how)

    @contextmanager
    def renaming(self, path: str, content: bytes) -> Iterator[None]:
        """Keep the copy in memory equal to a file whose replacement is cancelled, or finds no room, after the rename."""
        try:
            yield
        except (trio.Cancelled, DiskFull):
            with suppress(DiskFull):  # no descriptor is free
                if is_copied(path) and read_file(self._disk, path) == content:
                    self._enter(path, content)
            raise

    async def written(self, path: str, content: bytes = b"", how: str = WRITTEN) -> None:
        """List a file that was just replaced, with its `content` if that is to be copied. `how` words the repair of a damaged file."""
        self.unsealed.discard(path)
        self.aside.pop(path, None)
        self._enter(path, content)
        self._damage.note_repaired(path, how)
        await self.save()

    async def remove(self, path: str) -> bool:
        """Take a small file from the list, and then remove it durably. Returns whether it was there."""
        async with self.holding(path):
            self.listed.files.pop(path, None)
            await self.save()
            return await remove_file(self._disk, path)

    async def unlist(self, *paths: str) -> None:
        """Take files from the list that their owner is about to remove. Otherwise a start after a crash would bring them back."""
        if listed := [path for path in paths if path in self.listed.files]:
            for path in listed:
                del self.listed.files[path]
            await self.save()

    async def take_stock(self) -> None:
        """List the small files that the store has now. A start calls this after its checks, when it has removed those of other modes."""
        self.listed.files = {}
        for path in SMALL_FILES:
            if self._disk.exists(path):
                content = read_file(self._disk, path) if is_copied(path) else None
                self._enter(path, content or b"")
        await self.save()

    def _enter(self, path: str, content: bytes) -> None:
        if path in SMALL_FILES:
            self.listed.files[path] = content.decode(ENCODING) if is_copied(path) else None

    async def save(self) -> None:
        """Write the file if the list has changed. Raises `DiskFailed`, and `DiskFull` while `is_mending`."""
        if not self.is_in_group():
            return
        async with self.holding(INVENTORY):
            content = sealed(msgspec.json.encode(self.listed))
            if content == self._saved:
                return
            self._saved = None
            try:
                await replace_file(self._disk, INVENTORY, content, is_folder_durable=self._has_saved)
                self._saved = content
                self._has_saved = True
            except DiskFull:
                if self.is_mending:
                    raise
                with suppress(DiskFull):  # old copies must not come back later
                    await remove_file(self._disk, INVENTORY)

    async def renew(self) -> bool:
        """Write the file again if it is not as it was saved. Returns whether it was damaged."""
        async with self.holding(INVENTORY):
            is_damaged = self._saved is not None and read_file(self._disk, INVENTORY) != self._saved
            if is_damaged:
                self._saved = None
        await self.save()
        return is_damaged
