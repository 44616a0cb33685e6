"""One member's tables and membership files are damaged. Nothing is lost or altered, and the group becomes whole by itself.

A new file needs only its `mend` in `store_layout.PARTS`, and a step in `Scene.fill` that has it written.
"""

from __future__ import annotations

import logging
from typing import Any

import pytest
import trio

from simulated.failover.group import OK, until
from simulated.failover.small_files import DELETED, HARMS, OFFSETS, USERS, empty, flip, scene, write, zero
from simulated.failover.table_changes import commit
from trmq.broker.membership.small_files.running import check_small_files
from trmq.broker.tables import offset_changes, topics
from trmq.common.file_seal import SEAL_SIZE, seal_holds, sealed
from trmq.common.store_layout import INVENTORY, ROLE, TOPICS, VOTE, is_scrap
from trmq.log.base.inventory import SMALL_FILES
from trmq.log.check.check import check_store
from trmq.replica.standing.assignment import PATH as EPOCHS
from trmq.wire.codes import RequestCode as Code
from trmq.wire.retention import PurgeTopic

MODES = ("manual", "controller", "vote")
UNNOTICED = {(INVENTORY, "remove"), ("trmq/tables-position", "truncate")}
"""A start cannot tell these from the store of an earlier release. It makes the inventory again, and a lower position is right too."""


def rows() -> list[Any]:
    """The matrix. Each mode has some fast rows."""
    found = []
    for mode in MODES:
        for role in ("master", "slave"):
            for when in ("running", "stop", "kill"):
                for harm in HARMS:
                    is_fast = (role, when, harm) in (("master", "kill", "flip"), ("slave", "running", "remove"))
                    found.append(pytest.param(mode, role, when, harm, marks=() if is_fast else pytest.mark.slow))
    return found


@pytest.mark.parametrize(("mode", "role", "when", "harm"), rows())
async def test_each_small_file_is_mended(mode, role, when, harm, autojump_clock, monkeypatch):
    monkeypatch.setattr(topics, "SMALL_TABLE", 0)  # so that the files of changes are written too
    monkeypatch.setattr(offset_changes, "SMALL_TABLE", 0)
    async with scene(mode) as made:
        expected = made.content(await made.leader())
        tried = set()
        for path in (*SMALL_FILES, INVENTORY):
            master = await made.leader()
            name = master if role == "master" else made.others(master)[0]
            if not made.disk(name).exists(path):
                continue
            store_id = made[name].opened.identity.store_id
            found = made[name].damage.found if when == "running" else 0
            if when != "running":
                await made.halt(name, when)
            HARMS[harm](made.disk(name), path)
            if when == "running":
                await check_small_files(made[name].opened)
            else:
                await made.start(name)
            await made.is_whole(expected)
            leaves_no_trace = when != "running" and (path, harm) in UNNOTICED
            assert made[name].damage.found == found + (0 if leaves_no_trace else 1), path
            assert made[name].opened.identity.store_id == store_id
            assert not [one for one in check_store(made.disk(name)).findings if one.kind == "seal"], path
            tried.add(path)
        assert tried >= {TOPICS, OFFSETS, USERS, DELETED, ROLE, INVENTORY, "trmq/tables-position", "trmq/updated-config.json"}
        assert await made.send(await made.leader(), b"4") == [OK]


@pytest.mark.parametrize("mode", MODES)
async def test_the_only_longest_log_keeps_its_changes_when_its_tables_come_from_a_slave_that_lags(mode, autojump_clock):
    async with scene(mode) as made:
        master = await made.leader()
        witness, lagging = made.others(master)
        made.crash(lagging)
        await trio.sleep(20)
        client = await made.client(master)
        made[master].users.put("shop", None)
        await client.ask(Code.TRMQ_PURGE_TOPIC, PurgeTopic("T"))
        assert await made.send(master, b"4") == [OK]
        assert await commit(client, 4) == OK
        await trio.sleep(25)
        expected = made.content(master)
        made.crash(witness)
        made.crash(master)
        for path in (USERS, DELETED, OFFSETS, TOPICS, EPOCHS):
            if made.disk(master).exists(path):
                empty(made.disk(master), path)
        await made.start(lagging)
        await made.start(master)
        assert "shop" not in made[master].users.table
        await made.is_whole(expected)
        assert await made.leader() == master


@pytest.mark.parametrize("mode", MODES)
async def test_two_members_with_damage_in_different_files_both_heal(mode, autojump_clock):
    async with scene(mode) as made:
        master = await made.leader()
        expected = made.content(master)
        damaged = {master: USERS, made.others(master)[0]: DELETED}
        for name, path in damaged.items():
            made.crash(name)
            flip(made.disk(name), path)
        for name in damaged:
            await made.start(name)
        await made.is_whole(expected)


@pytest.mark.parametrize("mode", ["controller", "vote"])
@pytest.mark.parametrize("role", ["master", "slave"])
async def test_a_member_heals_although_all_its_small_files_and_their_copies_are_damaged(mode, role, autojump_clock):
    async with scene(mode) as made:
        master = await made.leader()
        expected = made.content(master)
        name = master if role == "master" else made.others(master)[0]
        made.crash(name)
        disk = made.disk(name)
        for path in disk.paths():
            if path.removesuffix(".bak") in (*SMALL_FILES, INVENTORY) and path != "brokerIdentity":
                zero(disk, path)
        await trio.sleep(15)
        await made.start(name)
        await made.is_whole(expected)
        await until(lambda: made[name].lost_tail.former is None, 10)
        assert made[name].failover.epochs.entries == made[await made.leader()].failover.epochs.entries


async def test_a_voter_with_a_damaged_vote_gives_none_until_all_others_have_answered(autojump_clock):
    async with scene("vote") as made:
        master = await made.leader()
        expected = made.content(master)
        name = made.others(master)[0]
        made.crash(name)
        made.crash(master)
        flip(made.disk(name), VOTE)
        await made.start(name)
        await trio.sleep(40)
        assert all(broker.is_slave for broker in made.lab.brokers.values())
        assert list(made[name].damage.findings) == [VOTE]
        await made.start(master)
        await made.is_whole(expected)


async def test_a_manual_master_waits_for_a_slave_and_keeps_the_damaged_file(autojump_clock, caplog):
    async with scene("manual", 2) as made:
        expected = made.content("0")
        made.crash("1")
        made.crash("0")
        flip(made.disk("0"), OFFSETS)
        damaged = made.disk("0").peek(OFFSETS)
        assert [one.file for one in check_store(made.disk("0")).findings if one.severity == "error"] == [OFFSETS]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(made.start, "0")
            await trio.sleep(30)
            assert "0" not in made.lab.brokers
            assert caplog.text.count("so this broker waits") == 1
            await made.start("1")
        await made.is_whole(expected)
        disk = made.disk("0")
        assert damaged in [disk.peek(path) for path in disk.paths() if is_scrap(path.rpartition("/")[2])]


async def test_a_lone_broker_takes_an_edited_file_with_one_warning(autojump_clock, caplog):
    async with scene("manual", 1) as made:
        await made.halt("0", "stop")
        disk = made.disk("0")
        write(disk, TOPICS, disk.peek(TOPICS).replace(b'"V"', b'"W"'))
        caplog.clear()
        broker = await made.start("0")
        await check_small_files(broker.opened)
        assert "W" in broker.topics.table
        assert not broker.damage.found
        assert [TOPICS in one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING] == [True]


async def test_a_store_that_an_earlier_release_has_written_in_between_has_no_damage(autojump_clock):
    async with scene("vote") as made:
        expected = made.content(await made.leader())
        await made.halt("0", "stop")
        disk = made.disk("0")
        for path in disk.paths():
            if path in SMALL_FILES and seal_holds(disk.peek(path)):
                write(disk, path, disk.peek(path)[:-SEAL_SIZE])
        disk.remove("trmq/tables-position")
        broker = await made.start("0")
        await check_small_files(broker.opened)
        await made.is_whole(expected)
        assert not broker.damage.found


async def test_a_crash_between_the_two_renames_is_no_damage(autojump_clock):
    async with scene("manual", 2) as made:
        made.crash("1")
        made.crash("0")
        disk = made.disk("0")
        write(disk, f"{USERS}.new", sealed(b'{"users":{}}'))
        disk.rename(USERS, f"{USERS}.bak")
        broker = await made.start("0")
        assert not broker.damage.found
        assert not broker.users.table
