"""Pop consumption on the wire, at one running broker."""

from __future__ import annotations

import base64
import json
from typing import Any

import attrs
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from simulated.broker.harness import Client, bodies, running
from simulated.broker.popping import STALE, Popped, ack, ask, change, fill, pop, seen
from support.patching import costly_items
from trmq.broker.base.commit.batcher import WriteBatcher
from trmq.broker.features.pop import search
from trmq.broker.serving.handlers.consume.ack import OFFSETS_A_RECORD
from trmq.common.record import decode_records
from trmq.message import PRIORITY
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode

CHANGE = RequestCode.CHANGE_MESSAGE_INVISIBLETIME


async def test_a_message_comes_again_after_its_invisible_time_unless_it_is_acked(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await fill(client, 3)
        began, first = trio.current_time(), await pop(client)
        assert seen(first) == [(0, 0), (1, 0), (2, 0)]
        assert [await ack(client, first[at]) for at in (0, 2, 2)] == [0, 0, 0]
        assert lab.broker.offsets.query("g", "T", 0) == 1
        again = await pop(client, pollTime=20_000)
        assert seen(again) == [(1, 1)]
        assert 10 <= trio.current_time() - began < 10.1
        assert (await ack(client, first[1]), await ack(client, first[1], CHANGE)) == (STALE, STALE)
        assert await ack(client, again[0]) == 0
        assert await ack(client, again[0], CHANGE) == STALE
        assert await pop(client, pollTime=20_000) == []
        assert lab.broker.offsets.query("g", "T", 0) == 3
        assert "%RETRY%g" in lab.broker.topics, "mqadmin finds a group by this topic"
        await trio.sleep(30)
        assert (lab.broker.opened.pops.table, lab.broker.opened.pops.table.leased) == ({}, 0)


async def test_an_answer_lists_each_queue_once_with_its_offsets(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await fill(client, 1)
        await pop(client, invisibleTime=0)
        await fill(client, 1)
        await fill(client, 3, queue_id=1)
        answer = await ask(client)
        assert sorted(answer.ext["startOffsetInfo"].split(";")) == ["0 0 0", "0 1 0"]
        assert sorted(answer.ext["msgOffsetInfo"].split(";")) == ["0 0 0,1", "0 1 0,1,2"]
        await fill(client, 5)
        assert (await ask(client, maxMsgNums=2)).ext["restNum"] == "3"
        assert {"popTime", "invisibleTime", "reviveQid", "restNum"} <= set((await ask(client, queueId=3)).ext)


async def test_a_change_gives_a_new_handle_and_a_new_deadline(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await fill(client, 2)
        one, two = await pop(client)
        longer = await change(client, one, 60_000)
        await change(client, two, 0, suspend="true")
        (two,) = await pop(client, pollTime=100)
        assert seen([two]) == [(1, 0)], "a suspended delivery is no attempt"
        assert (await ack(client, one), await ack(client, two)) == (STALE, 0)
        assert await pop(client, pollTime=20_000) == []
        await trio.sleep(60)
        assert await ack(client, longer) == 0, "late, but nobody else has the message"
        assert await pop(client) == []


async def batch_ack(client: Client, popped: Popped, bits: bytes) -> int:
    entry = {"c": "g", "t": "T", "r": "0", "so": 0, "q": 0, "rq": 0, "pt": popped.handle.pop_ms, "b": base64.b64encode(bits).decode()}
    return (await client.ask(RequestCode.BATCH_ACK_MESSAGE, None, json.dumps({"brokerName": "b", "acks": [entry]}).encode())).code


async def test_a_batch_acks_its_valid_handles(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await fill(client, 10)
        popped = await pop(client)
        await change(client, popped[9], 10_000)
        assert await batch_ack(client, popped[0], b"\x7d") == 0
        assert await batch_ack(client, popped[0], b"\x00\x03") == STALE
        assert await batch_ack(client, popped[0], b"\xff" * 5) == 29
        assert (await client.ask(RequestCode.BATCH_ACK_MESSAGE, None, b'{"acks":[]}')).code == STALE
        await trio.sleep(11)
        assert seen(await pop(client)) == [(1, 1), (7, 1), (9, 1)]


@pytest.mark.parametrize(("entries", "records"), [(3, 1), (OFFSETS_A_RECORD + 1, 2)])
async def test_the_entries_of_a_batch_share_their_records_and_outlast_a_restart(autojump_clock, entries, records):
    async with running() as lab:
        client = await lab.client()
        await fill(client, entries + 1)
        handles = [(await pop(client, maxMsgNums=1))[0].handle for _ in range(entries + 1)]
        acks = [{"c": "g", "t": "T", "so": handle.offset, "pt": handle.pop_ms, "b": "AQ=="} for handle in handles[1:]]
        before = lab.broker.opened.pops.writer.journal.end
        assert (await client.ask(RequestCode.BATCH_ACK_MESSAGE, None, json.dumps({"acks": acks}).encode())).code == 0
        assert lab.broker.opened.pops.writer.journal.end - before == records
    async with running(lab.world) as lab:
        await trio.sleep(11)
        assert seen(await pop(await lab.client())) == [(0, 1)]


async def test_a_record_of_acks_is_bounded_by_its_offsets(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await fill(client, 64)
        firsts = [(await pop(client))[0].handle for _ in range(2)]
        acks = [{"c": "g", "t": "T", "so": first.offset, "pt": first.pop_ms, "b": "/////w=="} for first in firsts]
        before = lab.broker.opened.pops.writer.journal.end
        assert (await client.ask(RequestCode.BATCH_ACK_MESSAGE, None, json.dumps({"acks": acks}).encode())).code == 0
        assert lab.broker.opened.pops.writer.journal.end - before == 2


async def test_a_batch_may_have_the_former_handle_of_a_message_that_it_finishes(autojump_clock):
    async with running() as lab:
        client = await lab.client()
        await fill(client, 1)
        (former,) = await pop(client)
        await trio.sleep(11)
        (newer,) = await pop(client)
        acks = [{"c": "g", "t": "T", "pt": one.handle.pop_ms, "b": "AQ=="} for one in (newer, former)]
        assert (await client.ask(RequestCode.BATCH_ACK_MESSAGE, None, json.dumps({"acks": acks}).encode())).code == 0


async def test_a_batch_that_ends_with_stale_entries_waits_in_the_order_of_the_log(autojump_clock, monkeypatch):
    ends, add = [], WriteBatcher.add

    def noted(batcher, conn, answers, quorum):
        ends.append(answers[-1].end)
        return add(batcher, conn, answers, quorum)

    monkeypatch.setattr(WriteBatcher, "add", noted)
    costly_items(monkeypatch)
    async with running() as lab:
        client, other = await lab.client(), await lab.client("other")
        await fill(client, 30)
        popped = await pop(client)
        valid = {"c": "g", "t": "T", "pt": popped[0].handle.pop_ms, "b": "AQ=="}
        body = json.dumps({"acks": [valid] + [valid | {"so": 1, "pt": 1}] * 70}).encode()
        ends.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(client.ask, RequestCode.BATCH_ACK_MESSAGE, None, body)
            for one in popped[2:]:
                await ack(other, one)
        assert (len(ends), ends) == (29, sorted(ends))


async def test_a_batch_with_an_illegal_entry_leaves_no_record_uncommitted(autojump_clock: MockClock) -> None:
    """The next message would get the store time of that record."""
    async with running() as lab:
        client = await lab.client()
        await fill(client, 1)
        valid = {"c": "g", "t": "T", "pt": (await pop(client))[0].handle.pop_ms, "b": "AQ=="}
        assert (
            await client.ask(RequestCode.BATCH_ACK_MESSAGE, None, json.dumps({"acks": [valid, valid | {"so": -1}]}).encode())
        ).code == 29
        await trio.sleep(5)
        assert lab.broker.offsets.query("g", "T", 0) == 1, "the valid entry takes effect"
        now_ms = lab.broker.now_ms()
        await fill(client, 1)
        assert (lab.broker.store.store_time("T", 0, 1) or 0) >= now_ms


@pytest.mark.parametrize(
    ("fields", "code"),
    [
        ({"maxMsgNums": 33}, 29),
        ({"invisibleTime": -1}, 29),
        ({"queueId": 4}, 29),
        ({"topic": "none"}, 17),
        ({"consumerGroup": "no name"}, 26),
        ({"exp": "||", "expType": "TAG"}, 23),
        ({"attemptId": "x" * 129}, 29),
        ({"bornTime": 1}, 0),
    ],
)
async def test_refusals_of_a_pop(autojump_clock: MockClock, fields: dict[str, Any], code: int) -> None:
    async with running() as lab:
        client = await lab.client()
        await fill(client, 1)
        assert (await ask(client, **fields)).code == code


async def test_refusals_of_an_ack(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await fill(client, 2)
        (one,) = await pop(client, maxMsgNums=1)
        wrong: list[dict[str, Any]] = [{"topic": "none"}, {"queueId": 9}, {"extraInfo": "1 2"}, {"offset": 1}, {"consumerGroup": "other"}]
        assert [await ack(client, one, **fields) for fields in wrong] == [17, 13, 1, STALE, STALE]


@pytest.mark.parametrize("order", ["false", "true"])
async def test_the_last_attempt_ends_as_a_dead_letter(autojump_clock: MockClock, order: str) -> None:
    async with running() as lab:
        lab.broker.groups.update(SubscriptionGroupConfig("g", retry_max_times=2))
        client = await lab.client()
        await fill(client, 2)
        for times in range(3):
            assert seen(await pop(client, pollTime=15_000, order=order)) == [(0, times), (1, times)]
        behind = await pop(client, pollTime=15_000, order=order)
        assert seen(behind) == ([(1, 3)] if order == "true" else []), "in order, the first message has blocked the second"
        await trio.sleep(11)
        dead = list(decode_records((await client.pull("%DLQ%g")).body))
        assert [(one.body, one.properties["RETRY_TOPIC"]) for one in dead] == [(b"0", "T"), (b"1", "T")]
        assert lab.broker.offsets.query("g", "T", 0) == 2


async def test_an_orderly_queue_is_locked_until_its_batch_is_acked_or_visible(autojump_clock: MockClock) -> None:
    async with running() as lab, trio.open_nursery() as nursery:
        client = await lab.client()
        await fill(client, 5)
        await pop(client, order="true", maxMsgNums=2, attemptId="a")
        await fill(client, 1, 9, queue_id=1)
        first = await pop(client, order="true", maxMsgNums=2, attemptId="a")
        assert seen(first) == [(0, 0), (1, 0)], "the same attempt gets the same batch"
        assert await ack(client, first[0]) == 0
        assert (await change(client, first[1], 1000)).handle == first[1].handle
        assert await pop(client, order="true", queueId=0, attemptId="b") == []
        await trio.sleep(1)
        answer = await ask(client, order="true", queueId=0, maxMsgNums=2, pollTime=1000)
        assert (bodies(answer), answer.ext["orderCountInfo"], answer.ext["reviveQid"]) == ([b"1", b"2"], "0 qo0%1 1;0 0 0", "999")
        second = await pop(client, order="true", queueId=0, maxMsgNums=2, pollTime=15_000)
        for one in second:
            nursery.start_soon(ack, client, one)
        began = trio.current_time()
        assert seen(await pop(client, order="true", queueId=0, pollTime=5000)) == [(3, 0), (4, 0)]
        assert trio.current_time() < began + 1


async def test_a_message_wakes_one_held_pop_and_a_notification(autojump_clock: MockClock) -> None:
    got: list[Popped] = []

    async def wait(queue_id: int) -> None:
        got.extend(await pop(client, pollTime=5000, queueId=queue_id))

    async def watch() -> None:
        assert (await ask(client, RequestCode.NOTIFICATION, consumerGroup="h", pollTime=5000, exp="a")).ext["hasMsg"] == "true"

    async with running(holds_max=4) as lab:
        client = await lab.client()
        lab.broker.topics.create("T", 4)
        async with trio.open_nursery() as nursery:
            for queue_id in -1, -1, 2:
                nursery.start_soon(wait, queue_id)
            nursery.start_soon(watch)
            await trio.sleep(1)
            assert (await ask(client, RequestCode.POLLING_INFO)).ext["pollingNum"] == "2"
            assert (await ask(client, pollTime=5000)).code == 209
            assert (await ask(client, RequestCode.NOTIFICATION, pollTime=5000)).ext == {"hasMsg": "false", "pollingFull": "true"}
            await fill(client, 1, queue_id=1)
            await trio.sleep(0.1)
            assert seen(got) == [(0, 0)]
            await fill(client, 1, 1, queue_id=3, properties={"TAGS": "a"})
            await trio.sleep(0.1)
            assert seen(got) == [(0, 0), (1, 0)]


async def test_peek_and_notification_take_nothing(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await fill(client, 2)
        assert bodies(await ask(client, RequestCode.PEEK_MESSAGE)) == [b"0", b"1"]
        assert lab.broker.offsets.query("g", "T", 0) is None
        await pop(client, maxMsgNums=1)
        assert (await ask(client, RequestCode.NOTIFICATION)).ext["hasMsg"] == "true"
        assert (await ask(client, RequestCode.NOTIFICATION, exp="a")).ext["hasMsg"] == "false"
        assert seen(await pop(client)) == [(1, 0)]
        assert (await ask(client, RequestCode.PEEK_MESSAGE)).code == 19


async def test_a_held_pop_passes_rejected_messages_in_several_steps(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "MISSES_MAX", 1)
    monkeypatch.setattr("trmq.log.reader.FILTER_SCAN_BYTES_MAX", 40)
    async with running() as lab:
        client = await lab.client()
        await fill(client, 9)
        await fill(client, 1, 9, properties={"TAGS": "a"})
        began, (found,) = trio.current_time(), await pop(client, exp="a", maxMsgNums=2, pollTime=5000)
        assert (found.handle.offset, await ack(client, found), lab.broker.offsets.query("g", "T", 0)) == (9, 0, 10)
        assert trio.current_time() < began + 1


async def test_a_new_group_begins_at_the_first_or_the_last_message(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "YOUNG_BYTES", 0)
    async with running() as lab:
        client = await lab.client()
        await fill(client, 3)
        assert len(await pop(client, consumerGroup="first", initMode=1)) == 3, "nobody has read them"
        await trio.sleep(1)
        assert seen(await pop(client, initMode=1)) == [(2, 0)]
        await fill(client, 2, 3, queue_id=1)
        assert seen(await pop(client, initMode=1)) == [(3, 0), (4, 0)], "they are newer than the group"
        assert len(await pop(client, consumerGroup="h")) == 5


async def test_the_threshold_stops_pops_until_an_ack(autojump_clock: MockClock) -> None:
    async with running(enable_pop_message_threshold=True, pop_inflight_message_threshold=2) as lab, trio.open_nursery() as nursery:
        client = await lab.client()
        await fill(client, 3)
        first = await pop(client, maxMsgNums=2)
        assert await pop(client) == []
        nursery.start_soon(ack, client, first[1])
        assert seen(await pop(client, pollTime=1000)) == [(2, 0)]


async def test_higher_priorities_are_popped_first_also_when_they_come_again(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        lab.broker.topics.create("T", 4).attributes["message.type"] = "PRIORITY"
        for priority in 1, 0, 7, 2:
            assert (await client.send("T", b"%d" % priority, {PRIORITY: str(priority)})).ext["queueId"] == str(min(priority, 3))
        assert seen(await pop(client, maxMsgNums=2)) == [(7, 0), (2, 0)]
        await trio.sleep(11)
        assert seen(await pop(client)) == [(7, 1), (2, 1), (1, 0), (0, 0)]
        assert (await client.send("T", b"x", {PRIORITY: "2", "__SHARDINGKEY": "k"})).ext["queueId"] == "0"


async def test_a_retry_topic_that_apache_left_is_read_but_not_that_of_another_group(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        lab.broker.topics.create("T", 4)
        await client.send("%RETRY%g_T", b"5", reconsume_times=2)
        assert await pop(client) == [], "this may be the retry topic of the group g_T"
        lab.broker.offsets.commit("g", "%RETRY%g_T", 0, 0)
        (left,) = await pop(client)
        assert (seen([left]), left.handle.flag, await ack(client, left)) == ([(5, 2)], "1", 0)


async def test_each_queue_of_a_left_retry_topic_is_read_and_wakes_a_held_pop(autojump_clock: MockClock) -> None:
    """Apache makes several with useSeparateRetryQueue."""
    async with running() as lab:
        client = await lab.client()
        lab.broker.topics.create("T", 4)
        lab.broker.topics.create("%RETRY%g_T", 4)
        await client.send("%RETRY%g_T", b"5", queue_id=2)
        lab.broker.offsets.commit("g", "%RETRY%g_T", 2, 0)
        began = trio.current_time()
        assert [seen(await pop(client, invisibleTime=1000, pollTime=9000)) for _ in range(2)] == [[(5, 0)], [(5, 1)]]
        assert trio.current_time() < began + 2


async def test_the_offsets_of_one_answer_are_close(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """A batch of acks has a bit for each offset from the first to the last."""
    monkeypatch.setattr(search, "SPREAD_MAX", 3, raising=False)
    async with running() as lab:
        client = await lab.client()
        await fill(client, 10)
        for one in await pop(client, maxMsgNums=9):
            if one.handle.offset not in (0, 1, 5):
                await ack(client, one)
        await trio.sleep(11)
        assert [seen(await pop(client)) for _ in range(3)] == [[(0, 1), (1, 1)], [(5, 1)], [(9, 0)]]


async def test_of_two_held_pops_with_one_attempt_id_only_the_later_gets_the_messages(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client, found = await lab.client(), {}
        await fill(client, 1)
        await ack(client, *await pop(client, order="true"))

        async def hold(name: str) -> None:
            found[name] = len(await pop(await lab.client(), order="true", attemptId="a", pollTime=10_000))

        async with trio.open_nursery() as nursery:
            for name in "abandoned", "later":
                nursery.start_soon(hold, name)
                await trio.sleep(1)
            await fill(client, 1)
        assert found == {"abandoned": 0, "later": 1}


CHANGES = {
    "group": (lambda broker: broker.groups.forbid_reading("g", "T", True), 16),
    "topic": (lambda broker: broker.topics.update(replace(broker.topics.table["T"], perm=2)), 16),
    "broker": (lambda broker: broker.use_config(attrs.evolve(broker.config, broker_permission=2)), 16),
    "reset": (lambda broker: broker.offsets.reset("g", "T", 0, 1), 0),
    "commit": (lambda broker: broker.offsets.commit("g", "T", 0, 0), 0),
}


@pytest.mark.parametrize("name", CHANGES)
async def test_a_repeated_pop_obeys_a_change_at_once(autojump_clock: MockClock, name: str) -> None:
    make_change, code = CHANGES[name]
    async with running() as lab:
        client = await lab.client()
        await fill(client, 2)
        assert await ack(client, (await pop(client))[0]) == 0
        assert [await pop(client) for _ in range(3)] == [[]] * 3
        make_change(lab.broker)
        assert (await ask(client)).code == code
