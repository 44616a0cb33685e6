"""`ManualRoles`: the steps that `round` takes where an operator chooses the master. `failover.roles` has those under elections.

A manual master changes its tables also while the log takes no record, so its files may be newer than its log. After a crash it therefore
applies only its own deletions. Its slaves may have carried these out, and cannot undo them.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.broker.tables.log.change_reader import PATH as POSITION_PATH
from trmq.broker.tables.log.change_reader import ChangeReader
from trmq.errors import DiskFull
from trmq.runtime.nursery import unless

from .empty_master import begins_empty, has_own_log, wait_for_own_log
from .loading import refit_tables
from .manual_master import ManualMaster
from .manual_slave import ManualSlave


class ManualRoles:
    """Lives as long as the store is open. `round.Roles` describes the methods."""

    def __init__(self, opened: OpenStore, reader: ChangeReader) -> None:
        self._broker = opened.broker
        self._opened = opened
        self._reader = reader
        reader.copied_below = dict(opened.group_file.known.copied_below)
        opened.origin.is_in_question = begins_empty(opened)
        if opened.origin.is_in_question:
            opened.origin.suspects = dict.fromkeys(opened.group_file.known.stopped_for or ())

    async def take_role(self) -> None:
        """The configuration has it already. But a master with an empty store may have to wait."""
        origin = self._opened.origin
        if self._broker.is_slave or has_own_log(self._opened):
            origin.is_in_question = False
        if origin.is_in_question:
            await unless(self._broker.rounds.stopping, partial(wait_for_own_log, self._opened))
        if not self._broker.rounds.stopping.is_set():
            self._opened.group_file.note_stopped(None)

    async def fit_tables(self) -> None:
        """Before a round, apply the log's changes to the tables. A former master applies only deletions, and a lone broker nothing."""
        broker = self._broker
        opened = self._opened
        reader = self._reader
        if self._is_alone():
            return
        try:
            await reader.fit_to_log()
        except DiskFull:  # the broker must start all the same; without the file, the next start goes on at the log's end
            with suppress(DiskFull):
                await broker.inventory.remove(POSITION_PATH)
        before = reader.position
        await reader.apply(opened.store.max_phy, opened.deletion_copy().forget, only_deletions=opened.identity.was_master)
        # The log may end between the removal of an entry and that of its messages. And a start trusts the offsets that are saved next.
        was_slave = broker.offsets.slave_commits is not None
        if not broker.is_slave and (reader.position > before or was_slave):
            await refit_tables(opened)
        if opened.identity.was_master or not broker.is_slave:  # the next round may change whose records these seem to be
            await reader.save()
        if not broker.is_slave:
            reader.end_copies_with_log()
            opened.group_file.end_copies_with_log()
            await opened.group_file.save()

    def role(self, round_: Round) -> ManualMaster | ManualSlave:
        return (ManualSlave if self._broker.is_slave else ManualMaster)(round_, self._reader)

    async def listening(self) -> None:
        pass

    async def save(self) -> None:
        """Save up to where the tables have the log's changes. A lone broker saves nothing."""
        if not self._is_alone():
            await self._reader.save()

    def _is_alone(self) -> bool:
        """Whether this is a master that knows of no slave."""
        return not self._broker.is_slave and not self._opened.group_file.known.slaves
