"""Group commit: one write for all records that the connections appended in one round of the event loop.

A *batch* has the requests from one read of a socket. A *group* has the batches that share one write.

One task gathers the batches, and commits them after the other connections have run. With 64 producers, a batch then costs two thirds
of a write. With one producer, the task switch costs more than it saves. So its batches are committed at once, and gathering is only tried
again now and then.

Under SYNC_FLUSH, a record that comes during a flush needs the next one anyway. So its batch waits for the end of the running flush. Each
flush then has one write and one frame for each slave, however many reads have brought its records.

A full disk refuses the whole group: no record is stored, and each request gets an error. A write that the operating system holds up blocks
only its own group. Later batches are gathered meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import nullcontext

import trio

from trmq.errors import DiskFailed, DiskFull, LogError
from trmq.host import WouldBlock
from trmq.log import StoreService
from trmq.replica.quorum import Quorum

from .pending_acks import AnswerSink, PendingBatch, Stored

FINISH_S = 5.0
"""How long a cancelled `run` goes on to commit the records that are appended already."""
ANSWERS_A_STEP = 200
"""The number of batches that one step answers. After a blocked write, thousands may wait."""
AT_ONCE = 63
"""After a group of only one batch, this many batches are committed at once."""
FLUSH_WAIT_S = 0.02
"""A batch waits at most this long for the end of a flush. While the disk hangs, the slaves must get the records, and timeouts must run."""
FLUSH_WAIT_BYTES_MAX = 256 << 10
"""A group of this size does not wait for the end of a flush. A larger write would save little, and the disk would idle during it."""


class Outcome:
    """The result of a commit, for a task that waits for all records appended so far."""

    __slots__ = ("error", "event")

    def __init__(self) -> None:
        self.event = trio.Event()
        self.error: LogError | None = None


class WriteBatcher:
    """Commits the appended records in groups, and answers their batches in the order of the log.

    `run` must be running. The argument `commit` writes the appended records. Then `committed(batch)` returns the answers that are ready. If
    the disk was full, `refuse(batch, error)` returns the answers instead. `service` does the flushes.
    """

    def __init__(
        self,
        service: StoreService,
        commit: Callable[[], int],
        committed: Callable[[PendingBatch], list[bytes]],
        refuse: Callable[[PendingBatch, DiskFull], list[bytes]],
    ) -> None:
        self._service = service
        self._commit = commit
        self._committed = committed
        self._refuse = refuse
        self._gathered: list[PendingBatch | Outcome] = []
        """The batches and the waiting tasks of the next group."""
        self._group: list[PendingBatch | Outcome] = []
        """The group whose write the operating system holds up."""
        self._blocked: WouldBlock | None = None
        self._blocked_at = 0.0
        self._end: LogError | None = None
        """The error that ended `run`. Later commits raise it."""
        self._at_once = 0
        """How many more batches `add` may commit at once, without gathering."""
        self._answering = False
        """The last group is not fully answered. New batches must wait, because `committed` needs the order of the log."""
        self._sleeper: trio.lowlevel.Task | None = None
        """The task of `run`, while it sleeps. All gathered batches then wait for the end of a flush."""
        self._sleep: trio.CancelScope | None = None
        """The scope of that sleep. Its deadline limits their wait. It is None under ASYNC_FLUSH, where no batch waits for a flush."""
        self.now = trio.current_time
        service.on_flush_ended = self._flush_ended

    def __len__(self) -> int:
        """How many batches wait to be committed."""
        return len(self._gathered) + len(self._group)

    @property
    def blocked_s(self) -> float:
        """How long the system has been blocking the present write."""
        return 0.0 if self._blocked is None else trio.current_time() - self._blocked_at

    def add(self, conn: AnswerSink, answers: list[Stored], quorum: Quorum) -> Iterable[bytes]:
        """Commit a read batch, now or with the next group. Returns the answers that are ready now. The others are posted later."""
        batch = PendingBatch(conn, answers, self.now(), quorum)
        if self._sleep is not None and self._may_wait_for_flush(answers):
            if not self._gathered:
                self._sleep.deadline = batch.began + FLUSH_WAIT_S
            self._gather(batch)
            return ()
        if self._at_once and not self._gathered and self._blocked is None and not self._answering:
            self._at_once -= 1
            try:
                self._commit()
            except DiskFull as error:
                return self._refuse(batch, error)
            except WouldBlock as blocked:
                self._blocked = blocked
                self._blocked_at = trio.current_time()
                self._group = [batch]
            else:
                return self._committed(batch)
        else:
            self._gather(batch)
        self._wake()
        return ()

    def _gather(self, batch: PendingBatch) -> None:
        """Leave the batch for the next group. The next batch may be sent only after now, so it gets its own store time."""
        self._gathered.append(batch)
        self._service.store.forget_group_time()

    def _may_wait_for_flush(self, answers: list[Stored]) -> bool:
        """Whether a flush is running, the next group is small, and nobody needs it before the next flush."""
        if not self._service.is_flushing or self._sleeper is None:
            return False
        log = self._service.store.log
        return log.next_phy - log.max_phy < FLUSH_WAIT_BYTES_MAX and all(one.waits or one.answer is None for one in answers)

    def _flush_ended(self) -> None:
        if self._gathered:
            self._wake()

    def commit_soon(self) -> Outcome:
        """Write all appended records with the next group, without waiting for a flush."""
        self._gathered.append(outcome := Outcome())
        self._wake()
        return outcome

    async def settle(self) -> None:
        """Return when all batches so far are written or refused, also those that wait for the end of a flush."""
        if len(self) or self._answering:
            await self.commit_soon().event.wait()

    async def commit(self) -> None:
        """Write all appended records. Raises `DiskFull`: then none is stored. There is no checkpoint unless the write must wait."""
        if self._end is not None:
            raise self._end
        outcome = Outcome()
        self._gathered.append(outcome)
        if self._blocked is None and not self._answering:
            self._answer(*self._write())
        if not outcome.event.is_set():
            self._wake()
            await outcome.event.wait()
        if outcome.error is not None:
            raise outcome.error

    def begin_round(self) -> None:
        """Take commits again after the end of `run`. A commit may come before the next `run` begins."""
        self._end = None

    async def run(self) -> None:
        """Commit and answer the gathered batches, one group after the other.

        Never returns. When cancelled, it first commits the appended records, for at most `FINISH_S`.
        """
        self.now = trio.lowlevel.current_clock().current_time  # faster than `trio.current_time`
        try:
            try:
                while True:
                    if len(self):
                        await self._step()
                    else:
                        await self._sleep_until_woken()
            except trio.Cancelled:
                with trio.CancelScope(shield=True, deadline=trio.current_time() + FINISH_S):
                    while len(self):
                        await self._step()
                raise
        except DiskFailed as error:
            self._give_up(error)
            raise
        finally:
            self._give_up(DiskFull("the broker stops"))

    async def _sleep_until_woken(self) -> None:
        """Sleep until there is a group to commit. Only SYNC_FLUSH needs a scope, which costs as much as the rest of a sleep."""
        self._sleeper = trio.lowlevel.current_task()
        self._sleep = trio.CancelScope() if self._service.config.sync_flush else None
        with self._sleep or nullcontext():
            await trio.lowlevel.wait_task_rescheduled(self._stop_sleeping)

    async def _step(self) -> None:
        """Write one group and answer it. If the last write was blocked, wait until it can go on."""
        if self._blocked is not None:
            await self._blocked.over()
            self._blocked = None
        # No other connection has added a batch, so the gathering has saved no write.
        elif len(self._gathered) == 1:
            self._at_once = AT_ONCE
        group, error = self._write()
        self._answering = True
        for start in range(0, len(group), ANSWERS_A_STEP):
            if start:
                await trio.lowlevel.cancel_shielded_checkpoint()
            self._answer(group[start : start + ANSWERS_A_STEP], error)
        self._answering = False

    def _give_up(self, error: LogError) -> None:
        """Fail the waiting tasks. It stays unknown whether their records were written."""
        if self._end is not None:
            return
        self._end = error
        for one in self._group + self._gathered:
            if isinstance(one, Outcome):
                one.error = error
                one.event.set()

    def _write(self) -> tuple[list[PendingBatch | Outcome], DiskFull | None]:
        """Commit the gathered batches, or finish the blocked group. Returns the group to answer, and its error."""
        if not self._group:
            self._group = self._gathered
            self._gathered = []
        try:
            self._commit()
        except WouldBlock as blocked:
            self._blocked = blocked
            self._blocked_at = trio.current_time()
            return [], None
        except DiskFull as error:
            # The batches that were gathered meanwhile fail too, because their offsets depend on the failed records.
            group = self._group + self._gathered
            self._group = []
            self._gathered = []
            return group, error
        group = self._group
        self._group = []
        return group, None

    def _answer(self, group: list[PendingBatch | Outcome], error: DiskFull | None) -> None:
        """Wake the waiting tasks of the group, and send the answers of its batches. Each connection is flushed once."""
        connections: dict[AnswerSink, None] = {}
        for one in group:
            if isinstance(one, Outcome):
                one.error = error
                one.event.set()
            else:
                one.conn.post(b"".join(self._committed(one) if error is None else self._refuse(one, error)), soon=False)
                connections[one.conn] = None
        for conn in connections:
            conn.flush_now()

    def _wake(self) -> None:
        if self._sleeper is not None:
            trio.lowlevel.reschedule(self._sleeper)
            self._sleeper = None

    def _stop_sleeping(self, _: object) -> trio.lowlevel.Abort:
        """Let Trio cancel the sleep of `run`."""
        self._sleeper = None
        return trio.lowlevel.Abort.SUCCEEDED
