"""The messages that only the former voters had at a forced switch are counted, and come back."""

from __future__ import annotations

import errno
import zlib
from typing import Any
from unittest.mock import patch

import pytest
import trio

from simulated.broker.harness import Client
from simulated.broker.popping import pop
from simulated.failover.group import OK, Group, group, until
from simulated.failover.steps import FILLER, SMALL, expire
from trmq.broker.serving.server.gate import is_admin
from trmq.broker.serving.server.requests import REQUESTS
from trmq.broker.tables.forced_tails import ForcedTails
from trmq.client.admin.resend import Report, give_up, resend
from trmq.common.record import decode_records
from trmq.errors import TrmqError
from trmq.message import COMPRESSED, StoredMessage
from trmq.replica.join_protocol import SlaveJoin
from trmq.replica.slave_session import CannotFollow
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.fate import FOR_POPS
from trmq.wire.headers.send import EndTransaction
from trmq.wire.tails import PAGE_RECORDS

pytestmark = pytest.mark.slow


async def begin(made: Group) -> Client:
    """A client of the first master."""
    master = await made.master()
    await trio.sleep(2)
    assert await made.send(master, b"shared") == [OK]
    return await made.client(master)


async def crash(made: Group, names: list[str]) -> None:
    await trio.sleep(2)
    for name in names:
        made.crash(name)


async def force(made: Group, **config: Any) -> str:
    """The voters die, and the standbys, which were down, take over. Returns their master."""
    await crash(made, made.names)
    for name in made.standbys:
        await made.start(name, **config)
    await trio.sleep(5)
    async with made.lab.connect() as mq:
        await mq.admin.sites.force("a", [f"n{name}" for name in made.standbys])
    return await made.master()


async def bring_back(made: Group, *names: str) -> None:
    for name in names:
        await made.start(name)
    await until(lambda: all(made[name].failover.is_standby and made[name].round.replication.link_is_up for name in names), 30)
    await trio.sleep(2)


async def run(made: Group, command: Any = resend, **options: Any) -> Report:
    options.setdefault("without", [f"n{name}" for name in made.names if name not in made.lab.brokers])
    async with made.lab.connect() as mq:
        return await command(mq.admin, "a", **options)


def counts(made: Group) -> list[int]:
    return [made[name].forced_tails.lost_messages for name in made.names if name in made.lab.brokers]


def tail_files(made: Group, name: str) -> list[str]:
    return [file for file in made[name].host.disk.names("trmq") if file.startswith("tail-")]


async def stored(client: Client, topic: str, queue_id: int = 0) -> list[StoredMessage]:
    found: list[StoredMessage] = []
    while (answer := await client.pull(topic, len(found), queue_id=queue_id, suspend_timeout_millis=0)).code == OK:
        found += decode_records(answer.body)
    return found


def content(messages: list[StoredMessage]) -> list[object]:
    return [(one.body, one.properties, one.flag, one.sys_flag, one.born_ms, one.born_host) for one in messages]


async def test_each_message_of_three_tails_comes_back_once_and_as_it_was(autojump_clock, seed):
    async with group("vote", seed=seed, standbys=3) as made:
        client = await begin(made)
        await crash(made, made.standbys)
        for number in range(PAGE_RECORDS):
            await client.send("new", b"%d" % number, {"TAGS": "t", "KEYS": "k", "own": "1"}, queue_id=3)
        await client.send("new", zlib.compress(b"packed"), queue_id=3, sys_flag=COMPRESSED)
        await client.send("new", b"too large for the other site" * 200, queue_id=3)
        before, count = content(await stored(client, "new", 3)), PAGE_RECORDS + 2
        master = await force(made, max_message_size=4000)
        await bring_back(made, *made.names)
        assert await run(made, dry_run=True) == Report(sent=count)
        assert (counts(made), "new" in made[master].topics) == ([count] * 3, False)
        assert await run(made) == Report(sent=count)
        assert content(await stored(await made.client(master), "new", 3)) == before
        made.crash("0")
        await made.start("0")
        assert (counts(made), len(tail_files(made, "0"))) == ([0] * 3, 1)


async def end(client: Client, sent: Command, key: str, outcome: int) -> None:
    header = EndTransaction("p", int(sent.ext["queueOffset"]), int(sent.ext["msgId"][-16:], 16), outcome, key)
    assert (await client.ask(RequestCode.END_TRANSACTION, header)).code == OK


async def test_transactions_keep_their_decisions_and_timers_their_times(autojump_clock, seed):
    async with group("vote", seed=seed, standbys=3) as made:
        client = await begin(made)

        async def half(key: str) -> Command:
            return await client.send("T", key.encode(), {"TRAN_MSG": "true", "PGROUP": "p", "UNIQ_KEY": key})

        early = await half("early")
        await client.send("T", b"fired", {"TIMER_DELAY_SEC": "3"})
        await crash(made, made.standbys)
        await end(client, early, "early", 8)
        await end(client, await half("committed"), "committed", 8)
        await end(client, await half("undone"), "undone", 12)
        await half("open")
        await client.send("T", b"timer", {"TIMER_DELAY_SEC": "60"})
        await client.send("T", b"level", {"DELAY": "5"})
        due = trio.current_time() + 60
        await client.send("T", b"lite", {"__LITE_TOPIC": "chat"})
        master = await force(made)
        await bring_back(made, "0")
        await (await made.client(master)).send("T", b"newer", {"__LITE_TOPIC": "chat"})
        assert await run(made) == Report(sent=6, present=1)
        await trio.sleep_until(due - 2)
        messages = await stored(await made.client(master), "T")
        assert [one.body for one in messages] == [b"shared", b"fired", b"newer", b"early", b"committed", b"lite"]
        assert messages[-1].properties["INNER_MULTI_QUEUE_OFFSET"] == "1"
        assert made[master].opened.transactions.report()["transactionsOpen"] == "1"
        await trio.sleep_until(due + 3)
        assert sorted((await made.read(master))[6:]) == [b"level", b"timer"]


async def test_a_tail_counts_until_the_master_has_acknowledged_it(autojump_clock, seed):
    async with group("vote", seed=seed, standbys=3) as made:
        client = await begin(made)
        await crash(made, made.standbys)
        await client.send("T", b"lost")
        master = await force(made)
        await bring_back(made, "0")

        def cut_off_the_master(_text: str) -> None:
            made.cut(master, *(f"broker-{name}" for name in made.standbys if name != master))

        with pytest.raises(TrmqError):
            await run(made, progress=cut_off_the_master)
        assert counts(made) == [1]
        made.world.net.heal()
        await trio.sleep(10)
        assert (await run(made)).is_complete
        await bring_back(made, "1")
        assert await run(made) == Report(present=1)
        assert (counts(made), await made.read(await made.master())) == ([0, 0], [b"shared", b"lost"])


async def test_messages_of_a_deleted_topic_count_until_they_are_given_up(autojump_clock, seed):
    async with group("vote", seed=seed, standbys=3) as made:
        client = await begin(made)
        await crash(made, made.standbys)
        await client.send("T", b"deleted")
        await client.send("U", b"wanted")
        master = await force(made)
        assert (await (await made.client(master)).ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == OK
        await bring_back(made, "0")
        report = await run(made)
        assert (report.sent, report.refused.total(), counts(made)) == (1, 1, [2])
        assert await run(made, give_up) == Report(given_up=2)
        assert (counts(made), len(tail_files(made, "0"))) == ([0], 1)


async def test_a_tail_outlives_a_full_disk_a_new_copy_and_a_crash(autojump_clock, seed):
    async with group("vote", seed=seed, standbys=3, **SMALL) as made:
        client = await begin(made)
        await crash(made, made.standbys)
        await client.send("T", b"lost")
        master = await force(made)
        assert await made.send(master, *FILLER) == [OK] * 12
        await expire(made[master])
        made.world.host("broker-0").next_disk.fail("write", errno.ENOSPC, path="trmq/tail.new")
        await made.start("0")
        await until(lambda: bool(tail_files(made, "0")), 30)
        made.crash("0")
        await bring_back(made, "0")
        assert (counts(made), made["0"].store.min_phy > 0) == ([1], True)
        assert await run(made) == Report(sent=1)


async def test_the_tail_of_an_ordinary_failover_neither_counts_nor_can_be_read(autojump_clock, seed):
    async with group("vote", seed=seed) as made:
        client, old = await begin(made), await made.master()
        made.cut(old)
        with trio.move_on_after(0.2):
            await client.send("T", b"never acknowledged")
        made.crash(old)
        await made.master()
        made.world.net.heal()
        await made.start(old)
        await made.settled()
        (file,) = tail_files(made, old)
        assert counts(made) == [0] * 3
        for name in file, "vote.json":
            answer = await (await made.client(old)).ask(RequestCode.TRMQ_READ_TAIL, {"name": name, "position": "0"})
            assert answer.code == ResponseCode.INVALID_PARAMETER


def test_only_the_admin_listener_takes_records():
    assert is_admin(REQUESTS[RequestCode.TRMQ_RESEND_RECORDS])


def test_a_longer_tail_without_messages_does_not_hide_that_of_another_switch():
    tails = ForcedTails(None)
    for name in "tail-100-200-lost-1.log", "tail-100-900-lost-0.log":
        tails.note(name)
    assert tails.lost_messages == 1


async def test_tails_count_until_each_broker_has_rejoined_or_is_gone_for_good(autojump_clock, seed):
    async with group("vote", seed=seed, standbys=3) as made:
        client = await begin(made)
        await crash(made, made.standbys)
        await trio.sleep(2)
        assert await run(made) == Report(), "no switch was forced"
        await client.send("T", b"lost")
        await force(made)
        assert "--without n0,n1,n2" in (await run(made, without=[])).problems[0]
        await bring_back(made, "0")
        for command in resend, give_up:
            report = await run(made, command, without=["n1"])
            assert (report.sent, report.is_complete, counts(made)) == (0, False, [1])
        assert (await run(made, without=["n1", "n2"]), counts(made)) == (Report(sent=1), [0])


async def test_a_resend_obeys_compaction_purges_deletions_and_the_ban_on_new_topics(autojump_clock, seed):
    async with group("vote", seed=seed, standbys=3) as made:
        client = await begin(made)
        async with made.lab.connect() as mq:
            await mq.admin.create_topic("state", queues=1, attributes={"cleanup.policy": "COMPACTION"})
            for topic in "reused", "earlier":
                await mq.admin.create_topic(topic, queues=1)
            await mq.admin.purge_topic("earlier")
        await crash(made, made.standbys)
        for topic in "state", "T", "reused", "unknown", "earlier":
            assert (await client.send(topic, b"lost", {"KEYS": "k"})).code == OK
        await client.send("T", b"a purge spares it", {"TIMER_DELAY_SEC": "600"})
        client = await made.client(await force(made, auto_create_topic_enable=False))
        assert (await client.ask(RequestCode.TRMQ_PURGE_TOPIC, {"topic": "T"})).code == OK
        await client.send("state", b"newer", {"KEYS": "k"})
        assert (await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "reused"})).code == OK
        async with made.lab.connect() as mq:
            await mq.admin.create_topic("reused", queues=1)
        await bring_back(made, "0")
        report = await run(made)
        assert (report.sent, counts(made)) == (2, [6])
        causes = "compaction topic state", "T was deleted or purged", "reused was deleted or purged", "cannot create topic unknown"
        for cause, reason in zip(causes, report.refused, strict=True):
            assert cause in reason


async def test_a_group_pops_a_dead_letter_that_was_resent_to_it_in_the_tail(autojump_clock, seed):
    async with group("vote", seed=seed, standbys=3) as made:
        client = await begin(made)
        await pop(client)
        await crash(made, made.standbys)
        assert (await client.send("%RETRY%g", b"letter", {FOR_POPS: "true", "RETRY_TOPIC": "T"})).code == OK
        master = await force(made)
        await bring_back(made, "0")
        assert await run(made) == Report(sent=1)
        assert b"letter" in [one.message.body for one in await pop(await made.client(master))]


async def test_retention_takes_only_the_shared_log_while_the_tail_has_no_room(autojump_clock, seed):
    async with group("vote", seed=seed, standbys=3, **SMALL) as made:
        await begin(made)
        await made.send(await made.master(), *FILLER)
        await crash(made, made.standbys)
        await made.send(await made.master(), *FILLER)
        master = await force(made)
        await made.send(master, *FILLER, *FILLER)
        await expire(made[master])
        with patch.object(SlaveJoin, "with_room", side_effect=CannotFollow("no room")):
            await made.start("0")
            await trio.sleep(5.5)
            shared_end, policy = made[master].failover.epochs.entries[-1].start, made["0"].opened.store_service.cleaner.policy
            assert made[master].store.min_phy > shared_end + 1
            assert [await policy.may_remove(end) for end in (shared_end, shared_end + 1)] == [True, False]
        await until(lambda: counts(made) != [0], 60)
        assert counts(made) == [len(FILLER)]
