"""The slave's side of replication, without Trio: what it reports, when it gives up a connection, and when it tries again.

A slave reports only bytes that its next start will keep. Three offsets limit a report:

    flushed    the log is on the disk up to here; under SYNC_FLUSH the slave reports no more (ref:ha#H4)
    marked     the flushed offset in the durable checkpoint; recovery removes a new log that begins above it
    unproven   the master sent a record here that recovery mistakes for a torn write, until a checkpoint covers it

Times are seconds of a clock that does not jump. A driver carries the bytes and keeps two timers: `heartbeat_at` and `deadline`. The
drivers are `trmq.replica.slave` and the event simulator.

Source: ref:ha#1; `DefaultHAClient`. Unlike Apache, the slave reports at once after it has connected (ref:ha#H3).
Upholds P-HA-3, P-HA-5, P-HA-6.
"""

from __future__ import annotations

from collections.abc import Callable

import attrs

from trmq.config import BrokerConfig
from trmq.errors import CorruptRecord, ReplicaError, Unreadable
from trmq.host import Address, Buffer
from trmq.log.base.index_files import CorruptIndex
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.scan import LOST_SECTOR, look_torn

from .quorum import EVERYTHING
from .transfer import REPORT, SILENCE_SHARE_MIN, SlaveEnd, encode_report

PAUSE_MIN_S = 0.05
"""The shortest pause between two attempts to follow a master."""
PAUSE_MAX_S = 1.0


class CannotFollow(ReplicaError):
    """The slave cannot follow a master now. The message says why, and what helps."""


class TruncationNeeded(ReplicaError):
    """The slave's log must be truncated to `at` before the slave can follow its master.

    `diverged` is True if the tail differs from the master's log, and False after damage. `at` is `EVERYTHING` if no record must go.
    """

    def __init__(self, at: int, reason: str, *, diverged: bool) -> None:
        super().__init__(reason)
        self.at = at
        self.diverged = diverged

    @property
    def reopens_store(self) -> bool:
        """Whether the repair only reopens the store, so that recovery builds a damaged index again.

        Recovery would refuse a damaged log, so such a log is truncated instead.
        """
        return self.at == EVERYTHING

    def removes_undispatched(self, confirm: int) -> bool:
        """Whether the truncation removes all records that dispatch could not index. Then the store needs no repair."""
        return self.at <= confirm


class NewCopyNeeded(TruncationNeeded):
    """The master's log continues no part of this one. The slave saves the tail from `at` on, drops its whole log, and copies again."""

    def __init__(self, at: int, reason: str) -> None:
        super().__init__(at, reason, diverged=True)


def repair_for(error: CorruptRecord | CorruptIndex, confirm: int) -> TruncationNeeded:
    """The repair for damage that dispatch found. A damaged or unreadable index costs no record: recovery builds it again."""
    if isinstance(error, CorruptIndex | Unreadable):
        return TruncationNeeded(EVERYTHING, str(error), diverged=False)
    return TruncationNeeded(confirm, f"{error}; the log is truncated at {confirm} and copied again from there", diverged=False)


@attrs.frozen
class MasterAddress:
    """The master to follow, and what it has told the slave before the HA connection."""

    ha_address: Address
    name: str
    token: int | None = None
    """The slave sends this first on the HA connection. It is None for an Apache master."""
    start: int | None = None
    """The log offset that a slave with an empty log has to ask for."""
    epoch: int = 0
    """The epoch of an elected master."""
    end: int = 0
    """The end of the master's log when the slave asked, if the master told it."""


class Backoff:
    """The pause between two attempts to follow a master. It doubles while attempts fail quickly."""

    def __init__(self) -> None:
        self._next_s = PAUSE_MIN_S

    def pause_s(self, attempt_s: float, *, log_grew: bool) -> float:
        """The pause after an attempt that took `attempt_s`. Received bytes alone are no progress: they may be the same ones again."""
        pause = PAUSE_MIN_S if log_grew or attempt_s > PAUSE_MAX_S else self._next_s
        self._next_s = min(pause * 2, PAUSE_MAX_S)
        return pause


class SlaveSession:
    """One HA connection, seen from the slave. `end` is the end of the slave's log, None if the log is empty."""

    def __init__(self, config: BrokerConfig, log: CommitLog, master: MasterAddress, end: int | None, clock: Callable[[], float]) -> None:
        self.master = master
        self.sync_flush = config.flush_disk_type == "SYNC_FLUSH"
        self.heartbeat_s = config.ha_send_heartbeat_interval / 1000
        self.silence_s = config.ha_housekeeping_interval / 1000
        self.heartbeat_at = clock() + self.heartbeat_s
        self.deadline = clock() + self.silence_s
        """The driver closes the connection at this time. Received bytes move it."""
        self.unproven: int | None = None
        """The log offset from which copied records look like a torn write, or None. No report goes beyond it.

        The driver clears this after it has saved a checkpoint.
        """
        self._log = log
        self._clock = clock
        self._end = SlaveEnd(end, log.segment_size)
        self._reported = -1
        """The offset of the last report. -1 makes `report` send the next one in any case."""
        self._seeks_torn = master.token is None or self.sync_flush
        """Whether copied records are searched for those that look torn.

        With a trmq master, only SYNC_FLUSH does this. The search is cheap beside a sync, and without syncs a power cut may take any record.
        """

    def hello(self, flushed: int, marked: int) -> bytes:
        """The first bytes to send: the token, if there is one, and the offset to begin at."""
        token = b"" if self.master.token is None else REPORT.pack(self.master.token)
        if self.master.start is not None and self._end.end is None:
            return token + encode_report(self.master.start)
        return token + self.report(flushed, marked)

    def receive(self, data: Buffer) -> tuple[int, memoryview] | None:
        """Take bytes from the master. Returns the offset and bytes of the whole records to append, if any. Raises `PeerRefused`."""
        found = self._end.feed(data)
        if self._seeks_torn and found is not None and self.unproven is None and self._looks_torn(*found):
            self.unproven = found[0]
        return found

    def _looks_torn(self, phy: int, records: memoryview) -> bool:
        """Whether recovery would mistake one of these records, which begin at log offset `phy`, for a torn write.

        A trmq master makes no such records, and only passes them on. For its records, the exact search runs only if they have a sector of
        zeros.
        """
        return (self.master.token is None or LOST_SECTOR in bytes(records)) and look_torn(phy, records)

    def heard(self, now: float) -> None:
        """Note that bytes arrived from the master."""
        # Moving the driver's timer costs time, so the deadline does not move for each read.
        if self.deadline < now + self.silence_s * SILENCE_SHARE_MIN:
            self.deadline = now + self.silence_s

    def report(self, flushed: int, marked: int) -> bytes:
        """The report to send, or no bytes if the master already knows the offset."""
        log = self._log
        # While `marked` is below the start of a new log, recovery would remove that log. So the slave does not report its unflushed end.
        end = (flushed if self.sync_flush or marked < log.min_phy else log.max_phy) if log.segments else 0
        if self.unproven is not None:
            end = min(end, self.unproven)
        if end <= self._reported:
            return b""
        self.heartbeat_at = self._clock() + self.heartbeat_s
        self._reported = end
        return encode_report(end)

    def heartbeat(self, flushed: int, marked: int) -> bytes:
        """The report once more if a heartbeat is due, else no bytes."""
        if self._clock() < self.heartbeat_at:
            return b""
        self._reported = -1
        return self.report(flushed, marked)
