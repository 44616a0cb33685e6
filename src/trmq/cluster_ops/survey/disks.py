"""A broker's nearly full disk, and the consumer groups and topics that will fill it."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from trmq.common.plain_text import amount
from trmq.wire.retention import Holder

HOLDERS_NAMED = 3
NEAR_PERCENT = 5
"""A disk is a problem from this many percent below the limit at which the broker deletes unexpired files or refuses sends."""
DEFAULT_LIMITS = {"diskSpaceWarningLevelRatio": "90", "diskSpaceCleanForciblyRatio": "85"}
"""Apache 4.9 has these only as properties of its JVM, and does not report them."""
FREEABLE = "trmqFreeableRatio"


def disk_problem(runtime: Mapping[str, str], config: Mapping[str, str]) -> str:
    """Describe a nearly full disk in one sentence. Finished messages do not count, if the broker deletes only these when it needs room.

    The result is empty if the disk has room, or if the broker has not told its use or its configuration.
    """
    if not config:
        return ""
    with suppress(KeyError, ValueError):
        used = 100 * float(runtime["commitLogDiskRatio"])
        limits = {key: float(config.get(key, default)) for key, default in DEFAULT_LIMITS.items()}
        if config.get("cleanFileForciblyEnable") == "false":
            del limits["diskSpaceCleanForciblyRatio"]
        key = min(limits, key=limits.__getitem__)
        if used - 100 * float(runtime.get(FREEABLE, 0)) <= limits[key] - NEAR_PERCENT:
            return ""
        effect = "sends are refused"
        if FREEABLE in runtime:
            key = "diskSpaceWarningLevelRatio"
        elif key == "diskSpaceCleanForciblyRatio":
            effect = "a master deletes messages before they expire, read or not"
        return f"its disk is {used:.0f}% full, and above {limits[key]:g}% ({key}) {effect}: free some space"
    return ""


def holder_warnings(runtime: Mapping[str, str]) -> list[str]:
    """One sentence for each of the consumer groups and topics that keep the most of a master's log."""
    warnings = []
    for entry in filter(None, runtime.get("trmqRetentionHeld", "").split(",")[:HOLDERS_NAMED]):
        names, _, size = entry.rpartition(":")
        topic, _, group = names.partition("@")
        holder = Holder(topic, group)
        if size.isdecimal() and FREEABLE in runtime:
            kept = f"that keeps {amount(int(size))} of the log, and sends are refused when the disk is full"
            warnings.append(f"{holder}; {kept}: {holder.remedy()}")
    return warnings
