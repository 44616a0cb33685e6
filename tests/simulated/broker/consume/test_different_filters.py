"""Members of one group with different filters, on the wire: no pull and no pop passes a message that another member wants."""

from __future__ import annotations

import json
from functools import partial

import pytest
import trio

from simulated.broker.harness import OLD, YOUNG, BrokerRig, Client, bodies, numbers, running
from simulated.broker.pair import members, pair, switch
from simulated.broker.popping import Popped, ack, change, pop
from simulated.failover.group import until
from trmq.broker.services.clients import disputes
from trmq.config import load_broker
from trmq.message import MessageQueue
from trmq.sim.world import World
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.client import ConsumerData, HeartbeatData, SubscriptionData
from trmq.wire.bodies.report import ConsumerRunningInfo, ProcessQueueInfo
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.group_state import WAITING_FIELD
from trmq.wire.headers.pull import PULL_SUBSCRIPTION, PULL_SUSPEND, UnregisterClient

BOTH = "paid || refunded"
HELD = PULL_SUBSCRIPTION | PULL_SUSPEND


async def member(lab, name: str, tags: str, **heartbeat) -> Client:
    client = await lab.client(name=name)
    assert (await client.heartbeat("g", {"T": tags}, **heartbeat)).code == 0
    return client


async def send(client: Client, *tags: str) -> None:
    """The body of each message is its tag."""
    for tag in tags:
        assert (await client.send("T", tag.encode(), {"TAGS": tag})).code == 0


async def close(client: Client) -> None:
    await client.ask(RequestCode.UNREGISTER_CLIENT, UnregisterClient(client.name, consumer_group="g"))


def result(answer: Command) -> tuple[list[str], int]:
    """The tags that a pull has got, and its next offset."""
    return [body.decode() for body in bodies(answer)], numbers(answer)[1]


async def pull(client: Client, tags: str | None, offset: int = 0, **header) -> tuple[list[str], int]:
    """Without `tags`, the pull relies on the heartbeat, as that of Java's push consumer does."""
    flags = {"sys_flag": 0 if tags is None else PULL_SUBSCRIPTION}
    return result(await client.pull("T", offset, subscription=tags, **(flags | header)))


def tags_of(popped: list[Popped]) -> list[str]:
    return [one.message.body.decode() for one in popped]


# --- pulls


@pytest.mark.parametrize("names_its_filter", [True, False])
@pytest.mark.parametrize(("old_version", "new_version"), [(YOUNG, YOUNG + 1), (YOUNG + 1, YOUNG)])
async def test_a_pull_ends_before_a_message_that_only_another_member_wants(autojump_clock, names_its_filter, old_version, new_version):
    async with running() as lab:
        old = await member(lab, "old", "paid", version=old_version)
        new = await member(lab, "new", BOTH, version=new_version)
        await send(old, "paid", "other", "paid", "other", "refunded", "paid")
        assert await pull(old, "paid" if names_its_filter else None) == (["paid", "paid"], 4)
        assert await pull(old, "paid" if names_its_filter else None, 4) == ([], 4)
        assert await pull(new, BOTH if names_its_filter else None, 4) == (["refunded", "paid"], 6)


@pytest.mark.parametrize("wanted", ["BB", "*"])
async def test_a_tag_with_the_same_hash_code_is_kept_from_the_client_that_would_drop_it(autojump_clock, wanted):
    async with running() as lab:
        one = await member(lab, "one", "Aa")
        await member(lab, "other", wanted)
        await send(one, "Aa", "BB", "Aa")
        assert await pull(one, "Aa") == (["Aa"], 1)


async def test_tags_and_sql_respect_each_other(autojump_clock):
    async with running(enable_property_filter=True) as lab:
        by_tag = await member(lab, "tag", "paid")
        by_sql = await lab.client("sql")
        sql = SubscriptionData("T", "TAGS = 'refunded'", expression_type="SQL92", sub_version=YOUNG)
        heartbeat = HeartbeatData("sql", consumer_data_set=[ConsumerData("g", subscription_data_set=[sql])])
        await by_sql.ask(RequestCode.HEART_BEAT, None, encode_body(heartbeat))
        await send(by_tag, "paid", "other", "refunded", "other", "paid")
        assert await pull(by_tag, "paid") == (["paid"], 2)
        assert await pull(by_sql, None, 2) == (["refunded"], 4)


@pytest.mark.parametrize(("parting", "waits_s"), [("closes", 20), ("is killed", 35), ("takes the same filter", 0)])
async def test_a_held_pull_waits_quietly_until_the_other_members_claim_has_ended(autojump_clock, parting, waits_s):
    async def hold() -> None:
        answers.append(await pull(narrow, "paid", 1, sys_flag=HELD, suspend_timeout_millis=50_000))

    answers = []
    async with running(hold_ms_max=60_000) as lab, trio.open_nursery() as nursery:
        narrow = await member(lab, "narrow", "paid")
        await send(narrow, "paid")
        nursery.start_soon(hold)  # the kernel holds it, because the group agrees so far
        await trio.sleep(1)
        wide = await member(lab, "wide", BOTH)
        await member(lab, "rolled back", "paid")
        await send(narrow, "other", "refunded", "paid")
        await trio.sleep(5)
        if parting == "closes":
            await close(wide)
        elif parting == "is killed":
            wide.conn.close_soon("killed")
        else:
            assert answers == []
            await wide.heartbeat("g", {"T": "paid"})
        if waits_s:
            await trio.sleep(waits_s - 0.5)
            assert answers == []
        await trio.sleep(2)
        assert answers == [(["paid"], 4)]


async def passes_after_s(client: Client) -> float:
    """How long this member, which wants "paid", waits before the queue's first message."""
    began = trio.current_time()
    while await pull(client, "paid") == ([], 0):
        await client.heartbeat("g", {"T": "paid"})
        await trio.sleep(5)
    return trio.current_time() - began


@pytest.mark.parametrize(
    ("then", "waits_s"), [("nothing", 300), ("it was killed", 600), ("an old member reconnects", 300), ("an old member starts", 35)]
)
async def test_the_newest_filter_counts_for_minutes_unless_a_rollback_replaces_it(autojump_clock, then, waits_s):
    async with running() as lab:
        old = await member(lab, "old", "paid")
        new = await member(lab, "new", BOTH)
        await send(old, "refunded", "paid")
        if then == "it was killed":
            new.conn.close_soon("killed")
        else:
            await close(new)
        if then.startswith("an old member"):
            old.conn.close_soon("lost")
            old = await member(lab, "old" if then.endswith("reconnects") else "another", "paid")
        assert waits_s - 1 <= await passes_after_s(old) <= waits_s + 6


async def test_a_finished_rollout_does_not_wait_long_for_the_old_filter(autojump_clock):
    async with running() as lab:
        old = await member(lab, "old", BOTH)
        new = await member(lab, "new", "paid")
        await send(old, "refunded", "paid")
        await close(old)
        assert await passes_after_s(new) <= 26


@pytest.mark.parametrize(("first", "last", "waits_s"), [("paid", BOTH, 645), (BOTH, "paid", 45)])
async def test_a_restarted_broker_knows_which_filter_is_the_newest(autojump_clock, first, last, waits_s):
    world = World(1)
    async with running(world) as lab:
        await member(lab, "first", first)
        await send(await member(lab, "last", last), "refunded", "paid")
    async with running(world) as lab:
        assert waits_s - 1 <= await passes_after_s(await member(lab, "narrow", "paid")) <= waits_s + 7


async def test_a_rollout_that_begins_at_a_new_master_loses_nothing_to_a_member_that_it_has_not_heard(autojump_clock):
    async def hold() -> None:
        answers.append(await pull(old, None, sys_flag=PULL_SUSPEND))

    answers = []
    async with running() as lab, trio.open_nursery() as nursery:
        await send(await member(lab, "new", BOTH), "paid", "refunded", "paid")
        old = await lab.client("old")
        nursery.start_soon(hold)
        await trio.sleep(2)
        await old.heartbeat("g", {"T": "paid"})
        await trio.sleep(0.1)
        assert answers == [(["paid"], 1)]


async def name_filter(client: Client, tags: str) -> str:
    """Answer the broker's question for this consumer's filter. Returns the client id that it has asked for."""
    await until(lambda: bool(client.told), 1)
    question = client.told.pop()
    assert question.code == RequestCode.GET_CONSUMER_RUNNING_INFO
    info = ConsumerRunningInfo(subscription_set=[SubscriptionData("T", tags)], mq_table={MessageQueue("T", "a", 0): ProcessQueueInfo()})
    client.conn.post(encode_response(question, ResponseCode.SUCCESS, body=encode_body(info)))
    return question.ext["clientId"]


@pytest.mark.parametrize(
    ("heard", "unheard", "expected"),
    [
        ("paid", "paid", (["paid", "paid"], 3)),
        ("*", "*", (["paid", "refunded", "paid"], 3)),
        ("*", "paid", (["paid"], 1)),
        ("paid", BOTH, (["paid", "refunded", "paid"], 3)),
    ],
)
async def test_a_new_master_asks_an_unheard_member_for_its_filter_instead_of_waiting(autojump_clock, heard, unheard, expected):
    async with running() as lab, trio.open_nursery() as nursery:
        await send(await member(lab, "heard", heard), "paid", "refunded", "paid")
        client = await lab.client("unheard")
        nursery.start_soon(name_filter, client, unheard)
        with trio.fail_after(0.5):
            assert await pull(client, None, sys_flag=PULL_SUSPEND) == expected


async def test_a_promoted_slave_asks_with_the_client_id_that_it_has_heard(autojump_clock):
    async with pair() as two, trio.open_nursery() as nursery:
        await send(await member(two, "heard", "paid"), "paid")
        await (await two.client("a1", "go")).heartbeat("g", {"T": "paid"})
        await switch(*members(two))
        await (await two.client("a1", "heard")).heartbeat("g", {"T": "paid"})
        client = await two.client("a1", "go")
        nursery.start_soon(partial(pull, client, None, sys_flag=PULL_SUSPEND))
        assert await name_filter(client, "paid") == "go"


async def test_a_held_pull_ends_at_its_deadline_before_the_message(autojump_clock):
    async with running() as lab:
        narrow = await member(lab, "narrow", "paid")
        await member(lab, "wide", BOTH)
        await send(narrow, "refunded", "paid")
        began = trio.current_time()
        answer = await narrow.pull("T", 0, subscription="paid", sys_flag=HELD)
        assert (answer.code, result(answer)) == (ResponseCode.PULL_NOT_FOUND, ([], 0))
        assert trio.current_time() - began >= 15


async def test_after_a_rollback_the_group_has_the_old_filter_again(autojump_clock):
    async with running() as lab:
        old = await member(lab, "old", BOTH, version=OLD)
        await close(await member(lab, "new", "paid", version=YOUNG))
        await trio.sleep(25)
        await send(old, "refunded", "paid")
        assert await pull(old, None) == (["refunded", "paid"], 2)


@pytest.mark.parametrize("look_alike", ["changes its filter", "has closed before", "broadcasts", "reads", "pulls plainly"])
async def test_a_look_alike_does_not_wait(autojump_clock, look_alike):
    async with running() as lab:
        header = {}
        model = "BROADCASTING" if look_alike == "broadcasts" else "CLUSTERING"
        if look_alike == "pulls plainly":
            await member(lab, "first", "*", kind="CONSUME_ACTIVELY", version=0)
            reader = await member(lab, "second", "*", kind="CONSUME_ACTIVELY", version=0)
        elif look_alike == "changes its filter":
            reader = await member(lab, "first", "refunded")
            await reader.heartbeat("g", {"T": "paid"})
        elif look_alike == "reads":
            await member(lab, "first", "refunded")
            reader = await lab.client("reader")
            header = {"own_place": True}
        else:
            first = await member(lab, "first", "refunded", model=model)
            if look_alike == "has closed before":
                await close(first)
            reader = await member(lab, "second", "paid", model=model)
        await send(reader, "refunded", "paid")
        assert await pull(reader, "paid", **header) == (["paid"], 2)
        assert lab.broker.disputed_filters.table == {}


async def test_each_broadcasting_member_gets_the_messages_of_its_own_filter(autojump_clock):
    async with running() as lab:
        first = await member(lab, "first", "refunded", model="BROADCASTING", version=OLD)
        second = await member(lab, "second", "paid", model="BROADCASTING")
        await send(first, "refunded", "paid")
        assert await pull(first, None, sys_flag=PULL_SUSPEND) == (["refunded"], 2)
        assert await pull(second, None, sys_flag=PULL_SUSPEND) == (["paid"], 2)


async def test_a_member_with_another_topic_keeps_nobody_from_pulling(autojump_clock):
    async with running() as lab:
        one = await member(lab, "one", "paid")
        await (await lab.client("other")).heartbeat("g", {"U": "*"})
        await send(one, "refunded", "paid")
        assert await pull(one, None) == (["paid"], 2)
        assert not lab.broker.clients.has_left("g", "T")


async def test_a_retry_waits_for_a_member_that_wants_it(autojump_clock):
    async with running() as lab:
        old = await member(lab, "old", "paid")
        new = await member(lab, "new", BOTH)
        for tag in "paid", "of a former filter", "refunded":
            await old.send("%RETRY%g", tag.encode(), {"TAGS": tag, "RETRY_TOPIC": "T"})
        assert result(await old.pull("%RETRY%g")) == (["paid", "of a former filter"], 2)
        assert result(await new.pull("%RETRY%g", 2)) == (["refunded"], 3)


async def test_a_short_heartbeat_gives_a_new_connection_the_filter_of_its_fingerprint(autojump_clock):
    async with running() as lab:
        await member(lab, "old", "paid", fingerprint=1)
        await member(lab, "new", BOTH, fingerprint=2)
        again = await member(lab, "again", "paid", fingerprint=1, without=True)
        await send(again, "paid", "refunded")
        assert await pull(again, None) == (["paid"], 1)


# --- restarts, failovers and slaves


async def test_a_restarted_broker_waits_for_the_members_that_it_has_not_heard_yet(autojump_clock):
    world = World(1)
    async with running(world) as lab:
        await send(await member(lab, "old", BOTH), "paid")
        await send(await member(lab, "new", "paid"), "refunded", "paid")
    async with running(world) as lab:
        new = await member(lab, "new", "paid")
        await trio.sleep(35)
        assert await pull(new, "paid") == (["paid"], 1)
        await trio.sleep(12)
        assert await pull(new, "paid", 1) == (["paid"], 3)
        assert lab.broker.disputed_filters.table == {}


async def test_a_pull_whose_filter_is_unknown_waits_for_its_heartbeat(autojump_clock):
    async def hold() -> None:
        answers.append(await pull(returned, None, sys_flag=PULL_SUSPEND))

    answers = []
    async with running() as lab, trio.open_nursery() as nursery:
        await member(lab, "new", BOTH, version=OLD)
        await send(await member(lab, "old", "paid"), "refunded", "paid")
        returned = await lab.client("returned")
        nursery.start_soon(hold)
        await trio.sleep(2)
        await returned.heartbeat("g", {"T": BOTH})
        await trio.sleep(0.1)
        assert answers == [(["refunded", "paid"], 2)]


async def test_a_slave_and_a_new_master_know_the_members_that_only_the_old_master_has_heard(autojump_clock):
    async with pair() as two:
        await trio.sleep(5)
        await member(two, "old", "paid")
        await send(await member(two, "new", BOTH), "paid", "refunded", "paid")
        await trio.sleep(60)
        at_slave = await two.client("a1", "old")
        await at_slave.heartbeat("g", {"T": "paid"})
        assert await pull(at_slave, "paid") == (["paid"], 1)
        await switch(*members(two))
        at_master = await two.client("a1", "old")
        await at_master.heartbeat("g", {"T": "paid"})
        await trio.sleep(30)
        assert await pull(at_master, "paid", 1) == ([], 1)


async def test_a_slave_goes_on_when_its_masters_members_agree_again(autojump_clock):
    async with pair() as two:
        await trio.sleep(5)
        await member(two, "old", "paid")
        await send(new := await member(two, "new", BOTH), "refunded", "paid")
        await trio.sleep(1)
        await new.heartbeat("g", {"T": "paid"})
        await trio.sleep(1)
        assert await pull(await two.client("a1", "old"), "paid") == (["paid"], 2)


# --- pops


async def poppers(lab: BrokerRig) -> tuple[Client, Client]:
    return await member(lab, "billing", "paid", kind="CONSUME_POP"), await member(lab, "refunds", "refunded", kind="CONSUME_POP")


async def pop_all(client: Client, tags: str) -> list[Popped]:
    found = []
    while popped := await pop(client, exp=tags, pollTime=1000):
        found += popped
        for one in popped:
            assert await ack(client, one) == 0
    return found


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_pop_leaves_the_other_members_messages_and_goes_on(autojump_clock, restarts):
    async def finish(lab: BrokerRig, refunds: Client) -> None:
        left = await pop_all(refunds, "refunded")
        assert tags_of(left) == ["refunded"] * 200
        assert {one.message.reconsume_times for one in left} == {0}
        assert lab.broker.offsets.query("g", "T", 0) == 600

    world = World(1)
    async with running(world) as lab:
        billing, refunds = await poppers(lab)
        await send(billing, *["refunded", "other", "paid"] * 200)
        assert tags_of(await pop_all(billing, "paid")) == ["paid"] * 200
        assert lab.broker.offsets.query("g", "T", 0) == 0
        if not restarts:
            await finish(lab, refunds)
    if restarts:
        async with running(world) as lab:
            billing = await member(lab, "billing", "paid", kind="CONSUME_POP")
            assert await pop_all(billing, "paid") == []
            await finish(lab, await member(lab, "refunds", "refunded", kind="CONSUME_POP"))


async def test_messages_that_were_left_are_finished_when_nobody_wants_them_any_more(autojump_clock):
    async with running() as lab:
        billing, refunds = await poppers(lab)
        await send(billing, *["refunded"] * 100)
        assert await pop(billing, exp="paid") == []
        await member(lab, "more billing", "paid", kind="CONSUME_POP")
        await close(refunds)
        assert await pop(billing, exp="paid", pollTime=25_000) == []
        assert lab.broker.offsets.query("g", "T", 0) == 100


async def test_a_failed_message_comes_again_only_to_a_member_that_wants_it(autojump_clock):
    async with running() as lab:
        billing, refunds = await poppers(lab)
        await send(billing, "refunded")
        (failed,) = await pop(refunds, exp="refunded")
        await change(refunds, failed, 1000)
        assert await pop(billing, exp="paid", pollTime=5000) == []
        (again,) = await pop(refunds, exp="refunded")
        assert again.message.reconsume_times == 1


async def test_each_held_pop_gets_its_own_message(autojump_clock):
    async def hold(client: Client, tags: str) -> None:
        got[tags] = tags_of(await pop(client, exp=tags, pollTime=20_000))

    got = {}
    async with running() as lab, trio.open_nursery() as nursery:
        billing, refunds = await poppers(lab)
        await send(billing, "other")
        nursery.start_soon(hold, billing, "paid")
        await trio.sleep(1)
        nursery.start_soon(hold, refunds, "refunded")
        await trio.sleep(1)
        await send(billing, "refunded")
        await trio.sleep(0.1)
        assert got == {"refunded": ["refunded"]}


async def test_orderly_pops_take_turns_in_the_order_of_the_queue(autojump_clock):
    async with running() as lab:
        billing, refunds = await poppers(lab)
        await send(billing, "paid", "refunded", "paid")
        turns = []
        for client, tags in (billing, "paid"), (billing, "paid"), (refunds, "refunded"), (billing, "paid"):
            popped = await pop(client, exp=tags, order="true", queueId=0)
            turns.append([one.message.queue_offset for one in popped])
            for one in popped:
                await ack(client, one)
        assert turns == [[0], [], [1], [2]]


# --- operators


async def test_the_status_warns_of_a_long_wait_until_it_is_over(autojump_clock, monkeypatch):
    async def warning() -> str:
        return json.loads((await narrow.ask(RequestCode.GET_BROKER_RUNTIME_INFO)).body)["table"].get(WAITING_FIELD, "")

    monkeypatch.setattr(disputes, "WARN_AFTER_S", 20)
    async with running() as lab:
        narrow = await member(lab, "narrow", "paid")
        await member(lab, "wide", BOTH)
        await send(narrow, "refunded")
        await pull(narrow, "paid", sys_flag=HELD)
        assert await warning() == ""
        await pull(narrow, "paid", sys_flag=HELD)
        assert "trmq group show g --why" in await warning()
        await narrow.commit("g", "T", 0, 1)
        assert await warning() == ""


def test_a_file_that_asks_for_strict_subscriptions_loads_with_a_warning():
    (warning,) = load_broker("strictSubscriptions=true").warnings
    assert "strictSubscriptions" in warning
