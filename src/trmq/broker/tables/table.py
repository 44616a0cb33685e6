"""`Table`: what a broker needs of a table to save it, to load it, and to bring it to the slaves. No Trio.

A table reaches a slave in two ways. The slave copies it whole, when its master says that it has changed, and at an interval
(`roles/slave_role.py`). That copy is a snapshot. The log continues it with the changed entries (`table_log`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, ClassVar, Self, TypeAlias, TypeVar

import msgspec

from trmq.wire.codes import RequestCode
from trmq.wire.fastjson import Steps

from .metadata import Metadata, Supplement


class Entry(msgspec.Struct, array_like=True, frozen=True):
    """The present value of one entry of a table, as the log stores it: a list of its tag and its fields. So a tag never changes, and a new
    field comes last, with a default. A broker may apply an entry twice, or to a table that is newer."""

    name: str

    needs_own_record: ClassVar[bool] = False
    """True for a kind that an earlier release lacks. Its brokers skip the whole record, so that must have no other kind."""

    @classmethod
    def read(cls, table: Any, name: str, part: Any) -> Self:
        raise NotImplementedError

    def apply(self, table: Any) -> None:
        raise NotImplementedError


Key: TypeAlias = tuple[type[Entry], str]
"""With a *part* (a queue id, a topic, or None), it names one entry."""
WHOLE = (None,)
"""The parts of an entry that has none."""
Watcher: TypeAlias = Callable[[Key, Iterable[Any], bool], None]
"""Gets the key and the parts of changed entries, and whether their record must not wait."""


class Table:
    path: ClassVar[str]
    """Its file in the store. Apache's brokers lack the tables below `trmq/`."""
    kinds: ClassVar[tuple[type[Entry], ...]]
    copied_by: RequestCode | None = RequestCode.TRMQ_GET_TABLE
    """The request that gives a slave the text for `replace`. None if this broker cannot use the table."""
    supplement: Supplement | None = None
    _watcher: Watcher | None = None

    @property
    def is_own(self) -> bool:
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

    def files(self) -> dict[str, Callable[[bytes | None], None]]:
        """Each file with its loader, in the order of loading."""
        return {self.path: self.load}

    def watch(self, watcher: Watcher | None) -> None:
        """A master watches for one round."""
        self._watcher = watcher

    def on_change(self, kind: type[Entry], name: str, parts: Iterable[Any] = WHOLE, urgent: bool = True) -> None:
        """Call this after the change: the watcher may read the entry at once."""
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

    def __iter__(self) -> Iterator[Table]:
        return iter(self.by_path.values())
