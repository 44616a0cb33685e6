"""`Producer.transaction` and the checker."""

from __future__ import annotations

from contextlib import suppress
from unittest.mock import AsyncMock

import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.client.lab import ClusterRig, running
from trmq.common.record import decode_records
from trmq.message import decode_properties


class Checker:
    def __init__(self, *answers: object) -> None:
        self.answers, self.asked = list(answers), list[bytes]()

    async def check(self, message: trmq.Received) -> object:
        self.asked.append(message.body)
        if isinstance(answer := self.answers.pop(0), Exception):
            raise answer
        return answer


def delivered(lab: ClusterRig) -> list[bytes]:
    parts = [part for queue in range(8) for part in lab.brokers["a"].store.pull("T", queue, 0, 100, 1 << 20).slices]
    return sorted(message.body for part in parts for message in decode_records(part))


async def test_the_end_of_the_block_commits_and_no_checker_is_asked_while_it_runs(autojump_clock: MockClock) -> None:
    checker = Checker(False)
    async with running() as lab, lab.connect() as mq, mq.producer(checker=checker.check) as producer:
        async with producer.transaction("T", b"slow"):
            await trio.sleep(40)
            assert delivered(lab) == []
        assert delivered(lab) == [b"slow"]
        async with producer.transaction("T", b"dropped") as transaction:
            assert await transaction.rollback()
            with pytest.raises(ValueError, match="only one"):
                await transaction.commit()
        await trio.sleep(100)
        assert (delivered(lab), checker.asked) == ([b"slow"], [])


@pytest.mark.parametrize("outcome", [True, False])
async def test_after_an_exception_the_checker_decides(autojump_clock: MockClock, outcome: bool) -> None:
    checker, body = Checker(None, OSError("no database"), "yes", outcome), b"long" * 5000
    async with running() as lab, lab.connect() as mq, mq.producer(checker=checker.check) as producer:
        with suppress(KeyError):
            async with producer.transaction("T", body):
                raise KeyError
        await trio.sleep(90)
        assert delivered(lab) == []
        await trio.sleep(100)
        assert (len(delivered(lab)), checker.asked) == (outcome, [body] * 4)


async def test_a_cancelled_block_does_not_commit(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(checker=Checker(False).check) as producer:
        with trio.move_on_after(1):
            async with producer.transaction("T", b"x"):
                await trio.sleep_forever()
        await trio.sleep(60)
        assert delivered(lab) == []


async def test_a_new_process_answers_for_the_old_one(autojump_clock: MockClock) -> None:
    async with running() as lab:
        async with (
            lab.connect() as mq,
            mq.producer(checker=Checker().check) as producer,
            producer.transaction("T", b"x", delay_level=3, check_after=20) as transaction,
        ):
            transaction.leave_open()
        async with lab.connect("second") as mq, mq.producer(checker=Checker(True).check, check_topics=["T"]):
            await trio.sleep(28)
            assert delivered(lab) == []
            await trio.sleep(5)
        assert delivered(lab) == [b"x"]


async def test_a_commit_that_misses_its_broker_is_repeated_by_the_checker(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(checker=Checker(True).check) as producer:
        async with producer.transaction("T", b"x") as transaction:
            lab.crash()
            assert not await transaction.commit()
        await lab.start_broker()
        await trio.sleep(60)
        assert delivered(lab) == [b"x"]


async def test_a_commit_after_another_producers_rollback_raises(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(checker=Checker().check) as producer:
        await mq.admin.create_topic("T")
        async with lab.connect("second") as other, other.producer(checker=Checker(False).check, check_topics=["T"]):
            with pytest.raises(trmq.RemoteRefused, match="rolled back"):
                async with producer.transaction("T", b"x"):
                    await trio.sleep(40)


async def test_the_block_does_not_run_unless_the_half_message_is_safe(autojump_clock: MockClock) -> None:
    async with running() as lab:
        lab.crash()
        await lab.start_broker(broker_role="SYNC_MASTER")
        async with lab.connect() as mq, mq.producer(checker=Checker().check) as producer, mq.producer(group="plain") as plain:
            for one, error, words in (producer, trmq.SendFailed, "SLAVE_NOT_AVAILABLE"), (plain, trmq.ConfigError, "needs a checker"):
                with pytest.raises(error, match=words):
                    async with one.transaction("T", b"x"):
                        pytest.fail("the block has run")
        assert len(lab.brokers["a"].opened.transactions.ledger) == 0


async def test_an_operator_resumes_a_transaction_that_had_too_many_checks(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(checker=Checker(*[None] * 15, True).check) as producer:
        await mq.admin.update_broker_config(lab.address("a"), {"transactionCheckMax": "15"})
        async with producer.transaction("T", b"x") as transaction:
            transaction.leave_open()
        await trio.sleep(500)
        (discarded,) = await mq.admin.message_by_unique_key("TRANS_CHECK_MAX_TIME_TOPIC", transaction.message_id)
        await mq.admin.resume_transaction(discarded.offset_message_id)
        await trio.sleep(7)
        assert delivered(lab) == [b"x"]


@pytest.mark.parametrize("topic", ["T", "Other"])
async def test_without_a_group_no_other_service_rolls_a_transaction_back(autojump_clock: MockClock, topic: str) -> None:
    asked = []

    async def stranger(message: trmq.Received) -> bool:
        asked.append(message.topic)
        return False

    async with running() as lab, lab.connect("bank") as bank:
        for name in "T", "Other":
            await bank.admin.create_topic(name, queues=1)
        async with bank.producer(checker=stranger, check_topics=[topic]):
            async with (
                lab.connect() as mq,
                mq.producer(checker=Checker().check) as producer,
                producer.transaction("T", b"x") as transaction,
            ):
                transaction.leave_open()
            await trio.sleep(60)
        assert set(asked) == {topic} - {"Other"}
        async with lab.connect() as mq, mq.producer(checker=Checker(True).check, check_topics=["T"]):
            await trio.sleep(60)
        assert delivered(lab) == [b"x"]


@pytest.mark.parametrize("topics", [["T"], []])
async def test_a_half_message_in_the_default_group_itself_is_still_checked(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, topics: list[str]
) -> None:
    """Earlier releases wrote such messages. A checker of other topics may commit one, but not roll it back."""
    checker = Checker(None if topics else False, True)
    async with running() as lab, lab.connect() as mq, mq.producer(checker=checker.check, check_topics=topics) as producer:
        assert ("give group= or check_topics=" in caplog.text) == (not topics)
        await producer.send("T", b"x", properties={"TRAN_MSG": "true", "PGROUP": "trmq_producer"})
        assert delivered(lab) == []
        await trio.sleep(90)
        assert delivered(lab) == [b"x"]


async def test_a_mock_can_be_a_checker(autojump_clock: MockClock) -> None:
    """A mock has each attribute, so it seems to wrap functions without end."""
    async with running() as lab, lab.connect() as mq, mq.producer(checker=AsyncMock(return_value=True), check_topics=["T"]) as producer:
        async with producer.transaction("T", b"x") as transaction:
            transaction.leave_open()
        await trio.sleep(60)
        assert delivered(lab) == [b"x"]


@pytest.mark.parametrize("options", [{}, {"delay": 5}])
async def test_a_forwarded_message_has_only_the_applications_properties(autojump_clock: MockClock, options: dict[str, float]) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="shop", checker=Checker().check) as producer:
        async with producer.transaction("T", b"x", properties={"tenant": "a"}, check_after=9, **options):
            pass
        async with mq.consumer("T", group="g", from_where="first") as consumer:
            await (await anext(consumer)).nack()
            retried = await anext(consumer)
        passed = {name: value for name, value in retried.properties.items() if name not in ("UNIQ_KEY", "WAIT")}
        assert decode_properties(producer.prepare("U", b"y", properties=passed).properties).keys() == {"UNIQ_KEY", "WAIT", "tenant"}


async def test_a_commit_without_a_master_is_not_confirmed_and_the_checker_decides(autojump_clock):
    checker = Checker(True)
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(checker=checker.check) as producer:
        await mq.admin.create_topic("T", queues=1)
        async with producer.transaction("T", b"x", queue=trmq.MessageQueue("T", "a", 0)) as transaction:
            lab.crash("a")
            await trio.sleep(35)  # the route loses the master
            assert not await transaction.commit()
        await lab.start_broker("a")
        await trio.sleep(100)
        assert delivered(lab) == [b"x"]
