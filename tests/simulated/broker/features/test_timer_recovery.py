"""Timer messages across restarts, failovers, retention and faults of the disk, and in a store that changes hands."""

from __future__ import annotations

import random
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import BrokerRig, running
from simulated.broker.pair import pair
from simulated.broker.stopping import stops
from simulated.broker.timed import RESTFUL, after, later, messages, recall, set_clock_back
from trmq.broker.features.feature import Feature
from trmq.broker.features.timers import wheel, worker
from trmq.broker.features.timers.heap import BLOCK, TimerHeap
from trmq.broker.features.timers.wheel import Checkpoint
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.errors import DiskFull
from trmq.log.base import dispatch
from trmq.message import TIMER_TOPIC, TRACE_TOPIC
from trmq.runtime.durable_file import read_file
from trmq.sim.world import World

LOG = f"commitlog/{0:020d}"


def test_an_agenda_is_a_sorted_list(seed: int) -> None:
    rng, agenda, model = random.Random(seed), TimerHeap(), list[tuple[int, int]]()
    offsets = list(range(BLOCK - 300, BLOCK + 300))
    while offsets:
        count = rng.choice((1, 1, 40))
        new = [(rng.randrange(50), offset) for offset in offsets[:count] if offset // BLOCK == offsets[0] // BLOCK]
        del offsets[: len(new)]
        agenda.add(new)
        model = sorted(model + new)
        for until in rng.sample(range(50), 5):
            assert agenda.pop_until(until) == (model.pop(0) if model and model[0][0] <= until else None)
        if model and rng.random() < 0.1:
            agenda.remove_through(oldest := min(agenda.oldest_block()))
            assert oldest == min(offset for _, offset in model)
            model = [entry for entry in model if entry[1] != oldest]
        assert len(agenda) == len(model)


def test_an_agenda_gives_its_due_entries_in_order(seed: int) -> None:
    rng, agenda, model = random.Random(seed), TimerHeap(), list[tuple[int, int]]()
    for start in range(BLOCK - 320, BLOCK + 320, 16):
        at_ms = rng.randrange(5)
        agenda.add(new := [(at_ms if rng.random() < 0.9 else rng.randrange(5), offset) for offset in range(start, start + 16)])
        model = sorted(model + new)
        while model and (rng.random() < 0.6 or start == BLOCK + 304):
            assert agenda.lowest() == min(offset for _, offset in model)
            due = agenda.due(until := model[0][0] + rng.randrange(2), count_max := rng.choice((1, 5, 40)))
            assert due == [entry for entry in model[:count_max] if entry[0] <= until]
            count = rng.randint(1, len(due))
            agenda.remove(due[:count])
            del model[:count]
            assert len(agenda) == len(model)


async def some_timers(lab: BrokerRig) -> None:
    """After it, "done" is delivered. "overdue" and "recalled" are due in 7 s, and "late" in 57 s."""
    client = await lab.client()
    await later(client, 60, b"late")
    await later(client, 10, b"overdue")
    await recall(client, await later(client, 10, b"recalled"))
    await later(client, 1, b"done")
    assert await after(lab.broker, 3) == [b"done"]


async def rest_comes_once(world: World) -> None:
    await trio.sleep(20)
    async with running(world) as lab:
        assert await after(lab.broker, 30) == [b"done", b"overdue"]
        assert await after(lab.broker, 10) == [b"done", b"overdue", b"late"]


@pytest.mark.parametrize("how", ["stop", "kill", "power"])
async def test_a_restart_repeats_nothing_and_loses_nothing(autojump_clock: MockClock, how: Any) -> None:
    async with running(world := World(7)) as lab:
        await some_timers(lab)
        if how != "stop":
            world.host("broker").crash(how, kept="none")
    await rest_comes_once(world)


@pytest.mark.parametrize(("torn", "copies"), [("copy", 1), ("progress", 2)])
async def test_a_torn_end_of_the_log_loses_no_timer(autojump_clock: MockClock, torn: str, copies: int) -> None:
    async with running(world := World(7), flush_interval_commit_log=60_000) as lab:
        await later(await lab.client(), 1)
        await lab.broker.opened.store_service.flush()
        await trio.sleep(1.1)
        [copy] = messages(lab.broker)
        at = copy.phy_offset + (50 if torn == "copy" else copy.size + 50)
        file = lab.disk.open(LOG)
        file.write_at(at, bytes(1000))
        await file.sync()
        world.host("broker").crash("power", kept="none")
    async with running(world) as lab:
        assert await after(lab.broker, 5) == [b"x"] * copies


async def test_after_a_restart_a_clock_that_was_years_ahead_costs_a_minute(autojump_clock: MockClock) -> None:
    async with running(world := World(7)) as lab:
        client = await lab.client()
        world.host("broker").clock.skew_ms = 10**11
        await trio.sleep(6)
        await later(client, 10)
        await trio.sleep(1)
    world.host("broker").clock.skew_ms = 0
    async with running(world) as lab:
        assert await after(lab.broker, 9) == []
        assert await after(lab.broker, 63) == [b"x"]


async def test_a_step_back_of_the_clock_and_a_restart_lose_no_timer(autojump_clock: MockClock) -> None:
    async with running(world := World(7)) as lab:
        client = await lab.client()
        await later(client, 9000, b"far")
        await later(client, 1, b"done")
        await trio.sleep(2)
        world.host("broker").clock.skew_ms = -3_600_000
        await later(client, 10, b"earlier")
    async with running(world) as lab:
        assert await after(lab.broker, 15) == [b"done", b"earlier"]


async def test_a_former_master_delivers_again_what_its_truncation_removed(autojump_clock: MockClock) -> None:
    async with pair() as two:
        await later(await two.client(), 5)
        await trio.sleep(2)  # the slave saves the new topic
        two.lab.crash("a1")
        old = two.lab.brokers["a"]
        assert await after(old, 6) == [b"x"]
        await old.change_role("SLAVE", 1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Feature, "start", lambda self, nursery: None)  # so that it delivers nothing
            await two.slave(broker_role="ASYNC_MASTER", broker_id=0)
        await (await two.client("a1")).send("Other")
        assert await after(old, 40) == []
        two.lab.crash("a1")
        await old.change_role("ASYNC_MASTER")
        assert await after(old, 5) == [b"x"]


@pytest.mark.slow
async def test_timers_and_recalls_outlive_the_retention(autojump_clock: MockClock) -> None:
    settings: dict[str, Any] = {"file_reserved_time": 1, "mapped_file_size_commit_log": 1 << 16, "timer_max_delay_sec": 10**7, **RESTFUL}
    async with running(world := World(7), **settings) as lab:
        client = await lab.client()
        await later(client, 9000, b"kept")
        await later(client, 10**7, b"months")
        await recall(client, await later(client, 9000, b"recalled"))
        for _ in range(8):
            await trio.sleep(1000)
            await (await lab.client()).send("Other", bytes(40_000))
        await lab.broker.opened.store_service.cleaner.expire(any_hour=True)
        assert lab.broker.store.min_phy > 0
    async with running(world, **settings) as lab:
        assert await after(lab.broker, 990) == []
        assert await after(lab.broker, 20) == [b"kept"]
        assert lab.broker.opened.timers.report()["timerCongestNum"] == "1"


async def test_a_filling_disk_rolls_timers_out_of_the_oldest_file(autojump_clock: MockClock) -> None:
    async with running(mapped_file_size_commit_log=1 << 16) as lab:
        client = await lab.client()
        await later(client, 60)
        for _ in range(4):
            await client.send("Other", bytes(40_000))
        await trio.sleep(5)
        lab.disk.capacity = lab.disk.used * 100 // 80
        await trio.sleep(15)
        lab.disk.capacity = None
        assert await lab.broker.opened.store_service.cleaner.clean(lab.broker.now_ms(), at_once=True)
        assert await after(lab.broker, 42) == [b"x"]


@pytest.mark.parametrize("jump_ms", [3_600_000, -3_600_000])
async def test_timers_from_before_a_step_of_the_clock_outlive_a_forced_deletion(autojump_clock: MockClock, jump_ms: int) -> None:
    async with running(mapped_file_size_commit_log=1 << 16) as lab:
        await set_clock_back(lab, 3_600_000)
        client, start = await lab.client(), trio.current_time()
        await later(client, 100.7, b"before")
        await recall(client, await later(client, 100, b"recalled"))
        lab.world.host("broker").clock.skew_ms += jump_ms
        await later(client, 90, b"after")
        for _ in range(2):
            end = lab.broker.store.max_phy
            for _ in range(6):
                await client.send(TRACE_TOPIC, bytes(40_000))
            await trio.sleep(6)
            with trio.fail_after(60):
                while lab.broker.store.min_phy < end:
                    lab.disk.capacity = lab.disk.used * 100 // 88
                    await lab.broker.opened.store_service.cleaner.expire()
                    await trio.sleep(1)
            lab.disk.capacity = None
        await trio.sleep_until(start + 89)
        assert await after(lab.broker, 0.9) == []
        assert await after(lab.broker, 10.7) == [b"after"]
        assert await after(lab.broker, 2.2) == [b"after", b"before"]


async def test_a_full_disk_only_delays_timers(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await later(client, 2, bytes(9000))
        lab.disk.capacity = lab.disk.used
        assert await after(lab.broker, 30) == []
        lab.disk.capacity = None
        assert len(await after(lab.broker, 30)) == 1


async def test_an_unreadable_timer_stops_the_broker_and_keeps_its_turn(autojump_clock: MockClock) -> None:
    async with stops(world := World(7), LOG) as lab:
        client = await lab.client()
        await later(client, 5, bytes(9000))
        await later(client, 6, b"next")
        lab.disk.spoil(LOG, 3000)
    async with running(world) as lab:
        assert await after(lab.broker, 11) == [bytes(9000), b"next"]


async def test_a_timer_that_an_earlier_release_has_passed_over_comes_once(autojump_clock: MockClock) -> None:
    async with running(world := World(7)) as lab:
        await later(await lab.client(), 5)
        await lab.broker.opened.timers.stopped()
        lab.broker.opened.appender.put(PutRequest(TIMER_TOPIC, 1, b'{"floor":1,"done":[],"owed":[0],"eras":[]}', {}))
        await lab.broker.opened.commit()
    for _ in range(2):
        async with running(world) as lab:
            assert await after(lab.broker, 30) == [b"x"]


async def test_a_passed_over_timer_whose_record_is_damaged_stays_owed(autojump_clock: MockClock) -> None:
    async with running(world := World(7)) as lab:
        client = await lab.client()
        await later(client, 5, b"damaged")
        await lab.broker.opened.timers.stopped()
        lab.broker.opened.appender.put(PutRequest(TIMER_TOPIC, 1, b'{"floor":1,"done":[],"owed":[0],"eras":[]}', {}))
        await lab.broker.opened.commit()
        body_at = bytes(lab.broker.store.log.read(0, lab.broker.store.max_phy) or b"").index(b"damaged")
        for _ in range(8):  # a start checks only the last files of the log
            await client.send("Other", bytes(700_000))
    world.host("broker").disk.flip(LOG, body_at, 0)
    async with running(world) as lab:
        assert await after(lab.broker, 30) == []
        assert lab.broker.opened.timers.report()["timerLostTotal"] == "0"
        lab.disk.flip(LOG, body_at, 0)
        assert await after(lab.broker, 30) == [b"damaged"]


@pytest.mark.slow
async def test_more_timers_than_a_block_at_one_time_come_once_and_in_order(autojump_clock: MockClock) -> None:
    async with running(world := World(7)) as lab:
        await (await lab.client()).send("T", b"first")
        properties = {"TIMER_DELIVER_MS": str(lab.broker.now_ms() + 5000)}
        for number in range(BLOCK + 100):
            lab.broker.opened.appender.put(PutRequest("T", 0, b"%d" % number, properties))
            if number % 500 == 0:
                await lab.broker.opened.commit()
        await lab.broker.opened.commit()
        await trio.sleep(4.9)
        while lab.broker.opened.timers.outlet.delivered < 300:
            await trio.sleep(0.001 * (not lab.broker.opened.timers.outlet.delivered))
    async with running(world) as lab:
        assert (await after(lab.broker, 5))[1:] == [b"%d" % number for number in range(BLOCK + 100)]


async def test_apaches_store_is_taken_over_by_its_checkpoint(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """As in Apache, the units have no times, the log has no progress, and a rolled timer is there twice. The timer log has a torn end."""
    async with running(world := World(7)) as lab:
        with monkeypatch.context() as as_apache:
            as_apache.setattr(dispatch, "timer_code", lambda *_: None)
            as_apache.setattr(worker.Worker, "_put_progress", lambda _: None)
            await some_timers(lab)
            late = await lab.broker.opened.timers._queue.read(0)
            assert late is not None
            lab.broker.opened.appender.put(PutRequest.copy_of(late, TIMER_TOPIC, 0, {**late.properties, "TIMER_ROLL_TIMES": "1"}))
            await lab.broker.opened.commit()
            await wheel.save_apache_progress(lab.disk, Checkpoint(lab.broker.now_ms() // 1000 * 1000, 5))
            lab.disk.open(f"timerlog/{0:020d}").write_at(0, b"\0\0\0\x34torn")
            await trio.sleep(1)
            world.host("broker").crash("kill")
    async with running(world, broker_role="SLAVE", broker_id=1):  # its stop writes the files, but no progress
        pass
    await rest_comes_once(world)


def wheel_units(world: World, size: int) -> list[tuple[int, ...]]:
    disk = world.host("broker").disk
    files = [read_file(disk, f"timerlog/{name}") or b"" for name in disk.names("timerlog")]
    assert {len(file) for file in files} == {size}
    whole = (size - wheel.BLANK.size) // wheel.UNIT.size * wheel.UNIT.size
    return [unit for file in files for unit in wheel.UNIT.iter_unpack(file[:whole]) if unit[0]]


async def test_a_clean_stop_leaves_apache_a_timer_log_of_the_pending(autojump_clock: MockClock) -> None:
    async with running(world := World(7), mapped_file_size_timer_log=4096) as lab:
        await some_timers(lab)
        client = await lab.client()
        for _ in range(100):
            await later(client, 250_000)
        lab.disk.open("timerwheel", 100)
    units = wheel_units(world, 4096)
    assert [magic for _, _, magic, *_ in units] == [1, 1, 1, *[1 | wheel.ROLL] * 100, 1 | wheel.DELETE, 1]
    assert [previous for _, previous, *_ in units][80:83] == [4096 + 52, 4096 + 2 * 52, 4096 + 3 * 52]
    disk = world.host("broker").disk
    checkpoint = Checkpoint.decode(disk.head(wheel.CHECK_PATH, 56))
    assert checkpoint is not None
    assert checkpoint.queue_offset == 105
    assert [written + delay < checkpoint.read_ms for _, _, _, written, delay, *_ in units] == [False] * 104 + [True]
    assert not disk.exists("timerwheel")
    assert wheel.read_apache_progress(disk) is None


async def roll_as_apache(lab: BrokerRig) -> None:
    """Copy the first timer, and write no progress."""
    await trio.sleep(5)
    first = await lab.broker.opened.timers._queue.read(0)
    assert first is not None
    lab.broker.opened.appender.put(PutRequest.copy_of(first, TIMER_TOPIC, 0, {**first.properties, "TIMER_ROLL_TIMES": "1"}))
    await lab.broker.opened.commit()


def wheel_slots(world: World, kind: int) -> list[int]:
    """The slot of each unit of this kind. The last unit is no timer."""
    return [written + delay for _, _, magic, written, delay, *_ in wheel_units(world, 4096)[:-1] if magic == kind]


async def test_apache_finds_a_recall_in_the_short_slot_of_a_rolled_timer(autojump_clock: MockClock) -> None:
    async with running(world := World(7), mapped_file_size_timer_log=4096, timer_precision_ms=100) as lab:
        client = await lab.client()
        handle = await later(client, 1000)
        await roll_as_apache(lab)
        assert (await recall(client, handle)).code == 0
    assert max(wheel_slots(world, wheel.DEFAULT)) in wheel_slots(world, wheel.DEFAULT | wheel.DELETE)


async def test_apache_gets_a_timer_back_once_that_it_has_rolled(autojump_clock: MockClock) -> None:
    async with running(world := World(7), mapped_file_size_timer_log=4096) as lab:
        for seconds in 1000, 2000:
            await later(await lab.client(), seconds)
        await roll_as_apache(lab)
        await wheel.save_apache_progress(lab.disk, Checkpoint(lab.broker.now_ms(), 2))
    assert len(wheel_slots(world, wheel.DEFAULT)) == 2


async def test_a_timer_comes_once_although_the_log_has_no_room_for_its_progress(autojump_clock, monkeypatch):
    def no_next_file(_):
        raise DiskFull("too many open files")

    async with running() as lab:
        await later(await lab.client(), 2)
        with monkeypatch.context() as patch:
            patch.setattr(worker.Worker, "_put_progress", no_next_file)
            await trio.sleep(10)
        assert await after(lab.broker, 30) == [b"x"]


async def test_a_date_that_came_after_a_correction_of_the_clock_is_not_rolled_back_to_life(autojump_clock):
    """The correction copies the timer. Its first record still waits by the wrong clock."""
    async with running() as lab:
        date_ms = lab.broker.now_ms() + 30_000
        await set_clock_back(lab, 3_600_000)
        await (await lab.client()).send("T", b"x", {"TIMER_DELIVER_MS": str(date_ms)})
        lab.world.host("broker").clock.skew_ms = 0
        assert await after(lab.broker, 25) == [b"x"]
        lab.broker.opened.timers.roll(lab.broker.store.max_phy)
        assert await after(lab.broker, 5) == [b"x"]
