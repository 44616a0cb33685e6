"""A running `trmq dev`, and the processes that it starts."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
import threading
from pathlib import Path

from interop.cluster import base_port
from process.server import SMALL_STORE_ENV


def alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


class Dev:
    """A running `trmq dev` whose lines are read."""

    def __init__(self, folder: Path, *options: object, nodes: int = 2) -> None:
        self.folder, self.base, self.lines = folder, base_port(nodes), list[str]()
        self.pids: dict[str, int] = {}
        command = [sys.executable, "-m", "trmq", "dev", "--folder", str(folder), "--base-port", str(self.base), *map(str, options)]
        self.process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env=SMALL_STORE_ENV,
            start_new_session=True,
        )
        self.all_pids: set[int] = set()

    def until(self, pattern: str) -> str:
        """The first unread line that matches."""
        assert self.process.stdout is not None
        watchdog = threading.Timer(60, self.process.kill)
        watchdog.start()
        try:
            for line in self.process.stdout:
                self.lines.append(line)
                if found := re.match(r"\S+ (\S+) (?:starting|up).*pid (\d+)", line):
                    self.pids[found[1]] = int(found[2])
                    self.all_pids.add(int(found[2]))
                if re.search(pattern, line):
                    return line
        finally:
            watchdog.cancel()
        raise AssertionError(f"{pattern!r} did not come: {self.lines} {self.process.communicate()}")

    def end(self, number: int = signal.SIGTERM) -> tuple[int, str]:
        """(exit code, standard error)."""
        self.process.send_signal(number)
        out, err = self.process.communicate(timeout=60)
        self.lines += out.splitlines(keepends=True)
        return self.process.returncode, err
