"""Timed steps, commands and waiting."""

import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.client import HTTPException
from pathlib import Path
from typing import TypeVar

from trmq.errors import TrmqError

T = TypeVar("T")
DEPLOY = Path(__file__).parents[2]
IMAGE_FILE = "/opt/image.tar"
IMAGE_IN_FILE = "localhost/trmq:latest"
PATIENCE_S = 900
PAUSE_S = 5
ELECTION_TIMEOUT_MS = 10_000
"""All servers share one slow core, so a master can be silent for longer than the default."""

begun: list[str] = []


def say(text: str) -> None:
    print(text)  # noqa: T201


@contextmanager
def step(title: str) -> Iterator[None]:
    begun.append(title)
    say(f"{len(begun)}. {title}")
    began = time.monotonic()
    try:
        yield
    finally:
        say(f"   {time.monotonic() - began:.0f} s")


def run(*command: str | Path) -> str:
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == 0, f"{' '.join(map(str, command))} ended with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stdout.strip()


def show(*command: str | Path) -> None:
    done = subprocess.run(["timeout", "120", *command], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, errors="replace")
    say(f"$ {' '.join(map(str, command))}\n{done.stdout}")


def eventually(attempt: Callable[..., T], *arguments: object) -> T:
    """Repeat the attempt until it succeeds. Each new reason for a failure is printed."""
    deadline, told = time.monotonic() + PATIENCE_S, set()
    while True:
        try:
            return attempt(*arguments)
        except (AssertionError, OSError, HTTPException, TrmqError, ExceptionGroup) as error:
            if time.monotonic() > deadline:
                raise
            if (reason := repr(error)[:400]) not in told:
                told.add(reason)
                say(f"   not yet: {reason}")
        time.sleep(PAUSE_S)
