"""A store at a new address may have moved. It may also be a copy, which lacks what the original has acknowledged since."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.stopping import last_words
from simulated.controller.rig import start_controller
from simulated.failover.group import MODES, OK, Group, group, until
from simulated.failover.steps import masters, whole
from trmq.errors import ConfigError


def copy_store(made: Group, name: str) -> dict[str, str]:
    """Returns the settings for the broker "copy"."""
    old, new = made[name].host, made.world.host("broker-copy")
    new.disk = old.disk.clone().crash("kill")
    return {"dleger_self_id": f"n{name}", "dleger_peers": made.peers.replace(f"{old.ip}:", f"{new.ip}:")} if made.mode == "vote" else {}


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
async def test_an_election_that_depends_on_an_old_copy_waits_for_the_others(autojump_clock, mode, seed):
    async with group(mode, seed=seed, flush_disk_type="SYNC_FLUSH") as made:
        master, original, lagging = await whole(made)
        settings = copy_store(made, original)
        made.crash(lagging)
        await trio.sleep(1)
        assert await made.send(master, b"1") == [OK]
        made.crash(master)
        made.crash(original)
        if mode == "controller":
            made.world.host("n0").crash()
            await start_controller(made.world, made.lab.nursery)
        await made.start("copy", **settings)
        await trio.sleep(15)
        made.crash("copy")
        await made.start("copy", **settings)
        await made.start(lagging)
        await trio.sleep(10)
        await made.start(master)
        assert await made.read(await made.master()) == [b"1"]


async def test_a_fresh_copy_does_not_take_the_id_of_a_slave_that_still_acknowledges(autojump_clock, seed):
    async with group("controller", 2, seed, flush_disk_type="SYNC_FLUSH") as made:
        master, slave = await whole(made)
        copy_store(made, slave)
        made.cut(slave, "n0")
        made.cut("copy", f"broker-{master}")
        await trio.sleep(3)
        await made.start("copy")
        assert await made.send(master, b"1") == [OK]
        made.world.net.heal()
        made.crash("copy")
        made.crash(master)
        await until(lambda: masters(made) == [slave], 15)


@pytest.mark.slow
async def test_a_slave_whose_id_has_gone_to_its_copy_does_not_acknowledge_for_it(autojump_clock, monkeypatch, seed):
    said = last_words(monkeypatch, ConfigError)
    async with group("controller", 2, seed) as made:
        master, slave = await whole(made)
        copy_store(made, slave)
        made.cut(slave)
        await made.send(master, b"1")
        await trio.sleep(3)
        await made.start("copy")
        made.world.net.heal()
        await trio.sleep(15)
        assert "copy of the other" in said[f"broker-{slave}"]
