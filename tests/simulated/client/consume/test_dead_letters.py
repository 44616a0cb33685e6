"""`Admin.dead_letters_of`: reading dead letters, and sending them again."""

from __future__ import annotations

import random
from collections import Counter
from typing import Any

import pytest
import trio
import trio.testing

import trmq
from simulated.broker.disk.retaining import EXPIRING
from simulated.broker.secured import ROOT, SECURED, user
from simulated.client.consume.records import DAMAGES, serve_unchecked
from simulated.client.lab import running
from trmq.client.admin.dead_letters import NOT_INDEXED, DeadLetters, Outcome, Resent
from trmq.client.admin.resend_locks import ResendLocks
from trmq.client.admin.shared_lookups import SharedLookups
from trmq.client.core.instance import Instance
from trmq.client.core.name_servers import NameServers
from trmq.cluster_ops.definitions.deletions import Deletions
from trmq.cluster_ops.definitions.settings import GROUP
from trmq.errors import ConnectionLost, CorruptRecord
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import encode_response


async def bury(mq: trmq.Client, count: int, topic: str = "T", **options: Any) -> None:
    """Group G makes dead letters of `count` new messages."""
    await mq.admin.create_topic(topic, queues=1)
    async with mq.producer() as producer, mq.consumer(topic, group="G", from_where="first") as consumer:
        for number in range(count):
            await producer.send(topic, b"%d" % number, **options)
        for _ in range(count):
            await (await anext(consumer)).nack(delay_level=-1)


async def outcomes(mq: trmq.Client, **options: bool) -> list[Outcome]:
    letters = mq.admin.dead_letters_of("G")
    return [(await letters.resend(letter, **options)).outcome async for letter in letters]


async def outcomes_together(mq: trmq.Client, **options: bool) -> list[Outcome]:
    letters = mq.admin.dead_letters_of("G")
    return [resent.outcome for resent in await letters.resend_many([letter async for letter in letters], **options)]


async def bodies(mq: trmq.Client, **which: Any) -> list[bytes]:
    return [letter.body async for letter in mq.admin.dead_letters_of("G", **which)]


async def test_dead_letters_of_all_brokers_are_selected_by_topic_id_and_time(autojump_clock: trio.testing.MockClock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq:
        assert await bodies(mq) == []
        await bury(mq, 70)
        await trio.sleep(10)
        await bury(mq, 1, "U")
        assert sorted(map(int, await bodies(mq, topic="T"))) == list(range(70))
        (last,) = [letter async for letter in mq.admin.dead_letters_of("G", topic="U")]
        for which in ({"ids": [last.message_id]}, {"ids": last.offset_message_id}, {"since_ms": last.store_ms}):
            assert await bodies(mq, **which) == [b"0"]
        assert len(await bodies(mq, until_ms=last.store_ms - 1)) == 70


async def test_only_the_group_gets_a_resent_message_once_and_with_all_its_retries(autojump_clock: trio.testing.MockClock) -> None:
    async with running() as lab, lab.connect(namespace="shop") as mq:
        await bury(mq, 1, tag="paid", keys="k", properties={"own": "kept"}, delay_level=1)
        assert await outcomes(mq, dry_run=True) == [Outcome.WOULD_RESEND]
        assert await outcomes(mq) == [Outcome.RESENT]
        assert await outcomes(mq) == await outcomes(mq, to_origin=True) == [Outcome.ALREADY_RESENT]
        assert [one.max_offset for topic in ("T", "%RETRY%G") for one in await mq.admin.topic_stats(topic)] == [1, 1]
        async with mq.consumer("T", group="G") as consumer:
            message = await anext(consumer)
            assert (message.topic, message.tag, message.keys, message.properties["own"]) == ("T", "paid", ("k",), "kept")
            assert message.reconsume_times == 0
            await message.nack(delay_level=-1)
        assert await outcomes(mq) == [Outcome.ALREADY_RESENT, Outcome.RESENT]
        assert await outcomes(mq, again=True) == [Outcome.RESENT] * 2


async def test_old_dead_letters_stay_until_they_are_resent(autojump_clock):
    async def days_go_by(mq):
        async with mq.producer() as producer:
            for _ in range(15):
                await producer.send("Other", random.Random(1).randbytes(20_000))
        await trio.sleep(25)

    async with running() as lab, lab.connect() as mq:
        lab.crash("a")
        broker = await lab.start_broker("a", **EXPIRING)
        await bury(mq, 4)
        await days_go_by(mq)
        assert broker.store.min_phy > 0
        letters = mq.admin.dead_letters_of("G")
        first, second, third, last = [letter async for letter in letters]
        assert [one.outcome for one in await letters.resend_many([second, third])] == [Outcome.RESENT] * 2
        assert await outcomes(mq, dry_run=True) == [Outcome.WOULD_RESEND, *[Outcome.ALREADY_RESENT] * 2, Outcome.WOULD_RESEND]
        await days_go_by(mq)
        assert await bodies(mq) == [first.body, last.body]


async def test_a_copy_for_the_original_topic_is_no_duplicate_for_the_broker(autojump_clock: trio.testing.MockClock) -> None:
    async with running() as lab, lab.connect() as mq:
        lab.crash("a")
        await lab.start_broker("a", duplicate_window_keys=1_000)
        await bury(mq, 1)
        assert await outcomes(mq, to_origin=True) == [Outcome.RESENT]
        assert [one.max_offset for one in await mq.admin.topic_stats("T")] == [2]
        assert await outcomes(mq, to_origin=True, again=True) == await outcomes(mq, to_origin=True, again=True) == [Outcome.RESENT]
        assert [one.max_offset for one in await mq.admin.topic_stats("T")] == [4]


async def test_an_old_copy_is_found_behind_the_retries_of_later_ones(autojump_clock: trio.testing.MockClock) -> None:
    """All of them have one UNIQ_KEY, and a broker returns only the newest records of a key."""
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_group("G", retry_delays=[1])
        await bury(mq, 1)
        async with mq.consumer("T", group="G") as consumer:
            for resent in range(5):
                assert await outcomes(mq) == [Outcome.ALREADY_RESENT] * resent + [Outcome.RESENT]
                for _ in range(17):
                    await (await anext(consumer)).nack()
                await trio.sleep(5)


async def test_a_normal_user_can_resend(autojump_clock: trio.testing.MockClock) -> None:
    async with running() as lab:
        lab.crash("a")
        await lab.start_broker("a", **SECURED)
        async with lab.connect("admin", credentials=ROOT) as root:
            await bury(root, 1)
            await root.admin.access.create_user("ops", user("ops").secret_key)
            for resource in ("Topic:T", "Topic:%DLQ%G", "Group:G", "Group:TOOLS_CONSUMER"):
                await root.admin.access.allow("ops", resource, "Get", "Sub")
        async with lab.connect(credentials=user("ops")) as mq:
            assert await outcomes(mq) + await outcomes(mq) == [Outcome.RESENT, Outcome.ALREADY_RESENT]


async def test_a_group_that_consumes_in_order_is_not_sent_what_would_die_at_once(autojump_clock: trio.testing.MockClock) -> None:
    async with running() as lab, lab.connect() as mq:
        await bury(mq, 1)
        async with mq.consumer("T", group="G", orderly=True):
            await trio.sleep(5)
            assert await outcomes(mq, dry_run=True) == await outcomes(mq) == [Outcome.FAILED]
        assert await mq.admin.dead_letters("G") == 1
        await trio.sleep(5)
        assert await outcomes(mq) == [Outcome.RESENT]


async def test_a_copy_that_dies_at_once_is_a_failure(autojump_clock: trio.testing.MockClock, monkeypatch: Any) -> None:
    async with running() as lab, lab.connect() as mq:
        await bury(mq, 1)
        monkeypatch.setattr(type(lab.brokers["a"].round.locks), "any_held", lambda *args, **options: True)
        assert await outcomes(mq) == [Outcome.FAILED]


async def test_a_copy_that_the_broker_confirms_is_not_read_back(autojump_clock, monkeypatch):
    async with running() as lab, lab.connect() as mq:
        await bury(mq, 1)
        monkeypatch.delattr(SharedLookups, "message_by_id")
        assert await outcomes(mq) == [Outcome.RESENT]


async def test_each_failure_has_its_reason_and_stops_nothing(autojump_clock: trio.testing.MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        for topic in ("%DLQ%G", "T"):
            await mq.admin.create_topic(topic, queues=1)
        for origin in ({}, {"RETRY_TOPIC": "gone"}, {"RETRY_TOPIC": "T"}):
            await producer.send("%DLQ%G", b"x", properties=origin)
        letters = mq.admin.dead_letters_of("G")
        found = [letter async for letter in letters]
        assert "no consumer has read" in (await letters.resend(found[2])).detail
        unknown, gone, good = [await letters.resend(letter, to_origin=True) for letter in found]
        assert (unknown.outcome, gone.outcome, good.outcome) == (Outcome.FAILED, Outcome.FAILED, Outcome.RESENT)
        assert "RETRY_TOPIC" in unknown.detail
        assert "gone" in gone.detail
        assert "gone" not in await mq.admin.topics()


@pytest.mark.parametrize("name", DAMAGES)
async def test_a_damaged_dead_letter_is_reported_after_all_others(
    autojump_clock: trio.testing.MockClock, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    serve_unchecked(monkeypatch)
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("%DLQ%G", queues=1)
        sent = [await producer.send("%DLQ%G", b"body %d" % number) for number in range(5)]
        await trio.sleep(5)
        store, (begin, end) = lab.brokers["a"].store, (int(one.offset_message_id[16:], 16) for one in sent[2:4])
        record = bytes(store.log.read(begin, end - begin) or b"")
        lab.world.host("broker-a").disk.rot(f"{store.log.folder}/{0:020}", begin, DAMAGES[name](record))
        letters = mq.admin.dead_letters_of("G")
        assert [(await anext(letters)).body for _ in range(4)] == [b"body 0", b"body 1", b"body 3", b"body 4"]
        with pytest.raises(CorruptRecord, match=r"1 damaged.* offset 2 "):
            await anext(letters)


@pytest.mark.parametrize("late_s", [0, 1])
async def test_a_consumer_may_close_before_its_new_topics_have_routes(autojump_clock: trio.testing.MockClock, late_s: float) -> None:
    """The broker creates the retry topic and the dead-letter topic first, and tells the name server afterwards."""

    async def heal() -> None:
        await trio.sleep(late_s)
        lab.world.net.heal()

    async with running() as lab, lab.connect(namespace="shop") as mq:
        await mq.admin.create_topic("T", queues=1)
        await trio.sleep(1)
        lab.world.net.cut("broker-a", "names")
        await bury(mq, 1)
        assert not {"%RETRY%G", "%DLQ%G"} & set(await mq.admin.topics())
        lab.nursery.start_soon(heal)
        assert await outcomes(mq) == [Outcome.RESENT]
        async with mq.consumer("T", group="G") as consumer:
            assert (await anext(consumer)).body == b"0"


async def test_a_consumer_without_the_route_of_its_retry_topic_leaves_a_stored_offset_alone(autojump_clock: trio.testing.MockClock) -> None:
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("G")
        await trio.sleep(1)
        lab.world.net.cut("broker-a", "names")
        async with mq.producer() as producer, mq.consumer("T", group="G") as consumer:
            await producer.send("T", b"0")
            await (await anext(consumer)).nack(delay_level=-1)
            lab.brokers["a"].offsets.table["%RETRY%G@G"] = {0: 7}
        assert lab.brokers["a"].offsets.query("G", "%RETRY%G", 0) == 7


@pytest.mark.parametrize(
    ("way", "options"), [("consumer", {}), ("consumer", {"orderly": True, "max_reconsume_times": 1}), ("simple_consumer", {})]
)
async def test_a_dead_letter_has_the_error_of_the_last_try(
    autojump_clock: trio.testing.MockClock, way: str, options: dict[str, object]
) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("G", retryMaxTimes=1)
        async with getattr(mq, way)("T", group="G", from_where="first", **options) as consumer:
            await producer.send("T", b"fails")
            for number in range(2):
                async with await anext(consumer) as message:
                    assert "DEAD_LETTER_REASON" not in message.properties
                    raise ValueError(f"try\x02{number}" + "!" * 40_000)
            await trio.sleep(1)
            await producer.send("T", b"refused")
            await (await anext(consumer)).nack(delay_level=-1, reason="no such customer")
        found = [(letter.origin_topic, letter.reason) async for letter in mq.admin.dead_letters_of("G")]
        assert found == [("T", "ValueError: try 1".ljust(500, "!")), ("T", "no such customer")]


async def test_a_stopped_orderly_group_gets_its_resent_letter(autojump_clock):
    """Its letters have WAIT=true, like those of a group that only pops."""
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send("T", b"poison")
        async with mq.consumer("T", group="g", from_where="first", orderly=True, max_reconsume_times=1) as consumer:
            with trio.move_on_after(200):
                async for message in consumer:
                    await message.nack()
        letters = mq.admin.dead_letters_of("g")
        assert [(await letters.resend(letter)).topic async for letter in letters] == ["%RETRY%g"]


@pytest.mark.parametrize("to_origin", [False, True])
async def test_a_broker_without_a_key_index_gets_no_second_copy(autojump_clock: trio.testing.MockClock, to_origin: bool) -> None:
    async with running() as lab, lab.connect() as mq:
        lab.crash("a")
        await lab.start_broker("a", message_index_enable=False)
        await bury(mq, 40)
        letters = mq.admin.dead_letters_of("G")
        for letter in [letter async for letter in letters][:35]:
            both = [await letters.resend(letter, to_origin=to_origin) for _ in range(2)]
            assert [(one.outcome, one.detail) for one in both] == [(Outcome.RESENT, ""), (Outcome.ALREADY_RESENT, "")]
        assert await outcomes(mq) == [Outcome.ALREADY_RESENT] * 35 + [Outcome.RESENT] * 5


@pytest.mark.parametrize(("indexes", "detail"), [(True, ""), (False, NOT_INDEXED)], ids=["index", "no index"])
async def test_a_resend_warns_only_if_it_cannot_search(autojump_clock: trio.testing.MockClock, indexes: bool, detail: str) -> None:
    async with running() as lab, lab.connect() as mq:
        lab.crash("a")
        await lab.start_broker("a", message_index_enable=indexes)
        await bury(mq, 1)
        await mq.admin.create_topic("T", perm=2)
        letters = mq.admin.dead_letters_of("G")
        both = [await letters.resend(letter, dry_run=dry_run) async for letter in letters for dry_run in (True, False)]
        assert [(one.outcome, one.detail) for one in both] == [(Outcome.WOULD_RESEND, detail), (Outcome.RESENT, detail)]


async def test_a_resend_warns_if_acl_1_refuses_the_search(autojump_clock: trio.testing.MockClock, monkeypatch: Any) -> None:
    ask = Instance.ask

    async def refuse_topic(self: Instance, address: str, code: int, fields: Any = None, *args: Any, **more: Any) -> Any:
        if code == RequestCode.GET_TOPIC_STATS_INFO and fields["topic"] == "T":
            raise trmq.RemoteRefused(1, "org.apache.rocketmq.acl.common.AclException: No default permission for topic:T")
        return await ask(self, address, code, fields, *args, **more)

    async with running() as lab, lab.connect() as mq:
        lab.crash("a")
        await lab.start_broker("a", message_index_enable=False)
        await bury(mq, 1)
        monkeypatch.setattr(Instance, "ask", refuse_topic)
        letters = mq.admin.dead_letters_of("G")
        assert [(await letters.resend(letter)).detail async for letter in letters] == [NOT_INDEXED]


@pytest.mark.parametrize("cause", ["no right", "no master", "no connection"])
async def test_a_resend_goes_on_without_its_lock(autojump_clock: trio.testing.MockClock, monkeypatch: Any, cause: str) -> None:
    ask, master = Instance.ask, Instance.master

    async def lose_lock(self: Instance, address: str, code: int, *args: Any, **more: Any) -> Any:
        if code == RequestCode.LOCK_BATCH_MQ:
            raise ConnectionLost("the master is down")
        return await ask(self, address, code, *args, **more)

    async with running() as lab, lab.connect() as mq:
        await bury(mq, 1)
        letters = mq.admin.dead_letters_of("G")
        (letter,) = [letter async for letter in letters]
        if cause == "no right":
            handlers = lab.brokers["a"].round.handlers = dict(lab.brokers["a"].round.handlers)
            handlers[RequestCode.LOCK_BATCH_MQ] = lambda _, __, command: encode_response(command, ResponseCode.NO_PERMISSION)
        elif cause == "no master":
            monkeypatch.setattr(Instance, "master", lambda self, topic, name: None if topic == "%DLQ%G" else master(self, topic, name))
        else:
            monkeypatch.setattr(Instance, "ask", lose_lock)
        assert (await letters.resend(letter)).outcome is Outcome.RESENT


async def test_a_repeat_outwaits_the_lock_of_a_resend_in_doubt(autojump_clock: trio.testing.MockClock, monkeypatch: Any) -> None:
    async def lose_copy(*args: Any) -> Resent:
        return Resent(Outcome.UNKNOWN, None)

    async with running() as lab, lab.connect() as mq:
        await bury(mq, 1)
        with monkeypatch.context() as patch:
            patch.setattr(DeadLetters, "_send", lose_copy)
            assert await outcomes(mq) == [Outcome.UNKNOWN]
        assert await outcomes(mq) == [Outcome.RESENT]


@pytest.mark.parametrize("slow_step", ["_send", "_queue_beside"])
async def test_two_runs_at_once_make_one_copy(autojump_clock: trio.testing.MockClock, monkeypatch: Any, slow_step: str) -> None:
    """The second run comes while the first has the lock, or between its search and its lock."""
    step, both = getattr(DeadLetters, slow_step), list[Outcome]()

    async def slowly(*args: Any) -> Any:
        await trio.sleep(10)
        return await step(*args)

    async def run(after_s: float) -> None:
        await trio.sleep(after_s)
        both.extend(await outcomes(mq))

    monkeypatch.setattr(DeadLetters, slow_step, slowly)
    async with running() as lab, lab.connect() as mq:
        await bury(mq, 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run, 0)
            nursery.start_soon(run, 5)
        assert set(both) == {Outcome.RESENT, Outcome.ALREADY_RESENT}
        assert [one.max_offset for one in await mq.admin.topic_stats("%RETRY%G")] == [1]


async def test_many_are_resent_once_each_with_few_questions_to_the_name_server(autojump_clock, monkeypatch):
    asked, route_data = [], NameServers.route_data

    async def counted(self, topic):
        asked.append(topic)
        return await route_data(self, topic)

    async with running() as lab, lab.connect() as mq:
        await bury(mq, 70)
        letters = mq.admin.dead_letters_of("G")
        found = [letter async for letter in letters]
        assert (await letters.resend(found[40])).outcome is Outcome.RESENT
        monkeypatch.setattr(NameServers, "route_data", counted)
        results = await mq.admin.dead_letters_of("G").resend_many([*found, found[-1]])
        assert [number for number, one in enumerate(results) if one.outcome is not Outcome.RESENT] == [40, 70]
        assert len(asked) < 15
        assert [one.max_offset for one in await mq.admin.topic_stats("%RETRY%G")] == [70]


async def test_a_run_that_is_cancelled_amid_many_is_completed_by_the_next(autojump_clock, monkeypatch):
    send, sent = DeadLetters._send, []

    async def until_cancelled(*arguments):
        sent.append(arguments)
        if len(sent) > 10:
            await trio.sleep_forever()
        return await send(*arguments)

    async with running() as lab, lab.connect() as mq:
        await bury(mq, 40)
        letters = mq.admin.dead_letters_of("G")
        found = [letter async for letter in letters]
        with monkeypatch.context() as patch, trio.move_on_after(5):
            patch.setattr(DeadLetters, "_send", until_cancelled)
            await letters.resend_many(found)
        results = await mq.admin.dead_letters_of("G").resend_many(found)
        assert Counter(one.outcome for one in results) == {Outcome.ALREADY_RESENT: 10, Outcome.RESENT: 30}
        assert [one.max_offset for one in await mq.admin.topic_stats("%RETRY%G")] == [40]


async def test_many_of_one_sharding_key_return_to_their_topic_in_order(autojump_clock):
    bodies = [b"%d" % number for number in range(12)]
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        for body in bodies:
            await producer.send("T", body, sharding_key="customer")
        async with mq.consumer("T", group="G", from_where="first") as consumer:
            for _ in bodies:
                await (await anext(consumer)).nack(delay_level=-1)
            await trio.sleep(1)
            letters = mq.admin.dead_letters_of("G")
            found = [letter async for letter in letters]
            await letters.resend_many(found, to_origin=True)
            assert [(await anext(consumer)).body for _ in bodies] == [letter.body for letter in found]


async def test_a_run_whose_search_outlasts_its_lock_searches_again(autojump_clock, monkeypatch):
    search, searches, both = DeadLetters._earlier_copy, [], []

    async def first_is_slow(*arguments):
        searches.append(found := await search(*arguments))
        if len(searches) == 1:
            await trio.sleep(100)
        return found

    async def run(after_s):
        await trio.sleep(after_s)
        both.extend(await outcomes(mq))

    monkeypatch.setattr(DeadLetters, "_earlier_copy", first_is_slow)
    async with running() as lab, lab.connect() as mq:
        await bury(mq, 1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run, 0)
            nursery.start_soon(run, 70)
        assert both == [Outcome.RESENT, Outcome.ALREADY_RESENT]
        assert [one.max_offset for one in await mq.admin.topic_stats("%RETRY%G")] == [1]


@pytest.fixture
def key_queries(monkeypatch):
    """The topic of each query by key."""
    queries, ask = [], Instance.ask

    async def noted(self, address, code, fields=None, *args, **more):
        if code == RequestCode.QUERY_MESSAGE:
            queries.append(fields["topic"])
        return await ask(self, address, code, fields, *args, **more)

    monkeypatch.setattr(Instance, "ask", noted)
    return queries


async def test_the_search_for_a_copy_ends_at_a_message_from_before_the_dead_letter(autojump_clock, key_queries):
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_group("G", retry_delays=[1], retryMaxTimes=2)
        async with mq.producer() as producer, mq.consumer("T", group="G", from_where="first") as consumer:
            await producer.send("T", b"fails")
            for _ in range(3):
                await (await anext(consumer)).nack()
        assert await outcomes(mq) == [Outcome.RESENT]
        assert key_queries == ["%RETRY%G", "%RETRY%G+T", "T", "%DLQ%G"]


@pytest.mark.parametrize("to_origin", [False, True])
async def test_a_copy_is_found_although_a_broker_returns_one_message_for_each_query(autojump_clock, to_origin):
    async with running() as lab, lab.connect() as mq:
        lab.crash("a")
        await lab.start_broker("a", default_query_max_num=1)
        await bury(mq, 1)
        assert await outcomes(mq, to_origin=to_origin) == [Outcome.RESENT]
        await trio.sleep(5)
        (letter,) = [letter async for letter in mq.admin.dead_letters_of("G")]
        later = trmq.Message("T" if to_origin else "%RETRY%G", b"later", letter.message_id, f"UNIQ_KEY\x01{letter.message_id}\x02")
        async with mq.producer() as producer:
            await producer.send(later)
        assert await outcomes(mq) == [Outcome.ALREADY_RESENT]


async def test_the_resends_of_a_page_do_not_wait_in_line(autojump_clock, monkeypatch):
    """A lock lets one task go in each round of the event loop. Each request then costs both sides a write and a wake-up."""
    waits, acquire = [], trio.Lock.acquire

    async def noted(lock):
        waits.append(lock.locked())
        await acquire(lock)

    async with running() as lab, lab.connect() as mq:
        await bury(mq, 33)
        letters = mq.admin.dead_letters_of("G")
        first, *page = [letter async for letter in letters]
        await letters.resend(first)
        monkeypatch.setattr(trio.Lock, "acquire", noted)
        assert {one.outcome for one in await letters.resend_many(page)} == {Outcome.RESENT}
        assert sum(waits) < len(page) / 2


async def test_no_second_copy_is_made_while_the_broker_group_of_the_first_is_silent(autojump_clock, monkeypatch):
    """The original is found in its own broker group, which proves nothing about the other."""
    ask = Instance.ask

    async def lose_query(self, address, code, fields=None, *args, **more):
        if code == RequestCode.QUERY_MESSAGE and fields["topic"] == "T" and address == lab.address("b"):
            raise ConnectionLost("the broker is down")
        return await ask(self, address, code, fields, *args, **more)

    async with running("a", "b") as lab, lab.connect() as mq:
        await bury(mq, 1, queue=trmq.MessageQueue("T", "a", 0))
        letters = mq.admin.dead_letters_of("G")
        (letter,) = [letter async for letter in letters]
        await mq.admin.create_topic("T", queues=1, perm=4, broker=lab.address("a"))
        async with lab.connect("operator") as operator:
            assert await outcomes(operator, to_origin=True) == [Outcome.RESENT]
        with monkeypatch.context() as patch:
            patch.setattr(Instance, "ask", lose_query)
            resent = await letters.resend(letter)
        assert (resent.outcome, "may exist" in resent.detail) == (Outcome.FAILED, True)
        assert await outcomes(mq) == [Outcome.ALREADY_RESENT]


async def test_locks_are_taken_and_given_back_although_a_broker_takes_only_small_requests(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        lab.crash("a")
        await lab.start_broker("a", request_body_bytes_max=4096)
        await bury(mq, 128)
        letters = mq.admin.dead_letters_of("G")
        found = [letter async for letter in letters]
        first, second = (ResendLocks(letters._instance, found[0].queue) for _ in range(2))
        await first.take(found)
        await second.take(found)
        assert all(map(first.covers, found))
        assert not any(map(second.covers, found))
        await first.give_back(found)
        await second.take(found)
        assert all(map(second.covers, found))


@pytest.mark.parametrize("to_origin", [False, True])
async def test_many_share_one_query_in_each_topic(autojump_clock, key_queries, to_origin):
    async with running() as lab, lab.connect() as mq:
        await bury(mq, 100)
        assert await outcomes_together(mq, to_origin=to_origin) == [Outcome.RESENT] * 100
        assert key_queries == ["%RETRY%G", "%RETRY%G+T", "T", "%DLQ%G"]
        assert await outcomes_together(mq) == [Outcome.ALREADY_RESENT] * 100


async def test_a_shared_query_finds_the_copy_between_two_dead_letters_of_one_message(autojump_clock):
    async with running() as lab, lab.connect() as mq:
        await bury(mq, 2)
        assert await outcomes_together(mq) == [Outcome.RESENT] * 2
        async with mq.consumer("T", group="G") as consumer:
            for _ in range(2):
                await (await anext(consumer)).nack(delay_level=-1)
        assert await outcomes_together(mq) == [Outcome.ALREADY_RESENT] * 2 + [Outcome.RESENT] * 2


@pytest.mark.parametrize("limit", ["records", "bytes", "keys"])
async def test_keys_that_a_shared_query_leaves_unfinished_are_searched_one_by_one(autojump_clock, monkeypatch, limit):
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        lab.crash("a")
        await lab.start_broker("a", default_query_max_num=2 if limit == "records" else 32)
        await bury(mq, 4)
        assert await outcomes_together(mq) == [Outcome.RESENT] * 4
        key = [letter.message_id async for letter in mq.admin.dead_letters_of("G")][2]
        for _ in range(2):
            await trio.sleep(5)
            await producer.send(trmq.Message("%RETRY%G", bytes(1000), key, f"UNIQ_KEY\x01{key}\x02"))
        if limit == "bytes":
            monkeypatch.setattr("trmq.log.index.key_search.FOUND_BYTES_MAX", 2000)
        if limit == "keys":
            monkeypatch.setattr("trmq.broker.serving.handlers.admin.query.KEYS_MAX", 2)
        assert await outcomes_together(mq) == [Outcome.ALREADY_RESENT] * 4


@pytest.mark.parametrize("other_group", ["answers", "is silent", "knows no shared query"])
async def test_a_shared_query_searches_the_whole_log_of_another_broker_group(autojump_clock, monkeypatch, other_group):
    """The copies in `b` have lower log offsets than their dead letters have in `a`."""
    ask = Instance.ask

    async def ask_b(self, address, code, fields=None, *args, **more):
        if code == RequestCode.QUERY_MESSAGE and fields["topic"] == "T" and address == lab.address("b"):
            if other_group == "is silent":
                raise ConnectionLost("the broker is down")
            if other_group == "knows no shared query":
                fields = {name: value for name, value in fields.items() if name != "trmqKeys"}
        return await ask(self, address, code, fields, *args, **more)

    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("U", queues=1)
        await producer.send("U", random.Random(0).randbytes(20_000), queue=trmq.MessageQueue("U", "a", 0))
        await bury(mq, 3, queue=trmq.MessageQueue("T", "a", 0))
        await mq.admin.create_topic("T", queues=1, perm=4, broker=lab.address("a"))
        async with lab.connect("operator") as operator:
            assert await outcomes(operator, to_origin=True) == [Outcome.RESENT] * 3
        monkeypatch.setattr(Instance, "ask", ask_b)
        assert await outcomes_together(mq) == [Outcome.FAILED if other_group == "is silent" else Outcome.ALREADY_RESENT] * 3


async def test_a_group_that_the_user_may_not_delete_keeps_its_dead_letters_in_a_list_of_deletions(autojump_clock):
    async with running() as lab:
        lab.crash("a")
        await lab.start_broker("a", **SECURED)
        async with lab.connect("admin", credentials=ROOT) as root:
            await bury(root, 1)
            await root.admin.delete_topic("%RETRY%G")
            await root.admin.access.create_user("ops", user("ops").secret_key)
            await root.admin.access.allow("ops", "Topic:*", "Get", "List", "Delete")
            async with lab.connect(credentials=user("ops")) as mq:
                with pytest.raises(trmq.RemoteRefused):
                    await Deletions(mq, GROUP, ["G"], None).run("G")
            assert await bodies(root) == [b"0"]
