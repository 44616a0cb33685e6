"""The steps that delete a topic, in the order that survives a crash. `deletion` explains the rules."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import nullcontext, suppress

import trio

from trmq.broker.base.turns import finished
from trmq.broker.features.retention.expiry import TopicExpiry
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.broker.tables import offsets
from trmq.broker.tables.deletion import PATH, DeletedTopics
from trmq.broker.tables.metadata import Metadata
from trmq.errors import ConfigError, DiskFull, RemoteProtocolError
from trmq.log import Store
from trmq.wire.codes import ResponseCode
from trmq.wire.fastjson import Steps

FORGET_S = 15.0
"""How long a deletion waits for the offset file to be written without its topics."""
FAILURES = (RemoteProtocolError, DiskFull, ConfigError, OSError)


async def delete_topics(round_: Round, names: Iterable[str], *, unused: bool = False) -> None:
    """Delete topics with their queues and offsets, durably, here and on the slaves. `unused` keeps topics that are created again meanwhile.
    Raises `RemoteProtocolError`, and deletes nothing, if the offset file cannot be written."""
    broker = round_.broker
    topics = list(names)
    if round_.changes.commits_first and not unused:
        await round_.changes.check()
        await _delete_committed(round_, topics)
    else:
        async with broker.deleted.turn:
            await _delete_all(round_.opened, topics, unused)
    with trio.CancelScope(shield=True):
        await round_.changes.shared(PATH)
    await broker.registration.topics_deleted(topics)


async def _delete_committed(round_: Round, names: list[str]) -> None:
    """Delete topics in a group that commits each deletion as a record of the log first.

    The offsets need not leave the disk first: after a crash, the record removes them again. The work runs in a task of the round. So it
    outlives the client's connection, and holds up no change of the role.
    """
    broker = round_.broker
    opened = round_.opened
    done = trio.Event()
    errors = list[Exception]()

    async def delete() -> None:
        try:
            async with broker.deleted.turn:
                await opened.store.disk.ready()
                broker.deleted.expire(opened.store.min_phy)
                removal = broker.offsets.removals(set(names))
                for name in names:
                    async with round_.changes.deleting(name) if "/" not in name else nullcontext():
                        await _delete(opened, name, removal, unused=False)
                        broker.metadata.mark(offsets.PATH)
        except FAILURES as error:
            errors.append(error)
        done.set()

    round_.nursery.start_soon(delete)
    await done.wait()
    if errors:
        raise errors[0]


async def _delete_all(opened: OpenStore, names: list[str], unused: bool) -> None:
    """Write the offset file without these topics, and then delete them one by one. The caller holds `deleted.turn`."""
    broker = opened.broker
    with trio.CancelScope(shield=True):  # finish even if the client disconnects; each wait has its own timeout
        broker.offsets.unwritten.update(names)
        try:
            await _forget_offsets(broker.metadata, names)
            await opened.store.disk.ready()
            broker.deleted.expire(opened.store.min_phy)
            removal = broker.offsets.removals(set(names))
            for name in names:
                await _delete(opened, name, removal, unused)
        finally:  # also after an error, or the offsets of a re-created topic would never be written
            broker.offsets.unwritten.difference_update(names)


async def _delete(opened: OpenStore, name: str, removal: Callable[[str], Steps[Callable[[], None]]], unused: bool) -> None:
    """Delete one topic with its offsets. With `unused`, a topic that is in the table again stays."""
    broker = opened.broker
    await trio.lowlevel.checkpoint()  # there may be thousands
    remove_offsets = await finished(removal(name))
    with suppress(DiskFull):
        while len(opened.batcher):  # the messages sent so far belong to the deleted topic
            await opened.batcher.commit()
    broker.offsets.unwritten.discard(name)  # the topic may be created again while the others are being deleted
    if unused and name in broker.topics:
        broker.metadata.mark(offsets.PATH)
        return
    remove_offsets()
    drop_topic(opened, name, None if "/" in name else opened.store.max_phy)


def drop_topic(opened: OpenStore, name: str, end: int | None) -> None:
    """The last step of a deletion. The topic's records below log offset `end` become void. None is for a topic that has no queue."""
    broker = opened.broker
    queues = broker.topics.table[name].read_queue_nums if name in broker.topics else 0
    broker.topics.delete(name)
    broker.stats.forget(name)
    if end is not None:
        opened.store.delete_topic(name)
        broker.deleted.heard(name, end, opened.store.now_ms())
        for queue_id in range(queues):
            broker.holds.arrived(name, queue_id, 0)


async def _forget_offsets(metadata: Metadata, names: list[str]) -> None:
    """Write the offset file without these topics. They must be in `unwritten`."""
    metadata.mark(offsets.PATH)
    if await metadata.saved_within(FORGET_S):
        return None
    reason = f"that took more than {FORGET_S:g} s; try again"
    if metadata.full:
        try:
            return await metadata.write()
        except DiskFull as error:
            reason = f"{error}; free some space there"
    metadata.mark(offsets.PATH)
    raise RemoteProtocolError(
        f"{', '.join(names[:3])} cannot be deleted now: its consumer offsets must be removed from the disk first, and {reason}",
        ResponseCode.SYSTEM_ERROR,
    )


async def end_with_log(store: Store, deleted: DeletedTopics, metadata: Metadata, retention: TopicExpiry) -> None:
    """Lower the deletion offsets to the log's end, durably, and hide what they say. Call this before new records are stored."""
    if deleted.end_at(store.max_phy):
        await _save_lowered(store, metadata)
    await retention.hide()


async def _save_lowered(store: Store, metadata: Metadata) -> None:
    """Save the lowered deletion offsets. On a full disk, remove their file instead."""
    metadata.mark(PATH)
    try:
        await metadata.write()
    except DiskFull:  # after a crash, a forgotten deletion is better than one that hides new messages
        for name in (PATH, f"{PATH}.bak"):
            store.disk.remove(name)
        await store.disk.sync_directory("trmq")
        metadata.mark(PATH)
