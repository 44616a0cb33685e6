"""A moved timer or dead letter knows its original: recalls, resends, and drains that are interrupted or run twice."""

import pytest
import trio

from simulated.client.lab import take
from simulated.moving.steps import DAY_S, OLD, drain, timer_keys, two_groups
from trmq.broker.tables import attributes
from trmq.cli.tools.ha_cluster import forget_group
from trmq.client.admin.dead_letters import DeadLetters, Outcome, Resent
from trmq.client.send.sender import Sender
from trmq.client.values.messages import Message
from trmq.cluster_ops.moving import MoveContext, add_group, timers, undo_drain
from trmq.errors import ConfigError, ConnectionLost, RemoteRefused
from trmq.message import TIMER_DEL_UNIQKEY, TIMER_DELIVER_MS, UNIQ_KEY, encode_properties
from trmq.wire.codes import RequestCode
from trmq.wire.recall import MOVED_TIMERS, RecallHandle
from trmq_lab.reporter import Lines

pytestmark = pytest.mark.slow


async def die_before_the_recall(mq, monkeypatch):
    async def lost(*arguments):
        raise ConnectionLost("the master has died")

    with monkeypatch.context() as patch:
        patch.setattr(timers.PendingTimers, "_give_up", lost)
        await drain(mq, seconds=1)
    assert {broker for broker, _ in await timer_keys(mq)} == {"a", "b"}


@pytest.mark.parametrize("is_earlier_release", [False, True])
async def test_the_recall_of_a_copied_timer_is_refused(autojump_clock, monkeypatch, is_earlier_release):
    if is_earlier_release:
        monkeypatch.delitem(attributes.TOPIC_VALUES, MOVED_TIMERS)
    async with two_groups() as (_, mq, producer):
        sent = await producer.send("orders", b"x", queue=OLD, delay=DAY_S, keys="far")
        await die_before_the_recall(mq, monkeypatch)
        with pytest.raises(RemoteRefused, match="recall failed"):
            await producer.recall(sent)


@pytest.mark.parametrize("prefix", ["", "orders+"])
async def test_a_recall_that_is_sent_as_a_message_is_refused_only_for_a_moved_timer(autojump_clock, prefix):
    async with two_groups() as (lab, mq, producer):

        async def cancel(sent):
            handle, instance = RecallHandle.decode(sent.recall_handle), mq.admin._instance
            properties = {
                UNIQ_KEY: instance.new_key(),
                TIMER_DEL_UNIQKEY: prefix + handle.unique_key,
                TIMER_DELIVER_MS: str(handle.out_ms + 1),
            }
            message = Message("orders", b"0", properties[UNIQ_KEY], encode_properties(properties).decode())
            await instance.ask(lab.address("a"), RequestCode.SEND_MESSAGE_V2, Sender(instance, "shop").fields(message, OLD, 0), b"0")

        near, moved = [await producer.send("orders", b"x", queue=OLD, delay=delay) for delay in (50, DAY_S)]
        await drain(mq, seconds=5)
        await cancel(near)
        with pytest.raises(RemoteRefused, match="has moved the message"):
            await cancel(moved)


async def test_a_timer_that_is_recalled_just_before_its_move_is_not_copied(autojump_clock, monkeypatch):
    async with two_groups() as (_, mq, producer):
        sent, refuse = await producer.send("orders", b"x", queue=OLD, delay=DAY_S, keys="far"), timers.refuse_recalls

        async def recall_first(*arguments):
            await producer.recall(sent)
            return await refuse(*arguments)

        monkeypatch.setattr(timers, "refuse_recalls", recall_first)
        assert (await drain(mq))[1]
        assert await timer_keys(mq) == []


async def test_after_an_undone_drain_only_the_moved_timers_cannot_be_recalled(autojump_clock):
    async with two_groups() as (_, mq, producer):
        near, moved, _ = [await producer.send("orders", b"x", queue=OLD, delay=delay, keys="old") for delay in (50, 1000, 3000)]
        await drain(mq, seconds=5)
        await undo_drain(MoveContext(mq, Lines()), ["a"])
        await mq.admin.create_topic("orders", queues=2)
        await producer.recall(near)
        await producer.recall(await producer.send("orders", b"x", queue=OLD, delay=2000, keys="new"))
        with pytest.raises(RemoteRefused, match="has moved the message"):
            await producer.recall(moved)


@pytest.mark.parametrize("then", ["repeated", "timer is near", "undone", "added", "other targets", "target was drained", "target is down"])
async def test_a_timer_stays_single_after_a_drain_that_died_between_copy_and_recall(autojump_clock, monkeypatch, then):
    async with two_groups() as (lab, mq, producer):
        for number in range(6):
            await producer.send("orders", b"x", queue=OLD, delay=1000, keys=str(number))
        await die_before_the_recall(mq, monkeypatch)
        if "target" in then:
            await lab.start_broker("c")
            await add_group(MoveContext(mq, Lines()), "c")
        if then == "timer is near":
            await trio.sleep(950)
        elif then == "target was drained":
            await drain(mq, "b")
            lab.crash("b")
            await trio.sleep(1)
            await forget_group(mq, "b")
        elif then == "target is down":
            lab.crash("b")
            await trio.sleep(1)
            await drain(mq, seconds=10)
            await lab.start_broker("b")
        if then == "undone":
            await undo_drain(MoveContext(mq, Lines()), ["a"])
        elif then == "added":
            await add_group(MoveContext(mq, Lines()), "a")
        else:
            await drain(mq, seconds=20)
        async with mq.consumer("orders", group="billing", from_where="first") as consumer:
            await take(consumer, 6, within=1100)
            with pytest.raises(trio.TooSlowError):
                await take(consumer, 1, within=10)


async def test_a_drain_says_before_its_first_copy_that_it_must_be_repeated_after_a_kill(autojump_clock, monkeypatch):
    async def lost(*arguments):
        raise ConnectionLost("the target has died")

    monkeypatch.setattr(timers, "_copy", lost)
    async with two_groups() as (_, mq, producer):
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S)
        assert any("may be delivered twice" in line for line in (await drain(mq, seconds=1))[0].said)


async def test_a_cancelled_drain_finishes_the_timer_that_it_has_copied(autojump_clock, monkeypatch):
    async with two_groups() as (_, mq, producer):
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S, keys="far")
        copy = timers._copy

        async def copy_and_cancel(*arguments):
            await copy(*arguments)
            scope.cancel()

        monkeypatch.setattr(timers, "_copy", copy_and_cancel)
        with trio.CancelScope() as scope:
            await drain(mq)
        assert await timer_keys(mq) == [("b", "far")]


async def test_a_command_whose_clock_is_behind_moves_no_near_timer(autojump_clock, monkeypatch):
    async with two_groups() as (lab, mq, producer), lab.connect("operator") as operator:
        await producer.send("orders", b"x", queue=OLD, delay=30, keys="near")
        monkeypatch.setattr(lab.world.host("operator"), "wall_ms", lambda: lab.world.host("client").wall_ms() - 300_000)
        await drain(operator, seconds=5)
        assert await timer_keys(mq) == [("a", "near")]


async def test_two_drains_at_once_make_one_copy(autojump_clock):
    async with two_groups() as (_, mq, producer):
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S, keys="far")
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(drain, mq)
        assert await timer_keys(mq) == [("b", "far")]


async def test_a_key_index_that_is_behind_causes_no_second_copy(autojump_clock, monkeypatch):
    async with two_groups() as (lab, mq, producer):
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S, keys="far")
        await die_before_the_recall(mq, monkeypatch)
        with monkeypatch.context() as patch:
            patch.setattr(lab.brokers["b"].store.index, "candidates", lambda *arguments: iter(()))
            await drain(mq, seconds=5)
        await drain(mq)
        assert await timer_keys(mq) == [("b", "far")]


async def test_no_drain_begins_whose_copies_could_not_be_found(autojump_clock):
    async with two_groups(message_index_enable=False) as (_, mq, producer):
        await producer.send("orders", b"x", queue=OLD, delay=DAY_S)
        with pytest.raises(ConfigError, match="b has no key index"):
            await drain(mq)
        assert (await drain(mq, force=True))[1]


async def resend_all(mq, broker=None, **options):
    letters = mq.admin.dead_letters_of("billing")
    return [(await letters.resend(one, **options)).outcome async for one in letters if broker in (None, one.queue.broker_name)]


async def give_up(consumer):
    await (await anext(consumer)).nack(delay_level=-1)
    await trio.sleep(10)


@pytest.mark.parametrize(("first", "second"), ["ab", "ba"])
async def test_a_dead_letter_and_its_copy_are_resent_as_one(autojump_clock, first, second):
    async with two_groups() as (_, mq, producer), mq.consumer("orders", group="billing", from_where="first") as consumer:
        await producer.send("orders", b"x", queue=OLD)
        await give_up(consumer)
        await drain(mq)
        assert await resend_all(mq, first) == ["resent"]
        assert await resend_all(mq, second) == ["already resent"]
        assert await resend_all(mq, again=True) == ["resent", "already resent"]


async def test_a_copy_knows_that_its_original_was_resent_in_the_retired_group(autojump_clock):
    async with two_groups() as (lab, mq, producer), mq.consumer("orders", group="billing", from_where="first") as consumer:
        await producer.send("orders", b"x", queue=OLD)
        await give_up(consumer)
        await resend_all(mq)
        await take(consumer, 1)
        await drain(mq)
        lab.crash("a")
        await trio.sleep(1)
        assert await resend_all(mq) == ["already resent"]


async def test_a_moved_message_that_dies_again_is_a_new_dead_letter_and_moves_too(autojump_clock):
    async with two_groups() as (_, mq, producer), mq.consumer("orders", group="billing", from_where="first") as consumer:
        await producer.send("orders", b"x", queue=OLD)
        await give_up(consumer)
        await drain(mq)
        await resend_all(mq, "b")
        await give_up(consumer)
        await undo_drain(MoveContext(mq, Lines()), ["a"])
        await drain(mq, "b")
        assert sorted(await resend_all(mq, "a")) == ["already resent", "already resent", "resent"]


async def test_an_original_is_not_resent_after_the_group_that_resent_its_copy_is_retired(autojump_clock):
    async with two_groups() as (lab, mq, producer), mq.consumer("orders", group="billing", from_where="first") as consumer:
        await producer.send("orders", b"x", queue=OLD)
        await give_up(consumer)
        await drain(mq)
        assert await resend_all(mq, "b") == ["resent"]
        await take(consumer, 1)
        await undo_drain(MoveContext(mq, Lines()), ["a"])
        assert (await drain(mq, "b"))[1]
        lab.crash("b")
        await trio.sleep(1)
        await forget_group(mq, "b")
        async with lab.connect("operator") as operator:
            assert await resend_all(operator) == ["already resent"] * 2


async def test_a_copy_is_not_resent_while_the_resend_of_its_original_is_in_doubt(autojump_clock, monkeypatch):
    sent = []

    async def not_indexed_yet(letters, copy, topic, queue, lookups):
        sent.append(copy)
        return Resent(Outcome.UNKNOWN, topic)

    monkeypatch.setattr(DeadLetters, "_send", not_indexed_yet)
    async with two_groups() as (_, mq, producer), mq.consumer("orders", group="billing", from_where="first") as consumer:
        await producer.send("orders", b"x", queue=OLD)
        await give_up(consumer)
        await drain(mq)
        assert await resend_all(mq) == ["unknown", "unknown"]
        assert len(sent) == 1


async def test_no_letter_of_a_popping_group_is_resent_in_a_draining_broker_group(autojump_clock, monkeypatch):
    async def only_pops(*arguments):
        return True

    monkeypatch.setattr(DeadLetters, "_is_for_pops", only_pops)
    async with two_groups() as (_, mq, producer), mq.consumer("orders", group="billing", from_where="first") as consumer:
        await producer.send("orders", b"x", queue=OLD)
        await give_up(consumer)
        await drain(mq, seconds=10)
        assert await resend_all(mq, "a", dry_run=True) == ["failed"]
        assert await resend_all(mq, "b", dry_run=True) == ["would resend"]


async def test_a_stopped_consumer_of_dead_letters_begins_before_their_copies(autojump_clock):
    async with two_groups() as (lab, mq, producer), mq.consumer("orders", group="billing", from_where="first") as consumer:
        await producer.send("orders", b"x", queue=OLD)
        await give_up(consumer)
        await mq.admin.create_group("archive")
        lab.brokers["a"].offsets.commit("archive", "%DLQ%billing", 0, 0)
        await drain(mq)
        assert lab.brokers["b"].offsets.query("archive", "%DLQ%billing", 0) == 0
