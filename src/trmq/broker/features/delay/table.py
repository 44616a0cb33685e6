"""The progress of delayed delivery as a `Table`. `DelayService` keeps it, and a store that is opened again gets a new service."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from functools import partial
from typing import Any, Self

from trmq.broker.base.latest import Latest
from trmq.broker.tables.table import WHOLE, Entry, Key, Table, Watcher
from trmq.wire.codes import RequestCode

from .service import PATH, DelayService


class DelayEntry(Entry, tag="delay", frozen=True):
    """The progress of all delay levels, as the text of their file."""

    text: str

    @classmethod
    def read(cls, table: DelayTable, name: str, part: None) -> Self:
        """Make the entry from the present progress of all delay levels."""
        return cls(name, table.service.require().text().decode())

    def apply(self, table: DelayTable) -> None:
        """Replace the progress of all delay levels with this entry's."""
        table.service.require().replace(self.text.encode())


PROGRESS: Key = DelayEntry, ""


class DelayTable(Table):
    """A slave copies it with `ProgressCopy`, which waits for the log."""

    path = PATH
    kinds = (DelayEntry,)
    copied_by = RequestCode.GET_ALL_DELAY_OFFSET
    is_progress = True

    def __init__(self) -> None:
        self.service = Latest[DelayService]()
        """That of the store that was opened last. The table is used only while a store is open."""

    def load(self, text: bytes | None) -> None:
        self.service.require().load(text)

    def encode(self) -> Iterable[bytes]:
        return self.service.require().encode()

    def entries(self) -> Iterator[tuple[Key, Iterable[Any]]]:
        """Yield the table's only entry, unless all levels are still at offset 0."""
        if any(level.offset for level in self.service.require().levels):
            yield PROGRESS, WHOLE

    def take_lowered(self) -> Iterator[tuple[Key, Iterable[Any]]]:
        """Yield the table's only entry for each level whose offset was lowered since the last call."""
        for level in self.service.require().levels:
            if level.lowered:
                level.lowered = False
                yield PROGRESS, WHOLE

    def entries_at_start(self) -> Iterator[tuple[Key, Collection[Any]]]:
        yield PROGRESS, WHOLE

    def prepare_save(self) -> bool:
        """Always ask for the file to be written."""
        return True

    def watch(self, watcher: Watcher | None) -> None:
        """Tell `watcher` whenever the delivery moves on. None ends that."""
        self.service.require().worker.on_moved = watcher and partial(watcher, PROGRESS, WHOLE, True)
