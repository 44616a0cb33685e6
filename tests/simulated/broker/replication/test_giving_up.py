"""An operator sees damage that has no sound copy, and gives it up. Members that wait at their start mend each other."""

from __future__ import annotations

from contextlib import closing

import pytest
import trio

from simulated.broker import lite_helpers as lite
from simulated.broker.harness import bodies, numbers
from simulated.broker.pair import OK, members, pair, put
from simulated.broker.replication.damaging import SENT, SIZE, SMALL, disk_of, fill, flip, log_of, path
from simulated.broker.secured import DENIED, SECURED, signing
from simulated.failover.group import group, until
from trmq.broker.base.queue_unit import unit_at
from trmq.broker.service import Broker
from trmq.broker.tables.log.change_reader import PATH as POSITION_PATH
from trmq.broker.tables.log.changes import log_topic
from trmq.cluster_ops.survey.cluster import survey
from trmq.cluster_ops.survey.verdict import verdict
from trmq.common.file_seal import sealed
from trmq.common.record import HEAD_V4, decode_records
from trmq.errors import CorruptRecord
from trmq.log.check.check import check_store
from trmq.runtime.durable_file import replace_file
from trmq.store_ops.give_up import GiveUpPlan
from trmq.wire.bodies import decode_body
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.damage import GiveUp, GiveUpReport
from trmq.wire.headers.replica import ReadLog

ALONE = SMALL | {"slaves": 0, "broker_role": "ASYNC_MASTER"}


async def consume(client, **header):
    """The bodies by queue offset, as a consumer gets them."""
    found = {}
    offset = 0
    while (answer := await client.pull(offset=offset, **header)).code in (OK, ResponseCode.PULL_RETRY_IMMEDIATELY):
        found |= {message.queue_offset: message.body for message in decode_records(answer.body)}
        offset = numbers(answer)[1]
    return found


def sent_without(*lost):
    return {offset: body for offset, body in enumerate(SENT) if offset not in lost}


async def places_of(client):
    return decode_body((await client.ask(RequestCode.TRMQ_GIVE_UP)).body, GiveUpReport).places


async def give_up(client, place, *, force=False):
    return await client.ask(RequestCode.TRMQ_GIVE_UP, GiveUp(place.start, place.end, force))


async def give_up_stopped(disk):
    with closing(GiveUpPlan(disk, "commitlog")) as plan:
        await plan.find()
        await plan.carry_out(0)
        return [offset for loss in plan.losses for run in loss.runs if run.topic == "T" for offset in range(run.first, run.end)]


def remove_queues(disk, folder="consumequeue"):
    for name in disk.names(folder) if disk.is_folder(folder) else ():
        remove_queues(disk, f"{folder}/{name}")
    disk.remove(folder)


async def restart_alone(two):
    await two.master(broker_role="ASYNC_MASTER", **SMALL)
    return await two.client()


async def test_status_names_the_message_and_a_queue_goes_on_after_the_command(autojump_clock):
    async with pair(**ALONE) as two, two.lab.connect("operator") as mq:
        client = await two.client()
        for body in SENT:
            assert (await put(client, body, TAGS="a", KEYS="k")).code == OK
        await trio.sleep(10)
        disk = disk_of(two, "a")
        flip(disk, path(0), SENT[5])
        damaged = disk.head(path(0), SIZE)
        await trio.sleep(30)
        groups = await survey(mq, "a")
        assert "not healthy" in verdict(groups)
        assert any(path(0) in text and "topic T, queue 0, offset 5" in text for text in groups[0]["problems"])
        [place] = await places_of(client)
        assert (place.messages, place.queues) == (1, ["topic T, queue 0, offset 5"])
        assert (await give_up(client, place)).code == OK
        assert await consume(client) == await consume(client, subscription="a") == sent_without(5)
        assert (await client.ask(RequestCode.VIEW_MESSAGE_BY_ID, {"offset": str(place.start)})).code != OK
        assert disk.head(f"trmq/given-up-{place.start:020d}-{place.end - place.start}.bin", SIZE) == damaged[place.start : place.end]
        await trio.sleep(60)
        [described] = await survey(mq, "a")
        assert (described["problems"], described["members"][0]["damage"]["repaired"]) == ([], 0)
        assert [finding for finding in check_store(disk, index_layout=(500, 2000)).findings if finding.severity == "error"] == []


@pytest.mark.parametrize("waiting", [{"DELAY": "5"}, {"TIMER_DELAY_SEC": "60"}])
async def test_later_scheduled_messages_arrive_after_one_is_given_up(autojump_clock, waiting):
    async with pair(**ALONE) as two:
        client = await two.client()
        for body in SENT[:3]:
            assert (await put(client, body, **waiting)).code == OK
        await trio.sleep(10)
        flip(disk_of(two, "a"), path(0), SENT[1])
        await trio.sleep(90)
        assert (await give_up(client, (await places_of(client))[0])).code == OK
        await trio.sleep(90)
        assert sorted((await consume(client)).values()) == [SENT[0], SENT[2]]


async def test_a_pop_passes_over_a_message_that_was_given_up(autojump_clock):
    async with pair(**ALONE) as two:
        client = await fill(two)
        flip(disk_of(two, "a"), path(0), SENT[5])
        await trio.sleep(30)
        assert (await give_up(client, (await places_of(client))[0])).code == OK
        fields = {"consumerGroup": "g", "topic": "T", "queueId": "0", "maxMsgNums": "32", "invisibleTime": "600000", "pollTime": "0"}
        popped = []
        while (answer := await client.ask(RequestCode.POP_MESSAGE, fields | {"bornTime": "0", "initMode": "0"})).code == OK:
            popped += bodies(answer)
        assert popped == list(sent_without(5).values())


async def test_a_repair_is_a_warning(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two, two.lab.connect("operator") as mq:
        await fill(two)
        flip(disk_of(two, "a1"), path(0), SENT[5])
        await trio.sleep(30)
        [described] = await survey(mq, "a")
        assert not any("damage" in text for text in described["problems"])
        assert any("has repaired 1 damaged part" in text for text in described["warnings"])


async def test_giving_one_place_up_does_not_hide_a_damaged_property_next_to_it(autojump_clock):
    async with pair(**ALONE) as two:
        client = await fill(two)
        disk = disk_of(two, "a")
        # The scrubber writes the checksums of a segment as one group.
        disk.remove(f"trmq/checksums/{0:020d}")
        await trio.sleep(60)
        flip(disk, path(0), SENT[5])
        at = disk.head(path(0), SIZE).index(SENT[9])
        disk.open(path(0)).write_at(disk.head(path(0), SIZE).index(b"EUR-1", at), b"EUR-9")
        await client.pull(offset=5, max_msg_nums=1)
        assert (await give_up(client, (await places_of(client))[0])).code == OK
        assert list(await consume(client)) == [0, 1, 2, 3, 4, 6, 7, 8]


async def test_a_member_with_the_same_damage_takes_the_placeholders_and_a_new_slave_copies_them(autojump_clock):
    readable = SMALL | {"slave_read_enable": True}
    async with pair(slave=SMALL, **SMALL) as two:
        client = await fill(two)
        for name in ("a", "a1"):
            disk_of(two, name).open(path(1)).write_at(300, bytes(900))
        await trio.sleep(40)
        [place] = await places_of(client)
        assert (await give_up(client, place)).code == OK
        await two.slave(2, **readable)
        await trio.sleep(40)
        assert log_of(disk_of(two, "a")) == log_of(disk_of(two, "a1")) == log_of(disk_of(two, "a2"))
        assert not members(two)[1].damage.findings
        left = await consume(client)
        assert len(left) == len(SENT) - place.messages < len(SENT)
        assert await consume(await two.client("a2"), max_msg_nums=1) == left


async def test_a_silent_member_needs_force_and_joins_later_with_its_sound_copy(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        client = await fill(two)
        two.lab.crash("a1")
        flip(disk_of(two, "a"), path(3), SENT[50])
        await trio.sleep(40)
        [place] = await places_of(client)
        assert "add --force" in (await give_up(client, place)).remark
        assert list(await consume(client)) == list(range(50))
        assert (await give_up(client, place, force=True)).code == OK
        await two.slave(**SMALL)
        await trio.sleep(30)
        assert (await put(client, b"later")).code == OK
        assert SENT[50] in disk_of(two, "a1").head(path(3), SIZE)


async def test_only_the_records_that_no_member_has_stay_damaged(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        client = await fill(two)
        inside = [offset for offset, body in enumerate(SENT) if body in disk_of(two, "a").head(path(1), SIZE)]
        lost = inside[2], inside[6]
        disk_of(two, "a").open(path(1)).write_at(100, bytes(3500))
        for offset in lost:
            flip(disk_of(two, "a1"), path(1), SENT[offset])
        await trio.sleep(90)
        places = await places_of(client)
        assert [place.queues for place in places] == [[f"topic T, queue 0, offset {offset}"] for offset in lost]
        for place in places:
            assert (await give_up(client, place)).code == OK
        assert await consume(client) == sent_without(*lost)


async def test_a_starting_slave_keeps_the_only_copy_of_a_file_that_has_vanished_at_the_master(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        await fill(two)
        two.lab.crash("a1")
        disk = disk_of(two, "a1")
        flip(disk, path(0), SENT[5])
        remove_queues(disk)
        disk_of(two, "a").remove(path(0))
        await trio.sleep(60)
        with trio.fail_after(180):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lambda: two.slave(**SMALL))
                await trio.sleep(60)
                assert SENT[6] in disk.head(path(0), SIZE)
                client = await two.client()
                [place] = await places_of(client)
                assert place.queues == ["topic T, queue 0, offset 5"]
                assert (await give_up(client, place)).code == OK
        assert await consume(client) == sent_without(5)
        assert members(two)[1].store.min_phy == 0


async def test_a_copy_without_a_proof_needs_force(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        client = await fill(two)
        # Both lose their checksums, and the slave has other records of the same sizes.
        for name in ("a", "a1"):
            disk_of(two, name).remove(f"trmq/checksums/{0:020d}")
            two.lab.brokers[name].store.log.checked.saved.forget(0)
        disk = disk_of(two, "a1")
        disk.open(path(0)).write_at(0, disk.head(path(0), SIZE).replace(b"EUR-1", b"EUR-2"))
        flip(disk_of(two, "a"), path(0), SENT[5])
        assert list(await consume(client)) == list(range(5))
        [place] = await places_of(client)
        assert "nothing proves" in (await give_up(client, place)).remark
        assert (await give_up(client, place, force=True)).code == OK
        assert await consume(client) == sent_without(5)


async def give_up_lite(two, client, *offsets):
    """Give these messages of the lite topic "a" up at a lone broker."""
    index = two.lab.brokers["a"].opened.lite.index
    head = index.head("T", "a")
    for phy in [index.message("T", "a", head, offset).phy for offset in offsets]:
        disk_of(two, "a").flip(path(phy // SIZE), phy % SIZE + HEAD_V4.size)
    await trio.sleep(60)
    places = await places_of(client)
    assert len(places) == len(offsets)
    for place in places:
        assert (await give_up(client, place)).code == OK


async def restart_lite(two, *, has_index):
    """Restart a lone broker, and return a subscriber of the lite topic "a"."""
    two.lab.crash("a")
    if not has_index:
        for name in disk_of(two, "a").names("index"):
            disk_of(two, "a").remove(f"index/{name}")
    client = await restart_alone(two)
    assert await lite.control(client, "a") == OK
    return client


@pytest.mark.parametrize("has_index", [True, False])
@pytest.mark.parametrize("lost", [(0, 5), (0, 2, 5, 9)])
async def test_a_lite_topic_delivers_the_messages_between_those_that_were_given_up(autojump_clock, lost, has_index):
    async with pair(**ALONE) as two:
        client = await lite.prepared(await two.client())
        await lite.send(client, *(f"a{number}" for number in range(10)))
        await trio.sleep(10)
        await give_up_lite(two, client, *lost)
        client = await restart_lite(two, has_index=has_index)
        assert await lite.drain(client) == [f"a{number}" for number in range(10) if number not in lost]


@pytest.mark.parametrize("has_index", [True, False])
async def test_a_group_gets_the_next_message_of_a_lite_topic_whose_acked_head_was_given_up(autojump_clock, has_index):
    async with pair(**ALONE) as two:
        client = await lite.prepared(await two.client())
        await lite.send(client, "a0", "a1")
        await lite.control(client, "a")
        assert await lite.drain(client) == ["a0", "a1"]
        await trio.sleep(10)
        await give_up_lite(two, client, 1)
        client = await restart_lite(two, has_index=has_index)
        assert await lite.drain(client) == []
        await lite.send(client, "a2", "a3")
        await trio.sleep(1)
        assert await lite.drain(client) == ["a2", "a3"]


async def test_two_members_that_wait_for_different_table_records_mend_each_other(autojump_clock, caplog):
    async with pair(slave=SMALL, **SMALL) as two:
        client = await two.client()
        master = two.lab.brokers["a"]
        damaged = {}
        for name in ("a", "a1"):
            await lite.create_group(client, f"for-{name}")
            await trio.sleep(1)
            queue = master.store.queue(log_topic(master.config), 0)
            damaged[name] = unit_at(queue, queue.max_offset - 1).phy
        assert damaged["a"] < damaged["a1"] < SIZE
        await fill(two)
        sound = disk_of(two, "a").head(path(0), SIZE)
        for name, phy in damaged.items():
            two.lab.crash(name)
            disk_of(two, name).flip(path(0), phy + HEAD_V4.size)
            await replace_file(disk_of(two, name), POSITION_PATH, sealed(b"0"))  # so that the start applies all table records
        await trio.sleep(200)  # the name server forgets both
        with trio.fail_after(120):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lambda: two.slave(**SMALL))
                await trio.sleep(30)
                assert "trmq store give-up" in caplog.text
                assert "trmq ha give-up" not in caplog.text
                nursery.start_soon(lambda: two.master(**SMALL))
        for name in ("a", "a1"):
            assert disk_of(two, name).head(path(0), SIZE) == sound
        assert await consume(await two.client()) == sent_without()


async def test_voters_go_on_after_the_command_and_elect_again(autojump_clock):
    async with group("vote", **SMALL) as voters:
        master = await voters.master()
        assert set(await voters.send(master, *SENT)) == {OK}
        await trio.sleep(10)
        for name in voters.names:
            disk = voters[name].host.disk
            flip(disk, next(path(number) for number in range(9) if SENT[20] in disk.head(path(number), SIZE)), SENT[20])
        await trio.sleep(60)
        client = await voters.client(master)
        assert (await give_up(client, (await places_of(client))[0])).code == OK
        await until(lambda: not any(voters[name].damage.findings for name in voters.names), 60)
        master = await voters.master()
        voters.crash(master)
        assert await consume(await voters.client(await voters.master(but=master))) == sent_without(20)


@pytest.mark.parametrize("has_queues", [True, False])
@pytest.mark.parametrize("fault", ["flipped", "truncated", "removed"])
async def test_a_killed_lone_broker_starts_again_with_the_same_offsets(autojump_clock, fault, has_queues):
    async with pair(**ALONE) as two:
        await fill(two)
        two.lab.crash("a")
        disk = disk_of(two, "a")
        if fault == "flipped":
            flip(disk, path(1), b"EUR-1")
        elif fault == "truncated":
            disk.open(path(1)).truncate(1000)
        else:
            disk.remove(path(1))
        if not has_queues:
            remove_queues(disk)
        lost = await give_up_stopped(disk)
        assert lost
        assert await consume(await restart_alone(two)) == sent_without(*lost)


async def test_a_consumed_offset_at_the_end_of_a_queue_is_not_given_out_again(autojump_clock):
    async with pair(**ALONE) as two:
        client = await fill(two)
        assert await consume(client) == sent_without()
        await client.commit("g", "T", 0, len(SENT))
        await trio.sleep(30)
        two.lab.crash("a")
        disk = disk_of(two, "a")
        flip(disk, next(path(number) for number in range(9) if SENT[-1] in disk.head(path(number), SIZE)), SENT[-1])
        remove_queues(disk)
        assert await give_up_stopped(disk) == [len(SENT) - 1]
        client = await restart_alone(two)
        assert (await put(client, b"later")).code == OK
        assert bodies(await client.pull(offset=len(SENT))) == [b"later"]


async def test_two_members_that_wait_at_their_start_mend_each_other(autojump_clock):
    keys = SMALL | SECURED
    async with pair(slave=keys, **keys) as two:
        root = await signing(two.lab, two.lab.brokers["a"].config.inner_credentials)
        for body in SENT:
            assert (await put(root, body)).code == OK
        await trio.sleep(10)
        sound = log_of(disk_of(two, "a"))
        for number, name in enumerate(("a", "a1"), 1):
            two.lab.crash(name)
            remove_queues(disk_of(two, name))
            disk_of(two, name).open(path(number)).write_at(300, bytes(900))
        await trio.sleep(200)  # the name server forgets both
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lambda: two.master(**keys))
            await trio.sleep(20)
            stranger = await signing(two.lab, None)
            assert (await stranger.ask(RequestCode.TRMQ_READ_LOG, ReadLog("DefaultCluster", "a", 0, 100))).code == DENIED
            nursery.start_soon(lambda: two.slave(**keys))
            nursery.cancel_scope.deadline = trio.current_time() + 60
        assert not nursery.cancel_scope.cancelled_caught
        for name in ("a", "a1"):
            assert all(log_of(disk_of(two, name))[file] == sound[file] for file in list(sound)[:3])


async def test_two_voters_that_wait_at_their_start_mend_each_other_without_the_third(autojump_clock):
    async with group("vote", **SMALL) as voters:
        master = await voters.master()
        assert set(await voters.send(master, *SENT)) == {OK}
        await trio.sleep(10)
        slaves = voters.others(master)
        for name in voters.names:
            voters.crash(name)
        for number, name in enumerate(slaves, 1):
            remove_queues(disk_of(voters, name))
            disk_of(voters, name).open(path(number)).write_at(300, bytes(900))
        await trio.sleep(200)
        with trio.fail_after(120):
            async with trio.open_nursery() as nursery:
                for name in slaves:
                    nursery.start_soon(voters.start, name)
        assert await consume(await voters.client(await voters.master(within=60))) == sent_without()


async def test_a_flipped_bit_above_the_durable_mark_is_no_torn_write(autojump_clock):
    config = SMALL | {"broker_role": "ASYNC_MASTER", "flush_interval_commit_log": 60_000}
    async with pair(slaves=0, **config) as two:
        client = await two.client()
        for body in SENT[:10]:
            assert (await put(client, body)).code == OK
        broker_config = two.lab.brokers["a"].config
        two.lab.crash("a")
        disk = disk_of(two, "a")
        flip(disk, path(0), SENT[5])
        with pytest.raises(CorruptRecord, match="intact records follow"):
            await Broker(two.lab.world.host("broker-a"), broker_config).run()
        assert await give_up_stopped(disk) == [5]
        await two.master(**config)
        assert await consume(await two.client()) == {offset: SENT[offset] for offset in range(10) if offset != 5}
