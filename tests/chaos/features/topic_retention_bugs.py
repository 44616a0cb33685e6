"""Seeded bugs of the retention of one topic."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from support.seeded import Patch, bug
from trmq.broker.features.feature import NOTHING
from trmq.broker.features.retention import debts, expiry
from trmq.broker.features.retention.owed import OwedMessages
from trmq.broker.services.changes.deletions import DeletionCopy
from trmq.broker.tables.deletion import AGED, PURGED, DeletedTopics
from trmq.broker.tables.offsets import OffsetTable
from trmq.log.reader import StoreReader
from trmq.wire.retention import RetentionRule

WITH_SLAVES = (1, 2, 3, 5)


@bug("P-KEEP-1")
def a_group_without_an_offset_holds_nothing(patch: Patch) -> None:
    def kept_offset(offsets: OffsetTable, group: str, topic: str, queue_id: int) -> int:
        offset = offsets.query(group, topic, queue_id)
        return NOTHING if offset is None else offset

    patch.setattr(debts, "kept_offset", kept_offset)
    patch.setattr(expiry, "kept_offset", kept_offset)


@bug("P-KEEP-1")
def the_cleaner_ignores_the_holders(patch: Patch) -> None:
    async def release(self: OwedMessages, end: int, reach: int) -> bool:
        return True

    patch.setattr(OwedMessages, "release", release)


@bug("P-KEEP-2")
def a_longer_time_holds_no_file(patch: Patch) -> None:
    terms_of = debts.terms_of
    patch.setattr(debts, "terms_of", lambda *arguments: terms_of(*arguments)._replace(kept_ms=None, expiry_ms=0))


@bug("P-KEEP-2")
def a_purge_reaches_beyond_the_log(patch: Patch) -> None:
    note = DeletedTopics.note
    patch.setattr(DeletedTopics, "note", lambda self, name, end: note(self, name, end + 5000 * name.startswith(PURGED)))


@bug("P-KEEP-2")
def a_step_hides_young_messages(patch: Patch) -> None:
    limit = expiry.TopicExpiry._limit
    patch.setattr(expiry.TopicExpiry, "_limit", lambda self, kept_ms: limit(self, kept_ms - 12_000))


def _slaves_ignore(patch: Patch, prefix: str) -> None:
    forget = DeletionCopy.forget

    async def ignoring(self: DeletionCopy, deleted: Mapping[str, int]) -> bool:
        return await forget(self, {name: end for name, end in deleted.items() if not name.startswith(prefix)})

    patch.setattr(DeletionCopy, "forget", ignoring)


@bug("P-KEEP-3", seeds=WITH_SLAVES)
def a_slave_ignores_a_purge(patch: Patch) -> None:
    _slaves_ignore(patch, PURGED)


@bug("P-KEEP-3")
def a_query_finds_hidden_messages(patch: Patch) -> None:
    search: Any = StoreReader.search
    patch.setattr(StoreReader, "search", lambda *arguments, from_phy=0, **named: search(*arguments[:6], **named))


@bug("P-KEEP-4", seeds=WITH_SLAVES)
def a_slave_ignores_an_expiry(patch: Patch) -> None:
    _slaves_ignore(patch, AGED)


@bug("P-KEEP-5")
def a_new_time_waits_for_the_next_step(patch: Patch) -> None:
    of = RetentionRule.of
    patch.setattr(
        RetentionRule, "of", lambda attributes: (rule := of(attributes))._replace(hours=rule.hours and round(rule.hours, 3) + 0.0004)
    )
