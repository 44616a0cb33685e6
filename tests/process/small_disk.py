"""The size of the fixture `disk`, and settings for a broker on it."""

from __future__ import annotations

MIB = 1 << 20
DISK = 40 * MIB
KEEP = {
    "cleanFileForciblyEnable": "false",
    "diskMaxUsedSpaceRatio": 100,
    "cleanResourceInterval": 100,
    "mappedFileSizeCommitLog": 4 * MIB,
    "mappedFileSizeConsumeQueue": 20_000,
    "maxHashSlotNum": 1_000,
    "maxIndexNum": 20_000,
}
"""Small files, and retention deletes none of them, so the test controls the free space."""
