"""The one rule for a disk that cannot be read: the broker stops, as after a failed write, and another broker of its group serves.

The disk reports each failed read here, whoever made it. The reader then gets `ReadFailed`, which no feature catches. So no feature skips a
record that the disk could not read. The work of a master also stops the broker if a queue file that it needs is damaged.

A damaged record stops no broker, and no feature skips it. Background work waits for the repair, and a request fails if the damage lasts.
Reports and retention do not wait (`unless_damaged`). A record that an operator has given up reads as None, like an expired one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import TypeVar

import trio

from trmq.common.record import decode_record
from trmq.common.remedies import forget
from trmq.errors import CorruptRecord, DiskFailed, ReadFailed, TooManyFiles, TrmqError, Unreadable
from trmq.host import Disk
from trmq.log import Store, StoreService
from trmq.log.base.cold_reads import loaded
from trmq.log.base.config_file import if_unreadable
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import CHECK_FOLDER
from trmq.log.durability.flush_schedule import SPACE_RETRY_S
from trmq.runtime.durable_file import Replacement, read_file

from .queue_unit import QueueUnit

logger = logging.getLogger("trmq.broker")
T = TypeVar("T")

NOTE_PATH = "trmq/unreadable"
"""The offset, size and path of the last failed read. It stays while that read fails at each start."""
DERIVED = ("consumequeue", "index")
"""A start builds these folders again from the log."""
RESYNC = "if another broker of the group has become the master, run `trmq store resync --master-too` on this data directory"


def remedy(path: str = "") -> str:
    """The advice for an operator whose disk cannot read the file at `path`, which is relative to the store."""
    if (folder := path.partition("/")[0]) in DERIVED:
        return f"check the disk, {forget(folder)}, and start the broker, which rebuilds these files"
    if path.startswith(f"{CHECK_FOLDER}/"):
        return f"check the disk, {forget(CHECK_FOLDER)}, and start the broker"
    if folder == "config":
        return if_unreadable(path)
    return f"copy the data directory to a healthy disk and run `trmq store check`, or, {RESYNC}"


@contextmanager
def stopping_at_a_failed_read(service: StoreService, stop: Callable[[DiskFailed], None]) -> Iterator[None]:
    """Within this block, a failed read of the store's disk calls `stop`, is noted in `NOTE_PATH`, and raises `ReadFailed`.

    The read may have been a part of a change in memory, so the store is left as after a crash.
    """

    def failed(path: str, error: Unreadable) -> None:
        service.durability.failure = DiskFailed
        stop(failure := ReadFailed(f"{error}, so the broker stops: {remedy(path)}"))
        with suppress(TrmqError, OSError), closing(Replacement(disk, NOTE_PATH)) as note:
            note.write(b"%d %d %b" % (*error.span, path.encode(errors="replace")))
            note.finish_unsynced()
        raise failure from error

    disk = service.store.disk
    _repeat_failed_read(disk)
    disk.on_unreadable = failed
    try:
        yield
    finally:
        disk.on_unreadable = None


def _noted(disk: Disk) -> tuple[int, int, str] | None:
    """The offset, size and path that `NOTE_PATH` names. None if the note is missing or damaged."""
    with suppress(ValueError, Unreadable):  # a power cut may have torn it
        offset, size, path = (read_file(disk, NOTE_PATH) or b"").split(b" ", 2)
        return int(offset), int(size), path.decode()
    return None


def _repeat_failed_read(disk: Disk) -> None:
    """Repeat the read that has stopped the broker. Warn if the disk still cannot read those bytes, and otherwise remove the note."""
    noted = _noted(disk)
    try:
        if noted is not None and disk.exists(noted[2]):
            with closing(disk.open_read(noted[2])) as file:
                file.read_at(*noted[:2])
    except Unreadable as error:
        logger.warning(
            "%s; the start goes on, but the same error stopped the broker before this start, and will stop it again when it reads these "
            "bytes: %s",
            error,
            remedy(noted[2] if noted else ""),
        )
        return
    except (TrmqError, OSError) as error:  # the note alone must not prevent a start
        logger.debug("the failed read cannot be repeated: %s", error)
    if disk.exists(NOTE_PATH):
        disk.remove(NOTE_PATH)


def unreadable_file(disk: Disk) -> str | None:
    """The file that has stopped this broker, if this start could not read it either."""
    return None if (noted := _noted(disk)) is None else noted[2]


async def must_read(disk: Disk, read: Callable[[], T], *, is_patient: bool = True) -> T:
    """Return the result of `read` like `loaded`, but wait while the process has no free descriptor. That is no fault of the disk."""
    told = False
    while True:
        try:
            return await loaded(disk, read, is_patient=is_patient)
        except TooManyFiles as error:
            if not told:
                logger.warning("the broker waits, because it %s; it tries again by itself", error)
            told = True
        await trio.sleep(SPACE_RETRY_S)  # no event reports a free descriptor


def unless_damaged(read: Callable[..., T], *arguments: object) -> T | None:
    """Return `read(*arguments)`, or None if that meets damage. The repair begins, but the caller does not wait for it."""
    try:
        return read(*arguments)
    except Damaged:
        return None


def queued_record(store: Store, phy: int, size: int) -> memoryview | None:
    """The checked record to which a queue's unit points. None if it was given up.

    Raises `Damaged`, and `CorruptRecord` if the unit points outside the log.
    """
    if phy < store.min_phy and store.carried.count:
        return store.record(phy, size)
    if size <= 0 or phy < store.min_phy or phy + size > store.max_phy:
        raise CorruptRecord(f"a consume queue points to log offset {phy}, which is outside the commit log; run `trmq store check`")
    # A dispatch that the disk has interrupted leaves units beyond `confirm`. Their records must not look given up.
    if phy + size <= store.confirm:
        return store.record(phy, size)
    return None if store.is_given_up(phy) else store.log.checked.record(phy, size)


def member_record(store: Store, unit: QueueUnit) -> bytes | None:
    """The body of a record that an elected master wrote for its successors. None if it has expired or was given up.

    Raises `Damaged` and `CorruptRecord`.
    """
    if unit.phy < store.min_phy:
        return None
    try:
        if (record := queued_record(store, unit.phy, unit.size)) is None:
            logger.error(
                "the damaged record at log offset %d is skipped, because an operator has confirmed its loss; its changes of metadata or "
                "queue locks are not applied",
                unit.phy,
            )
            return None
        return decode_record(record).body
    except CorruptRecord as error:
        path = f"{store.log.folder}/{unit.phy - unit.phy % store.log.segment_size:020d}"
        raise CorruptRecord(f"the record at log offset {unit.phy} in {path} is damaged ({error}), so the broker stops: {RESYNC}") from None
