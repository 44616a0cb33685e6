"""Half messages, their ends and their checks on the wire; and what a restart, a torn write and a truncation leave of them."""

from __future__ import annotations

from math import inf
from typing import Any

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from simulated.broker.harness import BrokerRig, running
from simulated.broker.stopping import stops
from simulated.broker.transacting import COMMIT, ROLLBACK, begin, bodies, end, producer, stored
from trmq.broker.features.transactions import checker, half, ledger, service
from trmq.broker.membership.roles.truncation import end_tables
from trmq.common.record import decode_record
from trmq.errors import DiskFull
from trmq.message import CHECK_MAX_TOPIC, HALF_TOPIC, OP_HALF_TOPIC, encode_host, message_id
from trmq.sim.world import World
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.send import ResumeCheckHalfMessage
from trmq.wire.names import TRANSACTION_GROUP

LOG = f"commitlog/{0:020d}"
QUEUE_OFFSET_AT = 20


def offsets(lab: BrokerRig) -> list[int | None]:
    return [lab.broker.offsets.query(TRANSACTION_GROUP, topic, 0) for topic in (HALF_TOPIC, OP_HALF_TOPIC)]


async def test_a_commit_stores_apaches_records(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await producer(lab)
        first, sent = await begin(client, "A"), await begin(client, "B", TAGS="paid")
        assert (sent.code, sent.ext["queueId"], sent.ext["queueOffset"], bodies(lab)) == (0, "1", "1", [])
        assert (await end(client, sent)).code == 0
        (message,), waiting = stored(lab), stored(lab, HALF_TOPIC)[1]
        assert (waiting.sys_flag, waiting.properties["REAL_TOPIC"], waiting.properties["REAL_QID"]) == (0, "T", "1")
        assert (message.sys_flag, message.prepared_offset, message.born_ms) == (8, waiting.phy_offset, waiting.born_ms)
        assert set(waiting.properties) - set(message.properties) == {"REAL_TOPIC", "REAL_QID"}
        await trio.sleep(2)
        assert offsets(lab) == [0, 0]
        assert (await end(client, first, ROLLBACK)).code == 0
        assert [(op.body, op.properties) for op in stored(lab, OP_HALF_TOPIC)] == [(b"1,", {"TAGS": "d"}), (b"0,", {"TAGS": "d"})]
        await trio.sleep(60)
        assert (offsets(lab), bodies(lab), client.told) == ([2, 2], [b"B"], [])


@pytest.mark.parametrize(("first", "other"), [(COMMIT, ROLLBACK), (ROLLBACK, COMMIT)])
async def test_the_first_end_counts(autojump_clock: MockClock, first: int, other: int) -> None:
    async with running() as lab:
        sent = await begin(client := await producer(lab))
        codes = [(await end(client, sent, outcome)).code for outcome in (0, first, first, other)]
        assert codes == [0, 0, 0, ResponseCode.TRANSACTION_FAILED]
        assert (len(stored(lab)), len(stored(lab, OP_HALF_TOPIC))) == (first == COMMIT, 1)


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({"producer_group": "other"}, "producerGroup"),
        ({"tran_state_table_offset": 1}, "commitLogOffset"),
        ({"tran_state_table_offset": 2}, "tranStateTableOffset"),
        ({"tran_state_table_offset": -1}, "tranStateTableOffset"),
        ({"commit_log_offset": 1 << 60}, "commitLogOffset"),
        ({"msg_id": "L"}, "msgId"),
        ({"topic": "U"}, "topic"),
        ({"commit_or_rollback": 4}, "commitOrRollback"),
    ],
)
async def test_only_its_own_producer_ends_a_transaction(autojump_clock: MockClock, changes: dict[str, Any], word: str) -> None:
    async with running() as lab:
        sent = await begin(client := await producer(lab))
        await begin(client, "L")
        answer = await end(client, sent, **changes)
        assert answer.code != 0
        assert word in answer.remark
        assert stored(lab) == stored(lab, OP_HALF_TOPIC) == []


@pytest.mark.parametrize(
    "properties",
    [
        {"PGROUP": ""},
        {"DELAY": "soon"},
        {"TIMER_DELAY_SEC": "999999"},
        {"TRMQ_HELD_DELAY": "soon"},
        {"CHECK_IMMUNITY_TIME_IN_SECONDS": "x"},
        {"a": "x" * 32_500},
    ],
)
async def test_what_could_not_be_committed_is_refused_at_once(autojump_clock: MockClock, properties: dict[str, str]) -> None:
    async with running() as lab:
        assert (await begin(await producer(lab), **properties)).code == ResponseCode.MESSAGE_ILLEGAL


async def test_a_setting_refuses_half_messages(autojump_clock: MockClock) -> None:
    async with running(reject_transaction_message=True) as lab:
        assert (await begin(await producer(lab))).code == ResponseCode.NO_PERMISSION


async def test_checks_come_at_their_times_and_end_in_a_topic_from_which_one_can_resume(autojump_clock: MockClock) -> None:
    async with running(transaction_check_max=3) as lab:
        sent = await begin(client := await producer(lab))
        began = trio.current_time()
        lab.world.host("broker").clock.skew_ms = 10**10
        for count, seconds in enumerate((6, 36, 66)):
            await trio.sleep_until(began + seconds - 0.01)
            assert len(client.told) == count
            await trio.sleep(0.3)
            shown = decode_record(client.told[count].body)
            assert (shown.topic, shown.queue_id, shown.properties["TRANSACTION_CHECK_TIMES"]) == ("T", 1, str(count + 1))
        assert [(one.ext["topic"], one.ext["msgId"], one.ext["bname"]) for one in client.told] == [("T", "K", "b")] * 3
        await trio.sleep(31)
        (discarded,) = stored(lab, CHECK_MAX_TOPIC)
        assert (len(client.told), (await end(client, sent)).code) == (3, ResponseCode.TRANSACTION_FAILED)

        async def resume(phy: int) -> int:
            id = message_id(encode_host(discarded.store_host), phy)
            return (await client.ask(RequestCode.RESUME_CHECK_HALF_MESSAGE, ResumeCheckHalfMessage("T", id))).code

        assert [await resume(phy) for phy in (0, discarded.phy_offset, discarded.phy_offset)] == [1, 0, 0]
        await trio.sleep(7)
        assert ((await end(client, client.told[3])).code, len(client.told), bodies(lab)) == (0, 4, [b"K"])


async def test_the_producer_chooses_the_time_of_the_first_check(autojump_clock: MockClock) -> None:
    async with running() as lab:
        await begin(client := await producer(lab), CHECK_IMMUNITY_TIME_IN_SECONDS="100")
        await trio.sleep(99.9)
        assert (client.told, offsets(lab)[0]) == ([], 3)
        await trio.sleep(1)
        assert len(client.told) == 1


async def test_each_check_goes_to_another_producer(autojump_clock: MockClock) -> None:
    async with running() as lab:
        clients = await producer(lab), await producer(lab, "second")
        await begin(clients[0])
        await trio.sleep(40)
        assert [len(client.told) for client in clients] == [1, 1]


@pytest.mark.parametrize("restart", [False, True])
async def test_a_slow_commit_and_the_answers_to_checks_store_one_message(autojump_clock: MockClock, restart: bool) -> None:
    world = World(1)
    async with running(world) as lab:
        sent = await begin(client := await producer(lab))
        await trio.sleep(45)
        ends = [sent, *client.told]
        if not restart:
            assert [(await end(client, one)).code for one in ends] == [0, 0, 0]
    async with running(world) as lab:
        client = await producer(lab)
        assert [(await end(client, one)).code for one in ends] == [0, 0, 0]
        await trio.sleep(100)
        assert ([one.properties["TRANSACTION_CHECK_TIMES"] for one in stored(lab)], client.told) == (["2"], [])


@pytest.mark.parametrize("delay", [{"DELAY": "3"}, {"TRMQ_HELD_DELAY": "3"}, {"TIMER_DELAY_SEC": "10"}])
async def test_a_delay_begins_at_the_commit(autojump_clock: MockClock, delay: dict[str, str]) -> None:
    async with running() as lab:
        sent = await begin(client := await producer(lab), **delay)
        await trio.sleep(20)
        await end(client, sent)
        await trio.sleep(9.9)
        assert bodies(lab) == []
        await trio.sleep(1.2)
        assert bodies(lab) == [b"K"]


@pytest.mark.slow
@pytest.mark.parametrize("torn", ["commit", "delayed commit", "timed commit", "check", "discard"])
async def test_a_result_whose_op_record_was_lost_does_not_come_twice(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, torn: str
) -> None:
    world, op_record = World(1), half.op_record
    with monkeypatch.context() as patch:
        patch.setattr(half, "op_record", lambda *args: replace(op_record(*args), topic="elsewhere"))
        patch.setattr(service, "SAVE_S", 1000)
        async with running(world, transaction_check_max=1) as lab:
            sent = await begin(
                client := await producer(lab), **{"delayed commit": {"DELAY": "3"}, "timed commit": {"TIMER_DELAY_SEC": "9"}}.get(torn, {})
            )
            await (end(client, sent) if "commit" in torn else trio.sleep(7 if torn == "check" else 40))
    async with running(world, transaction_check_max=2) as lab:
        client = await producer(lab)
        await trio.sleep(31)
        assert len(client.told) == (torn == "check")
        await end(client, sent)
        await trio.sleep(100)
        assert (len(stored(lab)), len(stored(lab, CHECK_MAX_TOPIC))) == (torn != "discard", torn == "discard")
        assert sum(len(half.named_by(op)) for op in stored(lab, OP_HALF_TOPIC)) == len(stored(lab, HALF_TOPIC))


async def test_an_unreadable_key_index_causes_no_second_commit(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    world, op_record = World(1), half.op_record
    monkeypatch.setattr(half, "op_record", lambda *args: replace(op_record(*args), topic="elsewhere"))
    monkeypatch.setattr(service, "SAVE_S", 1000)
    async with running(world) as lab:
        sent = await begin(client := await producer(lab))
        await end(client, sent)
    async with stops(world, "forget STORE index") as lab:
        await trio.sleep(1)
        lab.disk.fail("read", path="index/*")
        lab.broker.rounds.restart_role()
    async with running(world) as lab:
        await end(await producer(lab), sent)
        assert len(stored(lab)) == 1


async def test_a_copy_that_apache_made_after_the_commit_is_not_checked(autojump_clock: MockClock) -> None:
    world = World(1)
    async with running(world) as lab:
        client = await producer(lab)
        await end(client, await begin(client))
        lab.broker.opened.appender.put(half.copy_of(stored(lab, HALF_TOPIC)[0], {"TRANSACTION_CHECK_TIMES": "1"}))
        await lab.broker.opened.commit()
    async with running(world) as lab:
        client = await producer(lab)
        await trio.sleep(40)
        assert (client.told, bodies(lab), offsets(lab)[0]) == ([], [b"K"], 2)


async def test_an_end_that_a_full_disk_refuses_leaves_the_transaction_open(autojump_clock: MockClock) -> None:
    async with running() as lab:
        sent = await begin(client := await producer(lab), big="x" * 20_000)
        await end(client, await begin(client, "A"))
        await trio.sleep(2)
        lab.disk.capacity = lab.disk.used
        assert (await end(client, sent)).code == ResponseCode.SERVICE_NOT_AVAILABLE
        await trio.sleep(20)
        assert (offsets(lab)[0], bodies(lab)) == (0, [b"A"])
        lab.disk.capacity = None
        await trio.sleep(30)
        assert ((await end(client, client.told[0])).code, bodies(lab)) == (0, [b"A", b"K"])


async def test_an_end_waits_until_its_half_message_is_flushed(autojump_clock: MockClock) -> None:
    async with running(flush_disk_type="SYNC_FLUSH") as lab:
        client = await producer(lab)
        lab.disk.latency = lambda op, path: 0.05
        assert ((await end(client, await begin(client, WAIT="false"))).code, bodies(lab)) == (0, [b"K"])


async def test_a_truncation_opens_the_transactions_that_ended_in_the_tail(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await producer(lab)
        sent = [await begin(client, key) for key in "ABC"]
        await end(client, sent[0])
        at = lab.broker.store.max_phy
        for one in sent[:0:-1]:
            await end(client, one)
        await trio.sleep(5)  # until this master has saved its offsets for the last time
        assert (offsets(lab)[0], lab.broker.opened.transactions.position.needed_from()) == (3, lab.broker.store.max_phy)
        await end_tables(lab.broker.opened, at)
        assert (offsets(lab), lab.broker.opened.transactions.position.needed_from()) == ([1, 0], stored(lab, HALF_TOPIC)[1].phy_offset)


async def test_a_deleted_topic_takes_its_half_messages_along(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await producer(lab)
        sent = [await begin(client, key) for key in "AB"]
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        await end(client, sent[0])
        await trio.sleep(40)
        await end(client, sent[1])
        assert (stored(lab), client.told, "T" in lab.broker.topics) == ([], [], False)


async def test_the_window_recognises_a_repeated_half_message(autojump_clock: MockClock) -> None:
    world, answers = World(1), []
    for _ in range(2):
        async with running(world, duplicate_window_keys=100) as lab:
            client = await producer(lab)
            answers += [(await begin(client)).ext, (await begin(client)).ext]
            await trio.sleep(7)
            await end(client, await begin(client))
            assert bodies(lab) == [b"K"]
    assert answers == answers[:1] * 4


@pytest.mark.parametrize(("after_s", "delivered"), [(0, [b"K"]), (7, [])])
async def test_the_check_of_a_first_try_does_not_roll_back_the_second(autojump_clock, after_s, delivered) -> None:
    async with running(duplicate_window_keys=100) as lab:
        await begin(client := await producer(lab))
        await trio.sleep(7)
        second = await begin(client)
        await trio.sleep(after_s)
        await end(client, client.told[0], ROLLBACK, from_transaction_check=True)
        await end(client, second)
        assert bodies(lab) == delivered


@pytest.mark.parametrize("ending", ["rollback", "rollback and restart", "discard"])
async def test_a_half_message_that_was_dropped_can_be_sent_again(autojump_clock: MockClock, ending: str) -> None:
    """The producer tries its work a second time, with the same message. The window must not answer with the dead transaction."""
    world, config = World(1), dict[str, Any](duplicate_window_keys=100, transaction_check_max=1)

    async def again(lab: BrokerRig) -> None:
        sent = await begin(client := await producer(lab, "second"))
        assert (await begin(client)).ext == sent.ext
        assert ((await end(client, sent)).code, bodies(lab)) == (0, [b"K"])

    async with running(world, **config) as lab:
        sent = await begin(client := await producer(lab))
        await (trio.sleep(40) if ending == "discard" else end(client, sent, ROLLBACK))
        if "restart" not in ending:
            await again(lab)
    if "restart" in ending:
        async with running(world, **config) as lab:
            await again(lab)


async def test_one_message_for_two_topics_is_two_transactions(autojump_clock: MockClock) -> None:
    world = World(1)
    async with running(world) as lab:
        client = await producer(lab)
        for topic in "TU":
            await client.send(topic, b"K", {"TRAN_MSG": "true", "PGROUP": "p", "UNIQ_KEY": "K"})
        await trio.sleep(7)
    async with running(world) as lab:
        client = await producer(lab)
        await trio.sleep(31)
        assert [one.ext["topic"] for one in client.told] == ["T", "U"]


async def test_a_producer_that_reads_nothing_holds_up_no_check(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client, _ = await producer(lab), await producer(lab, "second")
        for born_ms in 0, 1:
            await client.send("T", b"K", {"TRAN_MSG": "true", "PGROUP": "p"}, born_timestamp=born_ms)
        (stuck,) = (conn for conn in lab.broker.clients.producers["p"] if conn.peer[0] == lab.world.host("second").ip)
        stuck.counted = checker.UNSENT_BYTES_MAX + 1
        await trio.sleep(7)
        assert len(client.told) == 2


async def test_a_resume_after_the_commit_is_refused(autojump_clock: MockClock) -> None:
    async with running(transaction_check_max=1) as lab:
        await begin(client := await producer(lab))
        await trio.sleep(40)
        (discarded,) = stored(lab, CHECK_MAX_TOPIC)
        header = ResumeCheckHalfMessage("T", message_id(encode_host(discarded.store_host), discarded.phy_offset))
        await client.ask(RequestCode.RESUME_CHECK_HALF_MESSAGE, header)
        await trio.sleep(7)
        await end(client, client.told[1])
        assert (await client.ask(RequestCode.RESUME_CHECK_HALF_MESSAGE, header)).code == ResponseCode.TRANSACTION_FAILED
        await trio.sleep(7)
        assert (len(client.told), bodies(lab)) == (2, [b"K"])


def test_the_ledger_forgets_old_outcomes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ledger, "REMEMBERED", 4)
    book = ledger.Ledger(100)
    book.arrived(112, 0.0)
    for offset in range(100, 111):
        book.change(offset, offset, ledger.State.COMMITTED, None, offset)
    assert (book.settle(108), len(book)) == (109, 1)
    assert [book.state(offset) for offset in (103, 104, 111)] == [ledger.State.ENDED, ledger.State.COMMITTED, ledger.State.OPEN]
    assert (book.take_due(7.0, 6.0), book.take_due(7.0, 6.0)) == ((111, ledger.GRAIN_S), None)


async def test_a_half_message_outlasts_the_time_in_which_it_is_unreadable(autojump_clock: MockClock) -> None:
    async with stops(world := World(1), LOG) as lab:
        await begin(client := await producer(lab))
        lab.disk.spoil(LOG, stored(lab, HALF_TOPIC)[0].phy_offset)
    async with running(world) as lab:
        client = await producer(lab)
        await trio.sleep(10)
        assert client.told
        assert ((await end(client, client.told[0])).code, bodies(lab)) == (0, [b"K"])


@pytest.mark.parametrize("byte", [0, 7])
async def test_a_damaged_queue_offset_in_a_half_message_ends_no_other(autojump_clock: MockClock, byte: int) -> None:
    async with running() as lab:
        client = await producer(lab)
        first, second = await begin(client, "A"), await begin(client, "B")
        lab.disk.flip(LOG, stored(lab, HALF_TOPIC)[0].phy_offset + QUEUE_OFFSET_AT + byte)
        assert "is damaged at byte" in str((await end(client, first, ROLLBACK)).remark)
        assert (await end(client, second)).code == 0
        assert (bodies(lab), [op.body for op in stored(lab, OP_HALF_TOPIC)]) == ([b"B"], [b"1,"])


async def test_a_resume_is_refused_while_the_commit_waits_for_the_disk(autojump_clock: MockClock) -> None:
    async with running(transaction_check_max=1, flush_disk_type="SYNC_FLUSH") as lab, trio.open_nursery() as nursery:
        await begin(client := await producer(lab))
        await trio.sleep(40)
        (discarded,) = stored(lab, CHECK_MAX_TOPIC)
        header = ResumeCheckHalfMessage("T", message_id(encode_host(discarded.store_host), discarded.phy_offset))
        await client.ask(RequestCode.RESUME_CHECK_HALF_MESSAGE, header)
        await trio.sleep(7)
        lab.disk.latency = lambda op, path: 0.5 if op == "sync" else 0.0
        nursery.start_soon(end, client, client.told[1])
        await trio.sleep(0.1)
        assert (await client.ask(RequestCode.RESUME_CHECK_HALF_MESSAGE, header)).code == ResponseCode.SYSTEM_BUSY


async def test_a_commit_without_its_op_record_is_found_without_the_key_index(autojump_clock, monkeypatch) -> None:
    world, op_record = World(1), half.op_record
    monkeypatch.setattr(half, "op_record", lambda *args: replace(op_record(*args), topic="elsewhere"))
    monkeypatch.setattr(service, "SAVE_S", 1000)
    async with running(world, message_index_enable=False) as lab:
        sent = await begin(client := await producer(lab))
        await end(client, sent)
    async with running(world, message_index_enable=False) as lab:
        await end(await producer(lab), sent)
        delivered = bodies(lab)
    assert delivered == [b"K"]


async def test_a_commit_whose_op_record_was_refused_is_found_without_the_key_index(autojump_clock, monkeypatch) -> None:
    world, op_record = World(1), half.op_record

    def refuse_the_first(offset: int, *args: Any) -> Any:
        if not offset:
            raise DiskFull("no room for the next log file")
        return op_record(offset, *args)

    monkeypatch.setattr(half, "op_record", refuse_the_first)
    monkeypatch.setattr(service, "SAVE_S", 1000)
    async with running(world, message_index_enable=False) as lab:
        sent = await begin(client := await producer(lab))
        await end(client, sent)
        await end(client, await begin(client, "L"))
    async with running(world, message_index_enable=False) as lab:
        await end(await producer(lab), sent)
        delivered = bodies(lab)
    assert delivered == [b"K", b"L"]


async def test_a_resume_after_the_commit_is_refused_without_the_key_index(autojump_clock: MockClock) -> None:
    async with running(transaction_check_max=1, message_index_enable=False) as lab:
        await begin(client := await producer(lab))
        await trio.sleep(40)
        (discarded,) = stored(lab, CHECK_MAX_TOPIC)
        header = ResumeCheckHalfMessage("T", message_id(encode_host(discarded.store_host), discarded.phy_offset))
        await client.ask(RequestCode.RESUME_CHECK_HALF_MESSAGE, header)
        await trio.sleep(7)
        await end(client, client.told[1])
        await trio.sleep(2)
        again = await client.ask(RequestCode.RESUME_CHECK_HALF_MESSAGE, header)
    assert again.code == ResponseCode.TRANSACTION_FAILED


def test_a_refused_write_leaves_only_stored_results_to_the_next_op_record() -> None:
    book = ledger.Ledger(0)
    for offset, log_end in (0, 100), (1, 300):
        book.change(offset, offset, ledger.State.COMMITTED, None, log_end)
    book.lacking = {0: 200, 1: inf}
    book.undo(100, 0.0)
    assert book.unnamed(100) == [0]


async def test_a_new_master_without_the_key_index_reads_nothing_before_the_open_transaction(autojump_clock, monkeypatch) -> None:
    world, read, seen = World(1), half.read, []

    def noting(*args: Any) -> Any:
        seen.append(read(*args))
        return seen[-1]

    async with running(world, message_index_enable=False) as lab:
        client = await producer(lab)
        await end(client, await begin(client))
        await client.send("T", b"plain")
        sent = await begin(client, "L")
    monkeypatch.setattr(half, "read", noting)
    async with running(world, message_index_enable=False) as lab:
        assert (await end(await producer(lab), sent)).code == 0
    assert "T" not in {message.topic for message in seen if message is not None}
