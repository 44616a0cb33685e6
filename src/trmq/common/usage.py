"""`Usage`: how much of one limit is taken. The log, the metrics and the check all warn from the same share on."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import NamedTuple

NEARLY_FULL = 0.8
RELIEVED = 0.7
"""A limit that has warned must fall below this share before it warns again."""

# Keys of GET_BROKER_RUNTIME_INFO.
FULL_FIELD = "trmqLimitsFull"
NEARLY_FULL_FIELD = "trmqLimitsNearlyFull"


class Usage(NamedTuple):
    """How much of the limit `name` is used. `advice` says what happens at the limit, and what to do."""

    name: str
    used: int
    limit: int
    advice: str

    @property
    def share(self) -> float:
        return self.used / self.limit

    def __str__(self) -> str:
        return f"{self.used:,} of at most {self.limit:,} {self.name.replace('_', ' ')} exist; at the limit, {self.advice}"


class UsageLog:
    """Warns once when a limit is nearly full."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._warned: set[str] = set()

    def note(self, usages: Iterable[Usage]) -> None:
        for usage in usages:
            if usage.share < RELIEVED:
                self._warned.discard(usage.name)
            elif usage.share >= NEARLY_FULL and usage.name not in self._warned:
                self._warned.add(usage.name)
                self._logger.warning("%s", usage)
