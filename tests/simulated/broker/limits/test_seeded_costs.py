"""Seeded bugs that let one client harm all others. Each removes one protection, and a test must catch it."""

from __future__ import annotations

import tempfile
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from host.real_host import test_poller
from simulated.broker.consume import test_requests, test_unknown_clients
from simulated.remoting import test_budget
from trmq.broker.clients import notices
from trmq.broker.handlers.consume import pull
from trmq.broker.tables.groups import GroupTable
from trmq.real_host import poller
from trmq.remoting import budget
from trmq.remoting.budget import Budget
from trmq.remoting.hub import Hub
from trmq.remoting.reader import ConnectionReader
from trmq.remoting.service import failure
from trmq.wire.codes import RequestCode
from unit.wire import test_values

Patch = Callable[[pytest.MonkeyPatch], None]


def everything_in_one_step(patch: pytest.MonkeyPatch) -> None:
    async def take_steps(self: Hub, steps: Any, code: int) -> Any:
        while True:
            try:
                next(steps)
            except StopIteration as end:
                return end.value

    patch.setattr(Hub, "take_steps", take_steps)


def long_requests_side_by_side(patch: pytest.MonkeyPatch) -> None:
    """Each long request yields, but all of them run in each round of the event loop."""
    original = Hub.__init__

    def init(self: Hub, *args: Any) -> None:
        original(self, *args)
        self._steps = trio.CapacityLimiter(1000)  # type: ignore[assignment]
        self._begun.default_factory = lambda: trio.CapacityLimiter(1000)
        self._active.default_factory = lambda: trio.CapacityLimiter(1000)  # type: ignore[assignment, return-value]

    patch.setattr(Hub, "__init__", init)


def memory_is_counted_for_each_alone(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Budget, "hold", lambda self, conn, size: [])


def the_newest_gives_its_memory_back(patch: pytest.MonkeyPatch) -> None:
    """The newest connection is dropped for the memory that older ones use."""
    original = Budget.hold

    def hold(self: Budget[Any], conn: Any, size: int) -> list[Any]:
        if self.bytes_held + size > self.bytes_max:
            self.release(conn)
            return [conn]
        return original(self, conn, size)

    patch.setattr(Budget, "hold", hold)


def large_frames_are_read_however_little_memory_is_left(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Budget, "may_read", lambda self, conn, to_come, now: True)


def a_turn_is_never_lost(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(budget, "TURN_S", 1e9)


def large_requests_are_handled_in_one_round(patch: pytest.MonkeyPatch) -> None:
    async def turn_to_handle(self: Hub, conn: Any) -> None: ...

    patch.setattr(Hub, "turn_to_handle", turn_to_handle)


def all_connections_end_in_one_round(patch: pytest.MonkeyPatch) -> None:
    async def turn_to_end(self: Hub) -> None: ...

    patch.setattr(Hub, "turn_to_end", turn_to_end)


def groups_are_kept_for_ever(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(GroupTable, "_has_room", lambda self: True)


def every_change_is_told_alone(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(notices, "PAUSE_S", 0)
    patch.setattr(notices, "PAUSE_PER_NOTICE_S", 0)


def a_held_pull_takes_the_broker_with_it(patch: pytest.MonkeyPatch) -> None:
    def refusal(command: Any, error: Exception) -> bytes:
        raise error

    patch.setattr(pull, "_refusal", refusal)


def a_failed_disk_is_answered_only(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(ConnectionReader, "failed", lambda self, command, error: failure(command, error))


def numbers_of_any_length_are_keys(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("trmq.wire.fastjson.INTEGERS", range(-(1 << 66), 1 << 66))


def all_peers_are_woken_at_once(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(poller, "WOKEN_MAX", 1000)


async def many_peers(clock: MockClock) -> None:
    with tempfile.TemporaryDirectory() as folder:
        await test_poller.test_many_peers_that_say_something_at_one_moment_go_on_a_few_at_a_time(Path(folder))


async def held_pull(clock: MockClock) -> None:
    with pytest.MonkeyPatch.context() as patch:
        await test_unknown_clients.test_a_held_pull_that_fails_fails_alone(clock, patch, True)


async def failed_disk(clock: MockClock) -> None:
    with pytest.MonkeyPatch.context() as patch:
        code = RequestCode.DELETE_EXPIRED_COMMITLOG
        await test_unknown_clients.test_a_disk_that_fails_under_a_request_of_any_kind_stops_the_broker(clock, patch, code)


async def large_keys(clock: MockClock) -> None:
    test_values.test_keys_that_would_share_one_hash_are_refused()


async def groups(clock: MockClock) -> None:
    test_unknown_clients.test_groups_made_by_asking_are_bounded_and_come_back_when_asked_for()


async def steps(clock: MockClock) -> None:
    await test_budget.test_the_steps_of_a_long_request_leave_room_for_others()


async def ends(clock: MockClock) -> None:
    await test_budget.test_many_connections_that_end_at_once_end_a_few_at_a_time(clock, "reset")


async def large(clock: MockClock) -> None:
    await test_budget.test_one_large_request_is_handled_in_a_round_of_the_event_loop()


BUGS: list[tuple[Patch, Callable[[MockClock], Awaitable[None]]]] = [
    (everything_in_one_step, steps),
    (long_requests_side_by_side, steps),
    (memory_is_counted_for_each_alone, test_budget.test_unfinished_frames_of_many_peers_are_bounded_together_and_a_client_is_not_touched),
    (memory_is_counted_for_each_alone, test_budget.test_answers_that_nobody_reads_are_bounded_together),
    (the_newest_gives_its_memory_back, test_budget.test_answers_that_nobody_reads_are_bounded_together),
    (
        large_frames_are_read_however_little_memory_is_left,
        test_budget.test_clients_that_send_more_together_than_memory_holds_are_all_served,
    ),
    (a_turn_is_never_lost, test_budget.test_frames_that_are_never_complete_delay_a_large_one_by_a_moment),
    (large_requests_are_handled_in_one_round, large),
    (all_connections_end_in_one_round, ends),
    (all_peers_are_woken_at_once, many_peers),
    (groups_are_kept_for_ever, groups),
    (every_change_is_told_alone, test_requests.test_changes_that_come_together_are_told_together),
    (a_held_pull_takes_the_broker_with_it, held_pull),
    (a_failed_disk_is_answered_only, failed_disk),
    (numbers_of_any_length_are_keys, large_keys),
]


def names() -> Iterator[str]:
    for bug, check in BUGS:
        yield f"{bug.__name__}-{check.__name__}"


@pytest.mark.slow
@pytest.mark.parametrize(("bug", "check"), BUGS, ids=names())
async def test_the_seeded_bug_is_caught(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, bug: Patch, check: Any) -> None:
    await check(autojump_clock)
    bug(monkeypatch)
    with pytest.raises((Exception, BaseExceptionGroup, pytest.fail.Exception)):
        with trio.fail_after(10_000):
            await check(autojump_clock)
