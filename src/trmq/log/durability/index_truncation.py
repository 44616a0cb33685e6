"""Removes a log's tail from the queues and the key index. The cost depends on the tail, not on the size of the store."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from trmq.errors import Unreadable
from trmq.log.base.cold_reads import loaded
from trmq.log.base.index_files import CorruptIndex
from trmq.log.commitlog.checksums import KeptChecksums
from trmq.log.commitlog.scan import Scan
from trmq.log.durability.slices import Slices
from trmq.log.index.key_index import KeyIndex
from trmq.log.store import Store
from trmq.runtime.pacing import Pace

Pause = Callable[[], Awaitable[None]]


async def queues_of_tail(store: Store, at: int, kept: KeptChecksums, pause: Pause) -> list[tuple[str, int]]:
    """The topic and queue id of each queue that may have units from log offset `at` on.

    An open queue knows its end. The queues that were not opened yet are found by reading the tail's records, from `kept.start` on. If the
    tail cannot be read to its end, all queues are returned.
    """
    keys = set(store.indexes.open_beyond(at))
    # Nothing needs to be read if all queues are open, or if no record of the tail was dispatched.
    if not store.indexes.closed or at >= store.confirm:
        return sorted(keys)
    scan = Scan(store.log, kept.start, checksum_position=kept.position, check_body=False)
    try:
        for records in Slices.sliced(scan):
            keys.update((record.topic, record.queue_id) for record in records if record.phy >= at)
            await pause()
    except Unreadable:
        return store.queues()
    return sorted(keys) if scan.end >= store.confirm else store.queues()  # a damaged record may belong to any queue


async def truncate_queues(store: Store, at: int, keys: list[tuple[str, int]], pause: Pause) -> None:
    """Drop the units from log offset `at` on in the queues `keys`, durably. Raises one of `index_files.UNUSABLE`.

    Only files that may hold units of the tail are written.
    """
    pace = Pace()
    for key in keys:
        await loaded(store.disk, partial(store.truncate_queue, *key, at))
        if pace.due():
            await pause()
    for step in store.indexes.write_truncations(keys):
        await store.disk.sync_all(step.files, step.folders)


async def truncate_keys(store: Store, index: KeyIndex, at: int, pause: Pause) -> None:
    """Drop the key index's entries from log offset `at` on, durably. Raises one of `index_files.UNUSABLE`."""
    try:
        while await loaded(store.disk, partial(index.shrink, at)):
            await pause()
    except CorruptIndex:
        index.truncate(at)  # reads all slots and repairs them
    for step in index.write_truncation():
        await store.disk.sync_all(step.files, step.folders)


async def remove_indexes(store: Store, pause: Pause) -> None:
    """Remove all queues and the key index durably. The next start builds them from the log."""
    for key in store.queues():
        store.delete_queue(*key)
    # Without queues, this call only makes the removals durable.
    await truncate_queues(store, 0, [], pause)
    if store.index is not None:
        store.index.remove_all()
        await truncate_keys(store, store.index, 0, pause)
