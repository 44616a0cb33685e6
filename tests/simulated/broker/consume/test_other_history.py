"""Offsets from a diverged log: a consumer that has read beyond a new master's log must still get all its new messages."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import bodies, numbers, running
from simulated.broker.pair import pair, promoted, put
from trmq.common.record import decode_records
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import OFFSET_CHOSEN, QueryConsumerOffset, UpdateConsumerOffset
from trmq.wire.trail import MARKS_MAX, Mark, Trail, read_trail

MOVED, OK = ResponseCode.PULL_OFFSET_MOVED, ResponseCode.SUCCESS
WAITS = {"sys_flag": 4 | 2}
"""The pull flags of a running consumer."""
PULLS = "CONSUME_ACTIVELY"
"""A consumer of this kind may keep its own offsets, so a group without a commit is moved only to where the logs diverge."""


# --- consumers that report their last messages


def walked(count: int) -> list[Mark]:
    trail = Trail()
    for offset in range(count):
        trail.add(offset, 100 * offset, 5)
    return read_trail(trail.text())


@pytest.mark.parametrize("count", [0, 1, 2, 7, 100, 4097])
def test_a_trail_knows_the_last_message_and_ever_fewer_of_those_before(count: int) -> None:
    found = walked(count)
    assert found[-1:] == [Mark(offset, 100 * offset, 5) for offset in range(count)][-1:]
    assert len(found) <= 2 * count.bit_length()
    for parting in range(1, count):
        below = max((mark.offset + 1 for mark in found if mark.offset < parting), default=0)
        assert count - below <= 4 * (count - parting), "not much more comes twice than was lost"


@pytest.mark.parametrize("text", ["", "x", "1:2", "1:2:3:4", "-1:2:3", "1:2:" + "9" * 30, "1:٣:4", ",,,"])
def test_what_is_no_trail_says_nothing(text: str) -> None:
    assert read_trail(text) == []


def test_a_trail_is_read_as_far_as_one_can_be_long() -> None:
    assert len(read_trail("1:2:3," * 100_000)) == MARKS_MAX


@pytest.mark.slow
@pytest.mark.parametrize("stored", [1, 3, 6])
async def test_a_consumer_that_had_read_on_gets_all_that_the_new_master_stores(stored: int, autojump_clock: MockClock) -> None:
    async with promoted(5, 3, stored) as (_, client):
        await client.heartbeat(kind=PULLS)
        answer = await client.pull(offset=8, **WAITS)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 5)
        answer = await client.pull(offset=5, **WAITS)
        assert bodies(answer) == [b"new%d" % number for number in range(stored)]
        await put(client, b"more")
        assert bodies(await client.pull(offset=5 + stored, **WAITS)) == [b"more"]


async def test_a_restart_right_after_the_switch_changes_nothing(autojump_clock: MockClock) -> None:
    async with promoted(5, 3, 6) as (two, _):
        for how, late_ms in (("kill", 0), ("power", 0), ("kill", 3_600_000)):
            two.lab.world.host("broker-a1").crash(how, kept="none")  # type: ignore[arg-type]
            two.lab.world.host("broker-a1").clock.skew_ms = -late_ms
            await two.slave(1, broker_role="SYNC_MASTER", broker_id=0)
            client = await two.client("a1")
            await client.heartbeat(kind=PULLS)
            answer = await client.pull(offset=8, **WAITS)
            assert (answer.code, numbers(answer)[1]) == (MOVED, 5), how


async def test_a_commit_of_another_history_stands_where_the_histories_part(autojump_clock: MockClock) -> None:
    async with promoted(5, 3, 6) as (two, client):
        await client.pull(offset=0, consumer_group="other")

        async def committed(group: str, offset: int) -> str:
            await client.commit(group, "T", 0, offset)
            return (await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, QueryConsumerOffset(group, "T", 0))).ext["offset"]

        two.lab.brokers["a1"].groups.find("g")
        assert await committed("g", 8) == "5"
        assert await committed("g", 4) == "4"
        assert bodies(await client.pull(offset=4, **WAITS))[1:] == [b"new%d" % number for number in range(6)]
        assert await committed("g", 8) == "8", "this broker has sent it there"


async def test_a_commit_does_not_vouch_for_what_its_consumer_had_read_on(autojump_clock: MockClock) -> None:
    """A slow consumer has read up to 8 and handled 3: it commits long before it pulls again."""
    async with promoted(5, 3, 6) as (two, client):
        await client.heartbeat()
        two.lab.brokers["a1"].groups.find("g")
        assert (await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 3))).code == OK
        answer = await client.pull(offset=8, **WAITS)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 3)


@pytest.mark.slow
@pytest.mark.parametrize(("commit_offset", "moved_to"), [(0, 0), (2, 2), (7, 5)])
async def test_a_push_consumer_whose_group_has_no_offset_keeps_its_unhandled_messages(commit_offset, moved_to, autojump_clock):
    """Java's pull has no commit flag while the route shows the broker as a slave."""
    async with promoted(5, 3, 6) as (_, client):
        await client.heartbeat()
        answer = await client.pull(offset=8, commit_offset=commit_offset, **WAITS)
        assert (answer.code, numbers(answer)[1]) == (MOVED, moved_to)


async def test_what_a_consumer_has_in_hand_is_still_to_be_done_when_it_is_sent_back(autojump_clock: MockClock) -> None:
    """The consumer has read up to 8 and finished 3. If it dies now, the next member of its group must start at 3."""
    async with pair() as two:
        client, trail = await two.client(), Trail()
        for _ in range(8):
            await put(client)
        for message in decode_records((await client.pull()).body):
            trail.add(message.queue_offset, message.phy_offset - (message.queue_offset >= 5), message.store_ms)  # the rest has diverged
        await client.heartbeat()
        answer = await client.pull(offset=8, sys_flag=4 | 2 | 1, commit_offset=3, last_read=trail.text())
        assert (answer.code, numbers(answer)[1]) == (MOVED, 3)
        assert two.lab.brokers["a"].offsets.query("g", "T", 0) == 3


async def test_a_new_group_that_begins_at_the_end_is_not_sent_back(autojump_clock: MockClock) -> None:
    async with promoted(5, 3, 6) as (_, client):
        end = int((await client.ask(RequestCode.GET_MAX_OFFSET, {"topic": "T", "queueId": "0"})).ext["offset"])
        assert end == 11
        async with trio.open_nursery() as nursery:

            async def wait() -> None:
                assert bodies(await client.pull(offset=end, **WAITS)) == [b"last"]

            nursery.start_soon(wait)
            await trio.sleep(1)
            await put(client, b"last")


async def test_a_consumer_that_had_read_what_the_master_lost_with_its_power_gets_what_takes_its_place(autojump_clock: MockClock) -> None:
    async with pair(slaves=0, flush_interval_commit_log=60_000) as one:
        client = await one.client()
        for _ in range(3):
            await put(client)
        await one.lab.brokers["a"].opened.store_service.flush()
        for _ in range(3):
            await put(client)
        one.lab.world.host("broker-a").crash("power", kept="none")
        await one.master()
        client = await one.client()
        await client.heartbeat(kind=PULLS)
        for number in range(4):
            await put(client, b"new%d" % number)
        answer = await client.pull(offset=6, **WAITS)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 3)


async def test_a_pull_beyond_the_end_is_moved_to_the_end_unless_it_shows_an_earlier_store(autojump_clock: MockClock) -> None:
    async with pair(slaves=0) as one:
        client = await one.client()
        for number in range(3):
            await put(client, b"%d" % number)
        assert numbers(await client.pull(offset=100))[1] == 3
        assert numbers(await client.pull(offset=100, commit_offset=2))[1] == 2, "it has not handled message 2"
        member = await one.client()
        await member.heartbeat(model="BROADCASTING")
        assert numbers(await member.pull(offset=100, **WAITS))[1] == 0


@pytest.mark.parametrize(("fetched_max", "resumes_at"), [(1, 3), (4, 1)])
async def test_a_broadcasting_member_without_a_trail_goes_back_once_after_a_loss(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, fetched_max: int, resumes_at: int
) -> None:
    monkeypatch.setattr("trmq.broker.serving.handlers.consume.pull.FETCHED_MAX", fetched_max)
    async with promoted(common=3, lost=2, stored=4) as (two, client):
        await client.heartbeat(model="BROADCASTING")
        answer = await client.pull(offset=5, **WAITS)
        assert (answer.code, numbers(answer)[1]) == (MOVED, resumes_at)
        assert b"new0" in bodies(await client.pull(offset=resumes_at, **WAITS))
        restarted = await two.client("a1")
        await restarted.heartbeat(model="BROADCASTING")
        assert bodies(await restarted.pull(offset=6, **WAITS)) == [b"new3"]


@pytest.mark.parametrize("stored", [1, 4])
async def test_a_filter_gives_no_bound_for_what_a_broadcasting_member_has_not_handled(autojump_clock, monkeypatch, stored):
    monkeypatch.setattr("trmq.broker.serving.handlers.consume.pull.FETCHED_MAX", 1)
    async with promoted(common=3, lost=2, stored=stored) as (_, client):
        await client.heartbeat(topics={"T": "rare"}, model="BROADCASTING")
        answer = await client.pull(offset=5, subscription="rare", **WAITS)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 0)


@pytest.mark.slow
@pytest.mark.parametrize(("subscribed_s", "resumes_at"), [(30, 0), (650, 3)])
async def test_a_filtered_broadcasting_member_that_starts_much_later_does_not_replay_its_queue(
    autojump_clock, monkeypatch, subscribed_s, resumes_at
):
    monkeypatch.setattr("trmq.broker.serving.handlers.consume.pull.FETCHED_MAX", 1)
    async with promoted(common=3, lost=2, stored=4) as (two, _):
        promoted_ms = two.lab.brokers["a1"].now_ms()
        await trio.sleep(700)
        client = await two.client("a1")
        await client.heartbeat(topics={"T": "rare"}, model="BROADCASTING", version=promoted_ms + 1000 * subscribed_s)
        answer = await client.pull(offset=5, subscription="rare", **WAITS)
        assert (answer.code, numbers(answer)[1]) == (MOVED, resumes_at)


@pytest.mark.slow
@pytest.mark.parametrize("last_joins", [True, False])
async def test_a_broadcasting_member_stays_after_a_planned_switch_and_back(autojump_clock, last_joins):
    async with pair() as two:
        first, second = two.lab.brokers["a"], two.lab.brokers["a1"]
        await put(await two.client())
        await first.change_role("SLAVE", 2)
        await second.change_role("SYNC_MASTER")
        await trio.sleep(15)
        await put(await two.client("a1"))
        await second.change_role("SLAVE", 1)
        if not last_joins:
            two.lab.crash("a1")
        await first.change_role("ASYNC_MASTER")
        await trio.sleep(15)
        client = await two.client()
        await put(client, b"next")
        await client.heartbeat(model="BROADCASTING")
        assert bodies(await client.pull(offset=2, **WAITS)) == [b"next"]


async def test_a_former_master_that_has_cut_its_tail_does_not_deny_the_loss(autojump_clock):
    async with promoted(common=3, lost=2, stored=4) as (two, client):
        former = await two.master(broker_role="SLAVE", broker_id=2)
        await trio.sleep(15)
        assert former.round.replication.link_is_up
        await client.heartbeat(model="BROADCASTING")
        assert (await client.pull(offset=5, **WAITS)).code == MOVED


# --- an empty broker, and pulls that do not wait


async def test_a_consumer_that_had_read_what_went_with_the_disk_gets_what_takes_its_place(autojump_clock: MockClock) -> None:
    async with pair(slaves=0) as one:
        client = await one.client()
        for number in range(3):
            await put(client, b"old%d" % number)
        one.lab.world.host("broker-a").crash("disk")
        await trio.sleep(1)
        began_ms = (await one.master()).divergences.latest_ms
        client = await one.client()
        await client.heartbeat(version=began_ms - 1)
        for number in range(5):
            await put(client, b"new%d" % number)
        answer = await client.pull(offset=3, **WAITS)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 0)
        assert len(bodies(await client.pull(offset=0, **WAITS))) == 5


async def test_a_broker_that_started_empty_trusts_the_offset_of_a_consumer_that_started_later(autojump_clock: MockClock) -> None:
    """Most empty brokers are simply new. A restart must not rewind their consumers, and a program may start at any offset."""
    async with pair(slaves=0) as one:
        client = await one.client()
        for number in range(5):
            await put(client, b"%d" % number)
        assert bodies(await client.pull(offset=3)) == [b"3", b"4"], "a program that names an offset"
        one.lab.world.host("broker-a").crash("kill")
        now_ms = (await one.master()).now_ms()
        client = await one.client()
        await client.heartbeat(version=now_ms)
        assert bodies(await client.pull(offset=4, **WAITS)) == [b"4"]


async def test_a_queue_that_begins_while_its_consumer_waits_is_given_once(autojump_clock: MockClock) -> None:
    """Regression: the second pull rewound the consumer to the beginning."""
    async with promoted(1, 0, 0) as (_, client):
        await client.heartbeat()
        for number in range(3):
            async with trio.open_nursery() as nursery:

                async def wait(number: int = number) -> None:
                    assert bodies(await client.pull(offset=number, queue_id=1, **WAITS)) == [b"%d" % number]

                nursery.start_soon(wait)
                await trio.sleep(1)
                await client.send("T", b"%d" % number, queue_id=1)


async def test_who_asks_without_waiting_has_read_elsewhere_too(autojump_clock: MockClock) -> None:
    async with promoted(5, 3, 6) as (_, client):
        answer = await client.pull(offset=8)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 5)
        one = await client.pull(offset=8, consumer_group="TOOLS_CONSUMER", max_msg_nums=1)
        assert bodies(one) == [b"new3"], "a tool that looks at one message"


async def test_a_program_may_commit_any_offset(autojump_clock: MockClock) -> None:
    async with promoted(5, 0, 6) as (two, client):
        two.lab.brokers["a1"].groups.find("g")
        fields = {"consumerGroup": "g", "topic": "T", "queueId": "0", "commitOffset": "9"}
        assert (await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, fields | {OFFSET_CHOSEN: "true"})).code == OK
        assert (await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, QueryConsumerOffset("g", "T", 0))).ext["offset"] == "9"


async def test_a_tool_sets_the_offset_of_a_group_that_is_away(autojump_clock: MockClock) -> None:
    """`mqadmin cloneGroupOffset` works at a new broker, which does not trust the offsets of consumers."""
    async with running() as lab:
        client = await lab.client()
        for _ in range(5):
            assert (await client.send("T")).code == OK
        lab.broker.groups.find("copy")
        assert (await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("copy", "T", 0, 3))).code == OK
        assert (await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, QueryConsumerOffset("copy", "T", 0))).ext["offset"] == "3"


async def test_a_slave_does_not_vouch_for_the_commit_that_comes_with_a_pull(autojump_clock: MockClock) -> None:
    """The old master is back as a slave, and a consumer with an old route treats it as the master."""
    async with promoted(5, 3, 6) as (two, client):
        await client.heartbeat(kind=PULLS)
        await two.master(broker_role="SLAVE", broker_id=1)
        await trio.sleep(10)
        await (await two.client()).pull(offset=8, sys_flag=4 | 2 | 1, commit_offset=8)
        await trio.sleep(70)
        answer = await client.pull(offset=11, **WAITS)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 5)


# --- a trail without a recorded loss


async def test_a_trail_beyond_the_end_counts_while_the_queue_has_uncommitted_messages(autojump_clock: MockClock) -> None:
    async with pair(slaves=0, flush_disk_type="SYNC_FLUSH") as one, trio.open_nursery() as nursery:
        client = await one.client()
        await put(client, b"old")
        (old,) = decode_records((await client.pull(offset=0)).body)
        broker = one.lab.brokers["a"]
        trail = f"2:{broker.store.max_phy + 500}:{old.store_ms + 1},0:{old.phy_offset}:{old.store_ms}"
        broker.host.disk.latency = 1.0
        nursery.start_soon(put, await one.client(name="sender"), b"new")
        await trio.sleep(0.1)
        reader = await one.client(name="reader")
        assert broker.store.find_queue("T", 0).next_offset > broker.store.queue("T", 0).max_offset
        await reader.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 3, last_read=trail))
        assert broker.offsets.query("g", "T", 0) == 1
