"""`ChangeWriter`: a master writes the changes of its tables into the log (`changes`).

    a topic, group, user, setting or deletion    appended in the step of the change, so it comes before the next message
    a group's first offset, a reset, a seek      written in the next step, as is the progress of delayed delivery
    any other commit of an offset                gathered for `GATHER_S`
    an offset that was lowered to its queue      written before the round's first message

A change is in effect whether or not the log takes its record. A refused record stays due, and is written when there is room. The disk's
limit for sends does not apply, because consumers must go on. `services.changes` decides what an answer waits for.

Upholds P-EL-12 and P-META-1.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, Protocol, TypeAlias

import msgspec
import trio

from trmq.broker.base.commit.batcher import Outcome, WriteBatcher
from trmq.broker.tables.deletion import DeletedTopics
from trmq.broker.tables.table import Key, Tables
from trmq.broker.tables.topics import TopicEntry
from trmq.errors import DiskFull, MessageIllegal
from trmq.host import WouldBlock
from trmq.log import Put, StoreService
from trmq.log.base.cold_reads import loaded
from trmq.log.base.index_files import UNUSABLE
from trmq.replica.commit import DEPOSED
from trmq.runtime.signals import Signal, paced
from trmq.runtime.watermark import Watermark

from .changes import Deletion, append_changes

GATHER_S = 1.0
"""How long changes that are not urgent wait for others. It is also the pause after a full disk or too few connected replicas."""
RECORD_BYTES = 16 << 10
"""A record ends after this many bytes. One step writes one record."""
DUE_MAX = 200_000
"""With so many entries waiting for their records, no further group replaces an automatic one."""
UNWRITABLE = (DiskFull, MessageIllegal, *UNUSABLE)
"""The errors with which the log refuses a record."""

Place: TypeAlias = tuple[Key, Any]
"""The key and the part of one entry."""


class Leadership(Protocol):
    """What the log of tables asks about its master. Under elections, this is the `CommitRule`."""

    @property
    def over(self) -> bool:
        """Another broker may be the master by now."""

    def refusal(self) -> str | None:
        """Why no record could be committed now, or None."""


class _Unwritten(NamedTuple):
    """A record that is appended, and that a full disk may still refuse."""

    outcome: Outcome
    deletions: list[Deletion]
    entries: list[Place]


class ChangeWriter:
    """Writes the changes of a master's tables to queue 0 of `topic`, from `begin` on and while `run` runs. Each round has its own.

    A changed entry is appended at once, or goes from `_due` to `_taken` and then into a record. That record is in `_unwritten` until the
    result of its write is known. If the disk refuses the record, its changes are due again. Deletions keep their order, and are appended
    before any entry that waits.
    """

    def __init__(
        self, topic: str, service: StoreService, batcher: WriteBatcher, leadership: Leadership, tables: Tables, deleted: DeletedTopics
    ) -> None:
        self._topic = topic
        self._service = service
        self._store = service.store
        self._batcher = batcher
        self._leadership = leadership
        self._tables = tables
        self._deleted = deleted
        self._record_bytes = min(RECORD_BYTES, self._store.log.segment_size // 4)
        self._due: dict[Key, set[Any]] = {}
        """The entries to write. Their values are read when they are written."""
        self._taken: dict[Key, set[Any]] = {}
        """The entries that `write` has taken from `_due`, and that are in no record yet."""
        self._deletions: deque[Deletion] = deque()
        """The deletions to write, oldest first."""
        self._unwritten: deque[_Unwritten] = deque()
        self._deferred: dict[Deletion, int | None] = {}
        """The deletions that take effect when they are committed, each with the log offset of its record. None: it has no record yet."""
        self._changed = Signal()
        self._urgent = Signal()
        self._turn = trio.Lock()
        """Allows one `write` at a time."""
        self._dispatched = Watermark()
        """The queue offset up to which the records are dispatched. Under elections, the store dispatches a record when it is committed."""
        self._has_begun = trio.Event()
        self._end = 0
        self.has_gap = False
        """An entry was larger than a file of the log. So only a whole copy of its table brings it to a slave."""

    # --- changes

    @property
    def is_overrun(self) -> bool:
        """Whether too many changes wait for their records; see `DUE_MAX`."""
        return len(self._due) + len(self._taken) >= DUE_MAX

    @property
    def has_begun(self) -> bool:
        return self._has_begun.is_set()

    @property
    def end(self) -> int:
        """The log offset below which this writer's written records lie."""
        return min(self._end, self._store.max_phy)

    def begin(self) -> None:
        """Write each change from now on. A second call does nothing."""
        if self.has_begun:
            return
        self._has_begun.set()
        self._deleted.on_deletion = self._deletion_noted
        for table in self._tables:
            table.watch(self.note if table.is_progress else self._entry_changed)
            # A queue that this broker lacks begins at 0 again. Older records must not bring back an offset that skips new messages.
            for key, parts in table.take_lowered():
                self.note(key, parts)

    def _stop_watching(self) -> None:
        self._has_begun.set()  # a slave that leaves at the round's end must not begin it again
        self._deleted.on_deletion = None
        for table in self._tables:
            table.watch(None)

    def note(self, key: Key, parts: Iterable[Any], urgent: bool = True) -> None:
        """Make these entries due. `run` writes `urgent` ones in the next step, and gathers the others for `GATHER_S`."""
        if not self._due:
            self._changed.set()
        if (due := self._due.get(key)) is None:
            due = self._due[key] = set()
        due.update(parts)
        if urgent:
            self._urgent.set()

    def _entry_changed(self, key: Key, parts: Iterable[Any], _urgent: bool) -> None:
        """Append the changed entries at once if that is possible, and otherwise make them due.

        A master that cannot commit now appends nothing, because its log would only get a diverged tail. A topic is the exception: its first
        message may be stored before the next try, and must not come before the topic's record.
        """
        may_append = not self._leadership.over and (key[0] is TopicEntry or self._leadership.refusal() is None)
        for part in parts:
            if not may_append or not self._append_now(key, part):
                self.note(key, (part,))

    def _append_now(self, key: Key, part: object) -> bool:
        """Append the record of one entry, after the deletions that are due. Returns whether the log took it."""
        with suppress(WouldBlock, *UNWRITABLE):
            self._append_deletions()
            self._append_record([], [(key, part)], [self._text(key, part)])
            self._changed.set()  # `run` writes it again if the disk refuses it
            return True
        return False

    def append_offset(self, key: Key, queue_id: int) -> Put | None:
        """Append the record of one offset. The caller commits it and checks the result, so this writer does not repeat it.

        Returns None if a deletion must be written first, or if the log does not take the record now.
        """
        self._take_back_refused()
        if not self._deletions:
            with suppress(WouldBlock, *UNWRITABLE):
                return self.append([self._text(key, queue_id)])
        return None

    def _deletion_noted(self, name: str, end: int) -> None:
        """Write a deletion that has entered the table of deletions."""
        if (deletion := Deletion(name, end)) not in self._deferred:  # `arrived` enters a deferred one, which has its record
            self._write_deletion(deletion)

    def note_when_committed(self, name: str, end: int) -> None:
        """Write a deletion, and enter it into the table when its record is committed."""
        self._deferred[deletion := Deletion(name, end)] = None
        self._write_deletion(deletion)

    def _write_deletion(self, deletion: Deletion) -> None:
        """Make a deletion due, and append it at once if this master can commit. If that fails, `run` writes it."""
        self._deletions.append(deletion)
        self._changed.set()
        self._urgent.set()
        if self._leadership.refusal() is None:
            with suppress(WouldBlock, *UNWRITABLE):
                self._append_deletions()

    def arrived(self, max_offset: int) -> None:
        """Apply the deferred deletions that are committed now, and wake the callers of `dispatched`.

        Call this when the store has dispatched records of the queue.
        """
        self._take_back_refused()
        for deletion, phy in list(self._deferred.items()):
            if phy is not None and phy < self._store.confirm:
                if deletion.end > self._deleted.table.get(deletion.name, 0):
                    self._deleted.note(deletion.name, deletion.end)
                del self._deferred[deletion]
        self._dispatched.advance(max_offset)

    async def dispatched(self) -> None:
        """Wait until the store has dispatched the records that are written."""
        queue = self._store.find_queue(self._topic, 0)
        if queue is not None and queue.committed_next > queue.index.max_offset:
            await self._dispatched.reach(queue.committed_next)

    # --- writing

    async def run(self, at_once: bool, *, task_status: trio.TaskStatus[None]) -> None:
        """Write the due changes until cancelled. With `at_once`, this calls `begin` itself.

        The task counts as started after one try to write the changes that are due at its start.
        """
        # Open the queue's file now, because an append cannot wait for it.
        with suppress(DiskFull, *UNUSABLE):
            await loaded(self._store.disk, partial(self._store.find_queue, self._topic, 0))
        try:
            if at_once:
                self.begin()
            if self._due:
                await self.write()
            task_status.started()
            await self._has_begun.wait()
            await self._note_starts()
            while True:
                await self._changed.wait()
                with trio.move_on_after(GATHER_S):
                    await self._urgent.wait()
                if self._leadership.refusal() or await self.write():
                    await trio.sleep(GATHER_S)  # no event reports free space
                    self._changed.set()
        finally:
            self._stop_watching()

    async def _note_starts(self) -> None:
        """Make all offsets due that are 0.

        An earlier process may have lowered them to 0, and ended before their record was committed. That needs a missing queue, and only a
        log that has lost its beginning can lack one. The offsets may be many, so sends do not wait for their records.
        """
        if self._store.min_phy:
            async for key, parts in paced(entry for table in self._tables for entry in table.entries_at_start()):
                if parts:
                    self.note(key, parts)

    async def note_all(self) -> bool:
        """Have all entries written again. Returns whether there are any."""
        found = False
        async for key, parts in paced(entry for table in self._tables for entry in table.entries()):
            self.note(key, parts, urgent=False)
            found = True
        return found

    async def write(self, *, probe: bool = False) -> str | None:
        """Write all changes that are due. With `probe`, write a record even if there is no change.

        Returns None, or the reason of a failure. After a failure, the changes that are not written stay due.
        """
        async with self._turn:
            try:
                if self._unwritten:
                    await self._unwritten[-1].outcome.event.wait()
                    self._take_back_refused()
                for _ in range(2):  # the rest of a failed write, and then the changes since
                    if not self._taken:
                        self._taken = self._due
                        self._due = {}
                    while self._deletions or self._taken or probe:
                        if self._leadership.over:
                            return DEPOSED
                        # Any written record serves as the probe.
                        probe = not await self._write_record() and probe
            except UNWRITABLE as error:
                return f"the record could not be written to the commit log: {error}"
        return None

    async def _write_record(self) -> bool:
        """Append the next record, and wait until it is written. Raises the errors of `UNWRITABLE`.

        If the log is blocked, this waits until it is free, and returns False without a record.
        """
        try:
            self._append_next(with_entries=True)
        except WouldBlock as blocked:
            await blocked.over()
            return False
        outcome = self._unwritten[-1].outcome
        await outcome.event.wait()
        self._take_back_refused()
        if outcome.error is not None:
            raise outcome.error
        return True

    def _append_deletions(self) -> None:
        self._take_back_refused()
        while self._deletions:
            self._append_next(with_entries=False)

    def _append_next(self, *, with_entries: bool) -> None:
        """Append one record with the next deletions, and `with_entries` also with entries of `_taken`.

        If the log refuses the record, its changes stay due. Only a record that is too large (`MessageIllegal`) is given up; see `has_gap`.
        """
        self._take_back_refused()
        deletions, entries, texts = self._take(with_entries)
        try:
            self._append_record(deletions, entries, texts)
        except MessageIllegal:
            self.has_gap = True
            raise
        except (WouldBlock, DiskFull, *UNUSABLE):
            self._deletions.extendleft(reversed(deletions))
            for key, part in entries:
                self._taken.setdefault(key, set()).add(part)
            raise

    def _take(self, with_entries: bool) -> tuple[list[Deletion], list[Place], list[bytes]]:
        """Remove the changes for one record from `_deletions` and `_taken`. Returns the deletions, the entries, and the texts of both."""
        deletions = list[Deletion]()
        entries = list[Place]()
        texts = list[bytes]()
        room = self._record_bytes
        while self._deletions and room > 0:
            deletions.append(self._deletions.popleft())
            texts.append(msgspec.json.encode(deletions[-1]))
            room -= len(texts[-1])
        while with_entries and self._taken and room > 0:
            # An earlier release skips a whole record that has an unknown kind of entry. So such an entry shares its record with nothing.
            alone = next(reversed(self._taken))[0].needs_own_record
            if alone and texts:
                break
            key, parts = self._taken.popitem()
            if parts:
                entries.append((key, parts.pop()))
                texts.append(self._text(*entries[-1]))
                room = 0 if alone else room - len(texts[-1])
            if parts:
                self._taken[key] = parts
        return deletions, entries, texts

    def _append_record(self, deletions: list[Deletion], entries: list[Place], texts: list[bytes]) -> None:
        """Append a record and have it committed soon. Its changes are remembered, in case the disk refuses it."""
        put = self.append(texts)
        self._unwritten.append(_Unwritten(self._batcher.commit_soon(), deletions, entries))
        self._deferred.update((deletion, put.phy_offset) for deletion in deletions if deletion in self._deferred)

    def _take_back_refused(self) -> None:
        """Make the changes due again whose records a full disk has refused."""
        refused = list[Deletion]()
        while self._unwritten and self._unwritten[0].outcome.event.is_set():
            record = self._unwritten.popleft()
            if record.outcome.error is not None:
                refused += record.deletions
                for key, part in record.entries:
                    self.note(key, (part,))
        if refused:
            self._deletions.extendleft(reversed(refused))
            self._deferred.update((deletion, None) for deletion in refused if deletion in self._deferred)

    def _text(self, key: Key, part: object) -> bytes:
        """Encode the present value of one entry."""
        kind, name = key
        return msgspec.json.encode(kind.read(self._tables.by_kind[kind], name, part))

    def append(self, texts: list[bytes]) -> Put:
        """Append one record with these encoded changes. Nobody writes it again if the disk refuses it."""
        assert not self._store.follows, "a slave appends no record of its own"
        put = append_changes(self._service, self._topic, texts)
        self._end = put.phy_offset + put.size
        return put
