"""The window of sends in flight to one broker: limits, order, and released slots."""

from __future__ import annotations

import random

import pytest
import trio
import trio.testing

from trmq.client.core.window import BYTES_MAX, SENDS_MAX, Windows

Clock = trio.testing.MockClock


@pytest.mark.slow
async def test_bounds_hold_and_everybody_gets_a_turn_in_order(autojump_clock: Clock) -> None:
    windows, rng = Windows(), random.Random(1)
    window = windows["a"]
    begun: list[int] = []
    worst = [0, 0]

    async def one(number: int, size: int, patience: float) -> None:
        with trio.move_on_after(patience):
            if not window.enter_now(size):
                await windows.enter(("a",), size)
            begun.append(number)
            worst[:] = max(worst[0], window.sends), max(worst[1], window.bytes)
            try:
                await trio.sleep(0.01)
            finally:
                window.leave(size)

    async with trio.open_nursery() as nursery:
        for number in range(5000):
            large = number % 100 == 0
            nursery.start_soon(one, number, BYTES_MAX // 2 if large else 1000, rng.uniform(0, 0.1) if number % 7 == 0 else 1e9)
            await trio.testing.wait_all_tasks_blocked()
    place = {number: at for at, number in enumerate(sorted(begun))}
    assert all(abs(at - place[number]) < SENDS_MAX for at, number in enumerate(begun)), "Trio runs those that begin together in any order"
    assert set(range(5000)) - set(begun) <= {number for number in range(5000) if number % 7 == 0}, "only the impatient gave up"
    assert worst[0] <= SENDS_MAX
    assert worst[1] < BYTES_MAX * 3 // 2
    assert (window.sends, window.bytes, window.full) == (0, 0, False)


async def test_a_turn_that_comes_with_the_cancellation_is_given_back(autojump_clock: Clock) -> None:
    windows = Windows()
    window = windows["a"]
    for _ in range(SENDS_MAX):
        assert window.enter_now(1)
    scope = trio.CancelScope()

    async def late() -> None:
        with scope:
            await windows.enter(("a",), 1)
            window.leave(1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(late)
        await trio.testing.wait_all_tasks_blocked()
        window.leave(1)
        scope.cancel()
    assert window.sends == SENDS_MAX - 1


async def test_who_may_go_to_several_waits_for_the_first_that_has_room(autojump_clock: Clock) -> None:
    windows, came = Windows(), []
    for name in "ab":
        for _ in range(SENDS_MAX):
            assert windows[name].enter_now(1)

    async def one(names: tuple[str, ...]) -> None:
        came.append((names, (await windows.enter(names, 1)).name))

    async with trio.open_nursery() as nursery:
        for names in (("a",), ("a",), ("a", "b"), ("a", "b"), ("a", "b")):
            nursery.start_soon(one, names)
            await trio.testing.wait_all_tasks_blocked()
        assert windows.waiting == 5
        windows["b"].leave(1)  # "a" is silent
        windows["b"].leave(1)
        await trio.testing.wait_all_tasks_blocked()
        assert came == [(("a", "b"), "b")] * 2
        for _ in range(3):
            windows["a"].leave(1)
            await trio.testing.wait_all_tasks_blocked()
        assert sorted(came[2:]) == [(("a",), "a"), (("a",), "a"), (("a", "b"), "a")], "the lines take turns"
    assert windows.waiting == 0
    assert not windows["a"].lines


async def test_nobody_waits_at_a_window_with_room(autojump_clock: Clock) -> None:
    """ "a" is silent and full. "b" is idle, so no finished send would ever wake a waiter there."""
    windows = Windows()
    for _ in range(SENDS_MAX):
        assert windows["a"].enter_now(1)
    with trio.fail_after(1):
        assert (await windows.enter(("a", "b"), 1)).name == "b"
    assert windows["b"].enter_now(1), "nobody stands in its way"
