"""`trmq/clock.json`: lets the group's clock go on after a restart.

    {"now_ms": 1800000000000, "boot_id": "9f1c...", "uptime_ms": 5400000, "corrections": {...}, "stops": [[4096, 30000]]}

The machine's uptime measures the stop, whatever happened to the wall clock. After a reboot only the wall clock can, so that time is in
doubt until another clock confirms it (`broker.features.clock`).
"""

from __future__ import annotations

from contextlib import suppress

import msgspec
import trio

from trmq.common.file_seal import sealed
from trmq.errors import StoreMismatch
from trmq.host import Host
from trmq.log.base.clock import Corrections, GroupClock, Step, fitted
from trmq.log.base.config_file import load_json_text
from trmq.log.base.inventory import Inventory
from trmq.log.store import Store

PATH = "trmq/clock.json"
UNSAVED_MS_MAX = 1_200_000
"""After a crash the log may be this much newer than the file. A later store time comes from a wrong clock."""


class Saved(msgspec.Struct, omit_defaults=True):
    """The file's content: the state of the `GroupClock`, and the machine's boot id and uptime at the same moment."""

    now_ms: int = 0
    boot_id: str = ""
    uptime_ms: int = 0
    doubt: Step | None = None
    corrections: Corrections = Corrections()
    stops: tuple[Step, ...] = ()
    settings: tuple[tuple[int, float], ...] = ()
    """Earlier releases wrote only this. The first number is the time from which they computed the ages of records."""


class ClockFile:
    """Makes a store's `clock` from the file, and saves it there. A damaged file counts as a missing one."""

    def __init__(self, host: Host, store: Store) -> None:
        self._host = host
        self._store = store
        self._writing = trio.Lock()
        self.inventory = Inventory(host.disk)
        """A broker puts its own here."""
        uptime_ms = host.uptime_ms  # unlike Trio's clock, it goes on while the machine sleeps
        self.clock = GroupClock(host.wall_ms, lambda: uptime_ms() / 1000)
        self._saved = Saved()
        with suppress(StoreMismatch, msgspec.DecodeError):
            self._saved = msgspec.json.decode(load_json_text(host.disk, PATH) or "{}", type=Saved)
        self.resume(self._saved.corrections)

    @property
    def was_found(self) -> bool:
        """Whether the file had a time. False for a store that is new, or was written by Apache's broker or an earlier release."""
        return self._saved.now_ms > 0

    def resume(self, corrections: Corrections) -> None:
        """Set the clock before the first append. The log may have later `corrections` than the file."""
        host = self._host
        store = self._store
        clock = self.clock
        saved = self._saved
        clock.corrections = corrections
        clock.doubt = None
        last_ms = clock.corrected(store.max_phy - 1, store.last_store_ms)
        now_ms = host.wall_ms()
        if self.was_found:
            saved_ms = saved.now_ms + corrections.total_ms - saved.corrections.total_ms
            now_ms = max(now_ms, saved_ms, last_ms)
        else:
            saved_ms = saved.settings[0][0] if saved.settings else last_ms or now_ms
        # When the broker stopped: at the last save, or at its last record if that is a little later.
        stopped_ms = max(saved_ms, min(last_ms, saved_ms + UNSAVED_MS_MAX))
        # Without a reboot, the uptime measures the stop exactly. After one, the stop is added to the time that is in doubt.
        if saved.boot_id and saved.boot_id == host.boot_id and saved.uptime_ms <= host.uptime_ms():
            now_ms = saved_ms + host.uptime_ms() - saved.uptime_ms
            clock.doubt = saved.doubt
        else:
            earlier = saved.doubt or Step(store.max_phy, 0)
            clock.doubt = Step(min(earlier.phy, store.max_phy), earlier.ms + max(0, now_ms - stopped_ms))
        clock.set(now_ms)
        clock.stops = fitted([*saved.stops, Step(store.max_phy, max(0, now_ms - stopped_ms))], store.min_phy, store.max_phy)

    async def save(self) -> None:
        """Write the clock's present state durably. Raises `DiskFull`, `DiskFailed`."""
        host = self._host
        clock = self.clock
        async with self._writing:
            saved = Saved(clock.now_ms(), host.boot_id, host.uptime_ms(), clock.doubt, clock.corrections, clock.stops)
            await self.inventory.replace(PATH, sealed(msgspec.json.encode(saved)), backup=True)
