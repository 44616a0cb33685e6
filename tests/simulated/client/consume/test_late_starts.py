"""A group meets a new broker while all brokers that know its age are down. Its consumer closes before one of them returns."""

from __future__ import annotations

import pytest
import trio

import trmq
from simulated.client.consume.late_starts import AT_A, BACKLOG, begin_elsewhere, member_gets, subscribe_first
from simulated.client.consuming import Clock, fill
from simulated.client.lab import pair, running, take
from trmq.broker.serving.handlers.consume import offset
from trmq.broker.tables.offsets import OffsetTable
from trmq.wire.codes import RequestCode

pytestmark = pytest.mark.slow


@pytest.fixture
def nothing_is_young(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(offset, "YOUNG_BYTES", -1)


@pytest.mark.parametrize("restart", [False, True])
async def test_a_later_member_gets_the_backlog_once(restart: bool, autojump_clock: Clock, nothing_is_young: None) -> None:
    async with running() as lab, lab.connect() as mq:
        await begin_elsewhere(lab, mq)
        assert await member_gets(lab) == [3]
        if restart:
            await trio.sleep(10)
            lab.crash("a")
            await lab.start_broker("a")
        await lab.start_broker("old")
        assert set(await member_gets(lab)) == {0, 1, 2, 3, 4}
        assert await member_gets(lab) == [5]


async def test_a_member_that_did_not_start_the_queue_goes_back_while_it_runs(autojump_clock: Clock, nothing_is_young: None) -> None:
    async def old_returns(consumer: trmq.Consumer) -> None:
        await lab.start_broker("old")
        assert [message.offset for message in await take(consumer, 5 + BACKLOG) if message.queue == AT_A] == [0, 1, 2, 3, 4]

    async with running() as lab, lab.connect() as mq:
        await begin_elsewhere(lab, mq)
        assert await member_gets(lab) == [3]
        assert await member_gets(lab, old_returns) == [4]


async def test_a_young_queue_was_read_from_its_start_and_does_not_go_back(autojump_clock: Clock) -> None:
    async with running() as lab, lab.connect() as mq:
        await begin_elsewhere(lab, mq)
        assert await member_gets(lab) == [0, 1, 2, 3]
        await lab.start_broker("old")
        assert await member_gets(lab) == [4]


@pytest.mark.parametrize("how", ["seek", "reset", "clone", "reader"])
async def test_what_a_user_has_skipped_stays_skipped(how: str, autojump_clock: Clock, nothing_is_young: None) -> None:
    async with running() as lab, lab.connect() as mq:
        await begin_elsewhere(lab, mq)
        assert await member_gets(lab, (lambda consumer: consumer.seek_to_end(AT_A)) if how == "seek" else None) == [3]
        async with lab.connect("tool") as tool:
            if how == "reset":
                # As mqadmin does it. trmq's own reset is refused while the old broker is down.
                fields = {"topic": "T", "group": "g", "timestamp": "-1", "isForce": "true"}
                await tool.admin._instance.ask(lab.address("a"), RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, fields)
            elif how == "clone":
                lab.brokers["a"].offsets.commit("source", "T", 0, 4)
                lab.brokers["a"].offsets.clone("source", "g", "T")
            elif how == "reader":
                async with tool.reader("T", group="g") as reader:
                    await reader.seek_to_end()
                    await reader.commit()
        await lab.start_broker("old")
        assert await member_gets(lab) == [4]


async def test_a_group_gets_nothing_older_than_itself_when_trmq_takes_a_store_of_apache(
    autojump_clock: Clock, nothing_is_young: None
) -> None:
    async with running("a", "old") as lab, lab.connect() as mq:
        await fill(mq, BACKLOG)
        await subscribe_first(mq)
        await trio.sleep(200)
        table: OffsetTable = lab.brokers["old"].offsets
        table.since_ms = lambda *_: None
        assert await member_gets(lab) == [3]
        table.since_ms = lambda *_: 0
        assert await member_gets(lab) == [4]


@pytest.mark.parametrize("seeks", [False, True])
async def test_a_promoted_slave_knows_whether_the_start_is_final(seeks: bool, autojump_clock: Clock, nothing_is_young: None) -> None:
    async with pair() as lab, lab.connect() as mq:
        await begin_elsewhere(lab, mq)
        assert await member_gets(lab, (lambda consumer: consumer.seek_to_end(AT_A)) if seeks else None) == [3]
        await trio.sleep(20)
        lab.crash("a")
        await mq.admin.change_role(lab.address("a1"), "ASYNC_MASTER")
        await lab.start_broker("old")
        assert set(await member_gets(lab)) == ({4} if seeks else {0, 1, 2, 3, 4})


async def test_a_broker_that_does_not_know_the_groups_age_moves_no_other_broker_back(autojump_clock: Clock, nothing_is_young: None) -> None:
    async with running() as lab, lab.connect() as mq:
        await fill(mq, BACKLOG)
        await subscribe_first(mq)
        await trio.sleep(600)
        assert await member_gets(lab) == [3]
        await lab.start_broker("b")
        await mq.admin.create_topic("T", queues=1, broker=lab.address("b"))
        await trio.sleep(40)
        lab.brokers["b"].offsets.reset("g", "T", 0, 0)
        assert await member_gets(lab) == [4]
