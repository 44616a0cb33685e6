"""Commits what an orderly member has finished in a queue whose lock it has lost.

A handler that blocks its event loop for longer than the lease loses the lock at each try. Without this commit, it would get the same
message for ever.
"""

from __future__ import annotations

from trmq.client.core.instance import Instance
from trmq.client.fetch.offsets import Offsets
from trmq.client.fetch.pull_source import read_at
from trmq.client.values.delivery import Delivery
from trmq.client.values.messages import Received
from trmq.client.values.process_queue import ProcessQueue
from trmq.wire.trail import Mark


async def offset_to_commit(instance: Instance, group: str, offsets: Offsets, cache: ProcessQueue[Delivery]) -> int | None:
    """The offset behind the queue's last finished message. The caller has locked the queue again. Raises `TrmqError`.

    None if that offset must not be committed, because the group's offset has moved or the broker's log has changed.
    """
    queue = cache.queue
    last = cache.last_finished
    if last is None:
        return None
    stored = await offsets.read(queue)
    if stored is not None and stored != cache.confirmed:
        return None  # another member has gone on, or somebody has moved the group
    found = await read_at(instance, queue, Received, last.offset, 1, group)
    if [Mark(message.offset, message.phy_offset, message.store_ms) for message in found] != [last]:
        return None  # a failover or a re-created topic has given this offset to another message
    return last.offset + 1
