"""A member of a manual group mends its log from another member's copy."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from simulated.broker.harness import bodies, running
from simulated.broker.pair import OK, members, pair, put
from simulated.broker.replication.damaging import SENT, SIZE, SMALL, disk_of, fill, flip, log_of, path
from trmq.broker.membership.joining.member_client import member_client
from trmq.cluster_ops.survey.cluster import survey
from trmq.errors import ConnectionLost
from trmq.log.commitlog.segment import segment_name
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.replica import ReadLog


async def read_all(client):
    found = []
    while (answer := await client.pull(offset=len(found))).code == OK:
        found += bodies(answer)
    return found


async def test_a_pull_waits_for_the_repair_of_a_property(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        client = await fill(two)
        flip(disk_of(two, "a"), path(1), b"EUR-1")
        assert await read_all(client) == SENT
        assert log_of(disk_of(two, "a")) == log_of(disk_of(two, "a1"))
        assert (members(two)[0].damage.repaired, members(two)[0].damage.findings) == (1, {})


async def test_two_members_with_damage_in_different_places_of_one_range_both_heal(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        await fill(two)
        sound = log_of(disk_of(two, "a"))
        disk_of(two, "a").open(path(1)).write_at(300, bytes(900))
        disk_of(two, "a1").open(path(1)).write_at(2000, bytes(900))
        await trio.sleep(60)
        assert log_of(disk_of(two, "a")) == log_of(disk_of(two, "a1")) == sound


async def test_without_a_copy_the_queue_waits_until_the_slave_returns(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        client = await fill(two)
        two.lab.crash("a1")
        flip(disk_of(two, "a"), path(0), SENT[5])
        assert await read_all(client) == SENT[:5]
        assert "is damaged at byte" in (await client.pull(offset=5)).remark
        assert [finding.is_lasting for finding in two.lab.brokers["a"].damage.findings.values()] == [True]
        await two.slave(**SMALL)
        await trio.sleep(30)
        assert await read_all(await two.client()) == SENT


async def test_a_diverged_copy_of_the_same_size_is_not_taken(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        await fill(two)
        master, slave = members(two)
        # Both lose their checksums, and the slave has other records of the same sizes.
        for name in ("a", "a1"):
            disk_of(two, name).remove(f"trmq/checksums/{segment_name(0)}")
        text = disk_of(two, "a1").head(path(0), SIZE)
        disk_of(two, "a1").open(path(0)).write_at(0, text.replace(b"EUR-1", b"EUR-2"))
        master.store.log.checked.saved.forget(0)
        slave.store.log.checked.saved.forget(0)
        flip(disk_of(two, "a"), path(0), SENT[5])
        assert await read_all(await two.client()) == SENT[:5]
        assert b"EUR-2" not in disk_of(two, "a").head(path(0), SIZE)


async def test_a_vanished_oldest_file_is_not_retention(autojump_clock, caplog):
    async with pair(slave=SMALL, **SMALL) as two:
        await fill(two)
        sound = log_of(disk_of(two, "a"))
        two.lab.crash("a")
        disk_of(two, "a").remove(path(0))
        await two.master(**SMALL)
        await trio.sleep(60)
        assert log_of(disk_of(two, "a")) == log_of(disk_of(two, "a1")) == sound
        assert f"{path(0)} is repaired from the copy" in caplog.text


@pytest.mark.parametrize("slaves", [0, 1])
@pytest.mark.parametrize("is_running", [True, False])
async def test_an_operator_may_delete_the_oldest_files_of_all_members(slaves, is_running, autojump_clock, caplog):
    config = SMALL | {"broker_role": "ASYNC_MASTER"}
    async with pair(slaves=slaves, slave=SMALL, **config) as two:
        await fill(two)
        names = ["a", "a1"][: 1 + slaves]
        for name in names:
            if not is_running:
                two.lab.crash(name)
            disk_of(two, name).remove(path(0))
            disk_of(two, name).remove(path(1))
        if not is_running:
            await two.master(**config)
            for number in range(slaves):
                await two.slave(number + 1, **SMALL)
        await trio.sleep(90)
        for name in names:
            assert (two.lab.brokers[name].store.min_phy, two.lab.brokers[name].damage.findings) == (2 * SIZE, {})
        client = await two.client()
        first = two.lab.brokers["a"].store.queue("T", 0).min_offset
        assert bodies(await client.pull(offset=first))[0] == SENT[first]
        assert "was not deleted by retention" in caplog.text


async def test_a_broker_of_another_group_gets_no_copy(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        client = await fill(two)
        cluster = two.lab.brokers["a"].config.broker_cluster_name
        assert (await client.ask(RequestCode.TRMQ_READ_LOG, ReadLog(cluster, "a", 0, 100))).body
        refused = await client.ask(RequestCode.TRMQ_READ_LOG, ReadLog(cluster, "other", 0, 100))
        assert (refused.code, bytes(refused.body)) == (ResponseCode.NO_PERMISSION, b"")


async def test_a_removed_newest_file_is_written_again_from_its_open_handle(autojump_clock):
    async with pair(slaves=0, **SMALL | {"broker_role": "ASYNC_MASTER"}) as two:
        await fill(two)
        disk = disk_of(two, "a")
        sound = log_of(disk)
        disk.remove(f"commitlog/{max(sound)}")
        await trio.sleep(30)
        assert log_of(disk) == sound
        assert await read_all(await two.client()) == SENT


async def test_damage_that_the_master_has_deleted_costs_a_starting_slave_no_later_record(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two:
        await fill(two)
        two.lab.crash("a1")
        master, disk = two.lab.brokers["a"], disk_of(two, "a1")
        assert await master.opened.store_service.cleaner.drop_lost(master.store.log.segments[0])
        flip(disk, path(0), SENT[5])
        for name in disk.names("index"):  # so that recovery reads the whole log
            disk.remove(f"index/{name}")
        slave = await two.slave(**SMALL)
        assert slave.store.min_phy == SIZE
        assert slave.lost_tail.former is None
        assert log_of(disk)[segment_name(SIZE)] == log_of(disk_of(two, "a"))[segment_name(SIZE)]
        assert not [name for name in disk.names("trmq") if name.startswith("tail-")]


@pytest.mark.parametrize("doubt", ["the master's log began later", "a member is silent"])
async def test_a_starting_slave_drops_nothing_while_another_member_may_have_the_record(autojump_clock, doubt):
    async with pair(slaves=2, slave=SMALL, **SMALL) as two:
        await fill(two)
        two.lab.crash("a1")
        two.lab.crash("a2")
        master, disk = two.lab.brokers["a"], disk_of(two, "a1")
        assert await master.opened.store_service.cleaner.drop_lost(master.store.log.segments[0])
        if doubt == "the master's log began later":
            master.opened.group_file.known = replace(master.opened.group_file.known, lacks_from=0)
        flip(disk, path(0), SENT[5])
        for name in disk.names("index"):  # so that recovery reads the whole log
            disk.remove(f"index/{name}")
        with trio.fail_after(120):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(lambda: two.slave(**SMALL))
                await trio.sleep(30)
                assert SENT[6] in disk.head(path(0), SIZE)
                master.opened.group_file.note_whole()
                await two.slave(2, **SMALL)
        assert two.lab.brokers["a1"].lost_tail.former is None
        assert not [name for name in disk.names("trmq") if name.startswith("tail-")]


async def test_the_client_for_the_members_fails_its_requests_after_its_block(autojump_clock):
    async with running() as lab:
        async with member_client(lab.broker) as client:
            pass
        with pytest.raises(ConnectionLost):
            await client.request("10.0.0.1:9876", 106)


async def test_a_starting_slave_keeps_the_records_after_its_damage_if_its_master_has_lost_them(autojump_clock):
    async with pair(slave=SMALL, **SMALL) as two, trio.open_nursery() as nursery:
        await put(await two.client())
        await trio.sleep(10)
        shorter = disk_of(two, "a").clone().crash("kill")
        await fill(two)
        two.lab.crash("a1")
        two.lab.crash("a")
        two.lab.world.host("broker-a").disk = shorter
        await two.master(**SMALL)
        disk = disk_of(two, "a1")
        flip(disk, path(0), SENT[5])
        for name in disk.names("index"):  # so that recovery reads the whole log
            disk.remove(f"index/{name}")
        damaged = log_of(disk)
        nursery.start_soon(lambda: two.slave(**SMALL))
        await trio.sleep(30)
        assert log_of(disk_of(two, "a1")) == damaged
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("is_running", [True, False])
async def test_a_repair_leaves_room_on_the_disk_and_says_that_it_waits_for_more(autojump_clock, is_running):
    config = SMALL | {"mapped_file_size_commit_log": 1 << 20, "max_message_size": 200_000}
    async with pair(slave=config, **config) as two, two.lab.connect("operator") as mq, trio.open_nursery() as nursery:
        client = await two.client()
        for number in range(40):
            assert (await put(client, b"%02d" % number * 50_000)).code == OK
        await trio.sleep(40)
        if not is_running:
            two.lab.crash("a1")
        disk = disk_of(two, "a1")
        for number in range(2):
            disk.remove(f"commitlog/{segment_name(number << 20)}")
        if not is_running:
            for name in disk.names("index"):  # so that recovery reads the whole log
                disk.remove(f"index/{name}")
            nursery.start_soon(lambda: two.slave(**config))
        disk.capacity = disk.used + 1_100_000
        await trio.sleep(60)
        said = " ".join((await survey(mq, "a"))[0]["problems"])
        assert "the repair waits for room" in said
        assert "give-up" not in said
        assert disk.capacity - disk.used > 40_000
        disk.capacity = None
        await trio.sleep(60)
        assert (await survey(mq, "a"))[0]["problems"] == []
        assert disk.peek(path(0)) == disk_of(two, "a").peek(path(0))
