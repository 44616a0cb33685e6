"""`Changes`: the one way in which a handler waits for its change of a table. This class is a slave's; a master has a subclass."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, nullcontext
from typing import NamedTuple

import trio

from trmq.broker.tables.deletion import DeletedTopics
from trmq.broker.tables.metadata import Metadata
from trmq.broker.tables.table import Tables
from trmq.message import MessageQueue
from trmq.remoting import Answer
from trmq.wire.command import Command

SLAVES_S = 1.0
"""How long most changes wait for the slaves."""
NOT_COPIED = "a slave does not have this change yet: if you promote that slave before it has caught up, make the change again"


class Copies(NamedTuple):
    """Which brokers of a manual group have saved a change. Under elections a confirmed change is committed, so nothing is lacking."""

    lacks_slave: bool = False
    """A slave that is connected or registered has not confirmed it."""
    lacks_quorum: bool = False
    """A send would have needed more copies."""
    lacks_minimum: bool = False
    """The copies are fewer than `minInSyncReplicas`. Apache's slaves confirm nothing, so they count as copies here."""

    @property
    def warning(self) -> str | None:
        """The remark for an operator."""
        return NOT_COPIED if self.lacks_slave else None


class Changes:
    """Waits for the changes of tables, in one round. This base class waits only for the broker's own disk."""

    commits_first = False
    """Whether a change that no truncation could undo, such as a deletion, is committed before it is carried out."""

    def __init__(self, tables: Tables, deleted: DeletedTopics, metadata: Metadata) -> None:
        self._tables = tables
        self._deleted = deleted
        self._metadata = metadata

    async def confirmed(self, path: str, slaves_s: float = SLAVES_S) -> Copies:
        """Wait until a crash cannot undo the changes of the table at `path`, and at most `slaves_s` for the connected slaves.

        Raises `RemoteProtocolError` if that is not sure. The changes stay in effect."""
        copies = await self.shared(path, slaves_s)
        if not self._metadata.is_saved(path):
            await self._metadata.confirmed()
        return copies

    async def shared(self, path: str, slaves_s: float = SLAVES_S) -> Copies:
        """Like `confirmed`, for a change that cannot fail any more: it gives up on a slow or full disk after some seconds."""
        self._tables.mark_unsaved(path)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._metadata.saved)
            return await self.at_slaves(path, slaves_s)

    async def at_slaves(self, path: str, within_s: float) -> Copies:
        """Wait only for the connected slaves."""
        return Copies()

    async def progress_at_slaves(self, within_s: float) -> None:
        """Wait until the connected slaves have the consumer offsets and the delay progress. A successor without them repeats messages."""
        async with trio.open_nursery() as nursery:
            for table in self._tables:
                if table.is_progress:
                    nursery.start_soon(self.at_slaves, table.path, within_s)

    async def write(self) -> str | None:
        """Write the records that are due. Returns why that failed, or None."""
        return None

    async def commit(self) -> str | None:
        """Under elections, wait until all changes so far are committed. Returns why they are not, or None."""
        return None

    @property
    def is_overrun(self) -> bool:
        """Too many changes wait for their records."""
        return False

    def applied_below(self, end: int) -> int:
        """A log offset such that the tables have each change recorded below it. That is `end`, unless a deletion is under way."""
        return end

    # --- changes that cannot be undone

    async def check(self) -> None:
        """Raise `RemoteProtocolError` if a change could not be committed now. Call this before a change that cannot be undone."""

    def hide(self, name: str, end: int) -> None:
        """Enter a purge or an expiry into the table of deletions."""
        self._deleted.note(name, end)

    def deleting(self, topic: str, end: int | None = None) -> AbstractAsyncContextManager[None]:
        """A context for the code that deletes this topic, or its records below the log offset `end`.

        Raises `RemoteProtocolError` if the deletion must not take place.
        """
        return nullcontext()

    # --- consumers and slaves

    @property
    def may_be_owed_commits(self) -> bool:
        """Whether a slave is away that may have commits, and that may read no record of offsets because it is of an earlier release."""
        return False

    def answer_commit(self, command: Command, answer: bytes, key: str, queue_id: int) -> Answer:
        """Give this answer to a consumer's commit, as soon as the mode allows."""
        return answer

    @property
    def records_locks(self) -> bool:
        """Whether queue locks are recorded in the log. Then `locks_granted` and `locks_released` must be called."""
        return False

    async def locks_granted(self, group: str, client: str, queues: list[MessageQueue]) -> None:
        """Return when the client may hear that it has these locks. Raises `RemoteProtocolError`."""

    async def locks_released(self, group: str, client: str, queues: list[MessageQueue]) -> None:
        pass

    def prepare_for_empty_slave(self, *, from_last_file: bool) -> None:
        """Call this before a slave with an empty log may join. Raises `WouldBlock` until the log has the records that it needs."""

    def slave_joined(self) -> None:
        pass
