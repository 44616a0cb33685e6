"""A wall clock that jumps: record timestamps, the age of segments, and due times."""

from __future__ import annotations

import random

import attrs
import pytest
import trio
from trio.testing import MockClock

from simulated.log.store_world import SMALL, Machine, put, serving
from trmq.errors import MessageIllegal
from trmq.log.base.clock import STEP_BACK_MS, STEPS_MAX, GroupClock, Step, fitted, stamp_ms, sum_after
from trmq.log.base.retention import ages

HOUR_MS = 3_600_000
T = 1_800_000_000_000


class Ticking(Machine):
    """A host whose wall clock is Trio's clock plus `now_ms`."""

    def wall_ms(self) -> int:
        return self.now_ms + int(trio.current_time() * 1000)


def test_a_small_step_back_is_waited_out_and_a_large_one_is_followed() -> None:
    assert stamp_ms(T + 5, T) == T + 5
    assert stamp_ms(T - STEP_BACK_MS, T) == T
    assert stamp_ms(T - STEP_BACK_MS - 1, T) == T - STEP_BACK_MS - 1


@pytest.mark.parametrize(("rate", "ahead_ms"), [(1.0005, 1000), (1.05, 0)])
def test_the_clock_follows_drift_but_not_a_wall_clock_that_races(rate: float, ahead_ms: int) -> None:
    steady = [0]
    clock = GroupClock(lambda: T + round(steady[0] * 1000 * rate), lambda: steady[0])
    for steady[0] in range(2001):
        clock.now_ms()
    assert clock.now_ms() - T - 2_000_000 == pytest.approx(ahead_ms, abs=5)


def test_merging_many_corrections_makes_no_record_older(seed: int) -> None:
    rng = random.Random(seed)
    steps = [Step(phy, rng.randrange(-HOUR_MS, HOUR_MS)) for phy in range(1, 200)]
    merged = fitted(steps, 0, 200)
    assert len(merged) == STEPS_MAX
    assert [phy for phy in range(200) if sum_after(merged, phy) < sum_after(steps, phy)] == []


def test_ages_are_not_misled_by_stamps_that_cannot_be_true() -> None:
    assert ages([T, T + 10, T + 20], T + 50) == [50, 40, 30]
    assert ages([T, T + 10 * HOUR_MS, T + 20, None, T + 30], T + 50) == [50, 30, 30, None, 20], "one from the future"
    assert ages([T, 0, T + 20], T + 50) == [50, 50, 30], "one from long ago was stored after the one before it"
    assert ages([T, T + HOUR_MS], T + 50) == [50, 0]


async def test_a_refused_record_leaves_no_time_behind(autojump_clock: MockClock) -> None:
    machine = Machine(now_ms=T)
    async with serving(machine, attrs.evolve(SMALL, max_message_size=100)) as service:
        with pytest.raises(MessageIllegal):
            put(service, "A", 0, b"x" * 101)
        machine.now_ms += 5000
        put(service, "A", 0, b"x")
        service.store.commit()
        assert service.store.store_time("A", 0, 0) == T + 5000


async def test_one_message_from_the_future_stamps_no_later_one(autojump_clock: MockClock) -> None:
    machine = Machine(now_ms=T)
    config = attrs.evolve(SMALL, index_entries=1000)
    for now_ms, keys in ((T, "a"), (T + 90_000 * HOUR_MS, "b"), (T + 1000, "c")):
        machine.now_ms = now_ms
        async with serving(machine, config) as service:
            put(service, "A", 0, b"x", KEYS=keys)
            service.store.commit()
    async with serving(machine, config) as service:
        assert service.store.store_time("A", 0, 2) == T + 1000
        for key in "abc":
            assert len(service.store.query("A", key, 9, 0, 1 << 60)[0]) == 1
        assert len(service.store.query("A", "c", 9, T, T + 2000)[0]) == 1


async def test_an_index_begun_in_the_future_still_finds_what_came_after_it(autojump_clock: MockClock) -> None:
    machine = Machine(now_ms=T + 90_000 * HOUR_MS)
    async with serving(machine, attrs.evolve(SMALL, index_entries=1000)) as service:
        for now_ms, keys in ((machine.now_ms, "b"), (T, "c"), (T + 5000, "d")):
            machine.now_ms = now_ms
            put(service, "A", 0, b"x", KEYS=keys)
            service.store.commit()
        for key, at in (("b", T + 90_000 * HOUR_MS), ("c", T), ("d", T + 5000)):
            assert len(service.store.query("A", key, 9, at, at)[0]) == 1


@pytest.mark.slow
@pytest.mark.parametrize("stands_s", [15, 3 * 3600])
async def test_a_clock_that_is_ahead_for_a_while_deletes_nothing(stands_s: float, autojump_clock: MockClock) -> None:
    machine = Ticking(now_ms=T)
    config = attrs.evolve(SMALL, delete_when=tuple(range(24)), clean_interval_s=600)
    async with serving(machine, config) as service:
        for _ in range(50):
            put(service, "A", 0, b"x" * 50)
        service.store.commit()
        before = len(service.store.log.segments)
        await trio.sleep(700)
        machine.now_ms += 80 * HOUR_MS
        await trio.sleep(stands_s)
        await service.cleaner.expire(any_hour=True)
        assert len(service.store.log.segments) == before
        await trio.sleep(73 * 3600)
        assert len(service.store.log.segments) == 1, "and what has truly expired goes"


@pytest.mark.slow
@pytest.mark.parametrize("noted", [True, False])
async def test_a_restart_under_a_wrong_clock_deletes_nothing_either(noted: bool, autojump_clock: MockClock) -> None:
    """The last message was stored under the wrong clock too, so its timestamp does not reveal the error."""
    machine = Ticking(now_ms=T)
    config = attrs.evolve(SMALL, delete_when=tuple(range(24)), clean_interval_s=600)
    async with serving(machine, config) as service:
        for _ in range(50):
            put(service, "A", 0, b"x" * 50)
        service.store.commit()
        before = len(service.store.log.segments)
        await trio.sleep(120)
        if noted:
            machine.now_ms += 80 * HOUR_MS
            put(service, "A", 0, b"x")
            service.store.commit()
    if not noted:  # an earlier version stored all this
        machine.disk.remove("trmq/clock.json")
        machine.now_ms += 80 * HOUR_MS
    async with serving(machine, config) as service:
        await trio.sleep(60 * 3600)
        assert len(service.store.log.segments) == before
    async with serving(machine, config) as service:
        await trio.sleep(13 * 3600)
        assert len(service.store.log.segments) == 1, "each message was there for 72 hours of service"
