"""Decides when a store flushes its log, and when it writes its indexes back.

The driver keeps the timers: the store's Trio tasks, or the event simulator.

Times are seconds of a clock that does not jump.

Source: `GroupCommitService`, `FlushRealTimeService`; ref:store#5. Upholds P-FLUSH-5.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import inf

from trmq.log.durability.durability import Durability

SPACE_RETRY_S = 1.0
WRITE_BACK_REST = 10
"""After a write-back, pause for this many times its duration."""
TIMED_WRITE_BACK_REST = 200
"""While little log is added, pause for this many times its duration, but for at most `TIMED_REST_MAX_S`."""
TIMED_REST_MAX_S = 30.0


class FlushSchedule:
    """Decides when the log is flushed.

    When the log has unflushed bytes, the driver waits for `delay_s` and flushes. `hurry` ends that wait, or the next one.

    `on_written` gets the log's end after each commit.
    """

    def __init__(self, durability: Durability, on_written: Callable[[int], None], hurry: Callable[[], None]) -> None:
        self._store = durability.store
        self._marks = durability.marks
        self._on_written = on_written
        self._hurry = hurry
        self._store.on_commit = self.committed

    @property
    def delay_s(self) -> float | None:
        """How long written records wait for more before their flush. None: flush at once."""
        config = self._store.config
        return None if config.sync_flush else config.flush_interval_s

    def committed(self, end: int) -> None:
        """Take note of a commit that ends at `end`. The flush is hurried if the log comes near its write limit (see `REACH_BYTES`)."""
        self._on_written(end)
        if end > self._store.log.write_limit - self._marks.margin:
            self._hurry()  # the flush also raises the limit

    def request(self, end: int) -> None:
        """Flush everything below `end` soon, without waiting for the group to grow."""
        if end > self._store.flushed:
            self._hurry()


class WriteBackSchedule:
    """Decides when the indexes are written to their files: after `write_back_bytes` of log, or after `write_back_interval_s`.

    A slow write-back (thousands of queues, the whole hash table of the key index) gets only a small share of the time, until a restart
    would have to parse more than `write_back_bytes_max`. Its share is smaller still while a restart has less than `write_back_bytes` to
    parse: the keys of 1 MB of log can change 10 MB of the hash table, and the syncs of those delay the flushes of the log.

    A start can build the indexes again, but not the checksums or the flush mark. So these are synced in each interval, also if the
    write-back is put off.
    """

    def __init__(self, durability: Durability, clock: Callable[[], float]) -> None:
        self._durability = durability
        self._clock = clock
        self._rested_at = -inf
        """Until then, only `write_back_bytes_max` of log start a write-back."""
        self._put_off_until = -inf
        """Until then, the end of an interval starts no write-back."""
        self._since = durability.indexed
        """The log offset from which new bytes count.

        It becomes the flushed end at the start of each successful write-back, so records that were not dispatched then cause no second
        write-back at once.
        """
        self._began = 0.0, 0
        """The time and the flushed end of the log at the start of the latest write-back."""

    def waits(self) -> Iterator[tuple[int, float]]:
        """Yield the waits before the next `begin`. Each is a log offset and a time, and ends when the flush or the clock gets there.

        The first waits for any new record, the second is the pause after the last write-back, and the third is the regular interval. After
        a truncation the driver begins again.
        """
        yield self._durability.indexed + 1, inf
        store = self._durability.store
        interval_end = self._clock() + store.config.write_back_interval_s
        since = min(self._since, store.flushed)
        yield since + store.config.write_back_bytes_max, min(self._rested_at, interval_end)
        yield since + store.config.write_back_bytes, interval_end

    def begin(self) -> bool:
        """Return whether a write-back begins now, after the `waits`. If it is put off, the driver syncs only checksums and marks."""
        store = self._durability.store
        now = self._clock()
        self._since = min(self._since, store.flushed)
        enough_bytes = store.config.write_back_bytes if now >= self._rested_at else store.config.write_back_bytes_max
        if now < self._put_off_until and store.flushed - self._since < enough_bytes:
            return False
        self._began = now, store.flushed
        return True

    def ended(self, *, written: bool) -> None:
        """Note that the write-back is over, and compute the next pause.

        If the disk was full, the driver first waits for `SPACE_RETRY_S`.
        """
        began, end = self._began
        now = self._clock()
        duration = now - began
        self._rested_at = self._put_off_until = now + duration * WRITE_BACK_REST
        if written:
            self._since = end
            self._put_off_until = max(self._rested_at, now + min(duration * TIMED_WRITE_BACK_REST, TIMED_REST_MAX_S))
