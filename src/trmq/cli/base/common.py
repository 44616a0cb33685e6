"""Helpers of several commands: configuration files, KEY=VALUE settings, questions, times and sizes."""

from __future__ import annotations

import sys
from datetime import datetime
from pathlib import Path

from trmq.common.plain_text import amount as amount
from trmq.errors import ConfigError

DEFAULT_STORE = "~/.trmq/store"


def folder_of(path: Path) -> Path:
    return path.expanduser().absolute()


def text_of(path: Path | None, default: str) -> tuple[str, str]:
    """Read a configuration file, and return its content and its name for messages. Without a `path`, return "" and `default`.

    Raises `ConfigError` when the file cannot be read.
    """
    if path is None:
        return "", default
    from trmq.config.properties import read_properties  # imported late, to keep `--help` fast

    return read_properties(path), str(path)


def pairs_of(settings: list[str] | None) -> dict[str, str]:
    """Parse the KEY=VALUE words of `--set`. The last value of a key counts. Raises `ConfigError`."""
    found = {}
    for setting in settings or []:
        key, mark, value = setting.partition("=")
        if not mark:
            raise ConfigError(f"--set {setting}: KEY=VALUE is expected")
        found[key.strip()] = value.strip()
    return found


def confirmed(question: str) -> bool:
    """Ask the user a question, and return whether the answer is yes. Raises `ConfigError` without a terminal."""
    if not sys.stdin.isatty():
        raise ConfigError("there is no terminal to ask for confirmation: add --yes to do it")
    try:
        return input(f"{question} [y/N] ").strip().lower() in ("y", "yes")
    except EOFError:
        return False


def when(ms: int) -> str:
    """Format ms since 1970 as a local time, to the second. Empty for 0."""
    return datetime.fromtimestamp(ms / 1000).strftime("%Y-%m-%d %H:%M:%S") if ms > 0 else ""


def moment_ms(text: str) -> int:
    """Parse "earliest" (0), "latest" (-1), a local ISO time or a number into ms since 1970. Raises `ConfigError`."""
    if text in ("earliest", "latest"):
        return 0 if text == "earliest" else -1
    if text.isdigit():
        return int(text)
    try:
        return max(0, int(datetime.fromisoformat(text).timestamp() * 1000))
    except ValueError:
        raise ConfigError(f"{text!r} is not a time: give earliest, latest, 2026-11-20T08:00:00 or milliseconds since 1970") from None


def ago(ms: int, now: int) -> str:
    """Say how long before `now` the moment `ms` was, as in "3 min ago". Both are ms since 1970, and an `ms` of 0 gives "never"."""
    if ms <= 0:
        return "never"
    seconds = max(0, now - ms) / 1000
    return f"{seconds:.1f} s ago" if seconds < 60 else f"{seconds / 60:.0f} min ago" if seconds < 3600 else f"{seconds / 3600:.1f} h ago"
