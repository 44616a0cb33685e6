"""Plans `trmq store resync`, which makes a slave's next start copy everything from its master.

A master refuses a slave whose log is longer than its own or has diverged. A resync moves the slave's log and indexes into `aside-<date>`,
and deletes nothing. The commit log moves last, so running the command again completes an interrupted run.

These stay: topics, groups and offsets; `trmq/role.json`; settings from admin commands; and `trmq/tail-*.log`, which may hold the only
copy of a message.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import attrs

from trmq.common.remedies import forget_table
from trmq.common.store_layout import (
    ASIDE_PREFIX,
    COMMIT_LOG,
    MIXED_FOLDERS,
    OWN_CHECKPOINT,
    PARTS,
    ROLE,
    TABLES_POSITION,
    VOTE,
    Resync,
    part_of,
)
from trmq.errors import ConfigError
from trmq.real_host.space import bytes_on_disk

from .aside import contents

MOVE_FIRST = (VOTE, TABLES_POSITION, OWN_CHECKPOINT)
"""The files that rely on others of their folder. The power may fail during a resync, and the broker then starts at the boot.

With its vote but without lost.json, it could be elected although its log lacks records. The other two say how far the tables and the
checksums reach.
"""


@attrs.frozen
class ResyncPlan:
    """The paths of a store to set aside.

    `aside` is the folder to move to, and `moves` has the paths in their order. Both are relative to the store. `size` is their bytes, and
    `free` the free bytes on the log's disk. `role` is the result of `read_role`.
    """

    store: Path
    aside: str
    moves: tuple[str, ...]
    size: int
    free: int
    role: dict[str, Any]


def plan_resync(folder: Path, commit_log: str, now: datetime) -> ResyncPlan:
    """Find the paths to move."""
    aside = f"{ASIDE_PREFIX}{now:%Y%m%d-%H%M%S}"
    moves = list(_moves_before_the_log(folder))
    if (folder / commit_log).is_dir() and contents(folder / commit_log):
        moves.append(commit_log)
    size = sum(on_disk(folder / move) for move in moves)
    free = shutil.disk_usage(folder / commit_log if commit_log in moves else folder).free
    return ResyncPlan(store=folder, aside=aside, moves=tuple(moves), size=size, free=free, role=read_role(folder))


def _moves_before_the_log(store: Path) -> Iterator[str]:
    """Yield the existing paths that move, in their order, except for the commit log."""
    for part in PARTS:
        if not part.is_top or part.resync is Resync.KEEPS or part.path == COMMIT_LOG:
            continue
        if part.path in MIXED_FOLDERS and (store / part.path).is_dir():
            yield from (path for path in _entries(store, part.path) if (part_of(path) or part).resync is Resync.MOVES)
        else:
            # The spare file moves first. If it stayed, the next start would take the old id or the old epochs from it.
            yield from (path for path in reversed(part.paths) if (store / path).exists())


def _entries(store: Path, folder: str) -> list[str]:
    """The paths in a folder of the store, in the order in which they would move: `MOVE_FIRST`, then each spare file before its file."""
    paths = {f"{folder}/{entry.name}" for entry in (store / folder).iterdir()}
    first = [path for path in MOVE_FIRST if path in paths]
    return first + sorted(paths.difference(first), reverse=True)


def on_disk(path: Path) -> int:
    """Bytes that a file or folder takes, holes not counted."""
    files = [Path(top) / name for top, _, names in os.walk(path) for name in names] if path.is_dir() else [path]
    return sum(bytes_on_disk(file.lstat()) for file in files)


def read_role(folder: Path) -> dict[str, Any]:
    """The store's role at its last start, or {} if it is unknown. Raises `ConfigError` for an invalid file."""
    try:
        found = json.loads((folder / ROLE).read_text())
    except FileNotFoundError:
        return {}
    except (OSError, ValueError) as error:
        raise ConfigError(f"{folder / ROLE} cannot be read ({error}): {forget_table(ROLE)}, then add --master-too") from None
    if not isinstance(found, dict) or not isinstance(found.get("role"), str):
        raise ConfigError(
            f"{folder / ROLE} contains no role (master or slave): {forget_table(ROLE)}, then add --master-too, which permits the resync "
            "even if this is a master's data directory"
        )
    return found


def check_role(found: ResyncPlan, master_too: bool) -> None:
    """Raises `ConfigError` unless the store belonged to a slave or `master_too` is set."""
    role = found.role.get("role") or None
    if role == "SLAVE" or master_too:
        return
    if role is None:
        raise ConfigError(
            f"{found.store} is not known to be a slave's data directory (there is no {ROLE} in it), and a resync moves its commit log "
            "to a separate directory, so that the broker starts without messages: add --master-too if they are on another broker too"
        )
    raise ConfigError(
        f"{found.store} was the master ({role}) of broker group {found.role.get('brokerName')} at its last start, so it is left "
        "unchanged: when it starts as a slave, it saves the records that the new master lacks and truncates its log by itself; add "
        "--master-too to copy everything from the new master anyway"
    )
