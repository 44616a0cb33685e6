"""Where a starting broker gets a damaged table from, and what it does while nobody supplies it or the disk has no room."""

from __future__ import annotations

from types import SimpleNamespace

import attrs
import pytest
import trio

from simulated.broker import secured
from simulated.failover.group import OK, until
from simulated.failover.small_files import DELETED, OFFSETS, USERS, flip, scene, write, zero
from simulated.failover.table_changes import commit
from trmq.broker.membership.copies.table_follower import TableFollower
from trmq.broker.membership.small_files.own_progress import own_progress
from trmq.broker.membership.small_files.running import check_small_files
from trmq.broker.membership.small_files.table_fetch import Source, fetch_files, find_sources
from trmq.common.file_seal import sealed
from trmq.common.store_layout import INVENTORY, TABLES_POSITION, TOPICS, is_scrap
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.remoting import RemotingClient
from trmq.sim.disk import SimDisk
from trmq.store_ops.forget import OF_A_SEAL, effect_of, seal_again
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.group import OffsetsAndResets
from trmq.wire.codes import RequestCode, ResponseCode

GROUP = "trmq/group.json"


def set_aside(disk: SimDisk) -> list[bytes]:
    return [disk.peek(path) for path in disk.paths() if is_scrap(path.rpartition("/")[2])]


async def never_copy(follower: TableFollower, path: str) -> None:
    await trio.sleep_forever()


@pytest.mark.parametrize("harm", [flip, SimDisk.remove])
async def test_a_start_on_a_full_disk_keeps_the_evidence_and_waits_for_room(harm, autojump_clock, caplog):
    async with scene("manual", 2) as made:
        expected = made.content("0")
        made.crash("1")
        disk = made.disk("1")
        older = sealed(b'{"users":{}}')
        write(disk, f"{USERS}.bak", older)
        harm(disk, USERS)
        before = {path: disk.peek(path) for path in (USERS, f"{USERS}.bak", INVENTORY) if disk.exists(path)}
        disk.capacity = disk.used
        async with trio.open_nursery() as nursery:
            nursery.start_soon(made.start, "1")
            await trio.sleep(10)
            assert "1" not in made.lab.brokers
            assert "so the start waits: free some space" in caplog.text
            assert {path: made.disk("1").peek(path) for path in before} == before
            made.disk("1").capacity = None
        await made.is_whole(expected)
        assert older in set_aside(made.disk("1"))


async def test_a_running_broker_on_a_full_disk_leaves_the_damaged_file_in_place(autojump_clock):
    async with scene("manual", 2) as made:
        disk = made.disk("1")
        flip(disk, USERS)
        damaged = disk.peek(USERS)
        disk.capacity = 1
        await check_small_files(made["1"].opened)
        assert disk.peek(USERS) == damaged
        assert USERS in made["1"].damage.findings
        disk.capacity = None
        await check_small_files(made["1"].opened)
        assert USERS not in made["1"].damage.findings
        assert damaged in set_aside(disk)


@pytest.mark.parametrize("is_alone", [True, False])
async def test_the_commands_that_a_waiting_broker_names_keep_an_edit(is_alone, autojump_clock, caplog):
    async with scene("manual", 2) as made:
        made.crash("1")
        await made.halt("0", "stop")
        write(made.disk("0"), TOPICS, made.disk("0").peek(TOPICS).replace(b'"V"', b'"W"'))
        with trio.move_on_after(10):
            await made.start("0")
        assert "0" not in made.lab.brokers
        assert f"forget STORE {GROUP}` if the broker now runs alone" in caplog.text
        assert f"forget STORE seal:{TOPICS}` if it is the master" in caplog.text
        made.lab.nodes.halt("broker-0")
        if is_alone:
            made.forget("0", GROUP)
        else:
            assert effect_of(f"seal:{TOPICS}") == OF_A_SEAL
            await seal_again(made.disk("0"), TOPICS)
        assert "W" in (await made.start("0")).topics.table
        if is_alone:
            await made.halt("0", "stop")
            write(made.disk("0"), TOPICS, made.disk("0").peek(TOPICS).replace(b'"W"', b'"X"'))
            assert "X" in (await made.start("0")).topics.table
        else:
            await made.start("1")
            await until(lambda: "W" in made["1"].topics.table, 30)


class ApacheClient:
    """Answers as Apache's broker does: it has topics, and knows no request of trmq."""

    async def request(self, address, code, fields, *, timeout):
        if code == RequestCode.GET_ALL_TOPIC_CONFIG:
            body = b'{"dataVersion":{"counter":1,"stateVersion":0,"timestamp":1},"topicConfigTable":{}}'
            return SimpleNamespace(code=ResponseCode.SUCCESS, remark=None, body=body)
        return SimpleNamespace(code=ResponseCode.REQUEST_CODE_NOT_SUPPORTED, remark="not supported", body=b"")


@pytest.mark.parametrize("path", [USERS, DELETED, "trmq/divergences.json"])
async def test_only_a_master_that_lacks_a_table_proves_that_it_is_empty(path):
    slave = Source(is_running=True, is_master=False, log_end=1, tables_below=0, address="127.0.0.2:10911")
    with pytest.raises(RemoteProtocolError, match="has no such metadata file"):
        await fetch_files(ApacheClient(), BrokerConfig(), slave, [path])
    assert list(await fetch_files(ApacheClient(), BrokerConfig(), slave._replace(is_master=True), [path])) == [path]


async def test_offsets_from_a_longer_log_give_way_to_those_in_the_own_log(autojump_clock, monkeypatch):
    async with scene("manual") as made:
        made.crash("2")
        assert await made.send("0", b"4") == [OK]
        assert await commit(await made.client("0"), 4) == OK
        await trio.sleep(12)
        flip(made.disk("2"), OFFSETS)
        made.disk("2").remove(f"{OFFSETS}.bak")
        monkeypatch.setattr(TableFollower, "copy_table", never_copy)
        assert (await made.start("2")).offsets.query("g", "T", 0) == 3


async def test_a_group_that_only_the_other_broker_knows_begins_at_the_start_of_its_queues():
    disk = SimDisk()
    write(disk, f"{OFFSETS}.bak", sealed(b'{"offsetTable":{"T@g":{"0":2}}}'))
    text = await own_progress(disk, OFFSETS, b'{"offsetTable":{"T@g":{0:7,1:7},"T@h":{0:7}}}')
    assert decode_body(text, OffsetsAndResets).offset_table == {"T@g": {0: 2, 1: 0}, "T@h": {0: 0}}


@pytest.mark.parametrize("path", [USERS, TOPICS])
async def test_without_an_inventory_an_older_bak_does_not_hide_damage(path, autojump_clock):
    async with scene("manual", 2) as made:
        expected = made.content("0")
        made.crash("1")
        disk = made.disk("1")
        disk.remove(INVENTORY)
        write(disk, f"{path}.bak", sealed(b"{}"))
        zero(disk, path)
        assert (await made.start("1")).damage.found == 1
        await made.is_whole(expected)


@pytest.mark.parametrize("size", [1, 2])
async def test_neither_another_cluster_nor_a_master_that_never_had_a_slave_supplies_tables(size, autojump_clock):
    async with scene("manual", size) as made:
        client = RemotingClient(made.world.host("client"), made.lab.nursery, credentials=secured.INNER)
        config = made["0"].config
        known = [made.lab.address("0")]
        masters = [one.address for one in await find_sources(client, config, known, "") if one.is_master]
        assert masters == (known if size == 2 else [])
        assert not await find_sources(client, attrs.evolve(config, broker_cluster_name="other"), known, "")


async def test_a_slave_supplies_tables_only_when_it_has_had_them_all_once(autojump_clock, monkeypatch):
    async with scene("manual", 2) as made:
        with monkeypatch.context() as patched:
            patched.setattr(TableFollower, "copy_table", never_copy)
            for _ in range(2):
                slave = await made.start("2")
                await made.leader()
                assert slave.round.role.tables_below() == ""
                made.crash("2")
        await made.start("2")
        await trio.sleep(10)
        made.crash("0")
        made.crash("2")
        assert (await made.start("2")).round.role.tables_below().isdecimal()


async def test_a_voter_that_has_lost_its_position_too_takes_no_table_older_than_its_log(autojump_clock, caplog):
    async with scene("vote", mapped_file_size_commit_log=1 << 16) as made:
        master = await made.leader()
        sound, stale = made.others(master)
        made.crash(stale)
        assert await made.send(master, *[bytes(20_000)] * 10) == [OK] * 10
        await trio.sleep(12)
        await made[master].opened.store_service.cleaner.clean(0, at_once=True)
        assert made[master].store.log.min_phy
        made.crash(master)
        made.crash(sound)
        flip(made.disk(master), USERS)
        made.disk(master).remove(TABLES_POSITION)
        await made.start(stale)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(made.start, master)
            await trio.sleep(30)
            assert "is older than the start of this broker's log" in caplog.text
            await made.start(sound)
        assert "shop" in made[master].users.table


@pytest.mark.parametrize(("mode", "size"), [("manual", 2), ("vote", 3)])
async def test_members_that_all_wait_for_different_tables_supply_each_other(mode, size, autojump_clock):
    async with scene(mode, size) as made:
        expected = made.content(await made.leader())
        for name, path in zip(made.names, (TOPICS, USERS, DELETED), strict=False):
            made.crash(name)
            flip(made.disk(name), path)
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for name in made.names:
                    nursery.start_soon(made.start, name)
        await made.is_whole(expected)
