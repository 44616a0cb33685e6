"""The slave of a manual group. It saves how far its snapshots reach, and what its promotion would lose (`group_file`)."""

from __future__ import annotations

from contextlib import suppress

from trmq.errors import DiskFull
from trmq.replica.slave_session import MasterAddress

from .slave_role import SlaveRole


class ManualSlave(SlaveRole):
    """One round. `state.round.Role` describes the methods."""

    _history: tuple[str, int] | None = None
    """The last master, and the number of divergences. While both stay the same, a new link continues the log that the snapshots cover."""

    async def _find(self) -> MasterAddress:
        """Find the master. Then save where its log ends, and that this slave has not copied its tables yet."""
        former_end = self._source.known_end
        former_history = self._history
        master = await super()._find()
        file = self._opened.group_file
        self._history = self._joining.master, self._broker.divergences.added
        if former_history != self._history or self._source.known_end < former_end:
            self._reader.end_copies_with_log()
            file.end_copies_with_log()
        file.note_master_end(self._source.known_end)
        file.note_tables(lacking=True)
        await file.save()
        return master

    def _master_end_heard(self, end: int, *, is_leaving: bool) -> None:
        """Note in the group file where the master's log ends, and whether the master has handed over."""
        super()._master_end_heard(end, is_leaving=is_leaving)
        self._opened.group_file.note_master_end(self._source.known_end, handed_over=is_leaving)

    async def _table_copied(self, path: str) -> None:
        """Save the table, and then how far it reaches. An operator may promote this slave after a crash, with a log that ends between an
        older record and that of a copied change."""
        broker = self._broker
        opened = self._opened
        copied_below = self._reader.copied_below.get(path, 0)
        if not self.tables.lacking:
            opened.group_file.note_tables(lacking=False)
        with suppress(DiskFull):
            if copied_below != opened.group_file.known.copied_below.get(path, 0):
                broker.tables.mark_unsaved(path)
                await broker.metadata.write()
                opened.group_file.note_copy(path, min(copied_below, self._reader.copied_below[path]))
            await opened.group_file.save()
