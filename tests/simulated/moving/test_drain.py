"""`drain_groups` in a simulated cluster. `trmq_lab.features.moving` plays it under faults."""

from random import Random

import pytest
import trio

from simulated.client.lab import take
from simulated.moving.steps import DAY_S, OLD, SLAVE_OF_B, drain, timer_keys, two_groups
from trmq.cli.tools.ha_cluster import forget_group
from trmq.client.admin.tables import BrokerTables
from trmq.cluster_ops.moving import DrainOptions, MoveContext, Ordered, add_group, copies, drain_groups, timers, undo_drain
from trmq.cluster_ops.moving.broker_group import BrokerGroup
from trmq.cluster_ops.moving.lease import Lease
from trmq.cluster_ops.survey.waiting import pending_timers
from trmq.errors import ConfigError, SendFailed
from trmq.message import BENCHMARK_TOPIC, TIMER_TOPIC, MessageQueue
from trmq_lab.reporter import Lines


@pytest.mark.slow
async def test_a_drained_group_refuses_sends_and_can_be_retired_until_the_drain_is_undone(autojump_clock):
    async with two_groups() as (lab, mq, producer):
        assert (await drain(mq))[1]
        with pytest.raises(SendFailed):
            await producer.send("orders", b"late", queue=OLD)
        await undo_drain(MoveContext(mq, Lines()), ["a"])
        await trio.sleep(1)
        assert OLD in (await mq.admin.route("orders")).publish
        await producer.send("orders", b"again", queue=OLD)
        assert (await drain(mq, "b"))[1]
        for name in "ab":
            lab.crash(name)
        await trio.sleep(1)
        await forget_group(mq, "b")
        with pytest.raises(ConfigError, match="a was not drained"):
            await forget_group(mq, "a")


@pytest.mark.slow
async def test_a_producer_that_names_its_queue_holds_the_drain_up_and_is_shown(autojump_clock):
    async with two_groups() as (_, mq, producer), trio.open_nursery() as nursery:

        async def keep_sending():
            while True:
                await producer.send("orders", b"x", queue=OLD)
                await trio.sleep(3)

        nursery.start_soon(keep_sending)
        lines, ended = await drain(mq)
        assert (ended, lines.last_status) == (False, "still receiving messages: orders")
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_a_stopped_group_holds_the_drain_up_until_it_skips_its_backlog(autojump_clock):
    async with two_groups() as (_, mq, producer):
        await mq.admin.create_group("billing")
        await mq.admin.reset_offset("billing", "orders", to_ms=0)
        await producer.send("orders", b"x", queue=OLD)
        lines, ended = await drain(mq)
        assert not ended
        assert lines.last_status.startswith("lag 1 (most: group billing in orders)")
        await mq.admin.reset_offset("billing", "orders", to_ms=-1)
        assert (await drain(mq))[1]


@pytest.mark.slow
async def test_messages_that_no_group_reads_are_named(autojump_clock):
    async with two_groups() as (_, mq, producer):
        await producer.send("orders", b"x", queue=OLD)
        assert any("no consumer group has an offset in orders" in line for line in (await drain(mq))[0].said)


@pytest.mark.slow
@pytest.mark.parametrize("recalls", ["true", "false"])
async def test_a_far_timer_moves_whole_and_a_recalled_one_does_not(autojump_clock, recalls):
    async with two_groups() as (lab, mq, producer):
        body = bytes(range(256)) * 100  # the producer compresses it
        sent = await producer.send("orders", body, queue=OLD, delay=500, keys="kept", tag="paid", properties={"customer": "7"}, flag=3)
        due_at = trio.current_time() + 499.9
        await producer.recall(await producer.send("orders", b"x", queue=OLD, delay=500, keys="recalled"))
        lab.brokers["a"].opened.timers.roll(lab.brokers["a"].store.max_phy)
        await mq.admin.update_broker_config(lab.address("a"), {"recallMessageEnable": recalls})
        (original,) = (await pending_timers(mq, "orders"))["rows"]
        await trio.sleep(1)
        assert (await drain(mq))[1]
        assert await timer_keys(mq) == [("b", "kept")]
        async with mq.consumer("orders", group="billing", filter="paid") as consumer:
            (got,) = await take(consumer, 1, within=600)
        assert due_at <= trio.current_time() < due_at + 2
        assert (got.message_id, got.body, got.flag, got.user_properties) == (sent.message_id, body, 3, {"customer": "7"})
        assert got.born_ms == original["born_ms"]


@pytest.mark.slow
async def test_a_timer_whose_file_expires_between_scan_and_copy_still_moves(autojump_clock, monkeypatch):
    async with two_groups() as (lab, mq, producer):
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S, keys="far")
        for number in range(30):
            await producer.send("orders", Random(number).randbytes(100_000), queue=OLD)
        broker, disk, copy = lab.brokers["a"], lab.world.host("broker-a").disk, timers._copy

        async def copy_after_the_disk_has_filled(*arguments):
            while not broker.store.min_phy:
                disk.capacity = disk.used * 100 // 88
                await broker.opened.store_service.cleaner.expire()
                await trio.sleep(1)
            disk.capacity = None
            await copy(*arguments)

        monkeypatch.setattr(timers, "_copy", copy_after_the_disk_has_filled)
        assert (await drain(mq, seconds=150))[1]
        assert await timer_keys(mq) == [("b", "far")]


@pytest.mark.slow
async def test_a_timer_from_before_a_pause_of_a_single_broker_counts_the_pause_when_it_moves(autojump_clock):
    async with two_groups() as (lab, mq, producer):
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S)
        due_ms = lab.brokers["b"].now_ms() + DAY_S * 1000
        for name in "broker-a", "broker-b":
            lab.world.host(name).clock.skew_ms = 200_000
        await trio.sleep(11)
        assert (await drain(mq))[1]
        assert lab.brokers["b"].opened.timers.pending.earliest_ms == pytest.approx(due_ms, abs=1100)


@pytest.mark.slow
@pytest.mark.parametrize("skew_ms", [200_000, -200_000])
async def test_a_timer_from_before_a_correction_of_the_clock_keeps_its_delay_when_it_moves(autojump_clock, skew_ms):
    async with two_groups() as (lab, mq, producer):
        await producer.send("orders", b"the log keeps only the steps after its first record", queue=OLD)
        lab.world.host("broker-a").clock.skew_ms = skew_ms
        await trio.sleep(11)
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S)
        due_ms = lab.brokers["b"].now_ms() + DAY_S * 1000
        lab.world.host("broker-a").clock.skew_ms = 0
        await trio.sleep(11)
        assert (await drain(mq))[1]
        assert lab.brokers["b"].opened.timers.pending.earliest_ms == pytest.approx(due_ms, abs=1100)


@pytest.mark.slow
@pytest.mark.parametrize("skew_ms", [200_000, -200_000])
async def test_no_timer_moves_while_the_clock_of_the_target_differs(autojump_clock, skew_ms):
    async with two_groups() as (lab, mq, producer):
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S, keys="far")
        lab.world.host("broker-b").clock.skew_ms = skew_ms
        await trio.sleep(11)
        assert "b, whose clock differs" in (await drain(mq, seconds=5))[0].last_status
        assert await timer_keys(mq) == [("a", "far")]
        lab.world.host("broker-b").clock.skew_ms = 0
        assert (await drain(mq))[1]


@pytest.mark.slow
async def test_a_timer_is_not_early_at_a_target_whose_clock_is_a_little_ahead(autojump_clock):
    async with two_groups() as (lab, mq, producer):
        lab.world.host("broker-b").clock.skew_ms = 1800
        await trio.sleep(11)
        due_ms = lab.brokers["b"].now_ms() + DAY_S * 1000
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S)
        assert (await drain(mq))[1]
        assert lab.brokers["b"].opened.timers.pending.earliest_ms > due_ms - 100


@pytest.mark.slow
async def test_a_timer_can_move_back_and_forth(autojump_clock):
    async with two_groups() as (_, mq, producer):
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S, keys="far")
        assert (await drain(mq))[1]
        await add_group(MoveContext(mq, Lines()), "a")
        assert (await drain(mq, "b"))[1]
        assert await timer_keys(mq) == [("a", "far")]
        await add_group(MoveContext(mq, Lines()), "b")
        assert (await drain(mq))[1]
        assert await timer_keys(mq) == [("b", "far")]


@pytest.mark.slow
async def test_a_timer_that_the_target_refuses_stays_and_the_others_move(autojump_clock):
    async with two_groups(timer_max_delay_sec=DAY_S) as (_, mq, producer):
        for key, delay in ("far", 2 * DAY_S), ("nearer", DAY_S / 2):
            await producer.send("orders", b"x", queue=OLD, delay=delay, keys=key)
        lines, ended = await drain(mq, seconds=60)
        assert not ended
        assert "timerMaxDelaySec" in lines.last_status
        assert await timer_keys(mq) == [("a", "far"), ("b", "nearer")]


@pytest.mark.slow
async def test_dead_letters_are_copied_once_and_can_be_resent(autojump_clock):
    async with two_groups() as (lab, mq, producer), mq.consumer("orders", group="billing", from_where="first") as consumer:
        for number in range(40):
            await producer.send("orders", b"%d" % number, queue=OLD)
            await (await anext(consumer)).nack(delay_level=-1, reason="no such customer")
        for seconds in 0.001, 90, 90:
            await drain(mq, seconds=seconds)
        lab.crash("a")
        await trio.sleep(1)
        await forget_group(mq, "a")
        async with lab.connect("operator") as operator:  # an older client would miss the group a
            dead = operator.admin.dead_letters_of("billing")
            letters = [letter async for letter in dead]
            assert (await dead.resend(letters[0])).outcome == "resent"
        assert sorted(int(letter.body) for letter in letters) == list(range(40))
        assert {(letter.origin_topic, letter.reason) for letter in letters} == {("orders", "no such customer")}
        assert (await take(consumer, 1))[0].body == letters[0].body


async def test_the_last_home_of_a_topic_is_not_drained(autojump_clock):
    async with two_groups() as (lab, mq, _):
        await mq.admin.create_topic("local", broker=lab.address("a"))
        with pytest.raises(ConfigError, match=r"sends for local.*--like a"):
            await drain(mq)
        assert OLD in (await mq.admin.route("orders")).publish


@pytest.mark.slow
async def test_the_state_in_a_compaction_topic_is_given_up_only_by_force(autojump_clock):
    async with two_groups() as (_, mq, producer):
        await mq.admin.create_topic("prices", queues=1, attributes={"cleanup.policy": "COMPACTION"})
        await producer.send("prices", b"7", keys="tea", queue=MessageQueue("prices", "a", 0))
        with pytest.raises(ConfigError, match="compaction topics prices"):
            await drain(mq)
        assert (await drain(mq, force=True, ordered=Ordered.ignore))[1]


def before_first_copy(monkeypatch, action):
    """Run `action` when the drain has found no copy at the target, and is about to send one."""
    actions, send = [action], copies.send

    async def sending(broker, queue, *message):
        if queue.topic != BENCHMARK_TOPIC and actions:
            actions.pop()()
        await send(broker, queue, *message)

    monkeypatch.setattr(copies, "send", sending)


@pytest.mark.slow
async def test_a_timer_is_not_recalled_while_no_slave_has_its_copy(autojump_clock, monkeypatch):
    """Two drains run at once, as after a failover that has lost the lease. One sends the copy, and the other finds it."""
    delays_s, has_record = iter([0, 10]), BrokerGroup.has_record

    async def look_late(broker, topic, *arguments):
        await trio.sleep(next(delays_s, 0) if topic == TIMER_TOPIC else 0)
        return await has_record(broker, topic, *arguments)

    async def granted(lease):
        pass

    monkeypatch.setattr(BrokerGroup, "has_record", look_late)
    monkeypatch.setattr(Lease, "hold", granted)
    async with two_groups(broker_role="SYNC_MASTER") as (lab, mq, producer):
        await lab.start_broker("b1", **SLAVE_OF_B)
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S, keys="far")
        before_first_copy(monkeypatch, lambda: lab.crash("b1"))
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(drain, mq)
        assert await timer_keys(mq) == [("a", "far"), ("b", "far")]
        await lab.start_broker("b1", **SLAVE_OF_B)
        assert (await drain(mq))[1]
        assert await timer_keys(mq) == [("b", "far")]


@pytest.mark.slow
@pytest.mark.parametrize("interrupted", [False, True])
@pytest.mark.parametrize("kind", ["timer", "dead letter"])
async def test_a_copy_that_waits_for_a_slow_slave_is_not_sent_again(autojump_clock, monkeypatch, kind, interrupted):
    async with two_groups(broker_role="SYNC_MASTER") as (lab, mq, producer), trio.open_nursery() as nursery:
        await lab.start_broker("b1", **SLAVE_OF_B)
        for _ in range(3):
            await producer.send("orders", b"x", queue=OLD, delay=DAY_S if kind == "timer" else None)
        if kind == "dead letter":
            async with mq.consumer("orders", group="billing", from_where="first") as consumer:
                for _ in range(3):
                    await (await anext(consumer)).nack(delay_level=-1)
        slave = lab.world.host("broker-b1")

        async def stall():
            slave.pause()
            await trio.sleep(3 if interrupted else 10)
            slave.resume()

        before_first_copy(monkeypatch, lambda: nursery.start_soon(stall))
        if interrupted:
            assert not (await drain(mq, seconds=1))[1]
        assert (await drain(mq))[1]
        assert lab.brokers["b"].store.queue(TIMER_TOPIC if kind == "timer" else "%DLQ%billing", 0).max_offset == 3


@pytest.mark.slow
async def test_the_timers_of_a_deleted_topic_do_not_move_into_its_successor(autojump_clock):
    async with two_groups() as (_, mq, producer):
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S, keys="deleted")
        await mq.admin.delete_topic("orders")
        await mq.admin.create_topic("orders", queues=1)
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S, keys="new")
        assert (await drain(mq))[1]
        assert await timer_keys(mq) == [("b", "new")]


@pytest.mark.slow
async def test_moved_timers_use_up_no_send_limit(autojump_clock):
    async with two_groups() as (lab, mq, producer):
        for _ in range(20):
            await producer.send("orders", b"x", queue=OLD, delay=DAY_S, keys="far")
        await mq.admin.limit_topic("orders", 1)
        assert (await drain(mq))[1]
        assert lab.brokers["b"].send_limits.refused("topic", "orders") == 0


@pytest.mark.slow
async def test_a_dead_letter_that_returns_to_its_first_group_is_there_once_and_moves_on(autojump_clock):
    async with two_groups() as (lab, mq, producer):
        async with mq.consumer("orders", group="billing", from_where="first") as consumer:
            await producer.send("orders", b"x", queue=OLD)
            await (await anext(consumer)).nack(delay_level=-1)
        assert (await drain(mq, "a"))[1]
        await undo_drain(MoveContext(mq, Lines()), ["a"])
        assert (await drain(mq, "b"))[1]
        lab.crash("b")
        await lab.start_broker("c")
        await forget_group(mq, "b")
        await add_group(MoveContext(mq, Lines()), "c")
        assert (await drain(mq, "a"))[1]
        letters = await mq.admin.topic_stats("%DLQ%billing")
        assert [(stats.queue.broker_name, stats.max_offset) for stats in letters] == [("a", 1), ("c", 1)]


@pytest.mark.slow
async def test_in_a_pause_no_group_takes_a_send_under_a_route_between_the_old_and_the_new(autojump_clock, monkeypatch):
    async with two_groups() as (lab, mq, _):
        await mq.admin.create_topic("steps", queues=1, order=True)
        await lab.start_broker("c")
        await add_group(MoveContext(mq, Lines()), "c", ordered=Ordered.later)
        seen, write_topic = set(), BrokerGroup.write_topic

        async def slowly(*arguments, **options):
            await write_topic(*arguments, **options)
            await trio.sleep(1)
            route = "".join(queue.broker_name for queue in (await mq.admin.route("steps")).publish)
            seen.update((route, name) for name in route if lab.brokers[name].topics.get("steps").perm & 2)

        monkeypatch.setattr(BrokerGroup, "write_topic", slowly)
        await drain_groups(MoveContext(mq, Lines()), ["a", "b"], DrainOptions(Ordered.pause))
        assert {route for route, _ in seen} == {"ab", "c"}


@pytest.mark.slow
async def test_a_drain_outlasts_the_restart_of_the_only_name_server(autojump_clock):
    async with two_groups() as (lab, mq, _), trio.open_nursery() as nursery:

        async def restart():
            await trio.sleep(5)
            lab.world.host("names").crash("kill")
            await trio.sleep(1.5)
            await lab.start_names()

        nursery.start_soon(restart)
        assert (await drain(mq, seconds=200))[1]


async def test_a_drain_can_be_undone_while_the_other_group_is_down(autojump_clock):
    async with two_groups() as (lab, mq, _):
        await drain(mq, seconds=1)
        lab.crash("b")
        await trio.sleep(1)
        await undo_drain(MoveContext(mq, Lines()), ["a"])
        await trio.sleep(1)
        assert OLD in (await mq.admin.route("orders")).publish


async def test_timers_move_from_a_broker_whose_table_lacks_their_topic(autojump_clock, monkeypatch):
    """As Apache's does before 5.3.1."""
    topics = BrokerTables.topics

    async def without_timers(tables):
        (found := await topics(tables)).topic_config_table.pop(TIMER_TOPIC)
        return found

    monkeypatch.setattr(BrokerTables, "topics", without_timers)
    async with two_groups() as (_, mq, producer):
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S, keys="far")
        await drain(mq, seconds=5)
        assert await timer_keys(mq) == [("b", "far")]
