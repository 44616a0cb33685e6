"""`ProgressLog`: long work says where it is, so that an operator does not take it for a hang. Short work logs nothing."""

from __future__ import annotations

import logging
from collections.abc import Callable

logger = logging.getLogger("trmq.broker")

SILENT_S = 1.0
SILENT_MAX_S = 5.0
"""The pause between two lines doubles up to this."""


class ProgressLog:
    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._pause_s = SILENT_S
        self._told_at = clock()

    def tell(self, text: str, *values: object) -> None:
        """Log this line if the pause since the last one has passed. Call it after each step of the work."""
        if (now := self._clock()) >= self._told_at + self._pause_s:
            logger.info(text, *values)
            self._told_at = now
            self._pause_s = min(2 * self._pause_s, SILENT_MAX_S)
