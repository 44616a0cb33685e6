"""Seeded bugs of the store. Each removes one protection and names the test that must catch it."""

from __future__ import annotations

from typing import Any

from support.seeded import Patch, bug
from trmq.log import opening, service, store
from trmq.log.base import retention
from trmq.log.base.clock import GroupClock
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.durability import cleaner
from trmq.log.durability.durability import Durability
from trmq.log.durability.slices import Slices
from trmq.log.store import Store

CLOCK = "simulated/log/test_clock.py"
FOLLOWER = "simulated/log/test_follower.py"
RETENTION = "simulated/log/test_retention.py"
SLICES = "simulated/log/recovery/test_slices.py"
STORE = "simulated/log/test_store.py"


@bug(tests=[f"{CLOCK}::test_a_refused_record_leaves_no_time_behind"])
def time_of_a_refused_record_stays(patch: Patch) -> None:
    begin = Store._begin_group

    def begin_group(self: Store) -> int:
        if not self.__dict__.get("_left_behind"):
            self.__dict__["_left_behind"] = begin(self)
        return int(self.__dict__["_left_behind"])

    patch.setattr(Store, "_begin_group", begin_group)


@bug(tests=[f"{CLOCK}::test_one_message_from_the_future_stamps_no_later_one"])
def store_time_never_goes_back(patch: Patch) -> None:
    patch.setattr(store, "stamp_ms", max)


@bug(tests=[f"{CLOCK}::test_an_index_begun_in_the_future_still_finds_what_came_after_it"])
def index_file_counts_from_the_future(patch: Patch) -> None:
    patch.setattr("trmq.log.index.key_index.SECOND_MS", 1 << 60)


@bug(tests=[f"{CLOCK}::test_a_clock_that_is_ahead_for_a_while_deletes_nothing[15]"])
def ages_by_the_wall_clock(patch: Patch) -> None:
    patch.setattr(GroupClock, "now_ms", lambda self: self._wall_ms())


@bug(tests=[f"{CLOCK}::test_a_restart_under_a_wrong_clock_deletes_nothing_either[True]"])
def a_start_believes_the_wall_clock(patch: Patch) -> None:
    patch.setattr(GroupClock, "ages_from", lambda self, phy, stored_ms: stored_ms)


@bug(tests=[f"{FOLLOWER}::test_retention_leaves_what_is_copied_but_not_indexed"])
def retention_overtakes_the_indexes(patch: Patch) -> None:
    def segment_ages(self: Store, now_ms: int) -> list[int | None]:
        bases = [segment.base for segment in self.log.segments if segment.base <= self.flushed]
        return retention.ages([self.time_at(base) for base in bases], now_ms)[1:]

    patch.setattr(Store, "segment_ages", segment_ages)


@bug(tests=[f"{FOLLOWER}::test_a_copy_that_begins_far_above_zero_keeps_what_it_flushed"])
def no_mark_says_where_a_copy_begins(patch: Patch) -> None:
    async def nothing(self: Durability) -> None: ...

    patch.setattr(Durability, "save_log_start", nothing)


@bug(tests=[f"{FOLLOWER}::test_a_copy_that_begins_far_above_zero_keeps_what_it_flushed"])
def a_copy_may_reach_as_far_as_an_empty_log(patch: Patch) -> None:
    def begin_at(self: CommitLog, base: int) -> None:
        self.min_phy = self.max_phy = base
        self.rollback()

    patch.setattr(CommitLog, "begin_at", begin_at)


@bug(tests=[f"{RETENTION}::test_retention_leaves_what_a_slave_is_about_to_copy_unless_the_disk_is_full"])
def retention_overtakes_a_slave(patch: Patch) -> None:
    async def all_of_them(self: cleaner.Cleaner) -> int:
        return 1 << 60

    patch.setattr(cleaner.Cleaner, "_unneeded", all_of_them)


@bug(tests=[f"{RETENTION}::test_a_full_disk_takes_no_more_unexpired_segments_than_make_room"])
def a_full_disk_takes_ten_at_once(patch: Patch) -> None:
    patch.setattr(cleaner, "pressure", lambda *_: retention.DiskVerdict(retention.Pressure.FORCE, None))


@bug(tests=[f"{STORE}::test_a_message_whose_topic_goes_before_its_commit_leaves_no_queue"])
def a_deleted_topic_is_written_to(patch: Patch) -> None:
    patch.setattr("trmq.log.dispatch_backlog.without", lambda queues, entries: entries)


@bug(tests=[f"{STORE}::test_a_query_walks_a_long_chain_in_steps"])
def a_query_reads_all_in_one_step(patch: Patch) -> None:
    patch.setattr("trmq.log.index.key_search.CANDIDATES_MAX", 1 << 30)


@bug(tests=[f"{SLICES}::test_a_start_can_be_given_up_anywhere[lost4]"])
def indexes_are_written_while_the_marks_call_them_whole(patch: Patch) -> None:
    patch.setattr(Slices, "rebuilds", lambda self, index_from: None)


@bug(tests=[f"{SLICES}::test_little_is_gathered_and_others_have_their_turn"])
def a_start_looks_through_the_log_in_one_step(patch: Patch) -> None:
    patch.setattr(Slices, "between", lambda self, record: ())


@bug(tests=[f"{SLICES}::test_a_start_after_a_kill_writes_no_queue_and_holds_none_open"])
def a_start_writes_every_queue_first(patch: Patch) -> None:
    patch.setattr(opening, "start_from", lambda durability, marks: durability.checkpoint())


@bug(tests=[f"{SLICES}::test_a_start_after_a_kill_writes_no_queue_and_holds_none_open"])
def a_start_holds_a_file_open_for_each_queue(patch: Patch) -> None:
    recover = QueueIndex.read_files

    def recover_and_cut(self: QueueIndex, **known: Any) -> None:
        recover(self, **known)
        self._cut_file(self._base)

    patch.setattr(QueueIndex, "read_files", recover_and_cut)


@bug(tests=[f"{STORE}::test_closing_has_time_while_it_gets_on"])
def a_long_stop_becomes_a_crash(patch: Patch) -> None:
    patch.setattr(service, "STEP_GRACE_S", 0.0)
