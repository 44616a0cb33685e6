"""Which troubles are worth a line of the log: who is refused tries again each second."""

from __future__ import annotations

import re

AGAIN_S = 60.0
KNOWN_MAX = 256
CHARS_MAX = 500
"""Of a sentence: strangers have a say in it."""
_NUMBER = re.compile(r" -?\d+(?![\d.])")


class News:
    """`now` is in seconds of any clock that does not jump."""

    def __init__(self) -> None:
        self._said: dict[str, float] = {}

    def is_new(self, sentence: str, now: float) -> bool:
        """Whether to say it: once a minute. Other offsets make no other sentence, other addresses do."""
        gist = _NUMBER.sub("", sentence[:CHARS_MAX])
        if gist in self._said and now < self._said[gist] + AGAIN_S:
            return False
        self._said[gist] = now
        if len(self._said) > KNOWN_MAX:
            del self._said[next(iter(self._said))]
        return True
