"""The error of a broken oracle, and the oracle that reads the log."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager


class Finding(Exception):
    """An input broke an oracle. Any other exception that leaves a target is a finding too."""


class LoggedError(Finding):
    """A server has logged its cause."""


def require(holds: object, problem: str) -> None:
    if not holds:
        raise Finding(problem)


class LogWatch(logging.Handler):
    """Keeps the errors that trmq logs with a traceback. A server answers its own bug with an error code, so only its log shows the bug."""

    def __init__(self) -> None:
        super().__init__()
        self._errors: list[BaseException] = []

    def emit(self, record: logging.LogRecord) -> None:
        try:
            record.getMessage().encode()
        except Exception as error:  # a real handler would print this traceback instead of the line
            self._errors.append(error)
        if record.exc_info and record.exc_info[1] is not None:
            self._errors.append(record.exc_info[1])

    def check(self) -> None:
        if self._errors:
            raise LoggedError("a server has logged a traceback") from self._errors[0]


@contextmanager
def watching_the_log() -> Iterator[LogWatch]:
    watch = LogWatch()
    logger = logging.getLogger("trmq")
    level = logger.level
    logger.setLevel(logging.INFO)
    logger.addHandler(watch)
    try:
        yield watch
    finally:
        logger.removeHandler(watch)
        logger.setLevel(level)
