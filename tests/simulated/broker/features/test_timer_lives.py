"""Timer messages whose topic, queue or record changes while they wait."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import BrokerRig, running
from simulated.broker.pair import pair
from simulated.broker.stopping import does_not_serve, stops
from simulated.broker.timed import after, later, messages, recall
from trmq.broker.features.feature import Feature
from trmq.broker.features.timers.queue import TimerQueue
from trmq.broker.features.timers.worker import BATCH_BYTES
from trmq.sim.disk import SimFile
from trmq.sim.world import World
from trmq.wire.codes import RequestCode
from trmq.wire.recall import FIRST_OFFSET

LOG = f"commitlog/{0:020d}"


@pytest.mark.slow
@pytest.mark.parametrize("waits", [{"TIMER_DELAY_MS": "5000"}, {"DELAY": "2"}])
async def test_a_topic_that_a_new_master_has_not_saved_is_not_deleted(autojump_clock: MockClock, waits: dict[str, str]) -> None:
    async with pair() as two:
        two.lab.brokers["a"].topics.watch(None)  # as Apache's master, which writes no changes into its log
        assert (await (await two.client()).send("T", b"x", waits)).code == 0
        two.lab.crash("a1")
        old = two.lab.brokers["a"]
        assert await after(old, 6) == [b"x"]
        await old.change_role("SLAVE", 1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Feature, "start", lambda self, nursery: None)  # so that it delivers nothing
            new = await two.slave(broker_role="ASYNC_MASTER", broker_id=0)
        assert "T" not in new.topics
        await (await two.client("a1")).send("Other")
        assert await after(old, 40) == []
        assert (await (await two.client()).ask(RequestCode.CLEAN_UNUSED_TOPIC)).code == 0
        two.lab.crash("a1")
        await old.change_role("ASYNC_MASTER")
        assert await after(old, 5) == [b"x"]


async def test_a_roll_does_not_carry_a_timer_past_the_deletion_of_its_topic(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await later(client, 30, b"former")
        assert (await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == 0
        await later(client, 30, b"new")
        lab.broker.opened.timers.roll(lab.broker.store.max_phy)
        assert await after(lab.broker, 40) == [b"new"]


async def test_old_progress_does_not_count_for_a_timer_queue_that_begins_again(autojump_clock: MockClock) -> None:
    """The slave's log has the last progress, but none of its timers."""
    async with pair(slaves=0, mapped_file_size_commit_log=1 << 16, broker_role="ASYNC_MASTER") as two:
        client, master = await two.client(), two.lab.brokers["a"]
        await later(client, 5, b"done")
        for _ in range(2):
            await client.send("Other", bytes(40_000))
        await trio.sleep(6)
        assert await master.opened.store_service.cleaner.clean(master.now_ms(), at_once=True)
        slave = await two.slave(mapped_file_size_commit_log=1 << 16)
        assert await after(slave, 10) == [b"done"]
        two.lab.crash("a")
        await slave.change_role("ASYNC_MASTER")
        await later(await two.client("a1"), 5, b"new")
        assert await after(slave, 6) == [b"done", b"new"]


async def test_a_damaged_queue_stops_the_broker_and_repeats_no_other_timer(autojump_clock: MockClock) -> None:
    stray = f"consumequeue/T/1/{7:020d}"
    async with running(world := World(7)) as lab:
        client, due = await lab.client(), {"TIMER_DELIVER_MS": str(lab.broker.now_ms() + 20_000)}
        await client.send("T", b"first", queue_id=1)
        for body, queue_id in ((b"before", 0), (b"waits", 1), (b"behind", 0)):
            await client.send("T", body, due, queue_id=queue_id)
    world.host("broker").disk.open(stray, 2000).close()
    await does_not_serve(world, "consumequeue/T/1")
    world.host("broker").disk.remove(stray)
    async with running(world) as lab:
        assert await after(lab.broker, 11) == [b"before", b"behind"]
        assert lab.broker.store.pull("T", 1, 0, 10, 9999, None).count == 2


async def test_a_timer_that_could_not_be_read_for_its_copy_can_be_recalled(autojump_clock: MockClock) -> None:
    async with stops(world := World(7), LOG) as lab:
        handle = await later(await lab.client(), 20, bytes(9000))
        lab.disk.spoil(LOG, 3000)
        lab.broker.opened.timers.roll(1)
    async with running(world) as lab:
        client = await lab.client()
        assert (await recall(client, handle)).code == 0
        await later(client, 25, b"next")
        assert await after(lab.broker, 41) == [b"next"]


@pytest.mark.parametrize("restart", [False, True])
async def test_a_recalled_message_that_is_sent_again_is_no_duplicate(autojump_clock: MockClock, restart: bool) -> None:
    async def again(lab: BrokerRig) -> None:
        await trio.sleep(2)
        client = await lab.client("again")
        assert await later(client, 20, UNIQ_KEY="K") == await later(client, 20, UNIQ_KEY="K")
        assert await after(lab.broker, 30) == [b"x"]

    async with running(world := World(7), duplicate_window_keys=100) as lab:
        client = await lab.client()
        assert (await recall(client, await later(client, 20, UNIQ_KEY="K"))).code == 0
        if not restart:
            await again(lab)
    if restart:
        async with running(world, duplicate_window_keys=100) as lab:
            await again(lab)


async def test_a_damaged_size_in_a_unit_causes_no_large_read(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as lab:
        client, store, sizes = await lab.client(), lab.broker.store, list[int]()
        await later(client, 20)
        await client.send("Other", bytes(600_000))
        queue, read = TimerQueue(store), SimFile.read_at

        def counted(file: SimFile, at: int, size: int) -> memoryview:
            sizes.append(size)
            return read(file, at, size)

        ((phy, size, code),) = queue.units(0, 1)
        monkeypatch.setattr(queue, "_units_at", lambda *_: [(phy, size | 1 << 19, code)])
        monkeypatch.setattr(SimFile, "read_at", counted)
        assert queue.records([0], BATCH_BYTES) == []
        assert sum(sizes) <= BATCH_BYTES


async def test_a_damaged_delay_level_in_a_timer_does_not_stop_the_broker(autojump_clock: MockClock) -> None:
    async with running() as lab:
        await later(await lab.client(), 5, DELAY="0")
        log = bytes(lab.broker.store.log.read(0, lab.broker.store.max_phy) or b"")
        lab.disk.flip(LOG, at := log.index(b"DELAY\x010") + 6, 6)
        lab.broker.store.log.blocks.clear()
        assert await after(lab.broker, 6) == []
        lab.disk.flip(LOG, at, 6)
        assert await after(lab.broker, 30) == [b"x"]


async def test_a_unit_with_an_impossible_time_does_not_stop_the_broker(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    sound = TimerQueue.units
    monkeypatch.setattr(TimerQueue, "units", lambda *given: [(phy, size, code | 1 << 56) for phy, size, code in sound(*given)])
    async with running() as lab:
        await later(await lab.client(), 5)
        assert [await after(lab.broker, 4), await after(lab.broker, 2)] == [[], [b"x"]]


@pytest.mark.parametrize("rolled", [0, 1, 2, 3])
async def test_a_recall_cancels_only_what_was_sent_before_it(autojump_clock: MockClock, rolled: int) -> None:
    async with running(world := World(7)) as lab:
        client, store = await lab.client(), lab.broker.store
        due, ends = {"TIMER_DELIVER_MS": str(lab.broker.now_ms() + 20_000), "UNIQ_KEY": "K"}, [0]
        handle = (await client.send("T", b"x", due | {"try": "first"})).ext["recallHandle"]
        ends.append(store.max_phy)
        assert (await recall(client, handle)).code == 0
        ends.append(store.max_phy)
        await client.send("T", b"x", due | {"try": "second"})
        lab.broker.opened.timers.roll([*ends, store.max_phy][rolled])
        await trio.sleep(1)
        assert lab.broker.opened.timers.outlet.rolled == rolled
    async with running(world) as lab:
        await trio.sleep(30)
        (message,) = messages(lab.broker)
        assert (message.properties["try"], FIRST_OFFSET in message.properties) == ("second", False)


@pytest.mark.parametrize("delay", [{"TIMER_DELAY_MS": "7000"}, {"TIMER_DELAY_SEC": "7"}, {"TIMER_DELAY_SEC": "7", "TIMER_DELAY_MS": "1,2"}])
async def test_a_rolled_timer_keeps_its_time_and_the_delay_that_it_asked_for(autojump_clock, delay):
    async with running(World(7)) as lab:
        client = await lab.client()
        await trio.sleep((1100 - lab.broker.now_ms() % 1000) / 1000)  # it is due early in its slot
        due_ms = lab.broker.now_ms() + 7000
        await client.send("T", b"x", delay)
        for _ in range(2):
            await trio.sleep(2.5)
            lab.broker.opened.timers.roll(lab.broker.store.max_phy)
        await trio.sleep(5)
        (message,) = messages(lab.broker)
        assert message.properties["TIMER_ROLL_TIMES"] == "2"
        assert due_ms <= message.store_ms < due_ms + 50
        assert {name: value for name, value in message.properties.items() if "DELAY" in name} == delay


async def test_a_producer_cannot_pass_its_timer_off_as_a_rolled_one(autojump_clock):
    async with running(World(7)) as lab:
        await later(await lab.client(), 10, TRMQ_TIMER_DELAY="x,")
        lab.broker.opened.timers.roll(lab.broker.store.max_phy)
        await trio.sleep(11)
        (message,) = messages(lab.broker)
        assert {name: value for name, value in message.properties.items() if "DELAY" in name} == {"TIMER_DELAY_MS": "10000"}
