"""`Meter`: counts the requests of a proxy, and its refusals."""

from __future__ import annotations

from collections import Counter

from .schema import Code


class Meter:
    def __init__(self) -> None:
        self.requests = Counter[str]()
        """By method."""
        self.refusals = Counter[tuple[str, str]]()
        """By method, and the name of the code."""

    def answered(self, method: str, code: int) -> None:
        if code not in (Code.OK, Code.MESSAGE_NOT_FOUND):
            self.refusals[method, Code(code).name] += 1
