"""Computes the `Measures` of a disk (see `rule`) from the times of its calls. A call that takes longer than its limit is *late*.

Overload must not look like a slow disk, so it raises the limits in two ways. A process that waits for a processor also waits inside its
calls, and the delay of its event loop shows by how much. And a disk that gets much work done is only busy: its readers would follow the
master's role to the next broker.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import takewhile
from statistics import median_high

from trmq.common.disk_meter import DiskMeter, TimedCall, Work

from .rule import HANGS_S, WINDOW_S, Measures, Timing

LIMITS_S = {Work.WRITE: 0.09, Work.FLUSH: 0.18, Work.READ: 0.18, Work.SAVE: 0.9}
"""The limit for one call of each kind, without overload."""
BACKGROUND_FLUSH_S = 0.9
"""The limit under ASYNC_FLUSH, where no send waits for a flush."""
BUSY_PIECES_PER_S = 20
"""A disk that does this much bulk work (`DiskMeter.bulk_since`) is busy."""
BUSY_FACTOR = 5
"""The limits of a busy disk are this many times as high."""
LOOP_DELAYS = 3
"""A call may wait for a processor this often. So each limit grows by this many delays of the event loop."""
ENDED_S = 0.75
"""Lateness has ended if no late call has run for this long."""
REMEMBERED_S = 60.0
"""A broker with little work remembers its late calls for this long, unless one in time follows."""


def disk_measures(meter: DiskMeter, loop_delay_s: float, *, sync_flush: bool) -> Measures:
    """Compute the fields of `Measures` that describe the disk. The other fields keep their defaults."""
    now = meter.clock()
    excused_s = LOOP_DELAYS * loop_delay_s
    is_busy = meter.bulk_since(now - WINDOW_S) >= BUSY_PIECES_PER_S * WINDOW_S
    limits_s = LIMITS_S if sync_flush else LIMITS_S | {Work.FLUSH: BACKGROUND_FLUSH_S}
    timings = dict[Work, Timing]()
    late = list[TimedCall]()
    for work, limit_s in limits_s.items():
        timings[work], calls = _timing(meter, work, limit_s * (BUSY_FACTOR if is_busy else 1) + excused_s, now)
        late += calls
    stalled_s = max((now - call.began - excused_s for call in late if call.ended > now), default=0.0)
    # One background flush may have had much to write. So late ones count only if they repeat, or if a call hangs.
    if not (sync_flush or timings[Work.FLUSH].always_late_s or stalled_s >= HANGS_S):
        late = [call for call in late if call.work is not Work.FLUSH]
    goes_on = any(call.ended > now - ENDED_S for call in late)
    return Measures(timings=timings, late_s=covered_s(late, now - WINDOW_S, now) if goes_on else 0.0, stalled_s=stalled_s)


def _timing(meter: DiskMeter, work: Work, limit_s: float, now: float) -> tuple[Timing, list[TimedCall]]:
    """Summarise the calls of one kind. Also returns the late calls of the window."""

    def took_s(call: TimedCall) -> float:
        return min(now, call.ended) - call.began

    def is_late(call: TimedCall) -> bool:
        return took_s(call) > limit_s and call.ended > now - REMEMBERED_S

    running = [call for call in meter.running() if call.work is work]
    noted = meter.noted(work)
    recent = [call for call in noted + running if call.ended > now - WINDOW_S]
    late = list(filter(is_late, recent))
    # The row has the late calls since the last call that was in time.
    row = [*filter(is_late, running), *takewhile(is_late, noted[::-1][: meter.in_a_row[work]])]
    if work is not Work.WRITE:  # quick calls of the event loop end no row, so its scattered stalls would add up
        row = [call for call in row if not call.blocks_loop]
    # One call has begun after another had ended. Calls that all overlap may have met a single stall.
    is_repeated = bool(row) and min(call.ended for call in row) <= max(call.began for call in row)
    always_late_s = covered_s(row, now - REMEMBERED_S, now) if is_repeated else 0.0
    counted = row if is_repeated else late
    usual_late_s = median_high(map(took_s, counted)) if counted else 0.0
    return Timing(max(map(took_s, recent + counted), default=0.0), usual_late_s, always_late_s), late


def covered_s(calls: Iterable[TimedCall], since: float, until: float) -> float:
    """For how much of this period at least one of the calls ran."""
    total_s = 0.0
    reached = since
    for began, ended in sorted((call.began, min(call.ended, until)) for call in calls):
        total_s += max(0.0, ended - max(began, reached))
        reached = max(reached, ended)
    return total_s
