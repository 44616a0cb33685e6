"""Who still needs a message: the lag and the drain agree about filters, broadcasting members and `--until-read`."""

import pytest
import trio

import trmq
from simulated.client.lab import take
from simulated.moving.steps import OLD, drain, two_groups
from trmq.client.consume import consumer_info
from trmq.client.values.process_queue import ProcessQueue
from trmq.cluster_ops.moving import Ordered, readers
from trmq.errors import ConfigError, CorruptRecord
from trmq.wire.command import encode_response
from trmq.wire.retention import UNTIL_READ

pytestmark = pytest.mark.slow


async def lag_of(mq, group):
    return sum(queue.lag for queue in await mq.admin.progress(group))


@pytest.mark.parametrize("exists", [True, False])
async def test_a_drain_waits_for_a_group_that_the_topic_is_kept_for(autojump_clock, exists):
    async with two_groups() as (_, mq, producer):
        if exists:
            await mq.admin.create_group("audit")
        await mq.admin.create_topic("orders", attributes={UNTIL_READ: "audit"})
        await producer.send("orders", b"x", queue=OLD)
        assert await lag_of(mq, "audit") == 1
        assert (await drain(mq))[0].last_status == "lag 1 (most: group audit in orders)"
        async with mq.consumer("orders", group="audit") as consumer:
            await take(consumer, 1)
        assert (await drain(mq))[1]


async def test_a_topic_stays_kept_for_a_group_that_runs_without_it(autojump_clock):
    async with two_groups() as (_, mq, producer):
        await mq.admin.create_topic("orders", attributes={UNTIL_READ: "audit"})
        await mq.admin.create_topic("other")
        await producer.send("orders", b"x", queue=OLD)
        async with mq.consumer("other", group="audit"):
            assert await lag_of(mq, "audit") == 1


@pytest.mark.parametrize("counted_by", ["broker", "drain"])
@pytest.mark.parametrize("wanted", ["paid", trmq.Sql("TAGS = 'paid'")], ids=["tag", "sql"])
async def test_what_a_filter_rejects_is_no_lag_although_the_offset_stays_before_it(autojump_clock, monkeypatch, wanted, counted_by):
    """Java's lite pull consumer commits like this. The drain counts for Apache's broker."""

    async def no_states(broker):
        return None

    if counted_by == "drain":
        monkeypatch.setattr(readers, "states_of", no_states)
    monkeypatch.setattr(ProcessQueue, "commit_offset", 0)
    async with two_groups() as (lab, mq, producer):
        await mq.admin.update_broker_config(lab.address("a"), {"enablePropertyFilter": "true"})
        await mq.admin.update_broker_config(lab.address("b"), {"enablePropertyFilter": "true"})
        for _ in range(900):  # more than one pull looks at
            await producer.send("orders", b"x", queue=OLD, tag="shipped")
        async with mq.consumer("orders", group="billing", from_where="first", filter=wanted):
            assert (await drain(mq))[1]
            await mq.admin.update_broker_config(lab.address("a"), {"brokerPermission": "6"})
            await producer.send("orders", b"x", queue=OLD, tag="paid")
            assert not (await drain(mq))[1]


async def test_a_drain_waits_for_the_slowest_broadcasting_member(autojump_clock):
    async with two_groups() as (lab, mq, producer), lab.connect("second") as second:
        options = {"group": "caches", "broadcasting": True, "from_where": "first"}
        async with mq.consumer("orders", **options) as quick, second.consumer("orders", **options) as slow:
            await producer.send("orders", b"x", queue=OLD)
            await take(quick, 1)
            assert (await drain(mq))[0].last_status.startswith("broadcasts 1;")
            assert any("of group caches have not finished" in line for line in (await drain(mq, force=True))[0].said)
            await take(slow, 1)
            assert (await drain(mq))[1]


async def test_a_broadcasting_member_that_stops_with_a_lag_holds_the_drain_until_it_is_back(autojump_clock):
    async with two_groups() as (lab, mq, producer), trio.open_nursery() as nursery:
        options, got = {"group": "caches", "broadcasting": True, "from_where": "first"}, []

        async def restart():
            async with lab.connect("before") as before, before.consumer("orders", **options):
                await trio.sleep(10)
            await trio.sleep(60)
            async with lab.connect("after") as after, after.consumer("orders", **options) as consumer:
                got.extend(await take(consumer, 1))
                await trio.sleep(10)

        await producer.send("orders", b"x", queue=OLD)
        nursery.start_soon(restart)
        assert (await drain(mq))[1]
        assert got


async def test_a_stopped_group_without_offsets_is_named(autojump_clock):
    async with two_groups() as (_, mq, _):
        await mq.admin.create_group("caches")
        assert any("caches are stopped" in line for line in (await drain(mq))[0].said)


async def test_one_broadcasting_member_does_not_hide_the_lag_of_the_others(autojump_clock):
    async with two_groups() as (lab, mq, producer), lab.connect("second") as second:
        await producer.send("orders", b"x", queue=OLD)
        async with (
            mq.consumer("orders", group="billing", from_where="first"),
            second.consumer("orders", group="billing", broadcasting=True),
        ):
            assert await lag_of(mq, "billing") == 1


async def test_one_broadcasting_member_does_not_hide_the_backlog_of_stopped_members_from_a_drain(autojump_clock):
    async with two_groups() as (lab, mq, producer):
        await mq.admin.create_group("billing")
        lab.brokers["a"].offsets.commit("billing", "orders", 0, 0)
        await producer.send("orders", b"x", queue=OLD)
        async with mq.consumer("orders", group="billing", broadcasting=True):
            with pytest.raises(ConfigError, match="nothing was changed: the consumer groups billing broadcast"):
                await drain(mq)


@pytest.mark.parametrize("rule", [{}, {UNTIL_READ: "billing"}])
async def test_force_skips_and_names_the_old_offsets_of_a_broadcasting_group_unless_a_rule_keeps_them(autojump_clock, rule):
    async with two_groups() as (lab, mq, producer):
        await mq.admin.create_group("billing")
        await mq.admin.create_topic("orders", queues=1, order=True, attributes=rule)
        lab.brokers["a"].offsets.commit("billing", "orders", 0, 0)
        await producer.send("orders", b"x", queue=OLD)
        async with mq.consumer("orders", group="billing", broadcasting=True):
            if not rule:
                with pytest.raises(ConfigError, match="billing broadcast"):  # a pause waits at the groups that stay too
                    await drain(mq, "b", ordered=Ordered.pause)
            lines, has_ended = await drain(mq, seconds=120, ordered=Ordered.pause, force=True)
        assert has_ended == (not rule)
        assert any("group billing has a lag of 1 in a" in line for line in lines.said) == has_ended


async def test_the_default_group_of_go_holds_a_drain_up(autojump_clock):
    async with two_groups() as (_, mq, producer):
        await mq.admin.create_group("DEFAULT_CONSUMER")
        await mq.admin.reset_offset("DEFAULT_CONSUMER", "orders", to_ms=0)
        await producer.send("orders", b"x", queue=OLD)
        assert not (await drain(mq))[1]


async def test_a_member_that_reports_nothing_at_first_is_asked_again(autojump_clock, monkeypatch):
    report, empty = consumer_info._running_info, iter([True] * 4)
    monkeypatch.setattr(
        consumer_info, "_running_info", lambda own, asked: encode_response(asked, 0) if next(empty, False) else report(own, asked)
    )
    async with two_groups() as (_, mq, _), mq.consumer("orders", group="ledger", orderly=True):
        await trio.sleep(10)
        with pytest.raises(ConfigError, match="ordered topics orders"):
            await drain(mq)


async def test_what_a_filter_rejects_is_kept_until_the_commit_but_is_no_lag(autojump_clock, monkeypatch):
    monkeypatch.setattr(ProcessQueue, "commit_offset", 0)
    async with two_groups() as (lab, mq, producer):
        await mq.admin.create_topic("orders", queues=1, order=True, attributes={UNTIL_READ: "audit"})
        await producer.send("orders", b"x", queue=OLD, tag="shipped")
        async with mq.consumer("orders", group="audit", from_where="first", filter="paid"):
            await trio.sleep(30)
            assert await lab.brokers["a"].opened.retention.held_from() < lab.brokers["a"].store.max_phy
            assert await lag_of(mq, "audit") == 0
            lines, _ = await drain(mq, ordered=Ordered.pause)
        assert "sends to orders are resumed" in lines.said


@pytest.mark.parametrize("rule", [{}, {UNTIL_READ: "audit"}])
async def test_a_drain_waits_for_a_group_that_is_reset_backwards_meanwhile(autojump_clock, rule):
    async with two_groups() as (lab, mq, producer), trio.open_nursery() as nursery:

        async def reset():
            await trio.sleep(20)
            await mq.admin.reset_offset("audit", "orders", to_ms=0)
            lab.brokers["a"].offsets.commit("audit", "orders", 0, 1)  # of a consumer that does not know of the reset yet

        await mq.admin.create_group("audit")
        await mq.admin.create_topic("orders", queues=1, attributes=rule)
        await producer.send("orders", b"x", queue=OLD)
        lab.brokers["a"].offsets.commit("audit", "orders", 0, 1)
        nursery.start_soon(reset)
        assert (await drain(mq))[0].last_status.startswith("lag 1")


async def test_a_message_that_cannot_be_read_for_the_filter_is_lag(autojump_clock, monkeypatch):
    monkeypatch.setattr(ProcessQueue, "commit_offset", 0)
    async with two_groups() as (lab, mq, producer):
        pull = lab.brokers["a"].opened.compaction.pull

        def damaged_for_the_lag(topic, queue_id, offset, *limits, **options):
            if limits[:2] == (1, 1):
                raise CorruptRecord("damaged")
            return pull(topic, queue_id, offset, *limits, **options)

        monkeypatch.setattr(lab.brokers["a"].opened.compaction, "pull", damaged_for_the_lag)
        await producer.send("orders", b"x", queue=OLD, tag="shipped")
        async with mq.consumer("orders", group="billing", from_where="first", filter="paid"):
            assert (await drain(mq))[0].last_status.startswith("lag 1")
