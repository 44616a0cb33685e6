"""A group's offset skips no message: not after a move back that meets a crash, and not in a queue whose history has changed."""

from __future__ import annotations

import errno

import pytest
import trio

from simulated.broker import popping
from simulated.broker.features import compacting
from simulated.broker.harness import OLD, bodies, numbers, running
from simulated.broker.pair import Pair, pair, put
from simulated.client import lab as cluster
from simulated.client.static_rig import created, lose_and_write_again, send
from trmq.broker.features.pop.journal import Replay
from trmq.broker.membership.copies.table_source import TableSource
from trmq.broker.services.clients.disputes import INHERITED_S
from trmq.broker.serving.positions.offset_check import HEARTBEAT_WAIT_S
from trmq.broker.tables.topics import Copied
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import encode_request
from trmq.wire.headers.pull import UpdateConsumerOffset

pytestmark = pytest.mark.slow
MOVED = ResponseCode.PULL_OFFSET_MOVED


async def consumed(two, count, commit):
    client = await two.client()
    for _ in range(count):
        await put(client)
    await client.pull()
    await client.commit("g", "T", 0, commit)
    await trio.sleep(11)
    return client


async def test_a_seek_back_is_on_the_disk_and_at_the_slave_when_it_returns(autojump_clock):
    async with pair() as two, two.lab.connect("service") as mq:
        await consumed(two, 9, 9)
        async with mq.consumer("T", group="g") as consumer:
            await consumer.assigned()
            await consumer.seek(next(queue for queue in consumer.queues if (queue.topic, queue.queue_id) == ("T", 0)), 2)
            two.lab.crash("a")
            assert two.lab.brokers["a1"].offsets.query("g", "T", 0) == 2
        assert (await two.master()).offsets.query("g", "T", 0) == 2


@pytest.mark.parametrize(("how", "to"), [("reset", 1), ("seek", 1), ("seek", 4), ("seek", 5)])
async def test_a_commit_that_a_slave_owes_does_not_undo_a_later_move_back(autojump_clock, how, to):
    """The master knows only of 4, so it cannot see that 4 and 5 lie behind the group."""
    async with pair() as two:
        await consumed(two, 9, 4)
        two.lab.crash("a")
        await (await two.client("a1")).commit("g", "T", 0, 7)
        await trio.sleep(6)
        two.lab.crash("a1")
        master, client = await two.master(), await two.client()
        if how == "reset":
            master.offsets.reset("g", "T", 0, to)
            for _ in range(2):
                await client.pull(offset=to)
        else:
            await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, to))
        await trio.sleep(1)
        two.lab.crash("a")
        brokers = await two.master(), await two.slave()
        await trio.sleep(15)
        assert [broker.offsets.query("g", "T", 0) for broker in brokers] == [to, to]


async def test_a_slave_that_is_still_copying_the_log_does_not_undo_a_seek(autojump_clock, monkeypatch):
    caught_up = trio.Event()

    async with pair() as two:
        await consumed(two, 9, 4)
        two.lab.crash("a")
        await (await two.client("a1")).commit("g", "T", 0, 7)
        with monkeypatch.context() as patch:
            patch.setattr(TableSource, "log_reached", lambda *_: caught_up.wait())
            master = await two.master()
            await trio.sleep(15)
            assert master.round.replication.members
            await (await two.client()).ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 5))
        caught_up.set()
        await trio.sleep(15)
        assert [two.lab.brokers[name].offsets.query("g", "T", 0) for name in ("a", "a1")] == [5, 5]


async def test_the_checkpoint_of_a_job_is_no_reset_in_a_healthy_pair(autojump_clock):
    async with pair() as two:
        await consumed(two, 9, 4)
        await trio.sleep(11)
        await (await two.client()).ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 5))
        table = two.lab.brokers["a"].offsets
        assert (table.query("g", "T", 0), table.rewound) == (5, {})


async def test_a_lowered_offset_of_a_group_that_pops_survives_a_restart(autojump_clock):
    async with pair(slaves=0, broker_role="ASYNC_MASTER") as one:
        await popping.fill(client := await one.client(), 3)
        for popped in await popping.pop(client):
            await popping.ack(client, popped)
        assert one.lab.brokers["a"].offsets.query("g", "T", 0) == 3
        await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 1))
        one.lab.crash("a")
        await one.master(broker_role="ASYNC_MASTER")
        assert len(await popping.pop(await one.client())) == 2


async def test_a_reader_does_not_take_a_seek_into_the_next_topic_of_that_name(autojump_clock):
    async with cluster.running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        queue = (await producer.send_batch("T", [b"old"] * 3)).queue
        async with mq.reader("T") as reader:
            reader.seek(queue, 2)
            await trio.sleep(1)
            await mq.admin.delete_topic("T")
            await mq.admin.create_topic("T", queues=1)
            await producer.send_batch("T", [b"new"] * 4)
            assert [message.offset for message in await reader.getmany(timeout=5)] == [0, 1, 2, 3]
            reader.seek(queue, 2)
            assert [message.offset for message in await reader.getmany(timeout=5)] == [2, 3]


async def test_a_slave_copies_no_new_topic_beside_old_offsets_that_it_cannot_replace(autojump_clock):
    async with pair() as two:
        await consumed(two, 3, 3)
        former = two.lab.brokers["a"]
        former.host.disk.fail("write", errno.ENOSPC, path="config/consumerOffset*", times=20)
        await former.change_role("SLAVE", 2)
        await two.lab.brokers["a1"].change_role("ASYNC_MASTER")
        client, end = await two.client("a1"), former.store.max_phy
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        for _ in range(5):
            await put(client)
        await trio.sleep(5)
        assert (former.store.max_phy, "free some space" in former.round.replication.report()["haProblem"]) == (end, True)
        await trio.sleep(100)
        assert former.store.queue("T", 0).max_offset == 5
        assert not former.offsets.query("g", "T", 0)


@pytest.mark.parametrize("stored", [2, 8])
async def test_a_wiped_master_learns_from_its_slave_that_offsets_are_of_another_log(autojump_clock, stored):
    async with pair() as two:
        await consumed(two, 5, 0)
        two.lab.world.host("broker-a").crash("disk")
        await two.unwary_master()
        client = await two.client()
        for _ in range(stored):
            await put(client)
        await trio.sleep(30)
        answer = await client.pull(offset=5)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 0)


@pytest.mark.parametrize("offset", [2, 4])
async def test_a_consumer_of_another_history_gets_the_keys_that_only_a_snapshot_has(autojump_clock, offset):
    async with pair(slaves=0, broker_role="ASYNC_MASTER", **compacting.SMALL) as one:
        await compacting.create(client := await one.client())
        await compacting.send(client, "abcd")
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "S"})
        await compacting.create(client)
        await compacting.send(client, "uvw")
        await compacting.expire(client, one.lab.brokers["a"])
        await compacting.send(client, "xyz")
        await client.heartbeat(topics={"S": "*"}, version=OLD)
        answer = await client.pull("S", offset, sys_flag=4 | 2 | 1, commit_offset=offset)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 0)


async def test_a_java_consumer_of_a_lost_history_goes_back_in_a_part_that_its_queue_has_left(autojump_clock):
    async with cluster.pair("b") as lab, lab.connect() as mq, mq.producer() as producer:
        operator = await created(lab)
        await send(producer, 1)
        for name in "ab":
            await (await Pair(lab).client(name)).heartbeat(topics={"S": "*"})
        await trio.sleep(10)
        lab.world.net.cut("broker-a", "broker-a1")
        await send(producer)
        await lose_and_write_again(lab, operator)
        java = await Pair(lab).client("b")
        await java.commit("g", "S", 0, 3)
        await trio.sleep(1)
        answer = await java.pull("S", 3, sys_flag=4 | 2 | 1, commit_offset=3)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 1)
        for offset in 1, 3:
            assert (await java.pull("S", offset, sys_flag=4 | 2 | 1, commit_offset=1)).code == ResponseCode.SUCCESS


async def move_back(client, offset=1):
    return (await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, offset))).code


@pytest.mark.parametrize("how", ["seek", "reset", "clone"])
async def test_a_move_back_is_on_both_disks_when_it_returns(autojump_clock, how):
    async with pair() as two:
        client = await consumed(two, 9, 9)
        if how == "seek":
            assert await move_back(client) == 0
        elif how == "reset":
            fields = {"topic": "T", "group": "g", "queueId": "0", "offset": "1", "timestamp": "0", "isForce": "true"}
            assert (await client.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, fields)).code == 0
        else:
            two.lab.brokers["a"].offsets.commit("h", "T", 0, 1)
            assert (await client.ask(RequestCode.CLONE_GROUP_OFFSET, {"srcGroup": "h", "destGroup": "g", "offline": "true"})).code == 0
        for name in "a", "a1":
            two.lab.crash(name)
        assert (await two.lab.start_broker("a1", broker_name="a", broker_role="SLAVE", broker_id=1)).offsets.query("g", "T", 0) == 1
        assert (await two.master()).offsets.query("g", "T", 0) == 1


@pytest.mark.parametrize("fault", ["full disk", "no slave"])
async def test_a_seek_back_fails_each_time_until_it_is_safe(autojump_clock, fault):
    async with pair(min_in_sync_replicas=2) as two:
        client = await consumed(two, 9, 9)
        if fault == "full disk":
            two.lab.brokers["a"].host.disk.fail("write", errno.ENOSPC, path="config/consumerOffset*", times=8)
        else:
            two.lab.world.net.cut("broker-a", "broker-a1")
        code = ResponseCode.SYSTEM_ERROR if fault == "full disk" else ResponseCode.SLAVE_NOT_AVAILABLE
        assert [await move_back(client) for _ in range(2)] == [code, code]
        two.lab.world.net.heal()
        await trio.sleep(60)
        assert await move_back(client) == 0


@pytest.mark.parametrize("who", ["tool", "consumer"])
async def test_the_pop_journal_does_not_undo_a_move_back_that_came_while_it_was_read(autojump_clock, monkeypatch, who):
    """The tool meets a saved offset that is older than the journal, so its move does not look like one back."""
    read = Replay.read

    async def slowly(*args):
        await trio.sleep(1.5)
        return await read(*args)

    async with pair(slaves=0, broker_role="ASYNC_MASTER") as one:
        await popping.fill(client := await one.client(), 3)
        found = await popping.pop(client)
        await trio.sleep(0.5)
        for popped in found:
            await popping.ack(client, popped)
        await trio.sleep(0.5 if who == "tool" else 6)
        one.lab.crash("a")
        monkeypatch.setattr(Replay, "read", slowly)
        await one.master(broker_role="ASYNC_MASTER")
        client = await one.client()
        await (move_back(client) if who == "tool" else client.pull(offset=1, sys_flag=4 | 1, commit_offset=1))
        assert len(await popping.pop(client)) == 2


async def test_a_consumer_that_a_wiped_master_has_believed_goes_back_when_the_slave_joins(autojump_clock):
    async with pair(broker_role="ASYNC_MASTER") as two:
        await consumed(two, 5, 0)
        two.lab.world.net.cut("broker-a", "broker-a1")
        two.lab.world.host("broker-a").crash("disk")
        await two.unwary_master(broker_role="ASYNC_MASTER")
        client = await two.client()
        for _ in range(8):
            await put(client)
        assert numbers(await client.pull(offset=5))[1] == 8
        two.lab.world.net.heal()
        await trio.sleep(60)
        answer = await client.pull(offset=8)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 0)


@pytest.mark.parametrize("version", [OLD, OLD + 1])
async def test_a_pull_before_its_own_heartbeat_skips_nothing_of_a_new_topic(autojump_clock, version):
    async with running() as lab:
        await trio.sleep(INHERITED_S + 1)  # a new master lets such a pull wait for the heartbeat
        member, late = await lab.client(), await lab.client("late")
        await member.send("T", b"old")
        await member.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        for body in b"a", b"b":
            await member.send("T", body)
        await member.heartbeat(version=OLD)
        await late.ask(RequestCode.GET_BROKER_RUNTIME_INFO)
        for conn in lab.broker.housekeeping.histories:
            conn.language = "JAVA"
        moved = await late.pull(offset=1, sys_flag=2, subscription=None, sub_version=version)
        assert moved.code == ResponseCode.PULL_OFFSET_MOVED
        # It is served from there without a heartbeat, which may go to another connection.
        answer = await late.pull(offset=int(moved.ext["nextBeginOffset"]), sys_flag=2, subscription=None, sub_version=version)
        assert bodies(answer) == [b"a", b"b"]


async def create_again(client):
    await client.send("T", b"old")
    await client.pull()
    await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
    for body in b"a", b"b":
        await client.send("T", body)


@pytest.mark.parametrize("neighbour_was_served", [False, True])
async def test_a_commit_of_go_before_its_heartbeat_skips_nothing_of_a_new_topic(autojump_clock, neighbour_was_served):
    async with running() as lab:
        member, late = await lab.client(), await lab.client()
        await create_again(member)
        await member.heartbeat()
        if neighbour_was_served:
            await member.pull(sys_flag=6)
        late.conn.post(encode_request(RequestCode.UPDATE_CONSUMER_OFFSET, 0, UpdateConsumerOffset("g", "T", 0, 1), language="GO"))
        await late.ask(RequestCode.GET_BROKER_RUNTIME_INFO)
        assert lab.broker.offsets.query("g", "T", 0) == 0


async def beside_a_served_member(lab, is_new_topic):
    """A second connection beside the member "client", which is older than the store, and has read a queue of two messages."""
    member = await lab.client()
    if is_new_topic:
        await create_again(member)
    for body in b"c", b"d":
        await member.send("T", body)
    await member.heartbeat(version=OLD)
    await member.pull(sys_flag=6)
    return await lab.client()


@pytest.mark.parametrize("is_new_topic", [True, False])
@pytest.mark.parametrize(("client_id", "code"), [("client", ResponseCode.SUCCESS), ("another", MOVED), (None, MOVED)])
async def test_a_doubtful_pull_waits_for_the_heartbeat_that_may_name_a_checked_client(autojump_clock, is_new_topic, client_id, code):
    async with running() as lab:
        late = await beside_a_served_member(lab, is_new_topic)
        pull = {"offset": 1, "sys_flag": 2, "subscription": None, "sub_version": OLD}
        assert (await late.pull(**pull)).code == ResponseCode.SUBSCRIPTION_NOT_EXIST
        if client_id is None:
            await trio.sleep(HEARTBEAT_WAIT_S)
        else:
            late.name = client_id
            await late.heartbeat(version=OLD)
        assert (await late.pull(**pull)).code == code


async def test_a_subscription_that_is_renewed_during_the_wait_proves_nothing(autojump_clock):
    async with running() as lab:
        late = await beside_a_served_member(lab, is_new_topic=True)
        pull = {"offset": 1, "sys_flag": 2, "subscription": None, "sub_version": OLD}
        await late.pull(**pull)
        late.name = "another"
        await late.heartbeat()
        assert (await late.pull(**pull)).code == MOVED


async def test_a_commit_before_the_heartbeat_is_lowered_if_a_member_is_older_than_the_store(autojump_clock):
    async with running() as lab:
        late = await beside_a_served_member(lab, is_new_topic=False)
        await late.send("T", queue_id=1)
        for queue_id in 0, 1:
            await late.commit("g", "T", queue_id, 1)
        assert lab.broker.offsets.queues_of("g", "T") == {0: 1, 1: 0}, "only queue 0 has been checked"


async def test_a_killed_slave_of_apache_lowers_its_offsets_when_it_starts_as_the_master(autojump_clock):
    """Apache's master accepts a commit beyond the end of a queue, and its slave copies it."""
    async with pair() as two:
        await consumed(two, 1, 1)
        two.lab.crash("a")
        slave = two.lab.brokers["a1"]
        slave.topics.copied = Copied()
        slave.offsets.commit("g", "T", 0, 9)
        await slave.metadata.write(everything=True)
        two.lab.crash("a1")
        await two.slave(1, broker_role="ASYNC_MASTER", broker_id=0)
        assert two.lab.brokers["a1"].offsets.query("g", "T", 0) == 1
