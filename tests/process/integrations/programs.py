"""Starts programs that use the integrations or the examples."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from process.server import CLEAN_ENV
from support.source_tree import ROOT

PATIENCE = 90
PATH = os.pathsep.join(str(ROOT / folder) for folder in ("src", "specs", "tests", "integrations/kombu-trmq"))


def readme_code(package: str) -> str:
    """The Python blocks of an integration's README, as one program."""
    return "\n".join(re.findall(r"```python\n(.*?)```", (ROOT / "integrations" / package / "README.md").read_text(), re.DOTALL))


@contextmanager
def python(*words: object, folder: Path, output: Path, fds: tuple[int, ...] = (), **env: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python in `folder`. The end of the block kills the program with its children, and prints its output for pytest's report."""
    with output.open("wb") as file:
        process = subprocess.Popen(
            [sys.executable, *map(str, words)],
            cwd=folder,
            env=CLEAN_ENV | {"PYTHONPATH": PATH} | env,
            stdin=subprocess.DEVNULL,
            stdout=file,
            stderr=file,
            pass_fds=fds,
            start_new_session=True,
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(output.read_text())
