"""Seeded bugs of consumers, readers and producers. Each removes one protection, and its test must catch it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import trio
import trio.testing

from support.seeded import Patch, bug
from trmq.client.consume import assignment, group_members, local_offsets, puller, queue_locks, rebalancer, start_offsets
from trmq.client.consume.assignment import Assignment
from trmq.client.consume.consumer import Consumer
from trmq.client.core.broker_groups import BrokerGroups
from trmq.client.core.window import Window, Windows
from trmq.client.read import batch, batch_fetch, reader
from trmq.client.read.positions import Positions
from trmq.client.send.publish_routes import PublishRoutes
from trmq.client.values import process_queue
from trmq.errors import TrmqError

ADMIN = "simulated/client/test_admin.py"
CONSUMER_FAULTS = "simulated/client/consume/test_consumer_faults.py"
LOCAL_OFFSETS = "simulated/client/consume/test_local_offsets.py"
ORDERLY_FAULTS = "simulated/client/consume/test_orderly_faults.py"
READER = "simulated/client/consume/test_reader.py"
SENDING = "simulated/client/send/test_sending.py"
STANDSTILL = "simulated/client/consume/test_standstill.py"
STARTING_OFFSETS = "simulated/client/consume/test_starting_offsets.py"
WINDOW = "simulated/client/send/test_window.py"


async def ask_in_turn(keys: Iterable[Any], ask: Callable[[Any], Awaitable[Any]], **options: Any) -> tuple[dict[Any, Any], dict[Any, Any]]:
    answers, failures = {}, {}
    for key in keys:
        try:
            answers[key] = await ask(key)
        except TrmqError as error:
            failures[key] = error
    return answers, failures


@bug(tests=[f"{READER}::test_what_a_time_limit_cut_off_is_read_again"])
def positions_move_before_messages_are_returned(patch: Patch) -> None:
    init = batch.Batch.__init__

    def write_through(self: batch.Batch, positions: Any, count: int) -> None:
        init(self, positions, count)
        self.moved = positions

    patch.setattr(batch.Batch, "__init__", write_through)


@bug(tests=[f"{READER}::test_what_a_time_limit_cut_off_is_read_again"])
def a_reader_asks_brokers_in_turn(patch: Patch) -> None:
    patch.setattr(batch_fetch, "ask_each", ask_in_turn)
    patch.setattr(reader.Reader, "_rotated", lambda self, queues: sorted(queues, reverse=True))


@bug(tests=[f"{READER}::test_queues_that_a_topic_gets_later_are_read"])
def a_reader_keeps_to_the_queues_it_began_with(patch: Patch) -> None:
    patch.setattr(Positions, "added", lambda self: [])


@bug(tests=[f"{CONSUMER_FAULTS}::test_a_silent_broker_delays_nobodys_start"])
def queues_are_taken_in_turn(patch: Patch) -> None:
    patch.setattr(rebalancer, "ask_each", ask_in_turn)
    patch.setattr(Assignment, "can_ask", lambda self, topic, name: True)


@bug(tests=[f"{ORDERLY_FAULTS}::test_a_lock_that_was_not_renewed_once_changes_nothing"])
def a_renewal_without_an_answer_ends_the_lease(patch: Patch) -> None:
    patch.setattr(Assignment, "lock_not_renewed", lambda self, cache: setattr(cache, "lease", process_queue.Lease()))
    patch.setattr(Assignment, "_lost", lambda self, cache: trio.sleep(0))
    patch.setattr(Assignment, "can_ask", lambda self, topic, name: not self.leaving.clear())


@bug(tests=[f"{ORDERLY_FAULTS}::test_a_queue_changes_hands_when_its_handler_is_done"])
def a_queue_is_given_up_with_its_message_in_hand(patch: Patch) -> None:
    async def idle(cache: object) -> None:
        await trio.sleep(20)

    patch.setattr(assignment, "_idle", idle)


@bug(tests=[f"{ORDERLY_FAULTS}::test_whoever_leaves_while_it_takes_its_queues_keeps_no_lock"])
def only_begun_queues_are_unlocked(patch: Patch) -> None:
    patch.setattr(queue_locks.QueueLocks, "asked", [])


@bug(tests=[f"{CONSUMER_FAULTS}::test_a_new_slave_changes_nobodys_queues"])
def the_newest_member_of_a_broker_group_is_believed(patch: Patch) -> None:
    patch.setattr(group_members, "MASTER", -1)
    patch.setattr(group_members, "ask_each", lambda keys, ask: ask_in_turn(list(keys)[-1:], ask))


@bug(tests=[f"{CONSUMER_FAULTS}::test_a_message_whose_generator_was_closed_comes_again"])
def what_ends_a_body_leaves_its_message_to_nobody(patch: Patch) -> None:
    patch.setattr(Consumer, "abandoned", lambda self, message: None)


@bug(tests=[f"{CONSUMER_FAULTS}::test_what_a_broker_stores_after_it_lost_messages_is_read[Apache-everything]"])
def after_a_loss_reading_goes_on_at_the_end(patch: Patch) -> None:
    patch.setattr(Assignment, "resume_after_loss", Assignment.resume_at)


@bug(tests=[f"{STARTING_OFFSETS}::test_whoever_is_inside_misses_nothing[True]"])
def a_consumer_opens_before_it_knows_where_it_begins(patch: Patch) -> None:
    patch.setattr(rebalancer.Rebalancer, "begin", lambda self: trio.sleep(0))


@bug(tests=[f"{STARTING_OFFSETS}::test_whoever_is_inside_misses_nothing[False]"])
def late_queues_begin_at_their_end(patch: Patch) -> None:
    patch.setattr(start_offsets, "CLOCKS_APART_MS", -1_000_000)


@bug(tests=[f"{CONSUMER_FAULTS}::test_the_filter_of_a_pull_is_its_own"])
def the_broker_remembers_the_filter(patch: Patch) -> None:
    patch.setattr(puller, "PULL_SUBSCRIPTION", 0)


@bug(tests=[f"{CONSUMER_FAULTS}::test_lost_queues_are_not_remembered"])
def lost_queues_keep_their_messages(patch: Patch) -> None:
    patch.setattr(process_queue.ProcessQueue, "drop", lambda self: setattr(self, "dropped", True))


@bug(tests=[f"{LOCAL_OFFSETS}::test_the_slower_of_two_misses_nothing_after_a_restart"])
def members_of_a_host_share_a_progress_file(patch: Patch) -> None:
    patch.setattr(local_offsets.LocalOffsets, "_lock", lambda self, number: True)
    patch.setattr(local_offsets.LocalOffsets, "_numbers", lambda self: [1])


@bug(tests=[f"{STANDSTILL}::test_a_reset_skips_what_was_fetched_already"])
def a_reset_keeps_what_is_unfinished(patch: Patch) -> None:
    moved = Consumer.moved
    patch.setattr(Consumer, "moved", lambda self, cache, to, reset: None if reset else moved(self, cache, to, reset=False))


@bug(tests=[f"{STANDSTILL}::test_who_stood_still_does_nothing_again"])
def what_was_ours_is_ours(patch: Patch) -> None:
    patch.setattr(Assignment, "is_ours", lambda self, cache: True)


@bug(tests=[f"{LOCAL_OFFSETS}::test_a_member_that_stays_alone_gets_nothing_again"])
def nobody_is_ever_gone(patch: Patch) -> None:
    patch.setattr(local_offsets, "last_seen", lambda found: local_offsets.Progress())


@bug(tests=[f"{WINDOW}::test_nobody_waits_at_a_window_with_room"])
def sends_wait_for_a_full_broker_beside_an_idle_one(patch: Patch) -> None:
    enter = Windows.enter

    async def enter_first(self: Windows, names: tuple[str, ...], size: int) -> Window:
        return await enter(self, names[:1], size)

    patch.setattr(Windows, "enter", enter_first)


@bug(tests=[f"{ADMIN}::test_no_change_is_half_done"])
def a_change_reaches_the_masters_that_are_there(patch: Patch) -> None:
    patch.setattr(BrokerGroups, "every_master", lambda self, groups: self.masters(groups)[0])


@bug(tests=[f"{ADMIN}::test_nobody_says_that_a_message_did_not_arrive_while_its_broker_is_away"])
def brokers_that_left_the_route_never_were(patch: Patch) -> None:
    async def none(self: BrokerGroups, route: object = None) -> list[str]:
        return []

    patch.setattr(BrokerGroups, "gone", none)


@bug(tests=[f"{SENDING}::test_a_send_outlives_the_restart_of_a_lone_broker[False]"])
def a_send_waits_for_nobody(patch: Patch) -> None:
    async def fail_at_once(*_: object, definite: bool) -> bool:
        return False

    patch.setattr(PublishRoutes, "master_is_back", fail_at_once)
