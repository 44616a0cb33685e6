"""A server's log output. A thread writes the lines, so a blocked log delays no client.

A full pipe (Ctrl-S in a terminal, `| less`, a stuck log collector) blocks its writer. So the event loop only puts lines into a queue of
`LINES_MAX`. When the queue is full, lines are dropped, and their number is logged later.

    with background_log(log_level="info", log_file=Path("broker.log")):     # else to standard error
        trio.run(...)

A line has the time, the level, the logger and the message, as text or as a JSON object.
"""

from __future__ import annotations

import logging
import queue
import select
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy
from datetime import datetime
from io import FileIO
from itertools import pairwise
from pathlib import Path
from typing import Literal

from trmq.common.plain_text import escape_controls
from trmq.errors import ConfigError

LINES_MAX = 1000

# If a line is longer than `LINE_CHARS_MAX`, its message is cut to `SHORT_CHARS`, and its traceback is left out.
LINE_CHARS_MAX = 32 * 1024
SHORT_CHARS = 1000

FILE_BYTES_MAX = 100 << 20
FILES_MAX = 10
"""Log files that are kept: NAME, and NAME.1 (the newest) to NAME.9."""
CLOSE_S = 1.0
"""How long an exiting program waits for unwritten lines."""

Write = Callable[[bytes], object]
"""Writes all of the bytes, and may block for any time. An `OSError` loses the line."""


Level = Literal["debug", "info", "warning", "error"]
Format = Literal["text", "json"]


class BackgroundHandler(logging.Handler):
    """Formats each record and passes it to `write` in a thread. `dropped` counts the records that did not fit into the queue."""

    def __init__(self, write: Write, *, lines_max: int = LINES_MAX) -> None:
        super().__init__()
        self.dropped = 0
        self._reported = 0  # the part of `dropped` that the log has mentioned
        self._write = write
        self._lines: queue.Queue[str | None] = queue.Queue(lines_max)
        self._ending = False
        self._thread = threading.Thread(target=self._run, name="log", daemon=True)
        self._thread.start()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            self._lines.put_nowait(self._line(record))
        except queue.Full:
            self.dropped += 1
        except Exception:  # a record whose arguments do not fit its text
            self.handleError(record)

    def _line(self, record: logging.LogRecord) -> str:
        """Format a record, and shorten it if the line is too long."""
        line = self.format(record)
        if len(line) > LINE_CHARS_MAX:  # a line may quote a peer's input, and the queue holds many lines
            record = copy(record)
            record.msg = record.getMessage()[:SHORT_CHARS] + "..."
            record.args = None
            record.exc_info = record.exc_text = None
            line = self.format(record)
        return line

    def _run(self) -> None:
        """The thread's loop: write the queued lines until `close`, and report the number of dropped lines."""
        while (line := self._get()) is not None:
            self._write_line(line)
            dropped = self.dropped
            if dropped > self._reported:
                self._write_line(f"{dropped - self._reported} log lines were dropped: they came faster than they were read")
                self._reported = dropped

    def _get(self) -> str | None:
        """Wait for the next line. Returns None when the handler is closed and all lines are taken."""
        # If the queue was full, `close` could not add its None. Without this check, the thread would wait for ever.
        if self._ending and self._lines.empty():
            return None
        return self._lines.get()

    def _write_line(self, line: str) -> None:
        try:
            self._write(f"{line}\n".encode(errors="backslashreplace"))
        except (OSError, ValueError):
            pass  # the log is closed or the disk is full, so the error cannot be reported

    def close(self) -> None:
        """End the thread, and wait up to `CLOSE_S` for it to write the queued lines. Later records are dropped."""
        self._ending = True
        try:
            self._lines.put_nowait(None)  # wakes the thread; with a full queue it is awake, or stuck
        except queue.Full:
            pass
        self._thread.join(CLOSE_S)
        super().close()


def standard_error() -> Write:
    """Return a function that writes to standard error without a buffer.

    A thread that is stuck in a buffer's lock would keep the interpreter from ending.
    """
    try:
        file = FileIO(sys.stderr.fileno(), "wb", closefd=False)
    except (OSError, AttributeError, ValueError):  # standard error is closed, or is not a real file
        return lambda data: sys.stderr.write(data.decode())

    def write(data: bytes) -> None:
        rest = memoryview(data)
        while rest:
            if written := file.write(rest):
                rest = rest[written:]
            else:  # the pipe is full, and another process has made it non-blocking
                select.select([], [file], [])

    return write


class TextFormatter(logging.Formatter):
    """Formats a record as text, in local time: `2026-12-17 08:35:09.123 WARNING trmq.replica: not following a master: ...`.

    A record with the attribute `group` has that name in brackets before its message.
    """

    default_msec_format = "%s.%03d"

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)-7s %(name)s: %(message)s")

    def formatMessage(self, record: logging.LogRecord) -> str:
        group = getattr(record, "group", None)
        record = copy(record)
        # A message may quote a client's text. Escape control characters and indent further lines, so that it cannot forge a log line.
        record.message = escape_controls(f"[{group}] {record.message}" if group else record.message, 4)
        return super().formatMessage(record)


class JsonFormatter(logging.Formatter):
    """One JSON object per line: time (ISO 8601 with offset), level, logger, message, and group and exception if there is one."""

    def format(self, record: logging.LogRecord) -> str:
        import json  # imported late, to keep the start fast

        time = datetime.fromtimestamp(record.created).astimezone().isoformat(timespec="milliseconds")
        fields = {"time": time, "level": record.levelname, "logger": record.name, "message": record.getMessage()}
        if group := getattr(record, "group", None):
            fields["group"] = group
        if record.exc_info or record.exc_text:
            fields["exception"] = self.formatException(record.exc_info) if record.exc_info else str(record.exc_text)
        return escape_controls(json.dumps(fields, ensure_ascii=False))


class RotatingFile:
    """A log file that is renamed to NAME.1 when it is full. The oldest file is deleted. A pipe or a terminal is not rotated."""

    def __init__(self, path: Path, bytes_max: int = FILE_BYTES_MAX, files_max: int = FILES_MAX) -> None:
        self._path = path
        self._bytes_max = bytes_max
        self._files_max = files_max
        path.parent.mkdir(parents=True, exist_ok=True)
        self._file = FileIO(path, "ab")

    def __call__(self, data: bytes) -> None:
        if self._file.closed:  # the last rotation could not open a new file
            self._file = FileIO(self._path, "ab")
        if self._file.seekable() and self._file.tell() and self._file.tell() + len(data) > self._bytes_max:
            self._rotate()
        self._file.write(data)

    def _rotate(self) -> None:
        """Rename each file to the next higher number, the oldest first, and begin a new file."""
        self._file.close()
        names = [self._path, *(self._path.with_name(f"{self._path.name}.{number}") for number in range(1, self._files_max))]
        for newer, older in reversed(list(pairwise(names))):
            if newer.exists():
                newer.replace(older)
        self._file = FileIO(self._path, "ab")

    def close(self) -> None:
        self._file.close()


@contextmanager
def background_log(
    write: Write | None = None, *, log_level: Level | None = None, log_format: Format | None = None, log_file: Path | None = None
) -> Iterator[BackgroundHandler]:
    """Send trmq's log from `log_level` (default: info) up, and the warnings of other libraries, through one `BackgroundHandler`.

    They go to `log_file`, else to `write`, else to standard error. Raises `ConfigError` for a file that cannot be written.
    """
    file = None
    if log_file is not None:
        try:
            file = RotatingFile(log_file.expanduser())
        except OSError as error:
            raise ConfigError(f"--log-file {log_file} cannot be written ({error.strerror}): give another one") from None
    handler = BackgroundHandler(file or write or standard_error())
    handler.setFormatter(JsonFormatter() if log_format == "json" else TextFormatter())
    root = logging.getLogger()
    own = logging.getLogger("trmq")
    before = own.level
    own.setLevel((log_level or "info").upper())
    root.addHandler(handler)
    try:
        yield handler
    finally:
        root.removeHandler(handler)
        own.setLevel(before)
        handler.close()
        if file is not None:
            file.close()
