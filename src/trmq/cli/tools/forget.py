"""`trmq store forget`: set one part of a stopped broker's store aside. It takes no part that may have the only copy of a log's records."""

from __future__ import annotations

from datetime import datetime
from pathlib import Path

import msgspec
import trio

from trmq.cli.base.common import confirmed, folder_of
from trmq.cli.base.exit_codes import EXIT_FAILED
from trmq.cli.base.store_folder import must_be_store
from trmq.config import updates
from trmq.errors import ConfigError
from trmq.log.base.config_file import load_json_text, persist
from trmq.real_host import RealDisk

from .resync import ResyncPlan, carry_out, lock_store

ROLE = "role"
"""The only part that is no file. It stands for `ROLE_KEYS` among the settings that admin commands have saved."""
ROLE_KEYS = ("brokerRole", "brokerId")
REBUILT = "the next start builds it again from the log"
# The parts that have a name of their own, with the consequence that the operator is shown. For other tables, that is `OF_A_TABLE`.
EFFECTS = {
    ROLE: "the role from `trmq ha promote` or `demote` ends, and the configuration decides",
    "consumequeue": REBUILT,
    "batchconsumequeue": REBUILT,
    "index": REBUILT,
    "brokerIdentity": "the controller gives this broker a new id",
    "epochFileCheckpoint": "the broker no longer knows which master wrote which part of its log",
    "kvStore": "messages that were popped at Apache's broker and not exported do not come again",
    "compaction": "Apache's broker no longer has the older messages of its compaction topics",
    "trmq/checkpoint": "the next start ends the log at its first bad record",
    "trmq/group.json": "the broker forgets its slaves, and gives up the older records that its log lacks",
    "trmq/lost.json": "the broker gives up the damaged records, and can be elected without them",
    "trmq/vote.json": "the voter joins again when all others are reachable",
    "trmq/deleted-topics.json": "recently deleted topics and purged messages may return",
}
OF_A_TABLE = "the broker starts with the table's .bak if that stays, or else without the table; a slave copies its master's"
COMPANIONS = ".bak", "-temp"
"""The endings of files that move together with a part of `EFFECTS`. A start would use them in place of the missing file."""


def forget_store(store: Path, /, *parts: str, yes: bool = False) -> int:
    """Set parts of a stopped broker's store aside, when an error or the manual names them.

    It says what follows, and asks. Nothing is deleted: the files move to aside-<date> in the store's folder.

    Example: trmq store forget /data/a-1/store consumequeue

    Parameters
    ----------
    store
        The broker's folder (storePathRootDir). The broker must be stopped.
    parts
        Such as consumequeue, index, brokerIdentity, role, or a JSON file in config/ or trmq/.
    yes
        Do not ask for confirmation.
    """
    must_be_store(folder := folder_of(store), "commitlog")
    # Without any part, "" makes `_effect` raise the error that lists the parts.
    effects = {part: _effect(part) for part in (Path(given).as_posix() for given in parts or [""])}
    disk = lock_store(folder)
    try:
        settings = updates.read_updates(load_json_text(disk, updates.PATH)) if ROLE in effects else {}
        has_role = any(key in settings for key in ROLE_KEYS)
        files = {part: _files(folder, part) for part in effects if part != ROLE}
        for part, effect in effects.items():
            print(f"{part}: {effect if files.get(part, has_role) else 'the store does not have it'}")
        moves = tuple(dict.fromkeys(name for names in files.values() for name in names))
        if not (moves or has_role):
            return 0
        if not yes and not confirmed("Forget it?"):
            return EXIT_FAILED
        if has_role:
            _save_without_role(disk, settings)
        aside = f"aside-{datetime.now():%Y%m%d-%H%M%S-%f}"
        carry_out(disk, ResyncPlan(folder, aside, moves, size=0, free=0, role={}))
    finally:
        disk.unlock("lock")
    print(f"done; the old files are in {folder / aside}" if (folder / aside).exists() else "done")
    return 0


def _effect(part: str) -> str:
    """The sentence that says what follows if this part is set aside. Raises `ConfigError` for a part that a broker cannot do without."""
    if part in EFFECTS:
        return EFFECTS[part]
    if part.rpartition("/")[0] in ("config", "trmq") and part.endswith((".json", ".json.bak", "timercheck")):
        return OF_A_TABLE
    known = ", ".join(name for name in EFFECTS if not name.endswith(".json"))
    raise ConfigError(f"name the parts to forget: {known}, or a JSON file in config/ or trmq/; `trmq store resync` sets the log aside")


def _files(folder: Path, part: str) -> list[str]:
    """The existing files to move for a part, in the order of their moves.

    The part itself comes after its `COMPANIONS`, so an interrupted run brings no older state back. A table's `.bak` stays unless it is
    named too.
    """
    companions = [part + ending for ending in COMPANIONS if part in EFFECTS]
    return [name for name in (*companions, part) if (folder / name).exists()]


def _save_without_role(disk: RealDisk, settings: updates.Updates) -> None:
    trio.run(persist, disk, updates.PATH, msgspec.json.encode({key: one for key, one in settings.items() if key not in ROLE_KEYS}))
