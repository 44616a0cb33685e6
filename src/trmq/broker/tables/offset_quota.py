"""`OffsetQuota`: limits how many consumer offsets clients may add, so that they cannot fill the broker's memory."""

from __future__ import annotations

import logging
from collections.abc import Callable

logger = logging.getLogger("trmq.broker")

QUEUES_MAX = 1_000_000
"""The most offsets (one per group and queue) that clients may add after the start. At the limit, existing offsets still change."""
COUNTED_EVERY = 1_000
"""A full table counts its offsets again after this many refusals. A count visits all keys, which is too slow for each request."""


class OffsetQuota:
    """Keeps an estimate of the room that is left, and has the table counted only when that is used up.

    Many operations remove offsets without telling this class. So a refusal may be wrong, until the next count.
    The records of a master add offsets without asking it.
    """

    def __init__(self) -> None:
        self.at_start = 0
        """How many offsets the file had. They do not count against `QUEUES_MAX`, so a restart always makes room."""
        self._room = 0
        """How many offsets may be added before the table must be counted again."""
        self._refusals = 0
        """How often in a row `_room` was too small."""

    @property
    def count_max(self) -> int:
        """The most offsets that the table may have."""
        return QUEUES_MAX + self.at_start

    def reserve(self, wanted: int, count_all: Callable[[], int]) -> bool:
        """Reserve room for `wanted` more offsets. Returns False if there is none. `count_all` counts the offsets of the table."""
        if self._room < wanted:
            self._refusals += 1
            # The first refusal of a series is checked by a count, and then one of each `COUNTED_EVERY`.
            if self._refusals % COUNTED_EVERY == 1:
                self._room = self.count_max - count_all()
                if self._room < wanted and self._refusals == 1:
                    logger.error(
                        "there is no room for more consumer offsets: new consumer groups cannot save their progress. The broker limits "
                        "how many offsets are added after its start, so delete groups and topics that are unused, or restart the broker"
                    )
            if self._room < wanted:
                return False
        self._refusals = 0
        self._room -= wanted
        return True

    def release(self, count: int) -> None:
        """Note that this many offsets were removed."""
        self._room += count

    def count_again(self) -> None:
        """Note that an unknown number of offsets was removed. The next request that finds no room has the table counted."""
        self._refusals = 0
