"""A consumer delivers or returns each message that it fetched, also when brokers fail or handlers are cancelled."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

import attrs
import pytest
import trio
import trio.testing
from msgspec.structs import replace

import trmq
from simulated.client.consuming import Clock, fill, silence
from simulated.client.lab import ClusterRig, own, pair, running, take
from trmq.broker.services.clients.registry import ConsumerGroup
from trmq.broker.serving.handlers.consume import pull
from trmq.broker.state.round import Round
from trmq.broker.tables.offsets import OffsetTable
from trmq.client.consume.ready_queues import YIELD_EVERY
from trmq.client.values.options import ConsumerOptions
from trmq.client.values.retry import fit_properties
from trmq.log.base.results import PullStatus
from trmq.remoting import Answer, Connection
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.headers.pull import LAST_READ

# --- brokers


async def test_a_silent_broker_delays_nobodys_start(autojump_clock: Clock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq:
        await fill(mq, 1, queues=8)
        silence(lab, "a", "client")
        began = trio.current_time()
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            assert len(await take(consumer, 8)) == 8
            assert trio.current_time() - began < 5


async def second_member(lab: ClusterRig, *, task_status: trio.TaskStatus[trmq.Consumer]) -> None:
    async with lab.connect("two") as mq, mq.consumer("T", group="g") as consumer:
        task_status.started(consumer)
        await trio.sleep_forever()


@pytest.mark.slow
async def test_a_new_slave_changes_nobodys_queues(autojump_clock: Clock) -> None:
    async with pair() as lab, lab.connect("one") as one:
        await one.admin.create_topic("T", queues=8)
        async with one.consumer("T", group="g") as a, trio.open_nursery() as nursery:
            await trio.sleep(10)  # so that they refresh their routes at different times
            b = await nursery.start(second_member, lab)
            await trio.sleep(5)
            for number in (2, 3, 4):
                await lab.start_slave(number)
                for _ in range(70):
                    await trio.sleep(0.5)
                    assert (len(own(a, "T")), len(own(b, "T"))) == (4, 4)
            nursery.cancel_scope.cancel()


async def test_a_lone_broker_that_lost_its_connections_is_missed_in_time(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        async with mq.consumer("T", group="g"):
            await trio.sleep(31)  # its periodic tasks (20 s and 30 s) have just run
            lab.world.host("broker-a").crash("power")
            await lab.start_broker()
            back = trio.current_time()
            while not lab.brokers["a"].holds.holds:
                await trio.sleep(0.1)
            assert trio.current_time() - back < 5


async def test_a_commit_over_another_connection_shows_what_was_read(autojump_clock: Clock) -> None:
    """The broker on the new connection may have another log, with other messages at these offsets."""
    async with running() as lab, lab.connect() as mq:
        await fill(mq, 5)
        handlers, shown = lab.brokers["a"].round.handlers, list[bool]()
        commit = handlers[RequestCode.UPDATE_CONSUMER_OFFSET]

        def note(round_: Round, conn: Connection, command: Command) -> Answer:
            if command.ext["topic"] == "T":
                shown.append(LAST_READ in command.ext)
            return commit(round_, conn, command)

        handlers[RequestCode.UPDATE_CONSUMER_OFFSET] = note
        async with mq.consumer("T", group="g", from_where=trmq.FromWhere.FIRST) as consumer:
            await take(consumer, 3)
            await trio.sleep(6)
            lab.world.net.reset("client", "broker-a")
            await take(consumer, 2)
            await trio.sleep(6)
            assert shown == [False, True]


@pytest.mark.slow
async def test_a_broker_that_the_name_server_forgot_is_told_the_offsets(autojump_clock: Clock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq:
        _, at_b = await fill(mq, 500)
        await trio.sleep(1)  # so that the last commit is four seconds old when the route changes
        done: list[int] = []

        async def read() -> None:
            async for message in consumer:
                async with message:
                    await trio.sleep(0.2)
                if message.queue == at_b:
                    done.append(message.offset)

        async with mq.consumer("T", group="g", from_where="first") as consumer, trio.open_nursery() as nursery:
            nursery.start_soon(read)
            await trio.sleep(1)
            lab.world.net.cut("broker-b", "names")
            with trio.fail_after(300):
                while at_b in consumer.queues:
                    await trio.sleep(0.1)
            assert lab.brokers["b"].offsets.query("g", "T", 0) >= len(done) - 1 > 100
            nursery.cancel_scope.cancel()


def name_the_end(patch: pytest.MonkeyPatch) -> None:
    """Make brokers answer a pull beyond the queue's end with only the end offset, as Apache's do."""
    look = pull.look

    def changed(*args: Any) -> Any:
        found, code = look(*args)
        return (replace(found, next_offset=found.max_offset) if found.status is PullStatus.OFFSET_OVERFLOW_BADLY else found), code

    patch.setattr(pull, "look", changed)
    patch.setattr(pull, "check_pull", lambda *args: None)


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["everything", "the last messages"])
@pytest.mark.parametrize("whose", ["trmq", "Apache"])
async def test_what_a_broker_stores_after_it_lost_messages_is_read(
    lost: str, whose: str, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    if whose == "Apache":
        name_the_end(monkeypatch)
    async with running() as lab, lab.connect() as mq, lab.connect("other") as other, other.producer(group="p") as producer:
        await fill(mq, 100)
        host = lab.world.host("broker-a")
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 100)
            await trio.sleep(300)
            before = host.disk.clone()
            for i in range(20):
                await producer.send("T", f"lost {i}")
            await take(consumer, 20)
            await trio.sleep(10)
            host.crash("disk")
            if lost == "the last messages":
                host.next_disk = before
            silence(lab, "a", "client")  # it comes back later than others
            await lab.start_broker()
            async with lab.connect("later") as later, later.producer(group="p") as producer:
                await later.admin.create_topic("T", queues=1)
                for i in range(10):
                    await producer.send("T", f"new {i}", timeout=30)
            lab.world.net.heal()
            seen: list[bytes] = []
            with trio.move_on_after(60):
                async for message in consumer:
                    async with message:
                        seen.append(message.body)
            assert seen == [f"new {i}".encode() for i in range(10)], "all of them, and not the whole queue once more"


async def test_the_filter_of_a_pull_is_its_own(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also at a broker like Apache's, which keeps a group's filter with the highest version after its member has left."""
    monkeypatch.setattr(ConsumerGroup, "settle", lambda self: None)
    async with running() as lab, lab.connect("old") as old, lab.connect("new") as new, new.producer(group="p") as producer:
        await new.admin.create_topic("T", queues=1)
        lab.world.host("old").clock.skew_ms += 60_000
        async with new.consumer("T", group="g", filter="a || b", from_where="first") as consumer:
            async with old.consumer("T", group="g", filter="a"):
                await trio.sleep(1)
            await trio.sleep(1)
            for tag in "abab":
                await producer.send("T", "x", tag=tag)
            assert [message.tag for message in await take(consumer, 4)] == ["a", "b", "a", "b"]


async def test_who_is_cancelled_while_it_gives_a_queue_back_says_how_far_it_is(autojump_clock: Clock) -> None:
    """A rolling update of a service that consumes in order: the new member has just begun, and a message is in a handler."""
    async with running() as lab, lab.connect() as mq, lab.connect("new") as new, trio.open_nursery() as nursery:
        await fill(mq, 2, queues=2)
        ready, life = trio.Event(), trio.CancelScope()

        async def old() -> None:
            with life:
                async with mq.consumer("T", group="g", orderly=True, from_where="first") as consumer:
                    await take(consumer, 2)
                    assert [(await anext(consumer)).offset for _ in range(2)] == [1, 1]
                    ready.set()
                    await trio.sleep_forever()

        nursery.start_soon(old)
        await ready.wait()
        async with new.consumer("T", group="g", orderly=True) as consumer:
            await trio.sleep(1)
            life.cancel()
            assert [message.offset for message in await take(consumer, 2)] == [1, 1]


async def test_a_reset_concerns_what_a_member_has(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect("one") as one:
        await fill(one, 5, queues=2)
        async with one.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 10)
            mine = own(consumer, "T")[0]
            others = trmq.MessageQueue("T", "a", 7)
            consumer.reset({mine: 3, others: 1})
            assert [m.offset for m in await take(consumer, 2)] == [3, 4]
            await trio.sleep(6)
            assert lab.brokers["a"].offsets.query("g", "T", mine.queue_id) == 5
            assert lab.brokers["a"].offsets.query("g", "T", 7) is None


# --- messages


async def test_a_reset_that_was_answered_outlives_its_broker(autojump_clock: Clock) -> None:
    """The consumer learns of the reset, but the broker dies before the consumer can commit the new offset."""
    async with running() as lab, lab.connect() as mq:
        await fill(mq, 5)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 5)
            await trio.sleep(20)
            await mq.admin.reset_offset("g", "T", to_ms=0)
            lab.crash("a")
            await lab.start_broker("a")
            assert [message.offset for message in await take(consumer, 5)] == [0, 1, 2, 3, 4]


async def test_who_reconnects_sets_nobody_back(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    """A member queries the offsets of many queues on a slow network, while another member takes over some of them and advances."""
    back: list[tuple[int, int]] = []
    commit = OffsetTable.commit

    def watched(self: OffsetTable, group: str, topic: str, queue_id: int, offset: int, **more: Any) -> bool:
        before = self.query(group, topic, queue_id) or 0
        back.extend([(before, offset)] * (offset < before))
        return commit(self, group, topic, queue_id, offset, **more)

    monkeypatch.setattr(OffsetTable, "commit", watched)
    async with running() as lab, lab.connect("other") as other, lab.connect() as mq:
        await fill(other, 6, queues=20)
        lab.world.net.delay = 0.4
        async with mq.consumer("T", group="g", from_where="first", prefetch_messages=2) as consumer:
            await take(consumer, 20)
            for _ in range(20):
                await anext(consumer)  # left unfinished, so no new pull runs; a pull would also query the offset
            lab.world.net.reset("client", "broker-a")
            await trio.sleep(4)
            async with other.consumer("T", group="g", from_where="first") as newcomer:
                await take(newcomer, 50)
                await trio.sleep(30)
    assert not back


async def test_a_consumer_that_was_cut_off_hears_of_a_reset(autojump_clock: Clock) -> None:
    """The broker sends the reset on a dead connection."""
    async with running() as lab, lab.connect("admin") as admin, lab.connect() as mq:
        await fill(admin, 5)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await take(consumer, 5)
            await trio.sleep(10)
            silence(lab, "a", "client")
            await admin.admin.reset_offset("g", "T", to_ms=0)
            await trio.sleep(40)
            lab.world.net.heal()
            assert [message.offset for message in await take(consumer, 5)] == [0, 1, 2, 3, 4]


async def test_a_message_whose_generator_was_closed_comes_again(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq:
        await fill(mq, 3)
        async with mq.consumer("T", group="g", from_where="first") as consumer:

            async def bodies() -> AsyncIterator[bytes]:
                async for message in consumer:
                    async with message:
                        yield message.body

            async with aclosing(bodies()) as some:  # type: ignore[type-var]
                async for body in some:
                    assert body == b"0"
                    break
            assert [message.body for message in await take(consumer, 3)] == [b"1", b"2", b"0"]


@pytest.mark.slow
@pytest.mark.parametrize("orderly", [False, True])
async def test_what_is_put_back_was_not_tried(orderly: bool, autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq:
        await fill(mq, 2)
        async with mq.consumer("T", group="g", orderly=orderly, from_where="first") as consumer:
            message = await anext(consumer)
            await message.put_back()
            again = await anext(consumer)
            assert (again.offset, again.reconsume_times) == (0, 0)
            await again.put_back()
        async with mq.consumer("T", group="g", orderly=orderly) as consumer:
            assert [(m.offset, m.reconsume_times) for m in await take(consumer, 2)] == [(0, 0), (1, 0)]


@pytest.mark.parametrize("orderly", [False, True])
async def test_the_end_of_a_body_decides_about_its_own_try_only(orderly: bool, autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq:
        await fill(mq, 2)
        async with mq.consumer("T", group="g", orderly=orderly, from_where="first") as consumer, await anext(consumer) as message:
            await message.put_back()
        async with mq.consumer("T", group="g", orderly=orderly) as consumer:
            async with await anext(consumer) as message:
                assert message.offset == 0, "what was put back is there for the next owner"
                await message.put_back()
                again = await anext(consumer)
            assert again.offset == again.cache.commit_offset == 0, "the second try is in hand and undecided"
            await again.nack()
            assert len(await take(consumer, 2)) == 2


async def test_an_error_after_the_decision_stays_inside(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq:
        await fill(mq, 3)
        seen: list[int] = []

        async def handle(message: trmq.Delivery) -> None:
            seen.append(message.offset)
            await message.ack()
            raise ValueError

        with trio.move_on_after(30):
            await mq.serve("T", handle, group="g", from_where="first")
        assert sorted(seen) == [0, 1, 2]
        assert lab.brokers["a"].offsets.query("g", "T", 0) == 3, "what was acknowledged stays so"


async def test_whoever_waits_gets_the_message_of_one_who_was_cancelled(autojump_clock: Clock) -> None:
    """A task is woken for a message, and is cancelled before it takes the message."""
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        async with mq.consumer("T", group="g") as consumer, trio.open_nursery() as nursery:
            scopes: list[trio.CancelScope] = []
            found: list[int] = []

            async def wait() -> None:
                with trio.CancelScope() as scope:
                    scopes.append(scope)
                    found.append((await anext(consumer)).offset)
                    if len(found) == YIELD_EVERY - 1:
                        for other in scopes[: YIELD_EVERY + 1]:
                            other.cancel()

            for _ in range(2 * YIELD_EVERY):
                nursery.start_soon(wait)
            await trio.sleep(1)
            await producer.send_batch("T", ["x"] * (YIELD_EVERY + 1))
            await trio.sleep(5)
            assert sorted(found) == list(range(YIELD_EVERY + 1))
            nursery.cancel_scope.cancel()


async def test_what_was_fetched_outlives_retention(autojump_clock: Clock) -> None:
    """The broker has deleted its oldest messages. Some of them are in a consumer's cache, and only there."""
    async with running() as lab, lab.connect() as mq:
        await fill(mq, 60)
        async with mq.consumer("T", group="g", from_where="first", prefetch_messages=10) as consumer:
            first = await anext(consumer)
            await trio.sleep(1)
            fetched = first.cache.pull_offset
            assert 1 < fetched < 50
            consumer.moved(first.cache, 50, reset=False)
            await first.ack()
            assert [message.offset for message in await take(consumer, fetched + 9)] == [*range(1, fetched), *range(50, 60)]


async def test_a_move_back_by_the_broker_skips_no_unfinished_message_below_it(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq:
        await fill(mq, 6)
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            unfinished = await anext(consumer)
            await trio.sleep(1)
            consumer.moved(unfinished.cache, 3, reset=False)
            assert (await anext(consumer)).offset == 0


async def test_many_queues_are_taken_and_left_in_time(autojump_clock: Clock) -> None:
    """Each queue costs two or three round trips. In sequence they would take a minute, but leaving must end in 5 s."""
    async with running() as lab, lab.connect() as mq:
        await fill(mq, 1, queues=150)
        lab.world.net.delay = 0.05
        began = trio.current_time()
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            assert trio.current_time() - began < 5
            await take(consumer, 150)
        assert {lab.brokers["a"].offsets.query("g", "T", number) for number in range(150)} == {1}


async def test_lost_queues_are_not_remembered(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect("one") as one, lab.connect("two") as two:
        await fill(one, 20, queues=2)
        async with one.consumer("T", group="g", from_where="first") as consumer:
            message = await anext(consumer)
            for _ in range(5):
                async with two.consumer("T", group="g"):
                    await trio.sleep(3)
                await trio.sleep(3)
            assert len(consumer.ready.caches) <= 2 * len(consumer.queues)
            assert sum(len(cache.pending) for cache in consumer.ready.caches) <= 40
            if message.cache.dropped:
                assert not message.cache.pending
                assert message.cache.count == 0


def test_properties_are_left_out_until_a_retry_fits() -> None:
    assert fit_properties({"UNIQ_KEY": "k", "a": "1"}) == ("UNIQ_KEY\x01k\x02a\x011\x02", [])
    text, dropped = fit_properties({"UNIQ_KEY": "k", "a": "1" * 20_000, "b": "2" * 12_000, "c": "3"})
    assert (text, dropped) == (f"UNIQ_KEY\x01k\x02b\x01{'2' * 12_000}\x02c\x013\x02", ["a"])


async def test_a_message_at_the_limit_becomes_a_dead_letter(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        message = producer.prepare("T", "poison", properties={"colour": "green"})  # `prepare` leaves room; other producers do not
        await producer.send(attrs.evolve(message, properties=f"{message.properties}long\x01{'v' * 32_600}\x02"))
        async with mq.consumer("T", group="g", from_where="first", max_reconsume_times=0) as consumer:
            await (await anext(consumer)).nack()
            await trio.sleep(10)
        async with mq.reader("%DLQ%g") as reader:
            (dead,) = await reader.getmany(timeout=10)
            assert (dead.body, dead.properties["colour"], "long" in dead.properties) == (b"poison", "green", False)


async def test_the_groups_own_limit_holds_where_a_consumer_sets_none(autojump_clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_group("g", retryMaxTimes=1)
        await producer.send("T", "poison")
        tries = []
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            with trio.move_on_after(300):
                async for message in consumer:
                    async with message:
                        tries.append(message.reconsume_times)
                        raise LookupError("never works")
        assert tries == [0, 1]
        assert await mq.admin.dead_letters("g") == 1
        assert await mq.admin.dead_letters("another") == 0
        assert caplog.text.count("after the group's last try (retryMaxTimes) it is a dead letter, in %DLQ%g") == 2


def test_what_becomes_of_a_failed_message_is_said_as_it_is() -> None:
    options = ConsumerOptions(group="g", subscriptions=(), max_reconsume_times=2)
    assert options.after_failure(1) == "it is delivered again later"
    assert options.after_failure(2) == "that was its last try: it is a dead letter, in %DLQ%g"
    assert attrs.evolve(options, broadcasting=True).after_failure(0) == "a broadcast message is not retried"


async def test_a_topic_that_does_not_exist_is_told_once(autojump_clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    async with running() as lab, lab.connect() as mq:
        with caplog.at_level(logging.WARNING, "trmq.client"):
            async with mq.consumer("missing", group="g") as consumer:
                await trio.sleep(60)
                assert [record.getMessage() for record in caplog.records if "missing" in record.getMessage()] == [
                    "topic missing does not exist (yet); the consumer of group g waits for it"
                ]
                async with mq.producer(group="p") as producer:
                    await producer.send("missing", "x")
                await take(consumer, 1)


async def test_taking_many_queues_does_not_compare_each_with_each(autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    compared: list[object] = []
    equal = trmq.MessageQueue.__eq__

    def counting(one: trmq.MessageQueue, other: object) -> bool:
        compared.append(other)
        return equal(one, other)

    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=128)
        monkeypatch.setattr(trmq.MessageQueue, "__eq__", counting)
        async with mq.consumer("T", group="g"):
            assert len(compared) < 10 * 128


async def test_a_message_with_a_separator_in_a_value_comes_again(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        message = producer.prepare("T", "odd")  # `prepare` refuses such a value; other producers do not
        await producer.send(attrs.evolve(message, properties=f"{message.properties}row\x01a\x01b\x02"))
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await (await anext(consumer)).nack()
            with trio.fail_after(60):
                again = await anext(consumer)
            assert (again.queue.topic, again.properties["row"]) == ("%RETRY%g", "a\x01b")
