"""Checks that a folder given by the user is a store, and suggests the right folder if not."""

from __future__ import annotations

import os
from pathlib import Path

from trmq.common.store_layout import CONFIG, PARTS, RESTORING
from trmq.errors import ConfigError

MANIFEST = "manifest.json"
"""The file that describes a backup. It lies in the backup's folder, and in no store."""


def must_be_store(folder: Path, commit_log: str) -> None:
    """Check that the folder is a store whose log lies in `commit_log`, or that has other files of a store. Raises `ConfigError`."""
    if not folder.exists():
        raise ConfigError(f"{folder} does not exist: give a broker's data directory (storePathRootDir)")
    if not folder.is_dir():
        raise ConfigError(f"{folder} is a file: give a broker's data directory (storePathRootDir)")
    if not os.access(folder, os.R_OK | os.X_OK):
        raise ConfigError(f"{folder} may not be read by this user: run this command as the broker's system user")
    refuse_unrestored(folder)
    if (folder / commit_log).is_dir() or any((folder / part.path).exists() for part in PARTS if part.shows_store):
        return
    if log_files(folder):
        raise ConfigError(f"{folder} is a commit log: give the data directory that contains it, {folder.parent}")
    inside = next((each for each in sorted(folder.iterdir()) if (each / commit_log).is_dir()), None)
    hint = f"; did you mean {inside}?" if inside else f": there is no {commit_log} in it"
    raise ConfigError(f"{folder} is not a broker's data directory{hint}")


def refuse_unrestored(folder: Path) -> None:
    """Raises `ConfigError` for a backup, and for a half restored store. A broker would start there without some messages."""
    if os.path.exists(folder / RESTORING):
        raise ConfigError(f"the restore to {folder} is not finished: wait until it has finished, or run `trmq store restore` again")
    if os.path.exists(folder / MANIFEST) and not os.path.exists(folder / CONFIG):
        raise ConfigError(f"{folder} is a backup: `trmq store restore` verifies it, and creates a data directory from it")


def log_files(folder: Path) -> list[Path]:
    """The files of a commit log or a queue, in order. The list is empty if the folder is missing or may not be read."""
    try:
        return sorted(each for each in folder.iterdir() if len(each.name) == 20 and each.name.isdecimal())
    except OSError:
        return []
