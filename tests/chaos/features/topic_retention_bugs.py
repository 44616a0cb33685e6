"""Seeded bugs of the retention of one topic."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest

from chaos.features.registry import mutant
from trmq.broker.feature import NOTHING
from trmq.broker.retention import holding, service
from trmq.broker.roles.topic_copy import DeletionCopy
from trmq.broker.tables.deletion import AGED, PURGED, DeletedTopics
from trmq.broker.tables.offsets import OffsetTable
from trmq.log import Store
from trmq.log.durability.cleaner import Cleaner
from trmq.log.reader import StoreReader
from trmq.wire.retention import RetentionRule

WITH_SLAVES = (1, 2, 3, 5)


@mutant("P-KEEP-1")
def a_group_without_an_offset_holds_nothing(patch: pytest.MonkeyPatch) -> None:
    def first_unread(store: Store, offsets: OffsetTable, group: str, topic: str, queue_id: int) -> int:
        offset = offsets.query(group, topic, queue_id)
        return NOTHING if offset is None else holding.first_needed(store, topic, queue_id, offset)

    patch.setattr(service, "first_unread", first_unread)


@mutant("P-KEEP-1")
def the_cleaner_ignores_the_holders(patch: pytest.MonkeyPatch) -> None:
    async def all_of_them(self: Cleaner, count: int) -> int:
        return count

    patch.setattr(Cleaner, "_not_held", all_of_them)


@mutant("P-KEEP-2")
def a_longer_time_holds_no_file(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(service, "first_needed", lambda store, topic, queue_id: NOTHING)


@mutant("P-KEEP-2")
def a_purge_reaches_beyond_the_log(patch: pytest.MonkeyPatch) -> None:
    note = DeletedTopics.note
    patch.setattr(DeletedTopics, "note", lambda self, name, end: note(self, name, end + 5000 * name.startswith(PURGED)))


@mutant("P-KEEP-2")
def a_step_hides_young_messages(patch: pytest.MonkeyPatch) -> None:
    limit = service.TopicRetention._limit
    patch.setattr(service.TopicRetention, "_limit", lambda self, kept_ms: limit(self, kept_ms - 12_000))


def _slaves_ignore(patch: pytest.MonkeyPatch, prefix: str) -> None:
    forget = DeletionCopy.forget

    async def ignoring(self: DeletionCopy, deleted: Mapping[str, int]) -> bool:
        return await forget(self, {name: end for name, end in deleted.items() if not name.startswith(prefix)})

    patch.setattr(DeletionCopy, "forget", ignoring)


@mutant("P-KEEP-3", seeds=WITH_SLAVES)
def a_slave_ignores_a_purge(patch: pytest.MonkeyPatch) -> None:
    _slaves_ignore(patch, PURGED)


@mutant("P-KEEP-3")
def a_query_finds_hidden_messages(patch: pytest.MonkeyPatch) -> None:
    search: Any = StoreReader.search
    patch.setattr(StoreReader, "search", lambda *arguments: search(*arguments[:6]))


@mutant("P-KEEP-4", seeds=WITH_SLAVES)
def a_slave_ignores_an_expiry(patch: pytest.MonkeyPatch) -> None:
    _slaves_ignore(patch, AGED)


@mutant("P-KEEP-5")
def a_new_time_waits_for_the_next_step(patch: pytest.MonkeyPatch) -> None:
    of = RetentionRule.of
    patch.setattr(
        RetentionRule, "of", lambda attributes: (rule := of(attributes))._replace(hours=rule.hours and round(rule.hours, 3) + 0.0004)
    )
