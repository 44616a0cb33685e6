"""Brings a table that has come from another broker up to this broker's log.

The source may have been a slave that lags, while this broker has the only longest log. Without the records between, a revoked right would
come back, or a purge would be undone.
"""

from __future__ import annotations

from collections.abc import Mapping

from trmq.broker.state.open_store import OpenStore
from trmq.broker.tables.log.change_reader import ChangeReader
from trmq.broker.tables.log.changes import log_topic
from trmq.replica.quorum import EVERYTHING


async def replay_into_mended(opened: OpenStore) -> None:
    """Apply the log's records to the tables that the inventory names, and save them. Call this when the tables are loaded."""
    broker = opened.broker
    listed = broker.inventory.listed
    if not listed.replay_from:
        return

    async def note_deleted(deleted: Mapping[str, int]) -> None:
        """The start removes the queues afterwards."""
        for name, end in deleted.items():
            if end > broker.deleted.table.get(name, 0):
                broker.deleted.note(name, end)

    # Progress from a longer log counts messages that this log lacks. After a promotion, it would skip the messages that get their offsets.
    for path, offer in broker.inventory.offers.items():
        if offer.end <= opened.store.max_phy:
            broker.tables.by_path[path].load(offer.text)
            listed.replay_from[path] = offer.start
    broker.inventory.offers = {}
    topic = log_topic(broker.config)
    reader = ChangeReader(topic, opened.store, broker.tables, broker.offsets, broker.deleted, broker.metadata, from_apache=False)
    # Under elections, the records after the saved position may be uncommitted. The role applies them to all tables.
    end = min(reader.position, opened.store.max_phy) if broker.config.elects else opened.store.max_phy
    reader.copied_below = dict.fromkeys(broker.tables.by_path, EVERYTHING) | listed.replay_from
    reader.position = min(listed.replay_from.values())
    await reader.apply(end, note_deleted)
    broker.offsets.dirty = True
    for path in listed.replay_from:
        broker.metadata.mark(path)
    await broker.metadata.write_or_wait()
    if not broker.metadata.full:
        listed.replay_from = {}
