"""Deleted topics, their messages and their consumer offsets stay deleted."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from trio import sleep
from trio.testing import MockClock

from simulated.broker.admin_requests import consumed, delete
from simulated.broker.harness import bodies, running
from simulated.broker.pair import OK, pair
from trmq.broker.membership.copies.table_follower import TableFollower
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.serving.handlers.admin import consumption
from trmq.broker.tables.log.changes import log_topic
from trmq.errors import RemoteProtocolError
from trmq.log.base.deleted_topics import PATH
from trmq.sim.disk import SimDisk
from trmq.sim.world import World
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import TopicConfigSerializeWrapper
from trmq.wire.codes import RequestCode as Code
from trmq.wire.command import Command
from trmq.wire.headers.pull import UpdateConsumerOffset


def remove(disk: SimDisk, path: str) -> None:
    for name in disk.names(path):
        remove(disk, f"{path}/{name}")
    disk.remove(path)


async def test_a_killed_broker_knows_no_offset_of_a_former_life(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        await consumed(client, 5)
        await sleep(6)
        await delete(client)
        for number in range(3):
            assert (await client.send("T", b"new %d" % number)).code == 0
        world.host("broker").crash("kill")
    async with running(world) as lab:
        assert lab.broker.offsets.table == {}
        assert bodies(await (await lab.client()).pull("T")) == [b"new 0", b"new 1", b"new 2"]
        assert ("T", 1) not in lab.broker.store.queues()


async def test_a_consumer_that_leaves_takes_no_offset_into_the_next_life(autojump_clock: MockClock) -> None:
    """A topic is deleted and recreated, and its consumers restart. Their last commits belong to the deleted topic."""
    async with running() as lab:
        client = await lab.client()
        await consumed(client, 5)
        await delete(client)
        assert (await client.send("U")).code == 0
        lab.broker.topics.create("T", 1)
        await client.commit("g", "T", 0, 5)
        assert lab.broker.offsets.query("g", "T", 0) == 0
        assert (await client.send("T", b"new")).code == 0
        await client.commit("g", "T", 0, 5)
        await client.pull("T", 5, sys_flag=4 | 1, commit_offset=5)
        assert lab.broker.offsets.query("g", "T", 0) == 0


async def test_a_reset_under_way_takes_no_offset_into_the_next_life(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """The topic is deleted and recreated while the reset waits. Regression: the group skipped the first new messages."""
    monkeypatch.setattr("trmq.runtime.pacing.UNTIMED_ITEMS", 1)
    async with running() as lab:
        client = await lab.client()
        await consumed(client, 5)
        fields = {"topic": "T", "group": "g", "timestamp": "-1", "isForce": "true"}
        steps: Any = consumption.reset_offset(lab.broker.round, client.conn, Command(Code.INVOKE_BROKER_TO_RESET_OFFSET, 1, fields=fields))
        next(steps)
        await delete(client)
        assert (await client.send("T", b"new")).code == 0
        with pytest.raises(RemoteProtocolError, match="deleted meanwhile"):
            list(steps)
        assert lab.broker.offsets.query("g", "T", 0) is None


@pytest.mark.parametrize("how", ["kill", "power", "queues removed"])
async def test_a_deleted_topic_does_not_come_back_with_the_next_start(how: str, autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        await consumed(client, 5)
        assert (await client.send("U")).code == 0
        await sleep(10)
        assert (await client.send("T")).code == 0
        await delete(client)
        if how != "queues removed":
            world.host("broker").crash("kill" if how == "kill" else "power", kept="none")
    if how == "queues removed":
        remove(world.host("broker").disk, "consumequeue")
    async with running(world) as lab:
        assert {"T", "U"} & lab.broker.topics.table.keys() == {"U"}
        assert [key for key in lab.broker.store.queues() if key[0] == "T"] == []
        if how == "kill":
            assert lab.broker.opened.store_service.report.rebuilt_queues == (), "the whole log was read for a queue that nobody wants"


async def test_a_deletion_that_a_power_cut_undid_in_part_stops_no_start(autojump_clock: MockClock) -> None:
    """The queue's second file is gone, but its third file is back."""
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        for _ in range(250):
            assert (await client.send("T")).code == 0
        await sleep(30)
        end = lab.broker.store.max_phy
        world.host("broker").crash("kill")
    disk = world.host("broker").disk
    files = disk.names("consumequeue/T/0")
    assert len(files) == 3
    disk.remove(f"consumequeue/T/0/{files[1]}")
    disk.open(PATH).write_at(0, b'{"deletedTopics":{"T":%d}}' % end)
    async with running(world) as lab:
        assert ("T", 0) not in lab.broker.store.queues()
        client = await lab.client()
        assert (await client.send("T", b"new")).code == 0
        assert bodies(await client.pull("T")) == [b"new"]


@pytest.mark.parametrize("place", ["consumequeue/T/old", "consumequeue/T/0/old"])
async def test_what_somebody_put_into_a_topics_folder_hinders_no_deletion(place: str, autojump_clock: MockClock) -> None:
    """Regression: the deletion failed half way, and the broker saved no more offsets of that topic."""
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        await consumed(client, 5)
        await sleep(6)
        lab.disk.open(f"{place}/file").close()
        await delete(client)
        await consumed(client, 2)
        await sleep(6)
        world.host("broker").crash("kill")
    async with running(world) as lab:
        assert lab.broker.offsets.query("g", "T", 0) == 2


async def test_a_deletion_that_fails_leaves_nothing_behind(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as lab:
        client = await lab.client()
        await consumed(client, 5)
        with monkeypatch.context() as patch:
            patch.setattr(lab.broker.store, "delete_topic", {}.__getitem__)
            assert (await client.ask(Code.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == 1
        assert not lab.broker.offsets.unwritten


async def test_a_bad_sector_in_a_queue_whose_topic_was_made_again_stops_no_start(autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        await consumed(client, 5)
        await delete(client)
        assert (await client.send("T", b"new")).code == 0
        await sleep(20)
        assert (await client.send("U")).code == 0
        world.host("broker").crash("kill")
    world.host("broker").disk.spoil(f"consumequeue/T/0/{0:020d}", 0, 60)
    async with running(world) as lab:
        assert bodies(await (await lab.client()).pull("T")) == [b"new"]


async def test_a_delayed_message_is_deleted_with_its_topic(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        assert (await client.send("T", b"later", {"DELAY": "2"})).code == 0
        await delete(client)
        assert (await client.send("T", b"new")).code == 0
        await sleep(7)
        assert bodies(await client.pull("T")) == [b"new"]


async def test_a_slave_forgets_what_was_deleted_between_two_looks(autojump_clock: MockClock) -> None:
    """The topic exists again when the slave asks, so the topic table does not show the deletion."""
    async with pair() as two:
        client, slave = await two.client(), two.lab.brokers["a1"]
        await consumed(client, 5)
        await sleep(12)
        assert slave.offsets.query("g", "T", 0) == 5
        two.lab.world.net.cut("broker-a", "broker-a1")
        await delete(client)
        assert (await client.send("T", b"new", {"WAIT": "false"})).code == 0
        two.lab.world.net.heal("broker-a", "broker-a1")
        await sleep(70)
        assert slave.offsets.query("g", "T", 0) is None
        assert [key for key in slave.store.queues() if key[0] == "T"] == [("T", 0)]
        assert bodies(await (await two.client("a1")).pull("T")) == [b"new"]


async def test_a_new_slave_builds_no_queues_of_deleted_topics(autojump_clock: MockClock) -> None:
    async with pair(slaves=0, broker_role="ASYNC_MASTER") as two:
        client = await two.client()
        await consumed(client, 5)
        await delete(client)
        slave = await two.slave()
        await sleep(65)
        assert slave.store.max_phy == two.lab.brokers["a"].store.max_phy > 0
        assert "T" not in slave.topics
        assert [key for key in slave.store.queues() if key[0] == "T"] == []


async def test_a_slave_removes_queues_of_topics_that_its_master_does_not_have(autojump_clock: MockClock) -> None:
    """The master has no record of these deletions."""
    async with pair() as two:
        client, slave = await two.client(), two.lab.brokers["a1"]
        await consumed(client, 5)
        assert (await client.send("U")).code == OK
        master = two.lab.brokers["a"]
        del master.topics.table["T"], slave.topics.table["T"]
        assert (await (await two.client("a1")).ask(Code.CLEAN_UNUSED_TOPIC)).code == OK
        assert {topic for topic, _ in slave.store.queues()} == {"U", log_topic(slave.config)}
        two.lab.crash("a")
        await sleep(30)
        answer = await (await two.client("a1")).ask(Code.CLEAN_UNUSED_TOPIC)
        assert "follows no master" in (answer.remark or "")


async def test_other_tools_are_told_of_topics_as_before(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await consumed(client, 1)
        await delete(client)
        answer = await client.ask(Code.GET_ALL_TOPIC_CONFIG)
        assert "T" not in decode_body(answer.body, TopicConfigSerializeWrapper).topic_config_table
        assert b"deletedTopics" not in answer.body


async def test_a_deleted_group_begins_anew(autojump_clock: MockClock) -> None:
    """This also holds at a slave, and at a broker that is killed right after the answer."""
    async with pair() as two:
        client, slave = await two.client(), two.lab.brokers["a1"]
        await consumed(client, 5)
        await sleep(12)
        assert slave.offsets.query("g", "T", 0) == 5
        assert (await client.ask(Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g", "cleanOffset": "true"})).code == OK
        two.lab.crash("a")
        master = await two.master()
        assert master.offsets.query("g", "T", 0) is None
        await sleep(12)
        assert slave.offsets.query("g", "T", 0) is None


TOPIC = Code.DELETE_TOPIC_IN_BROKER, {"topic": "T"}
GROUP = Code.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g", "cleanOffset": "true"}


@pytest.mark.slow
@pytest.mark.parametrize(("code", "fields"), [TOPIC, GROUP])
async def test_a_deletion_is_on_the_slaves_disk_when_it_is_answered(code: Code, fields: dict[str, str], autojump_clock: MockClock) -> None:
    async with pair() as two:
        client = await two.client()
        await consumed(client, 3)
        await sleep(12)
        two.lab.world.host("broker-a1").disk.latency = lambda op, path: 0.02 if op == "sync" else 0.0
        assert (await client.ask(code, fields)).code == OK
        two.lab.crash("a")
        two.lab.crash("a1")
        taken_over = await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
        assert taken_over.offsets.query("g", "T", 0) is None
        assert ("T" in taken_over.topics) == (("T", 0) in taken_over.store.queues()) == (code == GROUP[0])


@pytest.mark.parametrize(("code", "fields"), [TOPIC, GROUP])
async def test_a_deletion_waits_a_second_for_a_silent_slave(code: Code, fields: dict[str, str], autojump_clock: MockClock) -> None:
    """Tools time out after three to five seconds, and would report that nothing was deleted."""
    async with pair() as two:
        client = await two.client()
        await consumed(client, 3)
        await sleep(12)
        two.lab.world.net.cut("broker-a", "broker-a1")
        began = trio.current_time()
        assert (await client.ask(code, fields)).code == OK
        assert 1 <= trio.current_time() - began < 2


async def test_a_slave_that_takes_over_lists_the_topics_of_all_its_messages(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The master dies before the slave has the new table, and the slave stops cleanly. Regression: the topic was hidden."""

    async def copy(self: TableFollower, path: str) -> None: ...

    monkeypatch.setattr(TableFollower, "copy_table", copy)
    async with pair() as two:
        assert (await (await two.client()).send("T")).code == OK
        two.lab.crash("a")
        two.lab.brokers["a1"].stop()
        await sleep(5)
        two.lab.crash("a1")  # the process has ended
        assert "T" in (await two.slave(1, broker_role="ASYNC_MASTER", broker_id=0)).topics


async def test_a_slave_sweeps_what_was_deleted_before_deletions_were_written_down(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client = await two.client()
        await consumed(client, 5)
        await sleep(1)
        del two.lab.brokers["a"].topics.table["T"], two.lab.brokers["a1"].topics.table["T"]
        two.lab.brokers["a1"].stop()
        await sleep(5)
        two.lab.crash("a1")  # the process has ended
        slave = await two.slave(1)
        await sleep(10)
        assert [key for key in slave.store.queues() if key[0] == "T"] == []


async def test_a_topic_that_is_used_again_while_unused_ones_are_cleaned_up_keeps_its_messages(autojump_clock: MockClock) -> None:
    """It also keeps its consumer offsets, even if the other topics take long to clean."""
    async with running(World(7)) as lab:
        client, producer, broker = await lab.client(), await lab.client("producer"), lab.broker
        for number in range(50):
            broker.opened.appender.put(PutRequest(f"X{number:02}", 0, b"left by an older broker", {}))
        broker.store.commit()
        await sleep(10)
        lab.disk.latency = lambda op, path: 0.02 if "sync" in op else 0.0
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.ask, Code.CLEAN_UNUSED_TOPIC)
            await sleep(0.005)
            assert (await producer.send("X49", b"new")).code == 0
            await producer.pull("X49")  # creates the group
            assert (await producer.ask(Code.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "X49", 0, 2))).code == 0
        queue = broker.store.queue("X49", 0)
        assert queue is not None
        assert queue.max_offset == 2
        assert {topic for topic, _ in broker.store.queues()} == {"X49"}
        await sleep(10)
        assert b"X49@g" in lab.disk.peek("config/consumerOffset.json")


@pytest.mark.parametrize("age_s", [0, 12], ids=["queues in memory", "queues in files"])
async def test_a_topic_is_deleted_whole_while_no_file_can_be_opened(
    age_s: int, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """File descriptors run out after its offsets are deleted. Regression: the recreated topic delivered the old messages."""
    async with running() as lab:
        client = await lab.client()
        await consumed(client, 3)
        await sleep(age_s)
        monkeypatch.setattr(lab.broker.deleted, "expire", lambda _: setattr(lab.disk, "handles", 0))
        await client.ask(Code.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        assert lab.disk.handles == 0
        lab.disk.handles = None
        assert (await client.send("T", b"new")).code == 0
        assert bodies(await client.pull("T")) == [b"new"]


@pytest.mark.slow
async def test_a_slave_that_could_open_no_file_removes_a_deleted_topic_later(autojump_clock: MockClock) -> None:
    """The slave has not opened these queues since its start."""
    async with pair() as two:
        client = await two.client()
        await consumed(client, 3)
        await sleep(12)
        two.lab.brokers["a1"].stop()
        await sleep(5)
        two.lab.crash("a1")  # the process has ended
        slave, disk = await two.slave(), two.lab.world.host("broker-a1").disk
        disk.handles = 0
        await delete(client)
        await sleep(5)
        disk.handles = None
        await sleep(70)
        assert [key for key in slave.store.queues() if key[0] == "T"] == []


async def test_a_deleted_topic_takes_no_retries_of_a_group_that_is_named_after_it(autojump_clock: MockClock) -> None:
    """Apache's pop retry topic for group g and topic T has the same name as the retry topic of a group g_T."""
    async with running() as lab:
        client = await lab.client()
        await consumed(client, 1)
        lab.broker.topics.create("%RETRY%g+T", 1)
        assert (await client.send("%RETRY%g_T", b"again", {"RETRY_TOPIC": "U"})).code == 0
        await delete(client)
        assert bodies(await client.pull("%RETRY%g_T", consumer_group="g_T")) == [b"again"]
        assert "%RETRY%g+T" not in lab.broker.topics


@pytest.mark.parametrize(("sync_s", "deleted"), [(1.5, True), (100, False)])
async def test_a_slow_disk_takes_no_offset_into_the_next_life(sync_s: float, deleted: bool, autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        await consumed(client, 5)
        await sleep(30)
        await client.send("U")
        lab.disk.latency = sync_s
        answer = await client.ask(Code.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        assert (await client.send("T", b"new")).code == 0
        lab.disk.latency = 0.0
        world.host("broker").crash("kill")
    async with running(world) as lab:
        assert b"new" in bodies(await (await lab.client()).pull("T", lab.broker.offsets.query("g", "T", 0) or 0))
        assert (answer.code == 0) == deleted


@pytest.mark.parametrize(("queues", "sync_s"), [(2, 0.0), (8, 3.0)])
async def test_after_a_crash_added_queues_are_there_and_removed_ones_are_not(queues: int, sync_s: float, autojump_clock: MockClock) -> None:
    world = World(7)
    async with running(world) as lab:
        client = await lab.client()
        await client.send("T", queue_id=3)
        await sleep(30)
        lab.disk.latency = sync_s
        fields = {"topic": "T", "defaultTopic": "TBW102", "perm": "6", "topicFilterType": "SINGLE_TAG", "order": "false"}
        fields |= dict.fromkeys(("readQueueNums", "writeQueueNums"), str(queues))
        assert (await client.ask(Code.UPDATE_AND_CREATE_TOPIC, fields)).code == 0
        assert (await client.send("T", b"new", queue_id=queues - 1)).code == 0
        lab.disk.latency = 0.0
        world.host("broker").crash("kill")
    async with running(world) as lab:
        assert bodies(await (await lab.client()).pull("T", queue_id=queues - 1)) == [b"new"]
        assert lab.broker.topics.table["T"].read_queue_nums == queues
