"""The progress of a long command."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def progress_line() -> Iterator[Callable[[str], None]]:
    """A line on standard error that updates in place, and is erased at the end. It shows only on a terminal."""
    on_terminal = sys.stderr.isatty()
    shown = ""

    def show(text: str) -> None:
        nonlocal shown
        if on_terminal and text != shown:
            print(f"\r{text:<{len(shown)}}\r", end="", file=sys.stderr, flush=True)
            shown = text

    try:
        yield show
    finally:
        show("")


def share(done: int, of: int) -> str:
    """Say how many of the bytes are done, as in "3 of 12 MiB 25%". `of` may be an estimate."""
    of = max(done, of, 1)
    return f"{done >> 20:,} of {of >> 20:,} MiB {done * 100 // of}%"


class Meter:
    """Counts the bytes of a copy, and gives `show` a line for them."""

    def __init__(self, show: Callable[[str], None]) -> None:
        self.total = self._done = 0
        self._show = show

    def count(self, size: int) -> None:
        self._done += size
        self._show(f"copying: {share(self._done, self.total)}")
