"""A reader of log lines that has stopped."""

from __future__ import annotations

import threading


class StuckReader:
    """A pipe whose reader has stopped: writes block until `reads` is set."""

    patience_s = 60.0

    def __init__(self) -> None:
        self.reads = threading.Event()
        self.stuck = threading.Event()
        self.lines: list[str] = []

    def write(self, data: bytes) -> None:
        self.stuck.set()
        assert self.reads.wait(self.patience_s)
        self.lines.append(data.decode())
