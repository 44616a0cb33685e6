"""Transactions that stay open for long: their checks go on, retention passes them by, and they fill only their own group's limit."""

from __future__ import annotations

from itertools import pairwise

import pytest
import trio

from simulated.broker.harness import BrokerRig, running
from simulated.broker.transacting import COMMIT, ROLLBACK, begin, bodies, end, producer, stored
from trmq.broker.features.transactions import service
from trmq.message import CHECK_MAX_TOPIC, HALF_TOPIC, START_DELIVER_TIME
from trmq.sim.world import World
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.transaction import FIRST_HALF, UNDECIDED_FIELD

FILE_BYTES = 1 << 16
SMALL_FILES = {"mapped_file_size_commit_log": FILE_BYTES}
HOUR_S = 3600


async def delete_the_old_files(lab: BrokerRig) -> None:
    """Begin a new log file, and remove all others that nothing needs."""
    client = await lab.client("filler")
    for _ in range(2):
        await client.send("Other", bytes(40_000))
    await trio.sleep(1)  # for the flush
    await lab.broker.opened.store_service.cleaner.clean(None, at_once=True)


async def stay_connected(client, seconds: float) -> None:
    for _ in range(round(seconds / 60)):
        await trio.sleep(60)
        await client.heartbeat("", producer="p")


@pytest.mark.slow
async def test_the_checks_go_on_with_pauses_that_grow_to_an_hour(autojump_clock):
    async with running(transaction_check_interval=600_000, clean_resource_interval=600_000) as lab:
        await begin(client := await producer(lab))
        await stay_connected(client, 9 * HOUR_S)
        pauses_s = [round((later.store_ms - one.store_ms) / 1000) for one, later in pairwise(stored(lab, HALF_TOPIC)[1:])]
        assert pauses_s[:16] == [600] * 14 + [750, 938]
        assert pauses_s[-2:] == [HOUR_S, HOUR_S]
        await end(client, client.told[-1])
        assert bodies(lab) == [b"K"]


@pytest.mark.slow
@pytest.mark.parametrize("checks_max", [0, 1])
async def test_a_transaction_without_producers_outlasts_the_retention_time_without_a_copy(autojump_clock, checks_max):
    async with running(transaction_check_max=checks_max, file_reserved_time=0) as lab:
        await begin(await lab.client())
        await trio.sleep(1000)
        assert len(stored(lab, HALF_TOPIC)) == 1
        assert stored(lab, CHECK_MAX_TOPIC) == []
        client = await producer(lab)
        await trio.sleep(31)
        await end(client, client.told[0])
        assert bodies(lab) == [b"K"]


@pytest.mark.parametrize("outcome", [COMMIT, ROLLBACK])
@pytest.mark.parametrize("restarts", [False, True])
async def test_the_first_offsets_decide_a_transaction_whose_first_record_is_gone(autojump_clock, restarts, outcome):
    world = World(1)

    async def decide(lab: BrokerRig) -> None:
        client = await producer(lab)
        assert (await end(client, sent, outcome)).code == 0
        await end(client, sent, COMMIT)
        await trio.sleep(60)
        assert client.told == []
        assert bodies(lab) == ([b"K"] if outcome == COMMIT else [])
        assert not any(FIRST_HALF in message.properties for message in stored(lab))

    async with running(world, **SMALL_FILES) as lab:
        sent = await begin(await lab.client())
        for _ in range(2):
            await delete_the_old_files(lab)
        assert len(lab.broker.store.log.segments) == 1
        if not restarts:
            await decide(lab)
    if restarts:
        async with running(world, **SMALL_FILES) as lab:
            await decide(lab)


async def test_a_late_rollback_does_not_end_a_second_transaction_with_the_same_key(autojump_clock):
    async with running(**SMALL_FILES) as lab:
        client = await lab.client()
        properties = {"TRAN_MSG": "true", "PGROUP": "p", "UNIQ_KEY": "K"}
        first = await client.send("T", b"first", properties, queue_id=1)
        second = await client.send("T", b"second", properties, queue_id=1)
        await end(client, first, ROLLBACK)
        await delete_the_old_files(lab)
        assert (await end(client, first, ROLLBACK)).code == ResponseCode.SYSTEM_ERROR
        await end(client, second)
        assert bodies(lab) == [b"second"]


async def test_rolls_do_not_put_off_the_next_check(autojump_clock):
    async with running(**SMALL_FILES) as lab:
        await begin(client := await producer(lab))
        began = trio.current_time()
        while trio.current_time() < began + 38:
            await delete_the_old_files(lab)
            await trio.sleep(2)
        assert len(client.told) == 2
        await end(client, client.told[0])
        assert bodies(lab) == [b"K"]


async def test_retention_keeps_the_original_until_its_copy_is_on_the_disk(autojump_clock):
    async with running(flush_disk_type="ASYNC_FLUSH") as lab:
        await begin(await lab.client())
        await trio.sleep(2)
        transactions = lab.broker.opened.transactions
        wanted = lab.broker.store.max_phy
        lab.disk.latency = lambda op, path: 20.0 if op == "sync" else 0.0
        assert await transactions.kept_from(wanted) <= stored(lab, HALF_TOPIC)[0].phy_offset
        lab.disk.latency = lambda op, path: 0.0
        await trio.sleep(60)
        assert await transactions.kept_from(wanted) == stored(lab, HALF_TOPIC)[1].phy_offset


async def test_a_disk_that_refuses_sends_still_takes_rolls_checks_and_ends(autojump_clock):
    async with running(clean_resource_interval=600_000) as lab:
        client = await producer(lab)
        sent = [await begin(client, key) for key in "ABC"]
        store = lab.broker.store
        store.refuse_writes = "the disk is full"
        assert (await begin(client, "D")).code == ResponseCode.SERVICE_NOT_AVAILABLE
        assert (await end(client, sent[0])).code == 0
        wanted = store.max_phy
        assert await lab.broker.opened.transactions.kept_from(wanted) >= wanted
        rolled_end = store.max_phy
        await trio.sleep(40)
        assert len(client.told) == 4
        assert store.max_phy == rolled_end
        assert (await end(client, sent[1], ROLLBACK)).code == 0
        assert (await end(client, client.told[1])).code == 0
        assert bodies(lab) == [b"A", b"C"]


async def test_a_log_of_nothing_but_open_transactions_is_not_copied_round_and_round(autojump_clock):
    async with running(**SMALL_FILES) as lab:
        client = await lab.client()
        for number in range(20):
            await begin(client, f"K{number}", padding="x" * 8000)
        await trio.sleep(7)
        end_before = lab.broker.store.max_phy
        assert await lab.broker.opened.transactions.kept_from(end_before) < FILE_BYTES
        assert lab.broker.store.max_phy == end_before


@pytest.mark.parametrize("were_looked_at", [False, True])
async def test_a_group_at_its_limit_leaves_room_for_the_others(autojump_clock, monkeypatch, were_looked_at):
    monkeypatch.setattr(service, "OPEN_MAX", 16)
    async with running() as lab:
        client = await lab.client()
        sent = [await begin(client, f"K{number}") for number in range(8)]
        await trio.sleep(7 if were_looked_at else 0)
        codes = [(await begin(client, f"L{number}")).code for number in range(8)]
        assert codes.count(0) == (0 if were_looked_at else 4)
        assert codes[-1] == ResponseCode.SYSTEM_BUSY
        for number in range(20):
            other = await begin(client, f"M{number}", PGROUP="other")
            assert (await end(client, other, producer_group="other")).code == 0
        await trio.sleep(7)
        for one in sent[:5]:
            await end(client, one)
        assert (await begin(client)).code == 0


async def test_the_age_of_the_oldest_transaction_outlasts_rolls_and_a_restart(autojump_clock):
    world = World(1)
    async with running(world, **SMALL_FILES) as lab:
        client = await lab.client()
        await begin(client, "not due", PGROUP="patient", CHECK_IMMUNITY_TIME_IN_SECONDS="5000")
        oldest = await begin(client, "A")
        await trio.sleep(60)
        await begin(client, "B")
        await trio.sleep(500)
        assert UNDECIDED_FIELD not in lab.broker.opened.transactions.report()
        await delete_the_old_files(lab)
    async with running(world, **SMALL_FILES) as lab:
        await trio.sleep(50)
        transactions = lab.broker.opened.transactions
        assert "producer group 'p' has been open for 10 minutes" in transactions.report()[UNDECIDED_FIELD]
        age_ms = transactions.oldest_age_ms
        await end(await lab.client(), oldest)
        await trio.sleep(2)
        assert round((age_ms - transactions.oldest_age_ms) / 1000) == 58


async def test_a_deleted_topic_takes_its_orphans_along(autojump_clock):
    async with running() as lab:
        await begin(client := await lab.client())
        await trio.sleep(40)
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        await trio.sleep(31)
        assert lab.broker.opened.transactions.report()["transactionsOpen"] == "0"


async def test_a_transaction_with_the_start_time_of_ons_client_outlasts_its_checks(autojump_clock):
    async with running() as lab:
        client = await producer(lab)
        await begin(client, **{START_DELIVER_TIME: str(lab.broker.now_ms() + 80_000)})
        await trio.sleep(50)
        assert (await end(client, client.told[-1])).code == 0
        await trio.sleep(25)
        assert bodies(lab) == []
        await trio.sleep(10)
        assert bodies(lab) == [b"K"]
