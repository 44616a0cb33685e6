"""A large topic table is saved as a whole only now and then."""

from __future__ import annotations

import json
import random

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import CONFIG, bodies, running
from simulated.broker.pair import pair
from simulated.broker.produce.batching import create
from support.patching import costly_items
from trmq.broker.service import Broker
from trmq.broker.tables import old_deletions
from trmq.broker.tables.topics import CHANGES_PATH, PATH, queues
from trmq.config import BrokerConfig
from trmq.log.base.config_file import persist
from trmq.log.check.check import check_store
from trmq.log.commitlog.scan import Scan
from trmq.sim.world import World
from trmq.wire.codes import RequestCode, ResponseCode


async def fill(broker, count=1000):
    for number in range(count):
        broker.topics.update(queues(f"T{number}", 4))
    await broker.metadata.write()


async def test_one_more_topic_is_a_small_write_and_a_clean_stop_writes_all(autojump_clock: MockClock) -> None:
    async with running(world := World(7)) as lab:
        await fill(lab.broker)
        disk = world.host("broker").disk
        before = disk.peek(PATH)
        lab.broker.topics.update(queues("new", 4))
        await lab.broker.metadata.confirmed()
        assert disk.peek(PATH) == before
        assert len(disk.peek(CHANGES_PATH)) < 400
    assert "new" in json.loads(world.host("broker").disk.peek(PATH))["topicConfigTable"]


async def test_confirmed_changes_survive_each_power_cut(seed: int, autojump_clock: MockClock) -> None:
    world, dice, saved = World(seed), random.Random(seed), None
    for _ in range(6):
        async with running(world) as lab:
            topics = lab.broker.topics
            if saved is None:
                await fill(lab.broker, 250)
            else:
                assert topics.table == saved
            for _ in range(dice.randrange(1, 40)):
                name = f"T{dice.randrange(300)}"
                topics.delete(name) if dice.random() < 0.3 else topics.update(queues(name, dice.randrange(1, 9)))
                await lab.broker.metadata.confirmed()
            saved = dict(topics.table)
            world.host("broker").crash("power")


async def test_changes_do_not_apply_to_a_table_that_another_broker_has_written(autojump_clock: MockClock) -> None:
    async with running(world := World(7)) as lab:
        await fill(lab.broker)
        lab.broker.topics.update(queues("T0", 7))
        await lab.broker.metadata.confirmed()
        world.host("broker").crash("kill")
    table = json.loads(world.host("broker").disk.peek(PATH))
    del table["trmqSerial"]
    await persist(world.host("broker").disk, PATH, json.dumps(table).encode())
    for _ in range(2):
        async with running(world) as lab:
            assert lab.broker.topics.table["T0"].read_queue_nums == 4
            lab.broker.topics.update(queues("other", 1))
            await lab.broker.metadata.confirmed()
            world.host("broker").crash("kill")


async def test_a_slave_saves_the_topics_that_its_master_has_added_and_removed(autojump_clock: MockClock) -> None:
    async with pair() as two:
        master = two.lab.brokers["a"]
        await fill(master, 300)
        await trio.sleep(20)
        disk = two.lab.world.host("broker-a1").disk
        # The slave may have saved the whole table before it had copied the last topics.
        earlier = list(json.loads(disk.peek(CHANGES_PATH))["changed"]) if disk.exists(CHANGES_PATH) else []
        master.topics.delete("T1")
        master.topics.update(queues("new", 1))
        await trio.sleep(20)
        changes = json.loads(disk.peek(CHANGES_PATH))
        assert (list(changes["changed"]), changes["deleted"]) == ([*earlier, "new"], ["T1"])


@pytest.mark.parametrize("kept_queues", [False, True], ids=["master", "slave"])
async def test_a_topic_that_was_deleted_in_format_1_stays_deleted(kept_queues: bool, autojump_clock: MockClock) -> None:
    """Format 1 notes no deletion. Its slaves keep the queues, and their table may lack a new topic."""
    async with running(world := World(7)) as lab:
        client = await lab.client()
        await client.send("gone")
        await trio.sleep(5)
        lab.broker.topics.delete("gone")
        if not kept_queues:
            lab.broker.store.delete_topic("gone")
        version = lab.broker.topics.version
        await trio.sleep(5)
        await client.send("new")
        del lab.broker.topics.table["new"]
        lab.broker.topics.version = version
    await persist(world.host("broker").disk, "trmq/role.json", b'{"role":"ASYNC_MASTER"}')
    async with running(world) as lab:
        assert ("gone" in lab.broker.topics, len(bodies(await (await lab.client()).pull("new")))) == (False, 1)
        assert list(lab.broker.deleted.table) == ["gone"]


async def test_a_deleted_topic_that_is_created_again_is_no_damage(autojump_clock: MockClock) -> None:
    async with running(world := World(7)) as lab:
        client = await lab.client()
        await client.send("T")
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        lab.broker.topics.update(queues("T", 1))
    report = check_store(world.host("broker").disk)
    assert report.ok, report.findings


async def test_a_change_that_a_hung_disk_lacks_is_no_success_also_when_it_is_repeated(autojump_clock: MockClock, monkeypatch) -> None:
    monkeypatch.setattr("trmq.broker.tables.metadata.CONFIRMED_S", 0.5)
    async with running() as lab:
        client = await lab.client()
        lab.disk.latency = 10
        codes = [(await create(client, "+reserve.time=500")).code for _ in range(2)]
        lab.disk.latency = 0
        assert codes == [ResponseCode.SYSTEM_ERROR] * 2


@pytest.mark.parametrize("last_stop", ["clean", "trmq"], ids=["stopped", "killed"])
async def test_a_stop_ends_the_reading_of_a_log_of_format_1_and_the_next_start_repeats_it(autojump_clock, monkeypatch, last_stop):
    def stopping_scan(*arguments, **options):
        broker.stop()
        for record in Scan(*arguments, **options):
            read.append(record.topic)
            yield record

    async with running(world := World(7)) as lab:
        client = await lab.client()
        for _ in range(20):
            await client.send("gone")
        await trio.sleep(5)
        lab.broker.topics.delete("gone")
        if last_stop == "trmq":
            await trio.sleep(15)
            world.host("broker").crash("kill")
    await persist(world.host("broker").disk, "trmq/role.json", b'{"role":"ASYNC_MASTER"}')
    with monkeypatch.context() as patch:
        costly_items(patch, per_step=4)
        patch.setattr(old_deletions, "Scan", stopping_scan)
        broker, read = Broker(world.host("broker"), BrokerConfig(**CONFIG)), []
        await broker.run()
    assert 0 < len(read) < 20
    async with running(world) as lab:
        assert (lab.broker.opened.store_service.report.how, list(lab.broker.deleted.table)) == (last_stop, ["gone"])
