"""The timers of a simulated store. `FlushSchedule` and `WriteBackSchedule` decide; this module keeps the time and the disk's latency."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from trmq.errors import DiskFailed, DiskFull
from trmq.log.durability.flush_schedule import SPACE_RETRY_S, FlushSchedule, WriteBackSchedule
from trmq_lab.event_sim.disk import at_once
from trmq_lab.event_sim.store import EventSimStore
from trmq_lab.event_sim.world import EventWorld, Machine, S

Call = Callable[[], None]


class StoreTimers:
    """They last for one round of a broker. `on_flushed` is called after each flush, and `on_failure` if the disk fails."""

    def __init__(self, world: EventWorld, host: Machine, store: EventSimStore, on_flushed: Call, on_failure: Call) -> None:
        self.world = world
        self.host = host
        self.store = store
        self.on_flushed = on_flushed
        self.on_failure = on_failure
        self.schedule = FlushSchedule(store.durability, self.plan_flush, self.hurry)
        self.flush_at: int | None = None
        self.hurried = False
        self.write_backs = WriteBackSchedule(store.durability, world.clock)
        self.begin_waits()

    # --- flush

    def plan_flush(self, end: int) -> None:
        if self.flush_at is None and self.store.flushing is None and end > self.store.store.flushed:
            delay_s = None if self.hurried else self.schedule.delay_s
            if delay_s is None:
                self.flush()
            else:
                self.flush_at = self.world.now + int(delay_s * S)
                self.world.after(int(delay_s * S), self.host, self.delay_ended, self.flush_at)

    def delay_ended(self, at: int) -> None:
        if at == self.flush_at:
            self.flush()

    def hurry(self) -> None:
        self.hurried = True
        if self.flush_at is not None:
            self.flush()

    def flush(self) -> None:
        if self.store.flushing is None:
            self.flush_at = None
            self.hurried = False
            self.store.begin_flush()
            self.world.after(self.store.disk.latency + 500 + int(self.world.random() * 2000), self.host, self.end_flush)

    def end_flush(self) -> None:
        try:
            at_once(self.store.end_flush())
        except DiskFailed:
            self.on_failure()
            return
        if self.store.store.flushed >= self.wait[0]:
            self.wait_ended(self.wait)
        self.plan_flush(self.store.log.max_phy)
        self.on_flushed()

    # --- write-back

    def begin_waits(self) -> None:
        self.waits = self.write_backs.waits()
        self.wait: tuple[float, float] = inf, inf
        self.wait_ended(self.wait)

    def wait_ended(self, wait: tuple[float, float]) -> None:
        if wait is not self.wait:
            return
        for offset, deadline in self.waits:
            if self.store.store.flushed < offset and self.world.seconds < deadline:
                self.wait = offset, deadline
                if deadline < inf:
                    self.world.at(deadline, self.host, self.wait_ended, self.wait)
                return
        self.wait = inf, inf
        self.world.after(0, self.host, self.write_back)

    def write_back(self) -> None:
        try:
            if not self.write_backs.begin():
                at_once(self.store.durability.save_checksums_and_marks())
                self.begin_waits()
                return
            at_once(self.store.durability.checkpoint())
        except DiskFailed:
            self.on_failure()
        except DiskFull:
            self.world.sometimes["a checkpoint found no room"] += 1
            self.world.after(int(SPACE_RETRY_S * S), self.host, self.write_back_ended, False)
        else:
            self.write_back_ended(True)

    def write_back_ended(self, written: bool) -> None:
        self.write_backs.ended(written=written)
        self.begin_waits()
