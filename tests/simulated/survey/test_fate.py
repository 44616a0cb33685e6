"""`survey.fate`: each fate of a message, for groups that pull and groups that pop."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.broker.secured import ROOT, SECURED, user
from simulated.client.lab import running, take
from simulated.failover.group import group
from simulated.survey.situations import like_apache, undecided
from trmq.cli.tools import message as commands
from trmq.cluster_ops.survey.fate import fate_at, fate_of
from trmq.errors import ConfigError, MessageIllegal
from trmq.message import MessageQueue
from trmq.wire.visible_names import HIDDEN_GROUPS

QUEUE = MessageQueue("T", "a", 0)


async def fate(mq: trmq.Client, sent: trmq.SendResult) -> dict[str, Any]:
    return await fate_of(mq, await mq.admin.message_by_id(sent.offset_message_id))


async def row(mq: trmq.Client, sent: trmq.SendResult, name: str = "G") -> dict[str, Any]:
    await trio.sleep(6)  # consumers commit every five seconds
    (found,) = (one for one in (await fate(mq, sent))["groups"] if one["group"] == name)
    return found | found["values"]


async def state(mq: trmq.Client, sent: trmq.SendResult, *values: str, name: str = "G") -> tuple[Any, ...]:
    found = await row(mq, sent, name)
    return tuple(found[key] for key in ("state", *values))


async def send(mq: trmq.Client, count: int, **options: Any) -> list[trmq.SendResult]:
    if "T" not in await mq.admin.topics():
        await mq.admin.create_topic("T", queues=1)
    async with mq.producer() as producer:
        return [await producer.send("T", b"%d" % number, queue=QUEUE, **options) for number in range(count)]


@pytest.mark.slow
@pytest.mark.parametrize("apache", [False, True])
async def test_a_pulled_message_waits_is_in_work_is_retried_dies_and_is_resent(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, apache: bool
) -> None:
    async with running() as lab, lab.connect() as mq:
        if apache:
            like_apache(lab, monkeypatch)
        await mq.admin.create_group("G", retryMaxTimes=2)
        done, failing, _, last = await send(mq, 4)
        assert (await fate(mq, done))["groups"] == []
        await mq.admin.reset_offset("G", "T", to_ms=0)
        assert await state(mq, last, "behind", "online") == ("waiting", 3, False)
        async with mq.consumer("T", group="G") as consumer:
            await (await anext(consumer)).ack()
            held = await anext(consumer)
            assert await state(mq, done) + await state(mq, failing) == ("passed", "in_work")
            await take(consumer, 2)
            for retry in 1, 2:
                now_ms = lab.world.host("broker-a").wall_ms()
                await held.nack(delay_level=5)
                found = await row(mq, failing)
                assert (found["state"], found["retries"], round((found["at_ms"] - now_ms) / 1000)) == ("retry", retry, 60)
                held = await anext(consumer)
                assert await state(mq, failing, "retries") == ("in_work", retry)
            await held.nack(reason="no stock")
            assert await state(mq, failing, "reason") == ("dead", "no stock")
            letters = mq.admin.dead_letters_of("G")
            letter = await anext(letters)
            assert [one["state"] for one in (await fate_of(mq, letter))["groups"]] == ["dead"]
            await letters.resend(letter)
            await take(consumer, 1)
            assert await state(mq, failing, "resent") + await state(mq, last, "resent") == ("passed", True, "passed", False)
        assert bool((await fate(mq, done))["unknown"]) == apache


async def test_a_reset_makes_a_dead_message_wait_again_and_casts_doubt_on_a_skipped_one(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq:
        (dead,) = await send(mq, 1)
        async with mq.consumer("T", group="G", from_where="first") as consumer:
            await (await anext(consumer)).nack(delay_level=-1)
        assert await state(mq, dead) == ("dead",)
        await mq.admin.reset_offset("G", "T", to_ms=0)
        assert await state(mq, dead, "behind") == ("waiting", 0)
        (skipped,) = await send(mq, 1)
        await trio.sleep(1)
        await mq.admin.reset_offset("G", "T", to_ms=-1)
        assert "unless the reset at" in (await row(mq, skipped))["text"]


@pytest.mark.parametrize("apache", [False, True])
@pytest.mark.parametrize("wanted", ["red || blue", trmq.Sql("size > 5")], ids=["tags", "sql"])
async def test_a_filter_is_known_only_while_a_member_is_connected(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, wanted: Any, apache: bool
) -> None:
    async with running("b") as lab, lab.connect() as mq:
        await lab.start_broker("a", enable_property_filter=True)
        await mq.admin.create_topic("T", queues=1, broker=lab.address("a"))
        if apache:
            like_apache(lab, monkeypatch)
        async with mq.consumer("T", group="G", filter=wanted, from_where="first") as consumer:
            (small,) = await send(mq, 1, tag="green", properties={"size": "1"})
            (large,) = await send(mq, 1, tag="red", properties={"size": "9"})
            await take(consumer, 1)
            assert await state(mq, small) == ("filtered",)
            assert (await row(mq, large))["text"] == "The group has finished the message."
        assert "a filter rejected it" in (await row(mq, small))["text"]


async def test_a_popped_message_is_judged_by_its_lease_and_not_by_the_offset(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_group("G", retryMaxTimes=1)
        held, acked, _, last = await send(mq, 4)
        async with mq.simple_consumer("T", group="G", from_where="first", invisible=100) as consumer:
            first, second = await consumer.receive(2)
            await consumer.ack(second)
            assert await state(mq, held, "retries") + await state(mq, acked) == ("in_work", 0, "passed")
            assert await state(mq, last, "behind") == ("waiting", 2)
            await trio.sleep(100)
            assert await state(mq, held, "retries") == ("retry", 1)
            assert [one.message_id for one in await consumer.receive(1)] == [first.message_id]
            assert await state(mq, held, "retries") == ("in_work", 1)
            await trio.sleep(100)
            assert await state(mq, held, "retries") == ("dead", 2)


async def test_a_lite_group_has_a_position_in_each_lite_topic(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1, attributes={"message.type": "LITE"})
        await mq.admin.create_group("G", attributes={"+lite.bind.topic": "T"})
        other, done, held, last = [await producer.send("T", "x", lite_topic=name) for name in ("ann", "bob", "bob", "bob")]
        async with mq.lite_consumer("T", ["bob"], group="G", invisible=600) as consumer:
            await consumer.ack(*await consumer.receive(1))
            await consumer.receive(1)
            found = [await state(mq, one, "behind") for one in (other, done, held, last)]
        assert found == [("waiting", 0), ("passed", None), ("in_work", None), ("waiting", 1)]


async def test_a_group_that_only_another_broker_group_knows_has_the_message_before_it(autojump_clock: MockClock) -> None:
    async with running("b") as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("G")
        await mq.admin.reset_offset("G", "T", to_ms=0)
        await lab.start_broker("a")
        await mq.admin.create_topic("T", queues=1, broker=lab.address("a"))
        await trio.sleep(40)
        last = (await send(mq, 3))[-1]
        assert await state(mq, last, "behind") == ("waiting", 2)
        async with mq.producer() as producer:  # a consumer's own copy may go to any broker group
            await mq.admin.create_topic("%DLQ%G", queues=1, broker=lab.address("b"))
            copy = producer.prepare("%DLQ%G", "2", properties={"RETRY_TOPIC": "T"})
            await producer.send(
                trmq.Message(copy.topic, copy.body, last.message_id, copy.properties.replace(copy.unique_key, last.message_id))
            )
        assert await state(mq, last) == ("dead",)
        lab.crash("b")
        assert "Broker group b" in " ".join((await fate(mq, last))["unknown"])


@pytest.mark.slow
@pytest.mark.parametrize("apache", [False, True])
async def test_timers_and_transactions_say_why_they_are_in_no_topic(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, apache: bool
) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="shop", checker=undecided) as producer:
        await mq.admin.update_broker_config(lab.address("a"), {"transactionCheckMax": "15"})
        if apache:
            like_apache(lab, monkeypatch)
        await mq.admin.create_topic("T", queues=1)
        await mq.admin.create_group("G")
        await mq.admin.reset_offset("G", "T", to_ms=0)
        now_ms = lab.world.host("broker-a").wall_ms()
        sent = {"timer": await producer.send("T", "x", delay=120), "level": await producer.send("T", "x", delay_level=6)}
        await producer.recall(recalled := await producer.send("T", "x", delay=120))
        for end in "leave_open", "rollback", "commit":
            async with producer.transaction("T", "x") as transaction:
                transaction.leave_open() if end == "leave_open" else await getattr(transaction, end)()
            sent[end] = transaction.result

        async def states() -> list[str]:
            fates = [await fate(mq, one) for one in (*sent.values(), recalled)]
            return [(one["waiting"] or one["groups"][0])["state"] for one in fates]

        await trio.sleep(50)
        halves = ["uncommitted", "uncommitted"] if apache else ["transaction", "rolled_back"]
        assert await states() == ["timer", "timer", *halves, "waiting", "recalled"]
        for name in "timer", "level":
            assert abs((await fate(mq, sent[name]))["waiting"]["at_ms"] - now_ms - 120_000) < 1100
        await trio.sleep(500)
        assert await states() == ["waiting", "waiting", "discarded", halves[1], "waiting", "recalled"]
        await mq.admin.resume_transaction((await fate(mq, sent["leave_open"]))["waiting"]["text"].split()[-1].strip("`."))
        assert apache or (await states())[2] == "transaction"


async def test_an_expired_message_names_the_groups_that_never_got_it(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    given: list[Any] = []
    monkeypatch.setattr(commands, "with_client", lambda work, namesrv: given.append(work) or 0)
    async with running("b") as lab, lab.connect() as mq, mq.producer() as producer:
        broker = await lab.start_broker("a", file_reserved_time=0, delete_when=";".join(f"{hour:02}" for hour in range(24)))
        await send(mq, 2)
        await mq.admin.create_topic("T", broker=lab.address("a"), attributes={"reserve.time": "0.0001"})
        for name, to_ms in ("late", 0), ("quick", -1):
            await mq.admin.create_group(name)
            await mq.admin.reset_offset(name, "T", to_ms=to_ms)
        for _ in range(4):
            await producer.send("T", broker.host.random.randbytes(400_000), queue=QUEUE)
        with trio.fail_after(600):
            while not broker.store.queue("T", 0).min_offset:
                await trio.sleep(10)
        assert [(one["group"], one["state"]) for one in (await fate_at(mq, QUEUE, 1))["groups"]] == [
            ("late", "expired"),
            ("quick", "passed"),
        ]
        commands.get_message(topic="T", queue="a/0", offset=1)
        assert await given[0](mq) == 1
        out, err = capfd.readouterr()
        assert "Retention deleted the message" in out
        assert "has expired" in err


async def test_a_wrong_place_gets_one_sentence(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    given: list[Any] = []
    monkeypatch.setattr(commands, "with_client", lambda work, namesrv: given.append(work) or 0)
    async with running("a", "b") as lab, lab.connect() as mq:
        await send(mq, 2)
        assert (await mq.admin.message_at(QUEUE, 1)).body == b"1"
        for offset in -1, 2:
            with pytest.raises(MessageIllegal, match="its offsets are 0 to 1"):
                await mq.admin.message_at(QUEUE, offset)
        for queue, complaint in ("0", "BROKER/NUMBER"), ("a/x", "BROKER/NUMBER"), ("a/1", "no queue a/1"), ("c/0", "no queue c/0"):
            commands.get_message(topic="T", queue=queue, offset=0)
            with pytest.raises(ConfigError, match=complaint):
                await given.pop()(mq)
        for options in {}, {"topic": "T", "queue": "0"}, {"id": "X", "offset": 0}:
            with pytest.raises(ConfigError, match="by its id, or else"):
                commands.get_message(**options)


async def test_a_user_sees_only_its_groups_and_no_reason_of_a_closed_dead_letter(autojump_clock: MockClock) -> None:
    async with running() as lab:
        lab.crash()
        await lab.start_broker("a", **SECURED)
        async with lab.connect("admin", credentials=ROOT) as root:
            (sent,) = await send(root, 1)
            for name in "G", "consumed", "secret":
                async with root.consumer("T", group=name, from_where="first") as consumer:
                    await (await anext(consumer)).nack(delay_level=-1, reason="card 1234")
            await root.admin.access.create_user("ops", user("ops").secret_key)
            for resource in "Topic:T", "Group:G":
                await root.admin.access.allow("ops", resource, "Get")
            await root.admin.access.allow("ops", "Group:consumed", "Sub")
            message = await root.admin.message_by_id(sent.offset_message_id)
        async with lab.connect(credentials=user("ops")) as mq:
            found = await fate_of(mq, message)
        assert [(one["group"], one["state"]) for one in found["groups"]] == [("G", "dead"), ("consumed", "unknown")]
        assert HIDDEN_GROUPS in found["unknown"]
        assert "secret" not in str(found)
        assert "1234" not in str(found)


@pytest.mark.slow
async def test_a_new_master_tells_the_same_fates(autojump_clock: MockClock) -> None:
    async with group("vote") as voters, voters.lab.connect() as mq:
        master = await voters.master()
        sent = await send(mq, 3)
        async with mq.consumer("T", group="G", from_where="first") as consumer:
            await (await anext(consumer)).ack()
            await (await anext(consumer)).nack(delay_level=18)
            await (await anext(consumer)).nack(delay_level=-1)
        async with mq.simple_consumer("T", group="P", from_where="first", invisible=3600) as popper:
            await popper.ack((await popper.receive(2))[1])
        async with mq.producer(group="shop", checker=undecided) as producer:
            sent.append(await producer.send("T", "x", delay=3600))
            for rolls_back in False, True:
                async with producer.transaction("T", "x", check_after=3600) as transaction:
                    await transaction.rollback() if rolls_back else transaction.leave_open()
                sent.append(transaction.result)

        async def states() -> list[list[str]]:
            fates = [await fate(mq, one) for one in sent]
            assert not any(one["unknown"] for one in fates)
            return [[each["state"] for each in one["groups"] or [one["waiting"]]] for one in fates]

        await trio.sleep(6)
        expected = [["passed", "in_work"], ["retry", "passed"], ["dead", "waiting"], ["timer"], ["transaction"], ["rolled_back"]]
        assert await states() == expected
        voters.crash(master)
        await voters.master(but=master)
        assert await states() == expected
