"""`JournalWriter`: decides when the spans of pops and acks get a record, and has it committed. `journal` has the format."""

from __future__ import annotations

import trio

from trmq.broker.base.master_work import write_all
from trmq.broker.features.feature import BrokerServices
from trmq.broker.tables.deletion import GROUP
from trmq.host import WouldBlock
from trmq.runtime.signals import Signal

from .journal import UNWRITABLE, Journal, Span
from .loading import Loading

DEFERRED_S = 0.05
"""Deferred spans get a record of their own after this time."""
DEFERRED_SPANS_MAX = 32
"""So many deferred spans get a record at once."""
BLOCKED_SPANS_MAX = 256
"""When so many spans wait for a blocked log, requests wait too."""


class JournalWriter:
    """Writes the journal in `topic`. A span goes into the next record (`defer`), or gets one at once (`note`, `settle`).

    Invariants:

    * Spans reach the log in the order of the calls, because each record begins with the deferred ones.
    * A span that cannot be written is counted in `journal.gaps`. The next snapshot makes up for it.
    * A slave writes nothing: `note` and `commit_soon` do nothing there, and it never calls `defer` or `settle`.

    Acks, new starts and snapshots call `journal.append` themselves, only on a master, because they need its errors.
    """

    def __init__(self, broker: BrokerServices, topic: str, loading: Loading) -> None:
        self._broker = broker
        self._topic = topic
        self._loading = loading
        self._offsets = broker.offsets
        self._deleted = broker.deleted
        self._batcher = broker.batcher
        self.journal = self._new_journal()
        """`restart` replaces it, so read it at each use."""
        self.defers = False
        """Whether `defer` may be called. Not under elections: a transfer pauses the log at any moment, and must pass all leases on."""
        self._has_deferred = Signal()
        """Wakes `run`."""

    def restart(self) -> None:
        """Forget what is known of the journal, because another master may have written it since. Call `journal.open` next."""
        self.journal = self._new_journal()

    def _new_journal(self) -> Journal:
        return Journal(self._broker.store, self._topic, self._broker.now_ms, self._is_void)

    async def run(self) -> None:
        """Write the deferred spans whenever they have waited `DEFERRED_S`. Never returns."""
        while True:
            await self._has_deferred.wait()
            if self.journal.blocked is not None:
                await self.journal.blocked()
            await trio.sleep(DEFERRED_S)
            self._write_deferred()

    def note(self, spans: list[Span]) -> None:
        """Write these spans to the journal, as a record for which no answer waits. A slave writes nothing.

        If the log is blocked, `run` writes them later. After other failures they count as a gap.
        """
        if self._broker.is_slave:
            return
        if self.journal.note(spans) is not None:
            self._batcher.commit_soon()
        elif self.journal.deferred:
            self._has_deferred.set()

    def defer(self, spans: list[Span]) -> None:
        """Let these spans, which finish no message, wait for the next record."""
        deferred = self.journal.deferred
        if not deferred:
            self._has_deferred.set()
        deferred += spans
        if len(deferred) >= DEFERRED_SPANS_MAX:
            self.note([])

    def stop_deferring(self) -> None:
        """Write the deferred spans, and defer no more. This master is about to leave, and the next one shall know all leases."""
        self.defers = False
        self._write_deferred()

    def _write_deferred(self) -> None:
        """Give the deferred spans a record of their own, unless the journal is still being read."""
        if self._loading.is_done and self.journal.deferred:
            self.note([])

    def check_blocked(self) -> None:
        """If `BLOCKED_SPANS_MAX` spans wait for a blocked log, try to write them. Raises `WouldBlock` if it is still blocked."""
        journal = self.journal
        if len(journal.deferred) >= BLOCKED_SPANS_MAX:
            self.note([])
            if journal.deferred and journal.blocked is not None:
                raise WouldBlock(journal.blocked)

    def commit_soon(self) -> None:
        """Have the appended records committed. A slave has appended none."""
        if not self._broker.is_slave:
            self._batcher.commit_soon()

    async def settle(self, spans: list[Span]) -> None:
        """Commit the appended records and these spans, and wait until they are visible. Raises `DiskFull`.

        If the journal cannot be written, this waits only for the commit. Otherwise the caller would append its records again and again.
        """
        journal = self.journal

        def append() -> int:
            """Return the queue offset to wait for. `write_all` calls this again after `WouldBlock`."""
            nonlocal spans
            try:
                journal.append(spans)
            except WouldBlock:
                # These spans cannot wait: the disk may refuse their dead letters meanwhile, or their group may be reset.
                if spans:
                    journal.gaps += 1
                spans = []
                raise
            except UNWRITABLE:
                journal.gaps += 1
                return 0
            return journal.end

        (end,) = await write_all([append], self._batcher.commit)
        await journal.visible.reach(end)

    def _is_void(self, span: Span, phy: int) -> bool:
        """Whether a span from log offset `phy` must not be written any more.

        That is so if its group or topic was deleted since, or if a reset is pending and the span does not state that reset.
        """
        place = span.place
        if self._deleted.covers(GROUP + place.group, phy) or self._deleted.covers(place.topic, phy):
            return True
        states_the_reset = span.anew and span.start == self._offsets.query(*place)
        return self._offsets.reset_pending(*place) and not states_the_reset
