"""The terminal of an operator who adds and drains broker groups."""

from __future__ import annotations

import logging

logger = logging.getLogger("trmq.lab")


class Lines:
    """What a command has told."""

    def __init__(self) -> None:
        self.said: list[str] = []
        self.last_status = ""
        self.shows_progress = False

    def say(self, text: str) -> None:
        self.said.append(text)
        logger.info("%s", text)

    def status(self, text: str, done: float | None = None) -> None:
        if text != self.last_status:
            logger.info("%s", text)
        self.last_status = text
        self.shows_progress = done is not None
