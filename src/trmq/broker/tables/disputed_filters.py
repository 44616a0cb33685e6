"""`trmq/disputed-filters.json`: the filters of the consumer groups whose members filter a topic differently. No Trio.

A new master has heard no heartbeat yet, and a slave does not hear all. With this table they know which messages the other members want
(`clients.disputes`). It is empty while all groups agree.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, Self

import msgspec

from trmq.errors import RemoteProtocolError
from trmq.wire.fastjson import Steps

from .table import WHOLE, Entry, Key, Table

PATH = "trmq/disputed-filters.json"
ENTRIES_MAX = 2_000
"""Further disputes are not stored. An entry has at most some KiB."""


class StoredFilter(NamedTuple):
    """A filter by these tags, or by this SQL92 expression. With neither, it selects all messages.

    `is_newest`: the member that has started last has it.
    """

    tags: tuple[str, ...]
    sql: str
    is_newest: bool = False


class DisputeEntry(Entry, tag="dispute", frozen=True):
    """The filters of one group for one topic. `name` is `topic@group`. There are none when the dispute is over."""

    filters: tuple[StoredFilter, ...]

    needs_own_record = True

    @classmethod
    def read(cls, table: DisputedFilters, name: str, part: None) -> Self:
        return cls(name, table.table.get(name, ()))

    def apply(self, table: DisputedFilters) -> None:
        if table.put(self.name, self.filters):
            table.on_copied(self.name)


class DisputedFilters(Table):
    """The filters, by `topic@group`. `changed` is called after each change, to have it saved."""

    path = PATH
    kinds = (DisputeEntry,)

    def __init__(self, changed: Callable[[], None]) -> None:
        self.table: dict[str, tuple[StoredFilter, ...]] = {}
        self._changed = changed
        self.on_copied: Callable[[str], None] = lambda name: None
        """Called when an entry has come from a master's table or log."""

    def put(self, name: str, filters: tuple[StoredFilter, ...]) -> bool:
        """Set an entry, or remove it if there are no `filters`. Returns whether the table has changed."""
        if filters == self.table.get(name, ()) or (name not in self.table and len(self.table) >= ENTRIES_MAX):
            return False
        if filters:
            self.table[name] = filters
        else:
            del self.table[name]
        self._changed()
        self.on_change(DisputeEntry, name)
        return True

    def load(self, text: bytes | None) -> None:
        self.table = _decoded(text or b"{}")

    def replace(self, text: bytes) -> Steps[None]:
        found = _decoded(text)
        for name in [*(name for name in self.table if name not in found), *found]:
            DisputeEntry(name, found.get(name, ())).apply(self)
            yield

    def encode(self) -> Iterable[bytes]:
        return [msgspec.json.encode(self.table)]

    def entries(self) -> Iterator[tuple[Key, Iterable[Any]]]:
        return (((DisputeEntry, name), WHOLE) for name in list(self.table))


def _decoded(text: bytes) -> dict[str, tuple[StoredFilter, ...]]:
    try:
        return msgspec.json.decode(text, type=dict[str, tuple[StoredFilter, ...]])
    except msgspec.DecodeError as error:
        raise RemoteProtocolError(f"the filters of the consumer groups cannot be read: {error}") from None
