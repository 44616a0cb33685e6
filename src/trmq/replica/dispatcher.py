"""Dispatch on a slave: builds the indexes for the records that it has copied.

A slave that keeps up dispatches in the step that appended, unless it is busy and nobody reads (`deferral`). So code that needs the
newest records in the indexes calls `dispatch_deferred` first. A slave that is far behind appends at the speed of the wire, and a task
dispatches in short steps, so that readers are still served.
"""

from __future__ import annotations

import logging
from math import inf

import trio

from trmq.errors import CorruptRecord, DiskFailed, DiskFull, Unreadable
from trmq.host import WouldBlock
from trmq.log.base.index_files import CorruptIndex
from trmq.log.follower import Follower
from trmq.runtime.signals import Broadcast, Signal

from .deferral import Deferral
from .slave_session import PAUSE_MAX_S, TruncationNeeded, repair_for

logger = logging.getLogger("trmq.replica")

STEP_BYTES = 128 * 1024
FLOOD_BYTES = 192 * 1024
"""A read of this size shows that the log arrives as fast as the slave takes it. Appending then comes before dispatch."""
FAR_BEHIND_BYTES = 4 << 20
FLOOD_STEP_BYTES = 16 * 1024
"""One step while bytes keep arriving and more than `FAR_BEHIND_BYTES` wait."""


class Dispatcher:
    """Dispatches a slave's records: at once, deferred, or in the steps of its own task.

    `run` must be running. Set `work` when there are records for that task.
    """

    def __init__(self, follower: Follower, deferral: Deferral) -> None:
        self.work = Signal()
        self.stepped = Broadcast()
        """More records may be dispatched or committed now."""
        self.bytes_received = 0
        """The slave's reader task adds each read to this count."""
        self._follower = follower
        self._deferral = deferral
        self._idle = trio.CancelScope()
        """The task's wait for work. It ends when deferred records are due."""
        self._failure: TruncationNeeded | DiskFailed | None = None

    def after_read(self, read_size: int) -> None:
        """Defer a few records or dispatch them at once, and leave many to the task. Raises `TruncationNeeded`."""
        self.stepped.notify_all()
        waiting = self._follower.waiting
        if not waiting or (read_size < FLOOD_BYTES and self._defer(waiting)):
            return
        deferred = self._take_deferred()
        if read_size < FLOOD_BYTES and waiting - deferred <= FLOOD_BYTES:
            self._step(waiting)
        elif deferred:
            self._step(deferred)
        else:
            self.work.set()

    def after_flush(self) -> None:
        """Defer the waiting records, or wake the task. Under SYNC_FLUSH, a flush lets more records be dispatched."""
        if not self._defer(self._follower.waiting):
            self.work.set()

    def dispatch_deferred(self) -> None:
        """Dispatch the deferred records now. Any task may call this. A needed truncation or a failed disk is raised by `run` instead."""
        if deferred := self._take_deferred():
            try:
                self._step(deferred)
            except (TruncationNeeded, DiskFailed) as error:
                self._failure = error
                self.work.set()

    def _defer(self, size: int) -> bool:
        """Try to defer `size` bytes, and let the task wake when they are due. Returns whether they are deferred."""
        deferral = self._deferral
        due_at = self._deferral.due_at
        is_deferred = deferral.defer(self._follower.store.confirm, size)
        if deferral.due_at != due_at:
            self._idle.deadline = deferral.due_at
        return is_deferred

    def _take_deferred(self) -> int:
        if deferred := self._deferral.take():
            self._idle.deadline = inf
        return deferred

    def _step(self, size: int) -> None:
        """Dispatch about `size` bytes now, and leave any rest to the task. Raises `TruncationNeeded` for a damaged record or index."""
        self.stepped.notify_all()
        try:
            if self._follower.dispatch(size):
                self.work.set()
        except (DiskFull, WouldBlock):
            self.work.set()  # the task waits until the disk has space again, or responds
        except (CorruptRecord, CorruptIndex) as error:
            raise self._repair(error) from error

    async def run(self) -> None:
        """Dispatch whenever `work` is set or deferred records are due. Never returns. Raises `TruncationNeeded`, `DiskFailed`."""
        while True:
            with trio.move_on_at(self._deferral.due_at) as self._idle:
                await self.work.wait()
            self.dispatch_deferred()
            if self._failure is not None:
                raise self._failure
            try:
                await self._catch_up()
            except (CorruptRecord, CorruptIndex) as error:
                raise self._repair(error) from error
            except DiskFull:  # the records are in the log; only their indexes wait
                await trio.sleep(PAUSE_MAX_S)
                self.work.set()
            except WouldBlock as blocked:
                await blocked.over()
                self.work.set()

    async def _catch_up(self) -> None:
        """Dispatch all waiting records, in steps. The steps are smaller while the slave is far behind and bytes keep arriving."""
        seen = -1
        while True:
            flooded = seen != self.bytes_received and self._follower.waiting > FAR_BEHIND_BYTES
            seen = self.bytes_received
            self.stepped.notify_all()
            if not self._follower.dispatch(FLOOD_STEP_BYTES if flooded else STEP_BYTES):
                return
            await trio.lowlevel.checkpoint()

    async def finish(self) -> None:
        """Dispatch the remaining records, after `run` has ended."""
        more = True
        while more:
            try:
                more = self._follower.dispatch(1 << 20)
            except WouldBlock as blocked:
                await blocked.over()
            await trio.lowlevel.checkpoint()

    def _repair(self, error: CorruptRecord | CorruptIndex) -> TruncationNeeded:
        """Return the `TruncationNeeded` that repairs this damage, for the caller to raise."""
        if isinstance(error, CorruptIndex):
            logger.warning("a consume queue is damaged and will be built again from the log: %s", error)
        elif isinstance(error, Unreadable):
            logger.warning("an index cannot be read, so the broker now closes its message store and opens it again by itself: %s", error)
        return repair_for(error, self._follower.store.confirm)
