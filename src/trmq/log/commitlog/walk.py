"""Walks over consecutive records in memory, and computes the checksum of each."""

from __future__ import annotations

from typing import NamedTuple

from trmq import kernel
from trmq.common.record import MAGIC_BLANK
from trmq.log.commitlog.parse import parse_record
from trmq.log.commitlog.segment import BLANK


class Walked(NamedTuple):
    """The log offset and the checksum of each record, and the log offset at which the walk has ended."""

    starts: list[int]
    checks: list[int]
    end: int


def checksums_of(data: bytes, base: int, segment_end: int) -> list[int]:
    """The checksums that `walk_records` finds, for records whose bodies are checked already. A slave needs them for each read."""
    if kernel.compiled:
        _, checks, size = kernel.native.record_checks(data, 0, (base,), (len(data),), False)
        if size == len(data):
            return checks
    return walk_records(data, base, segment_end, with_bodies=False).checks


def walk_records(data: bytes, base: int, segment_end: int, *, with_bodies: bool = True) -> Walked:
    """Walk `data`, which begins at log offset `base` and lies in one segment, up to the first incomplete or inconsistent record.

    A whole blank takes the walk to `segment_end`. `with_bodies` compares each body with its CRC.
    """
    starts: list[int] = []
    checks: list[int] = []
    phy = base
    stop = base + len(data)
    while phy < stop:
        # The kernel takes as many records as it can. Python takes the one at which it stops.
        if kernel.compiled:
            more_starts, more_checks, size = kernel.native.record_checks(data, phy - base, (phy,), (stop - phy,), with_bodies)
            starts += more_starts
            checks += more_checks
            phy += size
        if stop - phy < BLANK.size:
            break
        if stop == segment_end and BLANK.unpack_from(data, phy - base) == (segment_end - phy, MAGIC_BLANK):
            return Walked(starts, checks, segment_end)
        record = parse_record(memoryview(data), phy - base, segment_end - phy, phy, check_body=with_bodies)
        if isinstance(record, str):
            break
        starts.append(phy)
        checks.append(record.head_check)
        phy += record.size
    return Walked(starts, checks, phy)
