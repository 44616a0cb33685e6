"""A master's topic table is older than its log. Only a known removal may hide messages."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import Client, bodies, running
from simulated.broker.pair import OK, Pair, as_apaches, pair
from simulated.broker.timed import after, later, recall
from simulated.failover.group import MODES, group
from trmq.broker.service import Broker
from trmq.broker.tables.topics import queues
from trmq.log.base.config_file import persist
from trmq.sim.world import World
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import encode_response
from trmq.wire.headers.admin import CreateTopic

pytestmark = pytest.mark.slow


async def create(client: Client, count: int, topic: str = "T") -> None:
    answer = await client.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, CreateTopic(topic, "TBW102", count, count, 6, "SINGLE_TAG", False, 0))
    assert answer.code == OK


async def delete(client: Client) -> None:
    assert (await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == OK


def as_apaches_with_tables(master: Broker) -> None:
    as_apaches(master)
    name_no_deletions(master)


def name_no_deletions(master: Broker) -> None:
    listed = master.round.handlers[RequestCode.GET_ALL_TOPIC_CONFIG]

    def without_deleted(round_, conn, command):
        command.ext.pop("withDeleted", None)
        return listed(round_, conn, command)

    master.round.handlers = master.round.handlers | {RequestCode.GET_ALL_TOPIC_CONFIG: without_deleted}
    master.round.changes.writer.has_gap = True  # its notices name no record, so its slaves copy


async def promote_apache(two: Pair, older: TopicConfig | None) -> Broker:
    """The slave becomes a master that acts like Apache's, and has `older` as its entry of T. The former master follows it."""
    old, new = two.lab.brokers["a"], two.lab.brokers["a1"]
    await trio.sleep(0.5)
    two.lab.world.net.cut("broker-a", "broker-a1")
    await old.change_role("SLAVE", 2)
    await new.change_role("ASYNC_MASTER")
    new.opened.features.stop()
    as_apaches_with_tables(new)
    if older is None:
        new.topics.delete("T")
    else:
        new.topics.update(older)
    two.lab.world.net.heal()
    await trio.sleep(40)
    assert old.round.replication.link_is_up
    return new


async def take_over(two: Pair, name: str = "a", *, restart: bool = False) -> Client:
    two.lab.crash("a1" if name == "a" else "a")
    if restart:
        two.lab.crash(name)
        await two.lab.start_broker(name, broker_name="a", broker_role="SLAVE", broker_id=2)
    await two.lab.brokers[name].change_role("ASYNC_MASTER")
    return await two.client(name)


@asynccontextmanager
async def under_apache() -> AsyncIterator[Pair]:
    async with pair(slaves=0, broker_role="ASYNC_MASTER") as two:
        as_apaches_with_tables(two.lab.brokers["a"])
        await two.slave()
        yield two


@pytest.mark.parametrize("waits", [{"TIMER_DELAY_SEC": "60"}, {"DELAY": "5"}])
async def test_a_waiting_message_outlives_an_apache_master_that_lacks_its_topic(autojump_clock: MockClock, waits: dict[str, str]) -> None:
    async with pair() as two:
        assert (await (await two.client()).send("T", b"x", waits)).code == OK
        await promote_apache(two, None)
        await take_over(two)
        assert await after(two.lab.brokers["a"], 30) == [b"x"]


async def test_a_half_message_outlives_an_apache_master_that_lacks_its_topic(autojump_clock: MockClock) -> None:
    async with pair() as two:
        half = await (await two.client()).send("T", b"x", {"TRAN_MSG": "true", "PGROUP": "p"}, sys_flag=4)
        await promote_apache(two, None)
        place = {"tranStateTableOffset": half.ext["queueOffset"], "commitLogOffset": str(int(half.ext["msgId"][-16:], 16))}
        fields = {"producerGroup": "p", "commitOrRollback": "8", "msgId": half.ext["msgId"]} | place
        assert (await (await take_over(two)).ask(RequestCode.END_TRANSACTION, fields)).code == OK
        assert await after(two.lab.brokers["a"], 1) == [b"x"]


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("older", [None, queues("T", 2)])
async def test_queues_that_an_apache_master_hides_are_named_and_come_back(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, older: TopicConfig | None, restart: bool
) -> None:
    async with pair() as two:
        client = await two.client()
        await create(client, 12)
        for offset in range(2):
            assert (await client.send("T", b"%d" % offset, queue_id=5)).code == OK
        two.lab.brokers["a"].offsets.commit("g", "T", 5, 1)
        await trio.sleep(11)
        await promote_apache(two, older)
        assert sum("hides" in line and "topic T" in line for line in caplog.messages) == 1
        client = await take_over(two, restart=restart)
        assert bodies(await client.pull("T", two.lab.brokers["a"].offsets.query("g", "T", 5) or 0, queue_id=5)) == [b"1"]
        assert two.lab.brokers["a"].topics.table["T"].read_queue_nums == (12 if older is None else 6)


async def test_a_hidden_topic_that_apache_creates_with_fewer_queues_comes_back_whole(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client = await two.client()
        await create(client, 8)
        await client.send("T", b"x", queue_id=7)
        await promote_apache(two, None)
        await (await two.client("a1")).send("T")
        await trio.sleep(30)
        assert bodies(await (await take_over(two)).pull("T", queue_id=7)) == [b"x"]


async def test_a_hidden_topic_can_be_deleted_at_apache(autojump_clock: MockClock) -> None:
    async with pair() as two:
        await (await two.client()).send("T")
        await promote_apache(two, None)
        await delete(await two.client("a1"))
        await trio.sleep(30)
        assert (await (await take_over(two)).pull("T")).code == ResponseCode.TOPIC_NOT_EXIST


async def test_a_queue_that_apache_has_not_dispatched_yet_shows_no_deletion(autojump_clock: MockClock) -> None:
    async with pair() as two:
        await (await two.client()).send("T", b"x")
        new = await promote_apache(two, None)
        end = new.store.max_phy
        table = b'{"table":{"commitLogMinOffset":"0","commitLogMaxOffset":"%d","dispatchBehindBytes":"%d"}}' % (end, end)
        new.round.handlers[RequestCode.GET_BROKER_RUNTIME_INFO] = lambda _, __, command: encode_response(command, OK, body=table)
        new.round.handlers[RequestCode.GET_MAX_OFFSET] = lambda _, __, command: encode_response(command, OK, {"offset": "0"})
        await trio.sleep(30)
        assert bodies(await (await take_over(two)).pull("T")) == [b"x"]


@pytest.mark.parametrize(("away", "stored"), [(False, False), (False, True), (True, False), (True, True)])
async def test_a_topic_that_apache_has_deleted_stays_deleted(autojump_clock: MockClock, away: bool, stored: bool) -> None:
    async with under_apache() as two:
        client = await two.client()
        await later(client, 90)
        if stored:
            await client.send("T")
        await trio.sleep(15)
        if away:
            two.lab.crash("a1")
        await delete(client)
        if away:
            await two.slave()
        await trio.sleep(15)
        await take_over(two, "a1")
        assert await after(two.lab.brokers["a1"], 90) == []
        assert "T" not in two.lab.brokers["a1"].topics


async def shrink(client: Client) -> None:
    await create(client, 8)
    await client.send("T", queue_id=7)
    await trio.sleep(15)
    await create(client, 4)
    await trio.sleep(15)


@pytest.mark.parametrize("apache", [False, True])
async def test_queues_that_an_operator_removed_stay_removed_after_a_promotion(autojump_clock: MockClock, apache: bool) -> None:
    async with under_apache() if apache else pair() as two:
        await shrink(await two.client())
        await take_over(two, "a1", restart=True)
        assert two.lab.brokers["a1"].topics.table["T"].read_queue_nums == 4


@pytest.mark.parametrize("mode", MODES)
async def test_queues_that_an_operator_removed_stay_removed_after_an_election(autojump_clock: MockClock, mode: str, seed: int) -> None:
    async with group(mode, seed=seed) as three:
        await shrink(await three.client(old := await three.master()))
        three.crash(old)
        assert three[await three.master(but=old, within=60)].topics.table["T"].read_queue_nums == 4


@pytest.mark.parametrize("last", ["apache", "earlier version"])
async def test_the_first_start_tells_removed_queues_from_hidden_ones(autojump_clock: MockClock, seed: int, last: str) -> None:
    """Neither notes a removal. The table is older than the message of Hidden."""
    async with running(world := World(seed)) as lab:
        client = await lab.client()
        for topic in "T", "Hidden":
            await create(client, 8, topic)
        await client.send("T", queue_id=7)
        await trio.sleep(5)
        lab.broker.topics.update(queues("T", 4))
        await trio.sleep(5)
        await client.send("Hidden", queue_id=5)
        lab.broker.topics.table["Hidden"] = queues("Hidden", 2)
    if last == "apache":
        world.host("broker").disk.remove("trmq/checkpoint")
    else:
        await persist(world.host("broker").disk, "trmq/role.json", b'{"role":"ASYNC_MASTER","offsetsFollowLog":true}')
    for _ in range(2):
        async with running(world) as lab:
            assert [lab.broker.topics.table[topic].read_queue_nums for topic in ("T", "Hidden")] == [4, 6]


@pytest.mark.parametrize("slave", ["new", "away", "away since before the topic"])
async def test_queues_that_apache_removed_without_the_slave_stay_removed(autojump_clock: MockClock, slave: str) -> None:
    async with pair(slaves=0, broker_role="ASYNC_MASTER") as two:
        as_apaches_with_tables(two.lab.brokers["a"])
        await create(client := await two.client(), 8, "T" if slave == "away" else "Other")
        if slave != "new":
            await two.slave()
            await trio.sleep(15)
            two.lab.crash("a1")
        await shrink(client)
        await two.slave()
        await trio.sleep(30)
        await take_over(two, "a1", restart=True)
        assert two.lab.brokers["a1"].topics.table["T"].read_queue_nums == 4


async def test_queues_that_a_master_of_an_earlier_version_removed_stay_removed(autojump_clock: MockClock) -> None:
    async with pair() as two:
        master, client = two.lab.brokers["a"], await two.client()
        name_no_deletions(master)
        await create(client, 8)
        await client.send("T", queue_id=7)
        await trio.sleep(5)
        master.topics.update(queues("T", 4))
        await trio.sleep(15)
        await take_over(two, "a1")
        assert two.lab.brokers["a1"].topics.table["T"].read_queue_nums == 4


@pytest.mark.parametrize("older", [None, queues("T", 2)])
async def test_hidden_queues_outlive_later_tables_and_a_restart_of_the_slave(autojump_clock: MockClock, older: TopicConfig | None) -> None:
    async with pair() as two:
        await create(client := await two.client(), 8)
        await client.send("T", b"x", queue_id=5)
        await promote_apache(two, older)
        two.lab.crash("a")
        await create(await two.client("a1"), 1, "Other")
        slave = await two.lab.start_broker("a", broker_role="SLAVE", broker_id=2)
        await trio.sleep(30)
        assert "Other" in slave.topics
        assert bodies(await (await take_over(two)).pull("T", queue_id=5)) == [b"x"]


async def test_another_apache_master_with_a_higher_version_proves_no_deletion(autojump_clock: MockClock) -> None:
    """Without a controller, Apache's promoted slave keeps the state version, and counts on."""
    async with under_apache() as two:
        await two.slave(2)
        await (await two.client()).send("T", b"x")
        await trio.sleep(15)
        version = two.lab.brokers["a"].topics.version
        for name in "a", "a2":
            two.lab.crash(name)
        await (new := two.lab.brokers["a1"]).change_role("ASYNC_MASTER")
        as_apaches_with_tables(new)
        new.topics.version = version
        new.topics.delete("T")
        slave = await two.slave(2)
        await trio.sleep(40)
        assert slave.round.replication.link_is_up
        two.lab.crash("a1")
        await slave.change_role("ASYNC_MASTER")
        assert bodies(await (await two.client("a2")).pull("T")) == [b"x"]


async def test_a_removal_hides_only_its_own_queues(autojump_clock: MockClock) -> None:
    async with pair() as two:
        client = await two.client()
        await create(client, 8)
        for queue_id in 5, 7:
            await client.send("T", queue_id=queue_id)
        await create(client, 6)
        await promote_apache(two, queues("T", 2))
        await take_over(two)
        assert two.lab.brokers["a"].topics.table["T"].read_queue_nums == 6


@pytest.mark.parametrize("older", [None, 2])
@pytest.mark.parametrize("restart", [False, True])
async def test_under_a_controller_a_successor_of_apache_shows_the_queues_that_it_has_not_copied(
    autojump_clock: MockClock, seed: int, older: int | None, restart: bool
) -> None:
    """Like Apache's, the master writes no changes into its log. After a kill, the slave's table changes: it adopts another topic."""
    async with group("controller", 2, seed) as two:
        client = await two.client(old := await two.master())
        (new,) = two.others(old)
        if older is not None:
            await create(client, older)
        await trio.sleep(15)
        two[old].topics.watch(None)
        two[old].round.handlers[RequestCode.GET_ALL_TOPIC_CONFIG] = lambda _, __, command: encode_response(
            command, ResponseCode.SYSTEM_BUSY
        )
        two[old].topics.update(queues("T", 8))
        assert (await client.send("Other")).code == OK
        await trio.sleep(1)
        assert (await client.send("T", b"x", queue_id=5)).code == OK
        if restart:
            await trio.sleep(0.01)
            two.crash(new)
            await two.start(new)
            await trio.sleep(30)
        two.crash(old)
        await trio.sleep(30)
        assert bodies(await (await two.client(new)).pull("T", queue_id=5)) == [b"x"]


async def test_a_timer_can_be_recalled_although_a_crash_has_lost_its_topic(autojump_clock: MockClock) -> None:
    async with running(world := World(7)) as lab:
        handle = await later(await lab.client(), 20)
        lab.broker.topics.delete("T")
    async with running(world) as lab:
        assert (await recall(await lab.client(), handle)).code == OK
        assert await after(lab.broker, 30) == []
