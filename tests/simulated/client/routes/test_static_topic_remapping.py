"""A remapping of a static topic is interrupted, or a slave misses it."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from simulated.client.lab import pair, running, take
from simulated.client.static_rig import QUEUE, QUEUES, Operator, created, send, three_parts
from simulated.failover.group import Group
from trmq import Client
from trmq.broker.serving.static_topics.remapping import _spread_epoch
from trmq.broker.tables.mappings import next_logic_offset
from trmq.cluster_ops.survey.groups import group_rows
from trmq.wire.bodies.mapping import Part
from trmq.wire.codes import RequestCode, ResponseCode

pytestmark = pytest.mark.slow


async def tell_only_the_new_leader(operator: Operator, to: str = "b") -> None:
    operator.epoch += 1
    operator.parts[0].append(Part(to, 1, 2, -1))
    await operator.publish(to)


@pytest.mark.parametrize(("begins", "end", "after"), [(0, 0, 10_000), (0, 4_999, 10_000), (0, 5_000, 20_000), (20_000, 9_999, 40_000)])
def test_a_part_begins_where_mqadmin_lets_it_begin(begins: int, end: int, after: int) -> None:
    assert next_logic_offset(Part("a", logic_offset=begins), end) == after


@pytest.mark.parametrize("former_knows", [False, True])
async def test_the_new_leader_finishes_an_interrupted_remapping(autojump_clock: MockClock, former_knows: bool) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer, lab.connect("other") as other:
        operator = await created(lab)
        await send(producer)
        await (operator.begin_move("b") if former_knows else tell_only_the_new_leader(operator))
        async with other.producer() as second:
            assert await send(second, 1) == [-1]
        async with mq.consumer("S", group="g", from_where="first") as consumer:
            assert [message.offset for message in await take(consumer, 3, within=90)] == [0, 1, 10_000]
        assert lab.brokers["a"].topics.mappings["S"].led() == {1: 0}
        await operator.end_move()


async def test_two_new_leaders_finish_their_moves_from_one_group(autojump_clock: MockClock) -> None:
    async with running("a", "b", "c") as lab, lab.connect() as mq, mq.producer() as producer:
        operator = await created(lab)
        operator.parts[1].append(Part("c", 1, 0, -1))
        await tell_only_the_new_leader(operator)
        await operator.publish("c")
        await trio.sleep(60)
        assert [(await producer.send("S", b"m", queue=queue)).offset for queue in QUEUES] == [10_000, 10_000]
        assert not lab.brokers["a"].topics.mappings["S"].led()


async def test_an_elected_master_finishes_a_remapping_for_its_group(autojump_clock: MockClock, seed: int) -> None:
    async with running("b", seed=seed) as lab:
        group, operator = Group(lab, "vote", 3, {}), Operator(lab)
        for name in group.names:
            await group.start(name)
        old = operator.masters["a"] = await group.master()
        operator.parts = {number: [Part("b", 0, number)] for number in range(2)}
        await operator.publish("a", "b")
        await tell_only_the_new_leader(operator, "a")
        group.crash(old)
        await trio.sleep(90)
        assert {group[name].topics.mappings["S"].hosted_queues[0][-1].logic_offset for name in group.others(old)} == {10_000}


async def test_consumers_get_what_a_promoted_slave_takes_for_a_queue_whose_remapping_it_has_missed(autojump_clock: MockClock) -> None:
    """The queue's new group is out of the route at the promotion."""
    async with (
        pair("b", broker_role="SYNC_MASTER", in_sync_replicas=2, min_in_sync_replicas=2) as lab,
        lab.connect() as mq,
        mq.producer() as producer,
    ):
        operator = await created(lab)
        await send(producer)
        lab.crash("a1")
        await tell_only_the_new_leader(operator)
        assert (await operator.tell("a")).code == ResponseCode.SLAVE_NOT_AVAILABLE
        async with mq.consumer("S", group="g", from_where="first") as consumer:
            await take(consumer, 2)
            await trio.sleep(60)
            assert await send(producer, 1) == [-1]
            for name in "ab":
                lab.crash(name)
            await lab.start_broker("a1", broker_name="a", broker_role="ASYNC_MASTER")
            await trio.sleep(40)
            await producer.send("S", b"at the promoted slave", queue=QUEUE)
            await lab.start_broker("b")
            got: list[tuple[int, bytes]] = []
            while (10_000, b"m") not in got:
                got += [(message.offset, message.body) for message in await take(consumer, 1, within=120)]
            assert (2, b"at the promoted slave") in got


async def test_a_promoted_slave_leads_a_queue_that_has_moved_away_and_back_without_it(autojump_clock: MockClock) -> None:
    async with pair("b", broker_role="ASYNC_MASTER") as lab, lab.connect() as mq, mq.producer() as producer:
        operator = await created(lab)
        await send(producer, 1)
        await trio.sleep(1)
        lab.crash("a1")
        await operator.move("b")
        await send(producer, 1)
        await operator.move("a")
        lab.crash("a")
        await lab.start_broker("a1", broker_name="a", broker_role="ASYNC_MASTER")
        await trio.sleep(60)
        await send(producer, 1)
        async with mq.consumer("S", group="g", from_where="first") as consumer:
            assert [message.offset for message in await take(consumer, 3)] == [0, 10_000, 20_000]


async def test_a_promoted_slave_takes_no_queue_that_may_have_moved_on_to_a_group_that_is_down(autojump_clock: MockClock) -> None:
    async with pair("b", "c", broker_role="ASYNC_MASTER") as lab:
        operator = await created(lab)
        await trio.sleep(1)
        lab.crash("a1")
        for to in "bac":
            await operator.move(to)
        await trio.sleep(10)
        for name in "ac":
            lab.crash(name)
        promoted = await lab.start_broker("a1", broker_name="a", broker_role="ASYNC_MASTER")
        await trio.sleep(60)
        assert 0 not in promoted.topics.mappings["S"].led()


async def test_a_confirmed_mapping_is_on_the_disk_of_the_slave(autojump_clock: MockClock) -> None:
    async with pair("b", broker_role="SYNC_MASTER") as lab:
        operator = await created(lab)
        await trio.sleep(5)
        host = lab.world.host("broker-a1")
        host.disk.latency = lambda op, path: 0.3 if op == "sync" else 0.0
        await operator.begin_move("b")
        for name in "ab":
            lab.crash(name)
        host.crash("power", kept="none")
        promoted = await lab.start_broker("a1", broker_name="a", broker_role="ASYNC_MASTER")
        assert promoted.topics.mappings["S"].led() == {1: 0}


async def test_a_sync_master_without_its_slave_takes_a_static_topic(autojump_clock: MockClock) -> None:
    async with pair("b", broker_role="SYNC_MASTER") as lab:
        lab.brokers["a1"].stop()
        for pause in 3, 200:
            await trio.sleep(pause)
            await Operator(lab).publish("a")


async def test_a_queue_leaves_a_sync_master_whose_slave_is_dead(autojump_clock: MockClock) -> None:
    async with pair("b", broker_role="SYNC_MASTER") as lab:
        operator = await created(lab)
        lab.crash("a1")
        await trio.sleep(200)
        await operator.begin_move("b")
        await trio.sleep(60)
        assert lab.brokers["b"].topics.mappings["S"].hosted_queues[0][-1].logic_offset == 10_000


@pytest.mark.parametrize("cut", [False, True])
async def test_all_groups_get_the_epoch_of_a_finished_move(autojump_clock: MockClock, seed: int, cut: bool) -> None:
    async with running("a", "b", "c", seed=seed) as lab:
        operator = Operator(lab)
        operator.parts[1] = [Part("c", 0, 0)]
        await operator.publish("a", "b", "c")
        if cut:
            lab.world.net.cut("broker-b", "broker-c")
        await tell_only_the_new_leader(operator)
        await trio.sleep(60)
        lab.world.net.heal()
        await trio.sleep(90)
        assert [lab.brokers[name].topics.mappings["S"].epoch for name in "abc"] == [2, 2, 2]
        assert lab.brokers["c"].topics.mappings["S"].led() == {1: 0}
        assert not lab.brokers["b"].routes.moving


async def test_a_queue_whose_only_part_has_no_logical_offsets_is_no_move(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab:
        await created(lab)
        topics = lab.brokers["b"].topics
        topics.update(topics.table["S"], replace(topics.mappings["S"], epoch=2, hosted_queues={0: [Part("b", 1, 2, -1)]}))
        await trio.sleep(5)
        lab.crash("b")
        restarted = await lab.start_broker("b")
        await trio.sleep(60)
        assert restarted.topics.mappings["S"].hosted_queues[0] == [Part("b", 1, 2, -1)]


async def test_a_new_epoch_hides_no_move_from_a_master_that_has_missed_it(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab:
        operator, topics = await created(lab), lab.brokers["a"].topics
        before = topics.mappings["S"]
        await tell_only_the_new_leader(operator)
        await trio.sleep(40)
        topics.update(topics.table["S"], before)  # as at a promoted slave that was away
        await _spread_epoch(lab.brokers["b"].round, "S")
        await trio.sleep(40)
        assert [0 in lab.brokers[name].topics.mappings["S"].led() for name in "ab"] == [False, True]


async def test_all_groups_get_the_epoch_although_the_new_leader_restarts(autojump_clock: MockClock) -> None:
    async with running("a", "b", "c") as lab:
        operator = Operator(lab)
        operator.parts[1] = [Part("c", 0, 0)]
        await operator.publish("a", "b", "c")
        lab.world.net.cut("broker-b", "broker-c")
        await tell_only_the_new_leader(operator)
        await trio.sleep(60)
        lab.crash("b")
        lab.world.net.heal()
        await lab.start_broker("b")
        await trio.sleep(90)
        epochs = [lab.brokers[name].topics.mappings["S"].epoch for name in "abc"]
    assert epochs == [2, 2, 2]


async def test_the_list_of_groups_counts_a_part_that_the_group_has_not_reached(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq:
        operator = await created(lab)
        await mq.admin.create_group("g")
        sent = await three_parts(operator, mq)
        await operator.ask("a", RequestCode.UPDATE_CONSUMER_OFFSET, commitOffset=1)
        lags = [row["lag"] for row in await group_rows(mq, nullcontext) if row["group"] == "g"]
    assert lags == [len(sent) - 1]


async def lag(mq: Client) -> int:
    await trio.sleep(1)
    return sum(queue.lag for queue in await mq.admin.progress("g", "S"))


@pytest.mark.parametrize("commits", [(1, 20_002), (20_002,), (1, 20_000, 20_002)])
async def test_a_group_at_the_end_of_the_last_part_has_no_lag(commits: tuple[int, ...], autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq:
        operator = await created(lab)
        await mq.admin.create_group("g")
        await three_parts(operator, mq)
        for offset in commits:
            await operator.ask("a", RequestCode.UPDATE_CONSUMER_OFFSET, commitOffset=offset)
        assert await lag(mq) == 0
        assert lab.brokers["b"].offsets.query("g", "S", 2) == 2


async def test_a_seek_back_holds_although_the_passed_parts_are_being_finished(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq:
        operator = await created(lab)
        await mq.admin.create_group("g")
        await three_parts(operator, mq)
        for offset in 20_002, 1:
            await operator.ask("a", RequestCode.UPDATE_CONSUMER_OFFSET, commitOffset=offset)
        await trio.sleep(200)
        assert await operator.offset("a", RequestCode.QUERY_CONSUMER_OFFSET) == 1


async def test_a_passed_part_is_finished_when_its_broker_returns(autojump_clock: MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq:
        operator = await created(lab)
        lab.brokers["a"].groups.find("g")
        await three_parts(operator, mq)
        lab.crash("b")
        assert (await operator.ask("a", RequestCode.UPDATE_CONSUMER_OFFSET, commitOffset=20_002)).code == 0
        await trio.sleep(10)
        await lab.start_broker("b")
        await trio.sleep(130)
        assert lab.brokers["b"].offsets.query("g", "S", 2) == 2
