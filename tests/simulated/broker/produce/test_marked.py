"""A send with the mark of a repeat is stored once, also without the window."""

from __future__ import annotations

import zlib

import pytest
import trio

from simulated.broker.harness import bodies, running
from simulated.broker.pair import LATE, OK, Pair, pair
from simulated.broker.produce.batching import create
from simulated.broker.produce.keyed import ON
from simulated.broker.produce.marking import AGAIN, ask, many, offsets, one
from simulated.client.lab import pair as cluster_with_slave
from simulated.client.lab import running as cluster
from simulated.client.static_rig import created
from trmq.broker.features.dedup import first_copies, log_end
from trmq.broker.features.dedup.first_copies import FirstCopies
from trmq.broker.serving.static_topics import moved_queues
from trmq.message import LITE_TOPIC, PRIORITY, encode_host
from trmq.sim.world import World
from trmq.wire.codes import JSON, ROCKETMQ, ResponseCode
from trmq.wire.command import Command, encode_command, fields_of
from trmq.wire.hand_over import FORWARDED_FROM, NotTheMaster, refusal_of
from trmq.wire.limits import SEND_RATE
from trmq.wire.repeat import FORWARDED_MARK, REPEAT_WITHIN_S, RETURNED_AS, UNIQUE_MARK, repeat_mark

HALF = {"TRAN_MSG": "true", "PGROUP": "p"}
KINDS = {
    "plain": one("k", {"TAGS": "t", "KEYS": "a b", "own": "é"}),
    "without an id": one("", {"KEYS": "k"}),
    "any queue": one(queue_id=-1),
    "compressed": one(body=zlib.compress(bytes(5000)), sys_flag=0x301),
    "delayed": one("k", {"DELAY": "1"}),
    "beyond the last level": one("k", {"DELAY": "99"}),
    "timer": one("k", {"TIMER_DELAY_MS": "500"}),
    "half": one("k", HALF, sys_flag=4),
    "delayed half": one("k", HALF | {"DELAY": "2"}, sys_flag=4),
    "lite": one("k", {LITE_TOPIC: "l"}),
    "priority": one("k", {PRIORITY: "2"}),
    "retry": one("k", {"DELAY": "1"}, "%RETRY%g", reconsume_times=1, producer_group="CLIENT_INNER_PRODUCER"),
    "dead letter": one("k", {"DELAY": "1"}, "%RETRY%g", reconsume_times=99, max_reconsume_times=2),
    "reply": one(topic="C_REPLY_TOPIC", code=325),
    "batch": many("a", "b"),
    "Go's batch": many("", "", "", KEYS="k"),
    "inner batch": many("a", "b", topic="Batches"),
}


def origin(client):
    return encode_host(client.conn.local).hex()


@pytest.mark.parametrize("kind", KINDS)
async def test_a_record_stands_for_one_repeat_of_a_connection(autojump_clock, kind):
    async with running() as lab:
        client, request = await lab.client(), KINDS[kind]
        await create(client, topic="Batches")
        (first,) = await ask(client, request)
        await trio.sleep(2)  # delayed messages get their second record
        end = lab.broker.store.max_phy
        mark = repeat_mark("", [origin(client)])
        again, second = await ask(await lab.client(), request, request, mark=mark)
        assert (again.code, again.ext) == (first.code, first.ext)
        assert int(second.ext["msgId"][16:32], 16) >= end
        assert [answer.ext for answer in await ask(await lab.client(), request, request, mark=mark)] == [first.ext, second.ext]


async def test_a_repeat_that_differs_in_anything_is_stored(autojump_clock):
    others = [one(born_timestamp=5), one(queue_id=1), one(topic="U"), one(body=b"other"), one(flag=1), one("other", body=b"k")]
    others += [one("k", {"own": "1"}), one("k", {"DELAY": "3"}), one("k", {"DELAY": "4"}), one(reconsume_times=1), one(sys_flag=1)]
    async with running() as lab:
        answers = [(await ask(await lab.client(), request, mark=AGAIN))[0] for request in (one(), *others)]
        assert len({answer.ext["msgId"] for answer in answers}) == len(answers)


async def test_the_first_copy_lies_behind_the_record_in_the_mark(autojump_clock):
    async with running() as lab:
        answered, _ = await ask(await lab.client(), one(), one())
        assert offsets(await ask(await lab.client(), one(), one(), mark=repeat_mark(answered.ext["msgId"]))) == [1, 2]


@pytest.mark.parametrize("after", ["0", "no id", "F" * 32, "7F00000900002A9F" + "0" * 16])
async def test_a_mark_that_names_no_record_of_this_log_excludes_none(autojump_clock, after):
    async with running() as lab:
        await ask(await lab.client(), one())
        assert offsets(await ask(await lab.client(), one(), mark=repeat_mark(after))) == [0]


async def test_an_equal_message_without_a_key_from_another_producer_is_no_first_copy(autojump_clock):
    async with running() as lab:
        client, batch = await lab.client(), many("", KEYS="k")
        await ask(await lab.client("other"), batch)
        await ask(client, batch)
        assert offsets(await ask(await lab.client(), batch, batch, mark=repeat_mark("", [origin(client)]))) == [1, 2]


@pytest.mark.parametrize("direction", [1, -1])
@pytest.mark.parametrize(("forwarded_from", "stored"), [("same", [0, 0]), ("other", [0, 1])])
async def test_a_forwarded_message_without_a_key_is_known_by_its_origin(autojump_clock, direction, forwarded_from, stored):
    code, header, body = many("")
    twins = [(fields_of(header) | {FORWARDED_FROM: forwarded_from}, FORWARDED_MARK), (header, repeat_mark("", ["same"]))]
    async with running() as lab:
        answers = [(await ask(await lab.client(), (code, fields, body), mark=mark))[0] for fields, mark in twins[::direction]]
        assert offsets(answers) == stored


async def test_a_repeat_to_a_static_topic_gets_the_logical_offset(autojump_clock):
    async with cluster("a", "b") as lab:
        operator, requests = await created(lab), (one(topic="S"), many("a", "b", topic="S"))
        await ask(await Pair(lab).client("a"), one("before", topic="S"))
        await operator.move("b")
        first = await ask(await Pair(lab).client("b"), *requests)
        assert offsets(first)[0] > 0
        assert [answer.ext for answer in await ask(await Pair(lab).client("b"), *requests, mark=AGAIN)] == [answer.ext for answer in first]


@pytest.mark.parametrize("window", [{}, ON])
async def test_a_cut_batch_is_completed_once_and_before_the_next_send(autojump_clock, window):
    async with running(**window) as lab:
        client = await lab.client()
        await ask(client, many("a", "b"), one("between"))
        whole, _ = await ask(await lab.client(), many("a", "b", "c"), one("next"), mark=AGAIN)
        (again,) = await ask(await lab.client(), many("a", "b", "c"), mark=AGAIN)
        assert again.ext == whole.ext
        assert bodies(await client.pull()) == [b"a", b"b", b"between", b"c", b"next"]


@pytest.mark.parametrize("form", [JSON, ROCKETMQ])
async def test_a_one_way_repeat_in_either_header_form_is_found(autojump_clock, form):
    async with running() as lab:
        client, (code, header, body) = await lab.client(), one()
        await ask(client, one())
        client.conn.post(encode_command(Command(code, 99, 2, remark=AGAIN, fields=fields_of(header), body=body, serialize=form)))
        assert offsets(await ask(client, one("next"))) == [1]


async def test_a_rate_limit_refuses_only_a_repeat_that_is_new(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await create(client, f"+{SEND_RATE}=1")
        await ask(client, many(*"abcdef"))
        answers = await ask(await lab.client(), many(*"abcdef"), one(), mark=AGAIN)
        assert [answer.code for answer in answers] == [OK, ResponseCode.FLOW_CONTROL]


async def test_a_repeat_waits_for_the_slave(autojump_clock):
    async with pair() as two:
        client, slave = await two.client(), two.lab.world.host("broker-a1")
        slave.pause()
        await ask(client, one())
        (late,) = await ask(await two.client(), one(), mark=AGAIN)
        slave.resume()
        assert late.code == LATE
        assert offsets(await ask(await two.client(), one(), mark=AGAIN)) == [0]


async def test_a_restarted_broker_finds_records_across_blocks_and_segments(autojump_clock, monkeypatch):
    monkeypatch.setattr(first_copies, "BLOCK_BYTES", 512)
    world, requests = World(1), [one(f"k{number}", body=log_end.MAGIC_START * (1 + 7 * number)) for number in range(60)]
    async with running(world, mapped_file_size_commit_log=8192) as lab:
        await ask(await lab.client(), *requests[:30])
        await trio.sleep(60)  # as a jump of the clock
        await ask(await lab.client(), *requests[30:])
    async with running(world, mapped_file_size_commit_log=8192) as lab:
        assert offsets(await ask(await lab.client(), *requests, mark=AGAIN)) == list(range(60))


async def test_a_client_that_marks_everything_has_only_the_last_seconds_read_and_kept(autojump_clock, monkeypatch):
    sizes, read = [], FirstCopies._read_heads
    monkeypatch.setattr(first_copies, "BLOCK_BYTES", 1024)
    monkeypatch.setattr(FirstCopies, "_read_heads", lambda self, low, high: sizes.append(high - low) or read(self, low, high))
    async with running() as lab:
        client = await lab.client()
        for number in range(60):
            await ask(client, one(f"k{number}", body=bytes(850)), mark=AGAIN if number >= 30 else None)
            await trio.sleep(1)
        assert sum(sizes) < lab.broker.store.max_phy * 40 // 60
        assert len(lab.broker.round.first_copies._blocks) < 10


@pytest.mark.parametrize("marks", [(AGAIN, FORWARDED_MARK), (FORWARDED_MARK, AGAIN)])
async def test_of_a_forwarded_send_and_its_repeat_only_the_first_is_stored(autojump_clock, marks):
    async with running() as lab:
        requests = one(), one(), many("a", "b"), one("last")
        early, late = await lab.client(), await lab.client()
        await ask(early, *requests[:3], mark=marks[0])
        assert offsets(await ask(late, *requests, mark=marks[1])) == [0, 1, 2, 4]
        assert offsets(await ask(early, requests[3], mark=marks[0])) == [4]


async def test_a_forwarded_send_does_not_repeat_an_equal_one_before_it(autojump_clock):
    async with running() as lab:
        answers = [(await ask(await lab.client(), one(), mark=mark))[0] for mark in (None, AGAIN, FORWARDED_MARK, FORWARDED_MARK)]
        assert offsets(answers) == [0, 0, 1, 2]


@pytest.mark.slow
async def test_twins_of_a_large_batch_that_take_their_steps_together_are_stored_once(autojump_clock):
    async with running() as lab:
        request, clients = many(*map(str, range(4100))), [await lab.client(), await lab.client()]
        lab.world.host("broker").pause()
        async with trio.open_nursery() as nursery:
            for client in clients:
                nursery.start_soon(lambda client=client: ask(client, request, mark=AGAIN))
            await trio.sleep(1)
            lab.world.host("broker").resume()
        assert offsets(await ask(clients[0], one())) == [4100]


async def test_a_batch_that_a_change_of_role_interrupts_is_for_the_next_master(autojump_clock, monkeypatch):
    def never_stored(*_):
        yield
        yield trio.sleep_forever

    monkeypatch.setattr("trmq.broker.serving.handlers.produce.send._store_batch", never_stored)
    async with running() as lab, trio.open_nursery() as nursery:

        @nursery.start_soon
        async def interrupt():
            await trio.sleep(1)
            await next(iter(lab.broker.housekeeping.histories)).interrupt()

        (answer,) = await ask(await lab.client(), many("a"))
        assert isinstance(refusal_of(answer), NotTheMaster)


async def test_all_tries_of_a_unique_send_may_come_on_one_connection(autojump_clock, monkeypatch):
    monkeypatch.setattr("trmq.broker.serving.handlers.produce.marked.FRESH_S", 10)
    async with running() as lab:
        client = await lab.client()
        assert offsets(await ask(client, one("a"), one("a"), mark=UNIQUE_MARK)) == [0, 0]
        await ask(client, one("b"))
        assert offsets(await ask(client, one("b"), mark=UNIQUE_MARK)) == [1]


async def test_an_idle_index_is_freed_and_built_again(autojump_clock):
    async with running() as lab:
        for _ in range(2):
            assert offsets(await ask(await lab.client(), one(), mark=AGAIN)) == [0]
            await trio.sleep(2 * first_copies.IDLE_S + 1)
            assert not lab.broker.round.first_copies._blocks


async def test_a_first_copy_is_found_for_as_long_as_a_proxy_may_hold_its_repeat(autojump_clock, monkeypatch):
    monkeypatch.setattr(first_copies, "BLOCK_BYTES", 1024)
    async with running(client_send_timeout_ms=30_000) as lab:
        client = await lab.client()
        await ask(client, one("first"))
        for number in range(60):
            await ask(client, one(f"k{number}", body=bytes(850)))
            await trio.sleep(0.5)
        assert offsets(await ask(await lab.client(), one("first"), mark=AGAIN)) == [0]


async def test_rare_repeats_do_not_note_a_record_again(autojump_clock):
    async with running() as lab:
        await ask(await lab.client(), one("other", born_timestamp=5))
        for _ in range(3):
            assert offsets(await ask(await lab.client(), one(), mark=AGAIN)) == [1]
            await trio.sleep(lab.broker.round.first_copies.kept_s + 1)
        assert len(lab.broker.round.first_copies._blocks[0].undecoded[5]) == 1


@pytest.mark.parametrize(("pause_s", "older"), [(0, 0), (REPEAT_WITHIN_S / 8, 0), (REPEAT_WITHIN_S / 8, 20), (0, 22)])
async def test_a_slow_disk_lets_no_block_with_a_first_copy_expire(autojump_clock, monkeypatch, pause_s, older):
    """By the time the oldest block is read, the newer ones have long been unused. The first copy shares a block with old records."""

    async def slowly(disk, read, real=first_copies.must_read):
        await trio.sleep(2 * REPEAT_WITHIN_S)
        await real(disk, read)

    monkeypatch.setattr(first_copies, "BLOCK_BYTES", 1024)
    monkeypatch.setattr(first_copies, "must_read", slowly)
    async with running() as lab:
        client, requests = await lab.client(), [one(f"k{number}", body=bytes(850)) for number in range(8)]
        for number in range(older):
            await ask(client, one(f"old{number}"))
            await trio.sleep(2 * REPEAT_WITHIN_S)
        for request in requests:
            await ask(client, request)
            await trio.sleep(pause_s)
        await ask(await lab.client(), requests[-1], mark=AGAIN)
        await ask(client, *(one(key, body=bytes(850)) for key in "abcd"))  # each new block takes the place of old ones
        assert offsets(await ask(await lab.client(), *requests, mark=AGAIN)) == list(range(older, older + 8))


@pytest.mark.parametrize(("check_s", "code"), [(1, OK), (10, ResponseCode.SERVICE_NOT_AVAILABLE)])
async def test_a_send_waits_a_while_for_a_new_master_to_check_its_static_topic(autojump_clock, monkeypatch, check_s, code):
    async def slowly(round_, topic, real=moved_queues._check):
        await trio.sleep(check_s)
        await real(round_, topic)

    monkeypatch.setattr(moved_queues, "_check", slowly)
    async with cluster_with_slave("b") as lab, lab.connect() as mq:
        await created(lab)
        await trio.sleep(10)
        lab.crash("a")
        await mq.admin.change_role(lab.address("a1"), "ASYNC_MASTER")
        (answer,) = await ask(await Pair(lab).client("a1"), one(topic="S"), mark=AGAIN)
        assert answer.code == code


@pytest.mark.parametrize("kind", ["plain", "without an id", "batch", "Go's batch"])
async def test_a_send_that_is_handled_after_its_repeat_is_stored_once(autojump_clock, kind):
    async with running() as lab:
        broken, following, request = await lab.client(), await lab.client(), KINDS[kind]
        await ask(broken, one("before"))
        mark = repeat_mark("", [origin(broken)])
        repeats = await ask(following, request, mark=mark)
        first, second = offsets(await ask(broken, request, request))  # the program has sent it twice
        repeats += await ask(following, request, mark=mark)
        assert offsets(repeats) == [first, second]
        assert first < second


@pytest.mark.parametrize("has_nat", [False, True])
@pytest.mark.parametrize("start", [AGAIN, UNIQUE_MARK])
async def test_a_repeat_overtakes_the_other_connections_of_its_machine_only_behind_nat(autojump_clock, start, has_nat):
    async with running() as lab:
        broken, neighbour, stranger = await lab.client(), await lab.client(), await lab.client("stranger")
        for number, client in enumerate((broken, neighbour, stranger)):
            await ask(client, one(f"before{number}"))
        following = await lab.client()
        former, present = ("7f00000900000001", "7f00000900000002") if has_nat else (origin(broken), origin(following))
        answers = await ask(following, one(), mark=f"{start} {former} {RETURNED_AS}{present}") + await ask(broken, one())
        assert offsets(answers) == [3, 3]
        assert len(lab.broker.send_origins.overtaken) == (2 if has_nat else 1)
