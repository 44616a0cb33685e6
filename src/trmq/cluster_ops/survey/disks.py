"""A broker's nearly full disk, and what its retention has deleted too early."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from trmq.common.plain_text import amount

HOLDERS_NAMED = 3
NEAR_PERCENT = 5
"""A disk is a problem from this many percent below the limit at which the broker deletes unexpired files or refuses sends."""
DEFAULT_LIMITS = {"diskSpaceWarningLevelRatio": "90", "diskSpaceCleanForciblyRatio": "85"}
"""Apache 4.9 has these only as properties of its JVM, and does not report them."""


def disk_problem(runtime: Mapping[str, str], config: Mapping[str, str]) -> str:
    """Describe a nearly full disk in one sentence, from keys that Apache's broker has too.

    The result is empty if the disk has room, or if the broker has not told its use or its configuration.
    """
    if not config:
        return ""
    with suppress(KeyError, ValueError):
        used = 100 * float(runtime["commitLogDiskRatio"])
        limits = {"diskSpaceWarningLevelRatio": "sends are refused"}
        if config.get("cleanFileForciblyEnable") != "false":
            limits["diskSpaceCleanForciblyRatio"] = "a master deletes messages before they expire"
        limit, key = min((float(config.get(key, DEFAULT_LIMITS[key])), key) for key in limits)
        if used > limit - NEAR_PERCENT:
            return f"its disk is {used:.0f}% full, and above {limit:g}% ({key}) {limits[key]}: free some space{_holders(runtime)}"
    return ""


def _holders(runtime: Mapping[str, str]) -> str:
    """The topics and groups that keep the most expired files, as the end of a sentence."""
    named = []
    for entry in filter(None, runtime.get("trmqRetentionHeld", "").split(",")[:HOLDERS_NAMED]):
        holder, _, size = entry.rpartition(":")
        topic, _, group = holder.partition("@")
        named.append(
            f"{amount(int(size))} "
            + (f"until group {group} has read topic {topic}" if group else f"for the retention time of topic {topic}")
        )
    return f"; it keeps expired files: {', '.join(named)}" if named else ""


def describe_deletions(runtime: Mapping[str, str]) -> dict[str, Any]:
    """A member's key `deletions`, if retention has deleted unexpired or unread messages since its start."""
    if "trmqDeletions" not in runtime:
        return {}
    count = int(runtime["trmqDeletions"])
    last_ms = int(runtime["trmqLastDeletionTimestamp"])
    return {"deletions": {"count": count, "last_ms": last_ms, "last": runtime["trmqLastDeletion"]}}
