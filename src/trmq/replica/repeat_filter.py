"""Keeps a repeated warning out of the log: a refused peer tries again every second."""

from __future__ import annotations

import re

AGAIN_S = 60.0
KNOWN_MAX = 256
CHARS_MAX = 500
"""The part of a warning that is compared. A peer chooses some of its text."""
_NUMBER = re.compile(r" -?\d+(?![\d.])")
"""A number after a blank, such as an offset. It matches no part of an `ip:port`."""


class RepeatFilter:
    """Remembers when up to `KNOWN_MAX` warnings were last logged. `now` is in seconds of any clock that does not jump."""

    def __init__(self) -> None:
        self._logged_at: dict[str, float] = {}

    def is_new(self, warning: str, now: float) -> bool:
        """Whether to log this warning now. It is true at most once a minute for the same warning.

        Two warnings are the same if they differ only in offsets, but not if they differ in an address.
        """
        key = _NUMBER.sub("", warning[:CHARS_MAX])
        if key in self._logged_at and now < self._logged_at[key] + AGAIN_S:
            return False
        self._logged_at[key] = now
        if len(self._logged_at) > KNOWN_MAX:
            del self._logged_at[next(iter(self._logged_at))]
        return True
