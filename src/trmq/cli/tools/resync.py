"""`trmq store resync`: make a slave's next start copy everything from its master.

A master refuses a slave whose log is longer than its own or has diverged. This command moves the slave's log and indexes into
`aside-<date>`, and deletes nothing. The commit log moves last, so running the command again completes an interrupted run.

These stay: topics, groups and offsets; `trmq/role.json`; settings from admin commands; and `trmq/tail-*.log`, which may hold the only
copy of a message.
"""

from __future__ import annotations

import errno
import json
import os
import shutil
from contextlib import suppress
from datetime import datetime
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import attrs
import trio

from trmq.broker.tables import offset_changes, topics
from trmq.cli.base.common import amount, confirmed, folder_of
from trmq.cli.base.exit_codes import EXIT_FAILED
from trmq.cli.base.store_folder import must_be_store
from trmq.common.remedies import forget
from trmq.config import updates
from trmq.errors import ConfigError, StoreLocked
from trmq.real_host import RealDisk
from trmq.real_host.space import bytes_on_disk

ROLE = "trmq/role.json"
TAILS = "trmq/tail-*.log"
STAY = (ROLE, topics.CHANGES_PATH, offset_changes.CHANGES_PATH, updates.PATH, TAILS)
"""The files in `trmq/` that do not move, as patterns."""
PARTS = ("brokerIdentity", "trmq", "epochFileCheckpoint", "consumequeue", "batchconsumequeue", "index", "checkpoint", "abort")
"""These move first, in this order. The commit log follows. Without its id and its vote, a broker is not elected before it has a log."""
MOUNT_ERRORS = (errno.EBUSY, errno.EXDEV, errno.EACCES, errno.EROFS)
"""The errors of moving a mount point, moving files out of it, or creating a folder beside it."""


@attrs.frozen
class ResyncPlan:
    """The paths of a store to set aside. `trmq store forget` uses it too.

    `aside` is the folder to move to, and `moves` has the paths in their order. Both are relative to the store. `size` is their bytes, and
    `free` the free bytes on the log's disk. `role` is the result of `read_role`.
    """

    store: Path
    aside: str
    moves: tuple[str, ...]
    size: int
    free: int
    role: dict[str, Any]


def resync_store(store: Path, *, yes: bool = False, master_too: bool = False, commit_log: str = "commitlog") -> int:
    """Set a stopped slave's log aside, so that at its next start it copies everything from its master.

    Use this when a master refuses a slave because the slave's log is longer or different. Nothing is deleted: the old log stays in
    aside-<date> in the store's folder until you remove it. The disk needs space for both logs.

    Example: trmq store resync /data/a-1/store

    Parameters
    ----------
    store
        The slave's folder (storePathRootDir). Its broker must be stopped.
    yes
        Do not ask for confirmation.
    master_too
        Also accept the store of a former master. Messages that its slaves lack then exist only in aside-<date>.
    commit_log
        Folder of the commit log inside the store (storePathCommitLog, if that lies inside).
    """
    folder = folder_of(store)
    must_be_store(folder, commit_log)
    disk = lock_store(folder)
    try:
        found = plan_resync(folder, commit_log, datetime.now())
        check_role(found, master_too)
        if not found.moves:
            print(f"{folder} holds no log: its next start as a slave copies everything anyway")
            return 0
        print(explanation(found))
        if not yes and not confirmed("Move it aside?"):
            return EXIT_FAILED
        carry_out(disk, found)
    finally:
        disk.unlock("lock")
    print(f"done; {'the old log' if (folder / found.aside / commit_log).exists() else 'the rest'} is in {folder / found.aside}")
    return 0


def lock_store(folder: Path) -> RealDisk:
    """Take the store's lock, so that no broker starts on it. The caller must unlock it. Raises `ConfigError` if a broker is running."""
    disk = RealDisk(folder)
    try:
        disk.lock("lock")
    except StoreLocked as error:
        holder = str(error).partition(" holds ")[0]
        raise ConfigError(f"{holder} is running on {folder}: stop that broker first") from None
    return disk


def plan_resync(folder: Path, commit_log: str, now: datetime) -> ResyncPlan:
    """Find the paths to move."""
    aside = f"aside-{now:%Y%m%d-%H%M%S}"
    moves = []
    for part in PARTS:
        if part == "trmq" and (folder / part).is_dir():
            names = [f"trmq/{each.name}" for each in sorted((folder / part).iterdir())]
            moves += [name for name in names if not any(fnmatchcase(name, pattern) for pattern in STAY)]
        elif (folder / part).exists():
            moves.append(part)
    if (folder / commit_log).is_dir() and contents(folder / commit_log):
        moves.append(commit_log)
    size = sum(on_disk(folder / move) for move in moves)
    free = shutil.disk_usage(folder / commit_log if commit_log in moves else folder).free
    return ResyncPlan(store=folder, aside=aside, moves=tuple(moves), size=size, free=free, role=read_role(folder))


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
        raise ConfigError(f"{folder / ROLE} cannot be read ({error}): {forget(ROLE)}, then add --master-too") from None
    if not isinstance(found, dict) or not isinstance(found.get("role"), str):
        raise ConfigError(f"{folder / ROLE} names no role: {forget(ROLE)}, then add --master-too")
    return found


def check_role(found: ResyncPlan, master_too: bool) -> None:
    """Raises `ConfigError` unless the store belonged to a slave or `master_too` is set."""
    role = found.role.get("role") or None
    if role == "SLAVE" or master_too:
        return
    if role is None:
        raise ConfigError(
            f"{found.store} is not known to be a slave's store (there is no {ROLE} in it): add --master-too if its messages are "
            "on another broker too"
        )
    raise ConfigError(
        f"{found.store} was the master ({role}) of broker group {found.role.get('brokerName')} at its last start: as a slave it saves and "
        "truncates its diverged tail by itself; add --master-too to copy everything anyway"
    )


def explanation(found: ResyncPlan) -> str:
    """The text that the operator reads before confirming: what moves, what stays, and any warnings."""
    who = ""
    if found.role.get("role") == "SLAVE":
        who = f", slave {found.role.get('brokerId')} of group {found.role.get('brokerName')}"
    lines = [
        f"store     {found.store}{who}",
        f"moves to  {found.aside}/: {', '.join(found.moves)} ({amount(found.size)})",
        "stays     config/ (topics, groups, offsets)"
        + (f", {TAILS} (truncated earlier, perhaps the only copy)" if any(found.store.glob(TAILS)) else ""),
        "then      at its next start the slave copies everything that its master has",
    ]
    if (found.store / "trmq" / "vote.json").exists():
        lines.append("careful   after a forced switch, let this broker rejoin first: `trmq ha resend` does not read a moved log")
    if found.free < found.size:
        lines.append(f"room      only {amount(found.free)} are free: move {found.aside} to another disk before that start")
    return "\n".join(lines)


def carry_out(disk: RealDisk, found: ResyncPlan) -> None:
    """Move the parts, and make each move durable before the next. A part on a separate disk stays on that disk."""
    for move in found.moves:
        place = found.store / move
        try:
            # The part is a link to a folder elsewhere. Moving the link would make the broker write its new files to the store's disk.
            if place.is_symlink() and place.is_dir():
                place = place.resolve()
                set_contents_aside(place, place.with_name(f"{place.name}-{found.aside}"))
            else:
                disk.rename(move, f"{found.aside}/{move}")
                for folder in (f"{found.aside}/{move}".rpartition("/")[0], move.rpartition("/")[0], ""):
                    trio.run(disk.sync_directory, folder)
        except OSError as error:
            if error.errno not in MOUNT_ERRORS or not place.is_dir():
                raise
            # The folder is a mount point, or nothing can be created beside it. So its entries move to a folder inside it. They lie two
            # levels deep, so that recovery does not read them as queues.
            set_contents_aside(place, place / found.aside / "files")


def contents(folder: Path) -> list[Path]:
    """The entries of a folder, without lost+found and without earlier aside folders."""
    return [each for each in sorted(folder.iterdir()) if each.name != "lost+found" and not (each / "files").is_dir()]


def set_contents_aside(folder: Path, target: Path) -> None:
    """Move the entries of `folder` to a new folder, durably."""
    moving = contents(folder)
    target.mkdir(parents=True)
    try:
        for each in moving:
            each.rename(target / each.name)
    except OSError:
        with suppress(OSError):  # fails if some entries were already moved
            target.rmdir()
        raise
    for changed in (target, target.parent, folder):
        trio.run(RealDisk(changed).sync_directory, "")
    print(f"{folder} is on another disk: its files are in {target}")
