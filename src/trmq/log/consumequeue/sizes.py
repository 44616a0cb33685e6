"""Computes how many bytes of the log a queue's messages take.

The queue's units have the sizes, so nothing is counted at an append, and nothing is lost at a restart.

A short queue is read whole. Of a long one, evenly spaced *runs* of `RUN_UNITS` units are read, and their mean stands for the rest.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Awaitable, Callable, Generator
from functools import cache, partial
from typing import NamedTuple

from trmq.host import Disk
from trmq.log.base.cold_reads import read_in_steps
from trmq.log.base.dispatch import INNER_MARK
from trmq.log.base.index_files import UNIT, UNIT_SIZE
from trmq.log.consumequeue.queue_index import QueueIndex

RUN_UNITS = 64
TAGS_AT = 12
"""Where the tags code begins in a unit."""


class QueueBytes(NamedTuple):
    size: int
    is_estimate: bool


def queue_bytes(
    disk: Disk, index: QueueIndex, min_phy: int, runs: int
) -> Generator[Callable[[], Awaitable[None]] | None, None, QueueBytes]:
    """Return the bytes of the queue's records from log offset `min_phy` on. It reads at most `runs` runs of units.

    The generator yields a load that the caller must await, or None where it should let other tasks run. Raises `Unreadable`.
    """
    first = index.min_offset
    if index.corrected_phy < min_phy:  # retention has removed a log file, and has not come to this queue yet
        first = max(first, (yield from read_in_steps(disk, partial(index.find, min_phy))))
    count = index.max_offset - first
    is_estimate = count > runs * RUN_UNITS
    if is_estimate:  # each run lies in the middle of its share of the queue
        starts = [first + (2 * number + 1) * count // (2 * runs) - RUN_UNITS // 2 for number in range(runs)]
    else:
        starts = list(range(first, first + count, RUN_UNITS))
    sampled_units = 0
    sampled_bytes = 0.0
    for start in starts:
        units, size, was_costly = yield from read_in_steps(disk, partial(_run, index, start))
        sampled_units = sampled_units + units
        sampled_bytes = sampled_bytes + size
        if was_costly:
            yield None
    return QueueBytes(round(sampled_bytes * count / sampled_units if is_estimate and sampled_units else sampled_bytes), is_estimate)


def _run(index: QueueIndex, start: int) -> tuple[int, float, bool]:
    """Read the run at queue offset `start`. Returns its number of units, the bytes of their records, and whether that took searches."""
    units = bytes(index.units(start, RUN_UNITS))
    count = len(units) // UNIT_SIZE
    if INNER_MARK not in units[TAGS_AT::UNIT_SIZE]:
        return count, sum(_sizes(count).unpack(units)), False
    # An inner batch is one record with a unit for each message. The first and the last batch may have units outside the run,
    # so only the run's share of their size counts.
    records = list(Counter((phy, size) for phy, size, _ in UNIT.iter_unpack(units)).items())
    total = 0.0
    for number, ((phy, size), in_run) in enumerate(records):
        in_all = index.find(phy + 1) - index.find(phy) if number in (0, len(records) - 1) else in_run
        total += size * in_run / max(in_all, in_run)
    return count, total, True


@cache
def _sizes(count: int) -> struct.Struct:
    """The format that reads only the size of each of `count` units."""
    return struct.Struct(">" + "8xi8x" * count)
