"""`trmq/epochs`: the offsets at which this store was promoted to master, in the format of Apache's `epochFileCheckpoint`.

The list is not complete, because the plain HA protocol does not tell a slave the epochs of its master. So it must not decide a truncation
yet: `divergence` compares records. For the same reason the file does not have Apache's name, under which an Apache broker would trust it.
"""

from __future__ import annotations

import logging

from trmq.durable_file import read_file, replace_file
from trmq.errors import DiskFull, Unreadable
from trmq.host import Disk
from trmq.replica.epochs import Epoch, EpochList

logger = logging.getLogger("trmq.replica")

PATH = "trmq/epochs"


def load_epochs(disk: Disk) -> EpochList:
    """The list is empty if the file is missing or damaged."""
    try:
        if (content := read_file(disk, PATH)) is not None:
            return EpochList.decode(content)
    except (ValueError, Unreadable) as error:
        logger.warning("%s in the store is damaged and is ignored: %s", PATH, error)
    return EpochList()


async def open_epoch(disk: Disk, number_min: int, log_start: int, log_end: int) -> None:
    """Open an epoch at the log's end. A full disk does not stop the promotion: only a running broker can delete old segments."""
    try:
        epochs = load_epochs(disk)
        number = max(number_min, epochs.last_number + 1)
        epochs.truncate_suffix(log_end)  # a crash may have shortened the log
        epochs.append(Epoch(number, log_end))
        epochs.truncate_prefix(log_start)
        await replace_file(disk, PATH, epochs.encode())
    except DiskFull as error:
        logger.warning("the new epoch was not written to %s: %s", PATH, error)


async def trim_epochs(disk: Disk, log_end: int) -> None:
    """Drop the epochs that a truncation or a crash removed from the log. A slave does this before it copies.

    The log is truncated first. Otherwise a failed truncation would leave a diverged tail that seems to belong to the epoch before.
    """
    try:
        epochs = load_epochs(disk)
        newest = epochs.last_number
        epochs.truncate_suffix(log_end)
        if epochs.last_number != newest:
            await replace_file(disk, PATH, epochs.encode())
    except DiskFull as error:
        logger.warning("the truncated epochs were not removed from %s: %s", PATH, error)
