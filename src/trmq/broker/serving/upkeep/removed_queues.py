"""Finds queues that have messages, but that their topic's entry lacks. An operator has removed them, or the table is older than the log.

Apache's broker and earlier versions note no `removal`. For their tables it is inferred: a removal is a change after the last message.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

import trio

from trmq.broker.tables.deletion import DeletedTopics, removal
from trmq.broker.tables.topics import TopicTable, width
from trmq.log import Store
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.runtime.signals import paced
from trmq.wire.bodies.route import TopicConfig


async def unlisted_queues(
    store: Store, deleted: DeletedTopics, topics: TopicTable, table: Mapping[str, TopicConfig]
) -> list[tuple[str, int, int]]:
    """Find the queues that `table` lacks, and that have messages after their last known removal.

    Each result has the topic, the queue id, and the log offset of that removal or 0.
    """
    removals = deleted.removals()
    found = list[tuple[str, int, int]]()
    widths = {topic: width(config) for topic, config in table.items() if topic not in topics.system}
    for topic, queue_id in store.indexes.beyond(widths):
        await trio.lowlevel.checkpoint()
        removed_at = max((end for first, end in removals.get(topic, ()) if first <= queue_id), default=0)
        if await _ask(store, partial(_ends_after, store, topic, queue_id, removed_at), if_damaged=False):
            found.append((topic, queue_id, removed_at))
    return found


async def inferred_removals(
    store: Store, deleted: DeletedTopics, topics: TopicTable, table: Mapping[str, TopicConfig], changed_ms: int, since: int = 0
) -> list[str]:
    """Infer which unlisted queues an operator has removed. Returns the names of these removals for `DeletedTopics`.

    The table's master has changed it last at `changed_ms`. The log below offset `since` may be from another master, and this table may
    never have had the queues that began there.
    """
    firsts = dict[str, int]()
    removed = set[str]()
    async for topic, queue_id, removed_at in paced(sorted(await unlisted_queues(store, deleted, topics, table))):
        inherited = removed_at < since and await _ask(store, partial(began_below, store, topic, queue_id, since), if_damaged=True)
        if not inherited and await loaded(store.disk, partial(_ended_by, store, topic, queue_id, changed_ms)):
            removed.add(topic)
        else:
            # This queue stays. A removal covers all ids from its first one on, so it can only begin behind this queue.
            firsts[topic] = queue_id + 1
            removed.discard(topic)
    return [removal(topic, firsts.get(topic, width(table[topic]))) for topic in sorted(removed)]


async def _ask(store: Store, question: Callable[[], bool], *, if_damaged: bool) -> bool:
    """Answer a question about a queue. The answer is `if_damaged` if it needs a record of which no member has a sound copy."""
    with suppress(Damaged):
        return await loaded(store.disk, question, is_patient=False)
    return if_damaged


def began_below(store: Store, topic: str, queue_id: int, end: int) -> bool:
    """Whether the queue got a message below log offset `end`. True if the queue cannot be read. Call it through `loaded`."""
    with suppress(*UNUSABLE):
        queue = store.queue(topic, queue_id)
        return queue is not None and queue.holds_below(1, end)
    return True


def _ends_after(store: Store, topic: str, queue_id: int, phy: int) -> bool:
    """Whether the queue still has a message behind log offset `phy`. False if the queue cannot be read."""
    with suppress(*UNUSABLE):
        queue = store.queue(topic, queue_id)
        return queue is not None and queue.min_offset < queue.max_offset and queue.end_phy > max(phy, store.min_phy)
    return False


def _ended_by(store: Store, topic: str, queue_id: int, ms: int) -> bool:
    """Whether the queue's last message was stored at or before `ms`. False if the queue cannot be read."""
    with suppress(Damaged, *UNUSABLE):
        queue = store.queue(topic, queue_id)
        return queue is not None and (store.store_time(topic, queue_id, queue.max_offset - 1) or 0) <= ms
    return False
