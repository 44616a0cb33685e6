"""Seeded bugs of the removal of what unused groups leave behind."""

from __future__ import annotations

from contextlib import nullcontext

from support.seeded import Patch, bug
from trmq.broker.serving.upkeep.sweep import Sweep
from trmq.broker.tables.groups import GroupTable
from trmq.broker.tables.offsets import OffsetTable
from trmq.route.unlisted import UnlistedTopics

TESTS = "simulated/broker/limits/test_leftovers.py"
SKIPS_NOTHING = f"{TESTS}::test_a_removed_group_keeps_its_offsets_until_they_expire_and_then_skips_nothing"


@bug(tests=[f"{TESTS}::test_a_retry_that_a_sweep_overlooks_reaches_its_group_at_the_next_master"])
def a_sweep_voids_waiting_retries(patch: Patch) -> None:
    patch.setattr(Sweep, "_waiting_from", lambda self: self._round.opened.store.max_phy)


@bug(tests=[f"{TESTS}::test_a_topic_stays_until_its_messages_have_expired[dead]"])
def a_sweep_removes_dead_letters(patch: Patch) -> None:
    patch.setattr(Sweep, "_is_empty", lambda *_: True)


@bug(tests=[f"{TESTS}::test_a_group_that_returns_during_a_sweep_keeps_its_retry_topic"])
def a_sweep_trusts_its_first_look(patch: Patch) -> None:
    is_unused, seen = Sweep._is_unused, {}
    patch.setattr(Sweep, "_is_unused", lambda self, topic: seen.setdefault((self, topic), is_unused(self, topic)))


@bug(tests=[SKIPS_NOTHING])
def a_removed_group_loses_unexpired_offsets(patch: Patch) -> None:
    patch.setattr(Sweep, "_have_expired", lambda *_: True)


@bug(tests=[SKIPS_NOTHING])
def a_removed_group_returns_as_a_new_one(patch: Patch) -> None:
    forget = OffsetTable.forget
    patch.setattr(OffsetTable, "forget", lambda self, key, as_new: forget(self, key, as_new=True))


@bug(tests=[f"{TESTS}::test_the_time_of_an_idle_group_goes_on_at_the_next_master"])
def a_pull_is_no_use_of_a_group(patch: Patch) -> None:
    find = GroupTable.find
    patch.setattr(GroupTable, "find", lambda self, group: self.get(group) or find(self, group))


@bug(tests=[f"{TESTS}::test_groups_topics_and_routes_stay_bounded_across_failovers[vote]"])
def routes_outlive_their_retry_topics(patch: Patch) -> None:
    patch.setattr(UnlistedTopics, "follow", lambda *_: iter(()))


@bug(tests=[f"{TESTS}::test_a_sweep_notes_only_a_committed_deletion[True]"])
def a_sweep_deletes_before_the_commit(patch: Patch) -> None:
    patch.setattr("trmq.broker.services.changes.elected.ElectedChanges.deleting", lambda *_: nullcontext())
