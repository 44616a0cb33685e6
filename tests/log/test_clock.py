"""A wall clock that jumps: record timestamps, the age of segments, and due times."""

from __future__ import annotations

import attrs
import pytest
import trio
from trio.testing import MockClock

from log.store_world import SMALL, Machine, put, serving
from trmq.errors import MessageIllegal
from trmq.log.base.clock import STEP_BACK_MS, SlowestClock, stamp_ms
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


def test_a_jump_ahead_makes_nothing_old_and_what_comes_after_it_ages_as_it_should() -> None:
    clock = SlowestClock()
    clock.look(T, 100)
    clock.look(T + 10_000, 110)
    clock.look(T + 20_000 + 80 * HOUR_MS, 120)
    assert clock.now_ms(120, 7200, T + 1000) == T + 20_000
    after = T + 20_001 + 80 * HOUR_MS  # stored under the new setting
    clock.look(after + 9_999, 130)
    assert clock.now_ms(130, 7200, after) == after + 9_999
    assert clock.now_ms(130, 7200, T) == T + 30_000
    clock.look(after + 7_300_000, 7420)
    assert clock.now_ms(7420, 7200, T) == after + 7_300_000, "the old setting is out of mind: what was stored under it has waited"


def test_a_jump_back_counts_at_once_and_drift_is_followed() -> None:
    clock = SlowestClock()
    clock.look(T + HOUR_MS, 0)
    clock.look(T + 10_000, 10)
    assert clock.now_ms(10, 7200) == T + 10_000
    for seconds in range(20, 2000, 10):  # 1 ms in 10 s too fast
        clock.look(T + seconds * 1000 + seconds // 10, seconds)
    assert clock.now_ms(1990, 7200) == T + 1990 * 1000 + 199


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
