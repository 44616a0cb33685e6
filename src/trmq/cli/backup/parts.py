"""Which files of a store belong in a backup. Paths are relative to the store."""

from __future__ import annotations

import os
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

from trmq.broker.base import reading_rule
from trmq.broker.features.pop import apache_database
from trmq.broker.features.timers import wheel
from trmq.broker.membership.failover import vote
from trmq.broker.services.fitness import reserve
from trmq.broker.tables import offset_changes, topics
from trmq.broker.tables.log import change_reader
from trmq.cli.base.group_stores import GROUPS, LINK
from trmq.log.commitlog import checksums
from trmq.log.consumequeue.batch_queues import BATCH_FOLDER
from trmq.log.consumequeue.queue_table import REMOVED
from trmq.log.durability.checkpoint import ABORT_PATH, APACHE_PATH, OWN_PATH
from trmq.log.recovery.recovery import INDEX_FOLDER
from trmq.log.store import QUEUE_FOLDER
from trmq.replica.standing import assignment, committed_marks, group_file

TABLES = ("config", "trmq", "namesrv")
INDEXES = (QUEUE_FOLDER, BATCH_FOLDER, INDEX_FOLDER)
OF_APACHE = (wheel.LOG_FOLDER, wheel.WHEEL_NAME, apache_database.FOLDER, "compaction")
TOPS = (*TABLES, *INDEXES, *OF_APACHE, ABORT_PATH, APACHE_PATH, LINK, GROUPS)
"""All names at the top of a restored store."""
FIRST = (change_reader.PATH, *(path + ending for path in (topics.CHANGES_PATH, offset_changes.CHANGES_PATH) for ending in ("", ".bak")))
"""The files that are copied before the tables.

They say which changes follow the saved tables. They are right for tables that are newer than they are, but not for older ones.
"""
OF_THE_GROUP = (vote.PATH, assignment.NEWCOMER_PATH, assignment.REBOOTED_PATH, group_file.PATH, committed_marks.PATH)
"""The files that make a broker a member of its broker group. A backup leaves them out.

A restored store has forgotten records and votes, so it must not count as the old member. The files of its id and its epochs are not in
`TOPS` either.
"""
LEFT_OUT = {*OF_THE_GROUP, reading_rule.NOTE_PATH, reserve.PATH, REMOVED, OWN_PATH, checksums.FOLDER}
"""The paths that `tables_and_indexes` skips. `LiveCopy` writes the last two itself: trmq's checkpoint and the log's checksums."""
SCRAPS = ("*.new", ".*", "lost+found", "aside-????????-??????*")
"""Patterns of names that are skipped in every folder: unfinished files, hidden files, and parts that a tool has set aside."""


def log_folders(store: Path, commit_log: Path, groups_of: Path) -> dict[Path, Path]:
    """Map each store's path, relative to `store`, to the folder of its commit log. `Path()` stands for `store` itself.

    The further stores are those of `trmq serve --groups`. Their numbers are read from `groups_of`, which is the store or its backup.
    """
    log = Path(os.path.normpath(store / commit_log))
    further = [Path(GROUPS, name) for name in names_in(groups_of / GROUPS) if name.isdecimal()]
    return {Path(): log} | {inner: store / inner / (log.relative_to(store) if store in log.parents else LINK) for inner in further}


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
    for top in (*TABLES, *OF_APACHE, *INDEXES):
        if os.path.lexists(store / top):
            yield from _files(store, top)


def _files(store: Path, path: str) -> Iterator[str]:
    """Yield `path` if it is a file, or else the files below it that belong in a backup."""
    if not (store / path).is_dir():
        yield path
        return
    for name in names_in(store / path):
        inner = f"{path}/{name}"
        if inner not in LEFT_OUT and inner not in FIRST and not any(fnmatchcase(name, pattern) for pattern in SCRAPS):
            yield from _files(store, inner)
