"""`Table`: what a broker needs of a table to save it, to load it, and to bring it to the slaves. No Trio.

A slave takes one snapshot of a table when it joins its master (`membership.copies`). The log continues it with the changed entries (`log`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any, ClassVar, Self, TypeAlias, TypeVar

import msgspec

from trmq.wire.codes import RequestCode
from trmq.wire.fastjson import Steps

from .metadata import Metadata, Supplement


class Entry(msgspec.Struct, array_like=True, frozen=True):
    """The present value of one entry of a table, as the log stores it. Each kind of entry is a subclass with its own tag.

    The log has a list of the tag and the fields. So a tag never changes, and a new field comes last, with a default. A broker may apply an
    entry twice, or to a table that is newer.
    """

    name: str

    needs_own_record: ClassVar[bool] = False
    """True for a kind that an earlier release lacks. Such a release skips the whole record, so the record must have no other kind."""

    @classmethod
    def read(cls, table: Any, name: str, part: Any) -> Self:
        """Make the entry from the table's present value for this name and part."""
        raise NotImplementedError

    def apply(self, table: Any) -> None:
        """Write this value into the table."""
        raise NotImplementedError


Key: TypeAlias = tuple[type[Entry], str]
"""The kind and the name of entries. Together with a *part* (a queue id, a topic, or None), it names one entry."""
WHOLE = (None,)
"""The parts of an entry that has none."""
Watcher: TypeAlias = Callable[[Key, Iterable[Any], bool], None]
"""Gets the key and the parts of changed entries, and whether their record must not wait."""


class Table:
    """The base class of a broker's tables. A subclass has one file, and defines the `kinds` of entries that state its changes."""

    path: ClassVar[str]
    """Its file in the store. Apache's brokers lack the tables below `trmq/`."""
    kinds: ClassVar[tuple[type[Entry], ...]]
    copied_by: RequestCode | None = RequestCode.TRMQ_GET_TABLE
    """The request that gives a slave the text for `replace`. None if this broker cannot use the table."""
    is_progress: ClassVar[bool] = False
    """The table counts messages of the log, and changes with each. So its changes are gathered, and a slave's copy waits for the log."""
    decides_access: ClassVar[bool] = False
    """The table has rights. An older value could give a revoked right back."""
    supplement: Supplement | None = None
    _watcher: Watcher | None = None

    @property
    def is_own(self) -> bool:
        """Whether only trmq's brokers have this table."""
        return self.path.startswith("trmq/")

    def load(self, text: bytes | None) -> None:
        """Take the file's text, or None if there is no file. Raises `RemoteProtocolError` if it is invalid."""
        raise NotImplementedError

    def encode(self) -> Iterable[bytes]:
        """The file's text in pieces."""
        raise NotImplementedError

    def replace(self, text: bytes) -> Steps[None]:
        """Make a slave's table equal to its master's."""
        raise NotImplementedError

    def entries(self) -> Iterator[tuple[Key, Iterable[Any]]]:
        """The keys and parts of all entries that a new broker lacks. The table may change between two of them."""
        raise NotImplementedError

    def take_lowered(self) -> Iterator[tuple[Key, Iterable[Any]]]:
        """The keys and parts of the progress entries that were lowered to the ends of their queues since the last call."""
        return iter(())

    def entries_at_start(self) -> Iterator[tuple[Key, Collection[Any]]]:
        """The entries of progress that may have been lowered to the start of a queue. A key may come without parts."""
        return iter(())

    def prepare_save(self) -> bool:
        """Whether the table has gathered changes, and must be marked for writing. Most tables mark themselves with each change."""
        return False

    def files(self) -> dict[str, Callable[[bytes | None], None]]:
        """Each file with its loader, in the order of loading."""
        return {self.path: self.load}

    def watch(self, watcher: Watcher | None) -> None:
        """Set the function that is told of each change, or remove it with None. A master watches for one round."""
        assert watcher is None or self._watcher is None, "the writer of a former round still watches"
        self._watcher = watcher

    def on_change(self, kind: type[Entry], name: str, parts: Iterable[Any] = WHOLE, urgent: bool = True) -> None:
        """Tell the watcher of changed entries. Call this after the change, because the watcher may read the entries at once."""
        if self._watcher is not None:
            self._watcher((kind, name), parts, urgent)


T = TypeVar("T", bound=Table)


class Tables:
    """The tables of one broker, in the order in which they are loaded and copied."""

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata
        self.by_path: dict[str, Table] = {}
        self.by_kind: dict[type[Entry], Table] = {}

    def add(self, table: T) -> T:
        self.by_path[table.path] = table
        self.by_kind |= dict.fromkeys(table.kinds, table)
        self._metadata.register(table.path, table.encode, supplement=table.supplement, optional=table.is_own)
        return table

    def mark_unsaved(self, *paths: str) -> None:
        """Schedule a write of the tables that have gathered changes: of those at `paths`, or of all."""
        for path in paths or self.by_path:
            if path in self.by_path and self.by_path[path].prepare_save():
                self._metadata.mark(path)

    def __iter__(self) -> Iterator[Table]:
        return iter(self.by_path.values())
