"""Removes the log and the indexes of a closed store, so that a slave can copy its master's log from the beginning.

The tables, the id, the vote and the tail files stay. `trmq/dropping` exists from before the first removal until after the last. A start
that finds it does the rest, so recovery never sees a part of a log.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import trio

from trmq.host import Disk
from trmq.log.base.index_files import CHECK_FOLDER
from trmq.log.commitlog.checksums import FOLDER as CHECKSUM_FOLDER
from trmq.log.consumequeue.batch_queues import BATCH_FOLDER
from trmq.log.consumequeue.queue_ends import ENDS_PATH, topic_names
from trmq.log.consumequeue.queue_ledger import LEDGER_PATH
from trmq.log.durability.checkpoint import ABORT_PATH, APACHE_PATH, OWN_PATH
from trmq.log.recovery.recovery import INDEX_FOLDER
from trmq.log.store import QUEUE_FOLDER
from trmq.runtime.durable_file import remove_file, sync_name

PATH = "trmq/dropping"


def begin_drop(disk: Disk) -> None:
    """Create the file that marks a drop. It is empty, so it fits on a full disk. Raises `DiskFull`, `DiskFailed`."""
    disk.open(PATH).close()


async def finish_drop(disk: Disk, log_folder: str) -> None:
    """Remove the log and the indexes, if a drop has begun. Raises `DiskFailed`.

    The top folders stay, because they may be links or mount points.
    """
    if not disk.exists(PATH):
        return
    # The mark must be durable before the first removal.
    await sync_name(disk, PATH)
    await _remove_files(disk, log_folder, [log_folder, CHECKSUM_FOLDER], (OWN_PATH, APACHE_PATH, ABORT_PATH))
    await remove_file(disk, PATH)


async def drop_indexes(disk: Disk) -> None:
    """Durably remove the queues and the key index of a closed store. Raises `DiskFailed`."""
    await _remove_files(disk, None, [], ())


async def _remove_files(disk: Disk, log_folder: str | None, further_folders: list[str], further_files: tuple[str, ...]) -> None:
    """Durably remove the indexes, these further files, and the files in these further folders."""
    tops = [QUEUE_FOLDER, BATCH_FOLDER]
    queues = list(_queue_folders(disk))
    folders = [*further_folders, CHECK_FOLDER, INDEX_FOLDER, *queues]
    for folder in folders:
        for name in disk.names(folder):
            # In the log's folder, only the segments are removed. Their names are numbers.
            if (name.isdecimal() or folder != log_folder) and not disk.is_folder(f"{folder}/{name}"):
                await _remove(disk, f"{folder}/{name}")
    for path in (*further_files, ENDS_PATH, LEDGER_PATH):
        disk.remove(path)
    await disk.sync_all((), [folder for folder in (*folders, "trmq", "") if not folder or disk.is_folder(folder)])
    topics = list(dict.fromkeys(queue.rpartition("/")[0] for queue in queues))
    for folder in (*queues, *topics):
        with suppress(OSError):  # it holds files of another program
            await _remove(disk, folder)
    await disk.sync_all((), [folder for folder in (*topics, *tops) if disk.is_folder(folder)])


def _queue_folders(disk: Disk) -> Iterator[str]:
    for top in (QUEUE_FOLDER, BATCH_FOLDER):
        for topic in topic_names(disk, top):
            yield from (f"{top}/{topic}/{name}" for name in disk.names(f"{top}/{topic}") if name.isdecimal())


async def _remove(disk: Disk, path: str) -> None:
    await trio.lowlevel.checkpoint()
    disk.remove(path)
