"""`DiskMeter`: the recent slow calls of one disk. The disk reports them, and a broker judges its fitness by them.

A call is timed where it runs. So the time that it waits for a thread, or behind the program's other work, does not count.
Any thread may report: each change and each copy is one step of the interpreter.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from enum import StrEnum
from math import inf

NOTED_S = 0.025
"""A call is noted as slow if it takes at least this time."""
CALLS_MAX = 256
"""The most slow calls that are kept for each kind of work."""
BULK_SECONDS_MAX = 16
"""The most seconds for which the counts of bulk work are kept."""
PIECE_BYTES = 256 << 10
"""A read counts as one more piece of bulk work for each this many bytes."""
TABLES = "config"
INDEXES = ("consumequeue", "batchconsumequeue", "index")


class Work(StrEnum):
    """The kinds of calls that are timed separately."""

    WRITE = "write"
    FLUSH = "flush"
    READ = "read"
    SAVE = "save"
    """The other steps of saving a table: its sync, and the changes of names in a folder."""


def work_of_sync(path: str) -> Work:
    """The kind of work that the sync of this path in the store is."""
    return Work.SAVE if path.startswith(TABLES) else Work.FLUSH


class TimedCall:
    """One call to the disk, with its times by the meter's clock.

    `ended` is in the future while the call runs. `blocks_loop`: the call runs in the event loop's thread.
    """

    __slots__ = ("began", "blocks_loop", "ended", "work")

    def __init__(self, work: Work, began: float, ended: float = inf, *, blocks_loop: bool = False) -> None:
        self.work = work
        self.began = began
        self.ended = ended
        self.blocks_loop = blocks_loop


class DiskMeter:
    """Keeps the running calls of a disk, its latest slow calls, and the amount of its bulk work."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self.in_a_row = dict.fromkeys(Work, 0)
        """For each kind of work, the number of slow calls since the last quick one."""
        self._noted = {work: deque[TimedCall](maxlen=CALLS_MAX) for work in Work}
        self._running: dict[TimedCall, None] = {}
        self._bulk = deque[list[int]](maxlen=BULK_SECONDS_MAX)
        """[second, pieces of bulk work in that second], the oldest first."""

    def begin(self, work: Work) -> TimedCall:
        """Start to time a call. It is visible while it runs, because it may never end."""
        self._running[call := TimedCall(work, self.clock())] = None
        return call

    def end(self, call: TimedCall, *, is_proof: bool = True) -> None:
        """Stop timing a call. A slow call is noted, and a quick one resets `in_a_row` if it `is_proof`.

        A quick call proves nothing if it need not have reached the device, like the sync of an unchanged folder.
        """
        call.ended = self.clock()
        del self._running[call]
        if call.ended - call.began >= NOTED_S:
            self.note(call)
        elif is_proof:
            self.in_a_row[call.work] = 0

    @contextmanager
    def timing(self, work: Work, *, is_proof: bool = True, blocks_loop: bool = False) -> Iterator[None]:
        call = self.begin(work)
        call.blocks_loop = blocks_loop
        try:
            yield
        finally:
            self.end(call, is_proof=is_proof)

    def forget(self, call: TimedCall) -> None:
        """Stop timing a call, without judging it."""
        del self._running[call]

    def note(self, call: TimedCall) -> None:
        """Note a slow call."""
        self._noted[call.work].append(call)
        self.in_a_row[call.work] += 1

    def note_bulk(self, pieces: int) -> None:
        """Count bulk work: cold reads and syncs of indexes, which can keep a sound disk busy. Only the event loop may call this."""
        second = int(self.clock())
        if not self._bulk or self._bulk[-1][0] != second:
            self._bulk.append([second, 0])
        self._bulk[-1][1] += pieces

    def bulk_since(self, time: float) -> int:
        return sum(pieces for second, pieces in self._bulk if second >= time)

    def noted(self, work: Work) -> list[TimedCall]:
        """The latest slow calls of this kind, the oldest first."""
        return list(self._noted[work])

    def running(self) -> list[TimedCall]:
        return list(self._running)

    def has_slow_call(self, since: float, longer_s: float) -> bool:
        """Whether a running call, or the last slow one of any kind, took more than `longer_s` and had not ended at `since`.

        This is cheap, so an idle broker can ask often.
        """
        now = self.clock()
        latest = [calls[-1] for calls in self._noted.values() if calls]
        return any(call.ended > since and min(now, call.ended) - call.began > longer_s for call in latest + self.running())
