"""`trmq dlq resend` for groups that only pop their topics."""

import pytest
import trio

import trmq
from trmq.broker.features.pop.retries import GroupRetries
from trmq.broker.features.pop.stranded import GRACE_S, NO_POP_READS_IT
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.client.admin.dead_letters import Outcome
from trmq.cluster_ops.survey.fate import fate_of
from trmq.message import DEAD_LETTER_REASON, PROPERTIES_BYTES_MAX, RETRY_TOPIC

from .rig import bodies, running


async def bury(rig, client, body):
    """Group G gives a new message up."""
    await client.send("T", body)
    (message,) = await client.receive("T", "G", invisible=None)
    await client.change("G", message, 0.01)
    await trio.sleep(30)


async def resend(rig, **options):
    letters = rig.admin.dead_letters_of("G")
    return [await letters.resend(letter, **options) async for letter in letters]


async def outcomes(rig, **options):
    return [one.outcome for one in await resend(rig, **options)]


async def test_a_waiting_receive_gets_the_copy_at_once_and_no_other_group_does(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_group("G", retryMaxTimes=0)
        await bury(rig, client := rig.client(), b"mended")
        await client.ack("G_T", *await client.receive("T", "G_T"))
        assert await outcomes(rig, dry_run=True) == [Outcome.WOULD_RESEND]

        async def resend_soon():
            await trio.sleep(1)
            assert await outcomes(rig) + await outcomes(rig) == [Outcome.RESENT, Outcome.ALREADY_RESENT]

        async with trio.open_nursery() as nursery:
            nursery.start_soon(resend_soon)
            with trio.fail_after(5):
                (copy,) = await client.receive("T", "G", invisible=None, wait=20)
        assert (copy.body, copy.topic.name, copy.system_properties.delivery_attempt) == (b"mended", "T", 1)
        assert await client.receive("T", "G_T") == []
        await client.ack("G", copy)
        fate = await fate_of(rig.mq, await anext(rig.admin.dead_letters_of("G")))
        assert [(one["state"], one["values"]["resent"]) for one in fate["groups"]] == [("passed", True), ("passed", False)]


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"mode": "raft"}, {}], ids=["failover", "restart"])
async def test_a_copy_outlives_its_master_and_can_die_again(autojump_clock, seed, options):
    async with running(seed, **options) as rig:
        await rig.admin.create_group("G", retryMaxTimes=0)
        await bury(rig, client := rig.client(), b"poison")
        assert await outcomes(rig) == [Outcome.RESENT]
        name = await rig.cluster.master()
        await (rig.cluster.kill(name) if options else rig.restart(name))
        await trio.sleep(40)
        (copy,) = await client.receive("T", "G", invisible=None)
        await client.change("G", copy, 0.01)
        await trio.sleep(30)
        assert await outcomes(rig) == [Outcome.ALREADY_RESENT, Outcome.RESENT]
        assert bodies(await client.receive("T", "G")) == [b"poison"]


async def test_an_orderly_group_is_refused_because_it_would_never_get_the_copy(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_group("G", retryMaxTimes=0, consumeMessageOrderly=True)
        await bury(rig, rig.client(), b"x")
        (done,) = await resend(rig, dry_run=True)
        assert done.outcome == Outcome.FAILED
        assert "pops in order" in done.detail


async def test_a_group_without_members_gets_the_copy_when_it_returns(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_group("G", retryMaxTimes=0)
        await bury(rig, rig.client(alive=False), b"mended")
        await trio.sleep(300)
        assert (await rig.admin.members("G"), await outcomes(rig)) == ([], [Outcome.RESENT])
        assert bodies(await rig.client("later").receive("T", "G")) == [b"mended"]


async def master_of(rig):
    return rig.cluster._nodes[await rig.cluster.master()].server


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"mode": "raft"}, {}], ids=["elected", "manual"])
async def test_a_purge_takes_the_copies_that_were_resent_before_it(autojump_clock, seed, options):
    async with running(seed, **options) as rig:
        await rig.admin.create_group("G", retryMaxTimes=0)
        await bury(rig, client := rig.client(), b"purged")
        assert await outcomes(rig) == [Outcome.RESENT]
        await rig.admin.purge_topic("T")
        assert await client.receive("T", "G") == []
        assert await outcomes(rig, again=True) == [Outcome.RESENT]
        assert bodies(await client.receive("T", "G")) == [b"purged"]


@pytest.mark.parametrize(("reader", "left"), [("G", 0), ("G_T", 1)])
async def test_a_purge_takes_apaches_retry_topic_unless_it_is_another_groups(autojump_clock, seed, reader, left):
    async with running(seed) as rig:
        broker = await master_of(rig)
        broker.topics.create("%RETRY%G_T", 1)
        broker.offsets.commit(reader, "%RETRY%G_T", 0, 0)
        broker.opened.appender.put(PutRequest("%RETRY%G_T", 0, b"retry", {}))
        await broker.opened.commit()
        await rig.admin.purge_topic("T")
        assert broker.store.pull("%RETRY%G_T", 0, 0, 9, 9999).count == left


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"mode": "raft"}, {}], ids=["elected", "manual"])
async def test_the_topic_of_the_copies_is_deleted_with_its_group(autojump_clock, seed, options):
    async with running(seed, **options) as rig:
        await rig.admin.create_group("G", retryMaxTimes=0)
        await bury(rig, rig.client(), b"x")
        assert await outcomes(rig) == [Outcome.RESENT]
        broker = await master_of(rig)
        broker.topics.create("%RETRY%GG+T", 1)
        await trio.sleep(5)
        await rig.admin.delete_group("G")
        assert [name for name in broker.topics.table if "+" in name] == ["%RETRY%GG+T"]
        assert "%RETRY%G+T" not in await rig.admin.topics()


async def test_a_group_that_changes_to_pulls_gets_the_copy_for_its_pops_once(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_group("G", retryMaxTimes=0)
        await bury(rig, rig.client(alive=False), b"mended")
        await trio.sleep(300)
        assert await outcomes(rig) == [Outcome.RESENT]
        seen = []
        async with rig.mq.consumer("T", group="G") as consumer:
            while message := await consumer.receive(70):
                seen.append((message.topic, message.body))
                await message.ack()
        assert seen == [("T", b"mended")]


async def test_a_group_that_changes_to_grpc_gets_its_copies_and_its_retries_once(autojump_clock, seed):
    async with running(seed) as rig, rig.mq.producer() as producer:
        await producer.send_batch("T", [b"dead", b"failed"])
        async with rig.mq.consumer("T", group="G", from_where="first") as consumer:
            await trio.sleep(60)  # it finds the retry topic
            for level in -1, 4:
                await (await anext(consumer)).nack(delay_level=level)
        await trio.sleep(5)
        assert await outcomes(rig) == [Outcome.RESENT]
        client, seen = rig.client(), []
        for _ in range(12):
            for message in await client.receive("T", "G"):
                seen.append(message.body)
                await client.ack("G", message)
            await trio.sleep(10)
        assert sorted(seen) == [b"dead", b"failed"]


async def leave_retry(rig, topic, body, properties):
    """A retry that a former member of group G has not read."""
    broker = await master_of(rig)
    broker.topics.create(topic, 1)
    broker.offsets.commit("G", topic, 0, 0)
    broker.opened.appender.put(PutRequest(topic, 0, body, properties))
    await broker.opened.commit()


async def received_within(client, seconds):
    seen, end = [], trio.current_time() + seconds
    while trio.current_time() < end:
        for message in await client.receive("T", "G"):
            seen.append(message.body)
            await client.ack("G", message)
        await trio.sleep(1)
    return seen


@pytest.mark.slow
@pytest.mark.parametrize(
    ("waits_in", "origin", "orderly"),
    [("%RETRY%G", "Elsewhere", False), ("%RETRY%G", "U", False), ("%RETRY%G", "T", True), ("%RETRY%G+T", "T", True)],
    ids=["topic of another broker", "not subscribed", "orderly after pulls", "orderly after pops"],
)
async def test_a_retry_that_no_pop_reads_becomes_one_dead_letter(autojump_clock, seed, waits_in, origin, orderly):
    async with running(seed) as rig:
        await rig.admin.create_topic("U", queues=1)
        await rig.admin.create_group("G", consumeMessageOrderly=orderly)
        await leave_retry(rig, waits_in, b"retry", {} if "+" in waits_in else {RETRY_TOPIC: origin})
        assert await received_within(rig.client(), 3 * GRACE_S) == []
        (letter,) = [one async for one in rig.admin.dead_letters_of("G")]
        assert letter.origin_topic == origin
        assert letter.properties[DEAD_LETTER_REASON] == NO_POP_READS_IT


async def test_a_retry_waits_for_a_new_member_to_name_its_topic(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_topic("U", queues=1)
        await rig.admin.create_group("G")
        await leave_retry(rig, "%RETRY%G", b"retry", {RETRY_TOPIC: "T"})
        await trio.sleep(2 * GRACE_S)
        await (client := rig.client()).receive("U", "G", wait=10)
        assert await received_within(client, 2 * GRACE_S) == [b"retry"]


async def test_a_retry_with_full_properties_does_not_block_the_next(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_group("G")
        await leave_retry(rig, "%RETRY%G+T", b"full", {"p": "x" * (PROPERTIES_BYTES_MAX - 5)})
        await leave_retry(rig, "%RETRY%G+T", b"next", {})
        async with rig.mq.consumer("T", group="G") as consumer:
            assert (await consumer.receive(70)).body == b"next"
        await trio.sleep(5)
        assert await rig.admin.dead_letters("G") == 1


async def test_a_new_master_waits_for_the_heartbeats_of_members_that_pull(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_group("G")
        await leave_retry(rig, "%RETRY%G", b"retry", {RETRY_TOPIC: "T"})
        assert await received_within(client := rig.client(), GRACE_S / 2) == []
        assert await received_within(client, 2 * GRACE_S) == [b"retry"]


@pytest.mark.slow
async def test_a_member_that_pulls_keeps_its_retry_when_another_leaves(autojump_clock, seed):
    async with running(seed) as rig, rig.mq.consumer("T", group="G"):
        await leave_retry(rig, "%RETRY%G", b"in work", {RETRY_TOPIC: "T"})
        assert await received_within(client := rig.client(), 2 * GRACE_S) == []
        async with trmq.connect(rig.cluster.namesrv) as other, other.consumer("T", group="G"):
            await trio.sleep(1)
        assert await received_within(client, 2 * GRACE_S) == []


async def test_a_groups_deletion_takes_the_topic_of_the_copies_from_an_earlier_release(autojump_clock, seed, monkeypatch):
    monkeypatch.setattr(GroupRetries, "of_groups", lambda retries, groups: retries.of_topics(()))
    async with running(seed) as rig:
        await rig.admin.create_group("G")
        await leave_retry(rig, "%RETRY%G+T", b"x", {})
        await trio.sleep(40)
        await rig.admin.delete_group("G")
        assert "%RETRY%G+T" not in (await master_of(rig)).topics
        assert "%RETRY%G+T" not in await rig.admin.topics()
