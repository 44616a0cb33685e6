"""Decides which old segments to delete. No I/O.

A segment expires when the first message of the next segment is older than `reserve_ms`. Apache uses the file's modification time, so
copying a store resets its age (ref:store#S23). The last segment is never deleted. Disk usage has three levels. Above `disk_max_ratio`,
expired segments are deleted at any hour. Above `disk_force_ratio`, the oldest are deleted even if they have not expired (`clean_forcibly`).
Above `disk_warn_ratio`, new sends are refused as well. A quarter of the way from there to a full disk, waiting messages are delivered
only if that frees a segment, and halfway a slave stops copying. The rest is for acks, commits and deletions.

A broker keeps each segment with a message that it still owes, at any age and on any disk (`RetentionPolicy`).

Source: `CleanCommitLogService`; ref:store#8. Upholds P-CLEAN-1, P-CLEAN-2.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence

import attrs

from trmq.log.base.config import StoreConfig

SEGMENTS_MIN = 4
"""Retention needs a file system with room for this many segments."""


class Pressure(enum.Enum):
    """What the disk's usage demands of retention."""

    NONE = 0
    EXPIRED = 1
    """Delete the expired segments now."""
    FORCE = 2
    """Delete the oldest segments, expired or not."""


@attrs.frozen
class DiskVerdict:
    """The reaction to a disk's usage: what to delete, and whether to refuse puts."""

    level: Pressure
    refuse: str | None
    """Why puts must be refused, None if they need not."""


def pressure(config: StoreConfig, usage: float, total: int = 1 << 62, why_kept: str = "") -> DiskVerdict:
    """Decide how to react to a disk of `total` bytes with this `usage` (0 to 1). `why_kept` says what keeps the oldest segment."""
    refuse = None
    if usage > config.disk_warn_ratio:
        limit = f"{config.disk_warn_ratio:.0%} (diskSpaceWarningLevelRatio)"
        remedy = too_small(total, config.segment_size) or (f"{why_kept}; or free some space" if why_kept else "free some space")
        refuse = f"the disk is {usage:.0%} full, sends are refused above {limit}; {remedy}"
    if usage > min(config.disk_force_ratio, config.disk_warn_ratio):
        return DiskVerdict(Pressure.FORCE if config.clean_forcibly else Pressure.EXPIRED, refuse)
    if usage > config.disk_max_ratio:
        return DiskVerdict(Pressure.EXPIRED, refuse)
    return DiskVerdict(Pressure.NONE, refuse)


def room_for_deliveries(config: StoreConfig, usage: float) -> float:
    """The share of the disk that is left for the copies that deliver waiting messages. Their originals can be deleted only after that."""
    return config.disk_warn_ratio + (1 - config.disk_warn_ratio) / 4 - usage


def reserved_for_waiting(config: StoreConfig, total: int) -> float:
    """The share of a disk by which the limits for sends and deliveries fall while waiting messages fill the log.

    They are worked off one segment at a time. On a small disk, a segment would not fit between the last two limits.
    """
    lacking = config.segment_size / total - (1 - config.disk_warn_ratio) / 2 if total else 0
    return max(0, min(lacking, config.disk_warn_ratio - config.disk_force_ratio))


def may_deliver_oldest(config: StoreConfig, usage: float) -> bool:
    """Whether the waiting messages of the oldest segment may be delivered or rolled. That frees its space, but only at the end."""
    return usage <= 1 - (1 - config.disk_warn_ratio) / 4


def may_resend(config: StoreConfig, usage: float) -> bool:
    """Whether the disk has room for the copies of dead letters, which free their files in turn. The limit lies below the slaves' one."""
    return usage <= config.disk_warn_ratio + (1 - config.disk_warn_ratio) * 0.4


def copying_stops(config: StoreConfig, usage: float) -> str | None:
    """Why a slave must begin no further segment, None if it may.

    The limit lies above the one for puts, so with equal disks the master stops first. The rest of the disk is for votes, tables and queues.
    """
    limit = (1 + config.disk_warn_ratio) / 2
    if usage <= limit:
        return None
    return (
        f"this slave has stopped copying, because its disk is more than {limit:.0%} full and it deletes only what its master has deleted: "
        "free some space, or let the consumers catch up"
    )


def ages(stored_ms: Sequence[int | None], now_ms: int) -> list[int | None]:
    """How old (ms) each segment's first record is at `now_ms`, oldest first; None where it is unknown.

    Store times may be wrong. A time before the previous one is raised to it. A time in the future is replaced by the next valid time, or by
    `now_ms`.
    """
    times: list[int | None] = []
    latest = 0
    for stored in stored_ms:
        if stored is not None and stored <= now_ms:
            stored = latest = max(stored, latest)
        times.append(stored)
    following = now_ms
    for number in reversed(range(len(times))):
        stored = times[number]
        if stored is not None:
            times[number] = following = stored if stored <= now_ms else following
    return [None if stored is None else now_ms - stored for stored in times]


def too_small(total: int, segment_size: int) -> str:
    """Advice for a file system of `total` bytes that is too small for retention, else ""."""
    if total >= SEGMENTS_MIN * segment_size:
        return ""
    fitting = 1 << max(20, (total // (2 * SEGMENTS_MIN)).bit_length() - 1)
    return (
        f"the disk's {total >> 20} MiB are too few for retention, which deletes segments of {segment_size >> 20} MiB: move the data "
        f"directory to a larger disk, or start with an empty data directory and mappedFileSizeCommitLog={fitting}"
    )


def count_expired(config: StoreConfig, ages_ms: Sequence[int | None]) -> int:
    """How many of the oldest segments have expired."""
    count = 0
    for age in ages_ms:
        if age is None or age < config.reserve_ms:
            break
        count += 1
    return count
