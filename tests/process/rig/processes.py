"""A program as a process, with its output in files."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

from support.waiting import NotInTime, wait_until

TRMQ = sys.executable, "-m", "trmq"
START_S = 180
"""A JVM on a busy machine may need minutes."""


def has_ended(pid: int) -> bool:
    """For a process that is not our child. A zombie still holds its ports while one of its other threads runs."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return True
    return "(zombie)" in status and "Threads:\t1\n" in status


class ServerProcess:
    """It can be started again after its end. A `with` block kills it at last.

    `env` is added to `inherited`. With `errors_apart`, standard error is in `errors` and not in `output`.
    """

    def __init__(
        self,
        command: Sequence[object],
        folder: Path,
        env: Mapping[str, str] | None = None,
        *,
        inherited: Mapping[str, str] = os.environ,
        errors_apart: bool = False,
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.command, self.folder, self.env = list(map(str, command)), folder, dict(env or {})
        self._inherited, self._errors_apart = inherited, errors_apart
        self.process: subprocess.Popen[bytes] | None = None
        self._read_to = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def use_checkout(self, source: Path) -> None:
        """From the next start on, trmq's package is the one in this folder."""
        self.env["PYTHONPATH"] = str(source)

    def start(self, **options: Any) -> Self:
        """`options` are those of `Popen`. In a session of its own, it gets its own share of the CPU from Linux."""
        with open(self._output_file, "ab") as output, open(self._errors_file, "ab") as errors:
            self._read_to = output.tell()
            options = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": errors} | options
            self.process = subprocess.Popen(self.command, env={**self._inherited, **self.env}, start_new_session=True, **options)
        return self

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    def wait_until(self, ready: Callable[[], Any], what: str, seconds: float = START_S, pause: float | None = None) -> Any:
        """A wait that fails at once if the process ends, and shows its output."""

        def runs_and_is_ready() -> Any:
            if not self.running:
                raise RuntimeError(f"{what} ended at start: {self.errors()[-2000:]}")
            return ready()

        try:
            return wait_until(runs_and_is_ready, what, seconds, pause)
        except NotInTime as error:
            raise NotInTime(f"{error}: {self.errors()[-2000:]}") from None

    # --- output

    @property
    def _output_file(self) -> Path:
        return self.folder / ("stdout" if self._errors_apart else "output")

    @property
    def _errors_file(self) -> Path:
        return self.folder / ("stderr" if self._errors_apart else "output")

    def output(self) -> str:
        """Of all its starts."""
        return self._output_file.read_text(errors="replace")

    def errors(self) -> str:
        return self._errors_file.read_text(errors="replace")

    def line(self, pattern: str = "") -> str:
        """Wait for the next line of this start's output that matches. It fails if the process ends without one."""

        def printed() -> str:
            had_ended = not self.running
            found = next((line for line in self.new_lines() if re.search(pattern, line)), "")
            assert found or not had_ended, f"it has ended without a line {pattern!r}: {self.errors()[-2000:]}"
            return found

        return wait_until(printed, f"{self._output_file} has a line {pattern!r}", START_S, 0.005).rstrip()

    def new_lines(self) -> Iterator[str]:
        """The whole lines that are not read yet."""
        *lines, _ = self._output_file.read_bytes()[self._read_to :].split(b"\n")
        for line in lines:
            self._read_to += len(line) + 1
            yield line.decode(errors="replace") + "\n"

    # --- signals

    def send_signal(self, number: int) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def pause(self) -> None:
        """SIGSTOP; returns when no thread of it runs any more."""
        self.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.pid, os.WSTOPPED)

    def resume(self) -> None:
        self.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        """SIGKILL; returns when it is dead for sure."""
        if self.process is not None:
            with self.process:  # closes the pipe of its input, and waits
                self.process.kill()

    def exit_code(self, seconds: float = 60) -> int:
        """Wait for its end. If that takes too long, it is killed and the call fails."""
        assert self.process is not None
        with self:
            return self.process.wait(seconds)

    def end(self, number: int = signal.SIGTERM, seconds: float = 60) -> int:
        """A signal that must end it. Returns the exit code."""
        self.send_signal(number)
        return self.exit_code(seconds)

    def end_input(self) -> int:
        """Close the pipe of its input, which must end it. Returns the exit code."""
        assert self.process is not None
        assert self.process.stdin is not None
        self.process.stdin.close()
        return self.exit_code()

    def stop(self, seconds: float = 30) -> int:
        """As a service manager does it: SIGTERM, and SIGKILL when that takes too long. Returns the exit code."""
        try:
            return 0 if self.process is None else self.end(seconds=seconds)
        except subprocess.TimeoutExpired:
            return -signal.SIGKILL
