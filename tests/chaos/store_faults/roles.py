"""More operations of the store rig: work in the background, copying as a slave, and truncation."""

from __future__ import annotations

from contextlib import suppress
from unittest import mock

import trio

from chaos.store_faults.image import decode_delivered, walk
from chaos.store_faults.lab import QUEUES, StoreRig
from simulated.log.store_world import Machine
from trmq.errors import DiskFull
from trmq.log import open_store
from trmq.log.follower import Follower
from trmq_specs.history import KeyQueried, PutAnswered, StoreSnapshot
from trmq_specs.store.recovery import TruncationBegan, TruncationEnded

Failure = tuple[str, int, str]
"""The next disk call of this kind fails with this errno, if its path matches the pattern."""


class RoleRig(StoreRig):
    """A store that is a master and a slave in turn."""

    _known_image: StoreSnapshot | None = None

    def start_unseen(self) -> None:
        """A look at a store opens all its queues. So the next start is looked at on a copy of the disk, and they stay closed."""
        trial = StoreRig(self.seed, sync_flush=self.config.sync_flush, config=self.config)
        trial.sent, trial.now_ms = self.sent, self.now_ms
        trial._watch(self.disk.clone())
        trial.live(end="leave")
        self._known_image = trial.image

    def _note_image(self, marker: bool, final: bool) -> None:
        image, self._known_image = self._known_image, None
        self._leaves_queues_closed = image is not None
        if image is None:
            super()._note_image(marker, final)
        else:
            self.events.append(image)

    def _pull(self) -> None:
        """The first pull comes with the start."""
        if not self._leaves_queues_closed:
            super()._pull()
        self._leaves_queues_closed = False

    # --- the disk

    def lose(self, path: str) -> None:
        """A file or a folder vanishes while no process has the store."""
        if self.disk.is_folder(path):
            for name in self.disk.names(path):
                self.lose(f"{path}/{name}")
        if self.disk.exists(path):
            with mock.patch.object(self.disk, "on_call"):
                self.disk.remove(path)

    async def _fuse(self, calls: int) -> None:
        """The process dies in a later disk call."""
        self.disk.fuse = calls

    async def _fail(self, failure: Failure) -> None:
        op, code, path = failure
        self.disk.fail(op, code, path=path)

    async def _slow_syncs(self, seconds: float) -> None:
        self.disk.latency = seconds

    # --- work that overlaps with the next operations

    async def _begin_flush(self) -> None:
        self.service.request_flush(self.service.store.max_phy)
        await trio.lowlevel.checkpoint()

    async def _begin_checkpoint(self) -> None:
        async def checkpoint() -> None:
            with suppress(DiskFull):
                await self.service.durability.checkpoint()

        await self.service.flush()
        self._nursery.start_soon(checkpoint)
        await trio.lowlevel.checkpoint()

    async def _save_queues(self) -> None:
        await self.service.durability.save_queues(await self.service.flush())

    # --- as a master

    async def _hold_dispatch(self) -> None:
        """A slave has stopped reporting."""
        self.service.store.confirm_limit = self.service.store.confirm

    async def _release_dispatch(self) -> None:
        store = self.service.store
        store.confirm_limit = None
        store.set_confirm(store.flushed if self.config.sync_flush else store.max_phy)

    async def _idle(self, seconds: float = 11.0) -> None:
        await self._release_dispatch()
        await super()._idle(seconds)

    async def _query(self) -> None:
        """Ask for each message of the log by its key."""
        await self._end_role()
        for record in self._records():
            topic, key = record.queue[0], f"k{record.id}"
            views = self.service.store.query(topic, key, 64, 0, 1 << 60)[0]
            self.events.append(KeyQueried(topic, key, 0, 1 << 60, 64, tuple(decode_delivered(view, self.sent)[0].id for view in views)))

    async def _end_role(self) -> None:
        await self._wait_for_answers()
        await self.service.drain()

    def _records(self) -> list:
        return walk(self.disk, self.config.segment_size, self.service.store.min_phy, self.sent)[0]

    # --- as a slave

    async def _copy(self, count: int, dispatched: int, unflushed: tuple = (), flushed: tuple = ()) -> None:
        """Copy records from a master, and dispatch so many bytes after each piece. Play the operations that are given for the times
        before and after the flush. Then become the master again."""
        await self._end_role()
        store, size = self.service.store, self.config.segment_size
        log, ids = await self._master_with(count)
        follower = Follower(store)
        while (at := max(store.max_phy, log.min_phy)) < log.max_phy:
            follower.append(at, log.read(at, min(log.max_phy - at, size - at % size)))
            follower.dispatch(dispatched)
        await self._play_as_slave(follower, unflushed)
        await self.service.flush()
        self._measure()
        self.events.extend(PutAnswered(id, "OK", trio.current_time()) for id in ids)
        follower.dispatch(dispatched)
        await self._play_as_slave(follower, flushed)
        follower.release()
        await self.service.drain()

    async def _play_as_slave(self, follower: Follower, ops: tuple) -> None:
        for name, *args in ops:
            if name == "truncate":
                follower.release()
            await getattr(self, f"_{name}")(*args)

    async def _master_with(self, count: int) -> tuple:
        """A log that continues this one, and the ids of its new records. For an empty slave, its first segments have expired."""
        own, disk = self.service, self.disk.clone()
        disk.latency = 0.0
        master = await open_store(Machine(disk, now_ms=self.now_ms), self.config)
        if not master.store.max_phy:
            master.store.log.begin_at(2 * self.config.segment_size)
        messages = [self._message(QUEUES[self.number % len(QUEUES)], 40) for _ in range(count)]
        self.service = master
        for message in messages:
            self._note_put(message, self._append(message))
        self.service = own
        master.store.commit()
        return master.store.log, [message.id for message in messages]

    async def _truncate(self, count: int, failure: Failure | None = None, is_damaged: bool = False) -> None:
        """Remove so many records from the end of the log, or all. With `is_damaged`, the first of them has lost its magic."""
        await self._wait_for_answers()
        await self.service.flush()
        if not (records := self._records()):
            return
        at = records[-count - 1].end if count < len(records) else self.service.store.min_phy
        self.events.append(TruncationBegan(at, tuple((record.id, record.end) for record in records)))
        if is_damaged:
            start = records[-count:][0].phy_offset
            segment = self.service.store.log.segment_at(start)
            segment.file.write_at(start - segment.base + 4, b"\xff")
        if failure is not None:
            await self._fail(failure)
        with suppress(DiskFull):  # nothing has changed
            await self.service.truncate(at)
            self.events.append(TruncationEnded())
        self.disk.stop_failing()
        await self.service.drain()
        self._note_image(True, True)
        self._cursor.clear()
        self._begin_acks()
