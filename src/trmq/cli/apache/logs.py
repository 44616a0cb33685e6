"""The log files and the lines that set-ups wait for."""

from __future__ import annotations

import io
import logging
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, redirect_stdout
from datetime import datetime

from trmq.cli.servers.own_relay import RELAY_STARTED
from trmq.runtime.log_output import BackgroundHandler, RotatingFile, TextFormatter

from .environment import user_home
from .options import warn


class _BootLines(io.StringIO):
    """Stands for standard output, where a server prints only its boot lines. Apache logs them too."""

    def __init__(self, logs: list[logging.Handler]) -> None:
        super().__init__()
        self._output = sys.stdout
        self._logs = logs

    def flush(self) -> None:
        lines = self.getvalue().splitlines()
        self.truncate(self.seek(0))
        if any(line.startswith(RELAY_STARTED) for line in lines):
            lines.append(datetime.now().astimezone().strftime("%a %b %d %H:%M:%S %Z %Y rocketmq-proxy startup successfully"))
        for line in lines:
            for log in self._logs:
                log.handle(logging.makeLogRecord({"name": "trmq.cli", "levelname": "INFO", "msg": line}))
            print(line, file=self._output, flush=True)


@contextmanager
def apache_logs(*names: str) -> Iterator[None]:
    """In the block, copy the log to Apache's log files of these names.

    A file that cannot be written gets only a warning, as in Apache: Docker gives a new mounted folder to root.
    """
    logs: list[logging.Handler] = []
    with ExitStack() as stack:
        for path in (user_home() / "logs" / "rocketmqlogs" / f"{name}.log" for name in names):
            try:
                file = stack.enter_context(closing(RotatingFile(path)))
            except OSError as error:
                warn(f"{path} cannot be written ({error.strerror}), so the log goes only to standard error")
                continue
            logs.append(log := stack.enter_context(closing(BackgroundHandler(file))))
            log.setFormatter(TextFormatter())
            logging.getLogger().addHandler(log)
            stack.callback(logging.getLogger().removeHandler, log)
        with redirect_stdout(_BootLines(logs)):
            yield
