"""Lists the files of a store that belong in a backup, by the rules of `store_layout`. Paths are relative to the store."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from trmq.common.store_layout import COMMIT_LOG, GROUPS, PARTS, Backup, is_scrap

TOPS = tuple(part.path for part in PARTS if part.is_top and part.backup is not Backup.SKIPS)
"""All names at the top of a restored store."""
FIRST = tuple(path for part in PARTS if part.backup is Backup.COPIES_FIRST for path in part.paths)
"""The files that are copied before the tables."""
COPIED_TOPS = tuple(part.path for part in PARTS if part.is_top and part.backup is Backup.COPIES)
"""The files and folders that are copied next, in their order."""
EXCEPTIONS = {path for part in PARTS if part.backup is not Backup.COPIES for path in part.paths}
"""The paths that are not copied with their folder."""


def log_folders(store: Path, commit_log: Path, groups_of: Path) -> dict[Path, Path]:
    """Map each store's path, relative to `store`, to the folder of its commit log. `Path()` stands for `store` itself.

    The further stores are those of `trmq serve --groups`. Their numbers are read from `groups_of`, which is the store or its backup.
    """
    log = Path(os.path.normpath(store / commit_log))
    further = [Path(GROUPS, name) for name in names_in(groups_of / GROUPS) if name.isdecimal()]
    return {Path(): log} | {inner: store / inner / (log.relative_to(store) if store in log.parents else COMMIT_LOG) for inner in further}


def names_in(folder: Path) -> list[str]:
    """The sorted names in a folder. A folder that is gone has none. One that cannot be read raises `OSError`."""
    try:
        return sorted(os.listdir(folder))
    except FileNotFoundError:
        return []


def tables_and_indexes(store: Path) -> Iterator[str]:
    """Yield the files of the tables, the consume queues and the key index, in the order of copying.

    Each folder is listed as late as possible.
    """
    yield from (path for path in FIRST if (store / path).exists())
    for top in COPIED_TOPS:
        if os.path.lexists(store / top):
            yield from _files(store, top)


def _files(store: Path, path: str) -> Iterator[str]:
    """Yield `path` if it is a file, or else the files below it that belong in a backup."""
    if not (store / path).is_dir():
        yield path
        return
    for name in names_in(store / path):
        inner = f"{path}/{name}"
        if inner not in EXCEPTIONS and not is_scrap(name):
            yield from _files(store, inner)
