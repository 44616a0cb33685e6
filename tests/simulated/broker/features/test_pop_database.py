"""Apache's broker has kept popped messages in its database.

The recorded database is from the first test in `interop/features/test_pop_database.py`: group g has popped 1,000 messages of T. The table
has the acks of the first 100, and the log all others but 970.
"""

from __future__ import annotations

import errno
import zipfile
from contextlib import closing
from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import CONFIG, running
from simulated.broker.pair import OK, as_apaches, pair
from simulated.broker.popping import ack, fill, pop, seen
from trmq.broker.service import Broker
from trmq.config import BrokerConfig
from trmq.errors import StoreMismatch
from trmq.log.base.config_file import persist
from trmq.sim.world import World
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import encode_response

pytestmark = pytest.mark.slow


def recorded() -> dict[str, bytes]:
    """The files by their suffix, or by their name if they have none."""
    with zipfile.ZipFile(Path(__file__).parents[3] / "unit" / "golden/pop-database.zip") as files:
        return {name.rpartition(".")[2]: files.read(name) for name in files.namelist()}


async def left_by_apache(files: dict[str, bytes], offset: int | None = 1000, *, ran_last: bool = True) -> World:
    async with running(world := World(3)) as lab:
        await fill(await lab.client(), 1000)
        if offset is not None:
            lab.broker.offsets.commit("g", "T", 0, offset)
        for name, data in files.items():
            with closing(lab.disk.open(f"kvStore/{name if name.isupper() else f'000001.{name}'}")) as file:
                file.write_at(0, data)
    if ran_last:
        world.host("broker").disk.remove("trmq/checkpoint")
    return world


@pytest.mark.parametrize("offset", [1000, None])
async def test_a_group_goes_on_at_its_first_message_without_an_ack_but_only_once(autojump_clock: MockClock, offset: int | None) -> None:
    async with running(world := await left_by_apache(recorded(), offset)) as lab:
        world.host("broker").crash("kill")
    async with running(world) as lab:
        client = await lab.client()
        popped = await pop(client, initMode=1)
        assert [number for number, _ in seen(popped)] == list(range(970, 1000))
        assert {await ack(client, one) for one in popped} == {OK}
    async with running(world) as lab:
        assert await pop(await lab.client(), pollTime=15_000) == []
        assert lab.broker.offsets.query("g", "T", 0) == 1000


@pytest.mark.parametrize(("kept", "first"), [(0, 100), (30, 100), (10_000, None), (32_768, None)])
async def test_the_acks_that_a_crash_has_cut_off_do_not_count(autojump_clock: MockClock, kept: int, first: int | None) -> None:
    files = recorded()
    async with running(await left_by_apache(files | {"log": files["log"][:kept]})) as lab:
        assert lab.broker.offsets.query("g", "T", 0) in (range(100, 970) if first is None else [first])


async def test_a_database_without_waiting_messages_moves_nothing(autojump_clock: MockClock) -> None:
    """The log has only acks, and the table was being written at a crash."""
    files = recorded()
    async with running(await left_by_apache(files | {"sst": files["sst"][:5000]})) as lab:
        assert lab.broker.offsets.query("g", "T", 0) == 1000


async def test_a_lower_offset_stays(autojump_clock: MockClock) -> None:
    async with running(await left_by_apache(recorded(), 7)) as lab:
        assert lab.broker.offsets.query("g", "T", 0) == 7


async def test_a_store_that_trmq_ran_last_is_not_moved_back(autojump_clock: MockClock) -> None:
    async with running(await left_by_apache(recorded(), ran_last=False)) as lab:
        assert lab.broker.offsets.query("g", "T", 0) == 1000


async def test_a_first_start_that_was_killed_before_the_move_is_made_up_for(autojump_clock: MockClock) -> None:
    """It has written its checkpoint, but not its role."""
    world = await left_by_apache(recorded(), ran_last=False)
    for name in "trmq/role.json", "trmq/role.json.bak":
        world.host("broker").disk.remove(name)
    async with running(world) as lab:
        assert lab.broker.offsets.query("g", "T", 0) == 970


async def test_a_move_that_a_full_disk_has_not_taken_is_repeated(autojump_clock: MockClock) -> None:
    world = await left_by_apache(recorded())
    world.host("broker").disk.fail("write", errno.ENOSPC, path="config/consumerOffset*", times=1000)
    async with running(world) as lab:
        world.host("broker").crash("kill")
    async with running(world) as lab:
        assert lab.broker.offsets.query("g", "T", 0) == 970


async def test_a_database_of_an_unknown_form_is_refused(autojump_clock: MockClock) -> None:
    files = recorded()
    world = await left_by_apache(files | {"sst": files["sst"][:-12] + b"\x06" + files["sst"][-11:]})
    for _ in range(2):
        with pytest.raises(StoreMismatch, match=r"kvStore/000001\.sst .*format 6.*exportPopRecord"):
            await Broker(world.host("broker"), BrokerConfig(**CONFIG)).run()


@pytest.mark.parametrize(("code", "value", "warnings"), [(OK, b"true", 1), (OK, b"false", 0), (ResponseCode.NO_PERMISSION, b"", 0)])
async def test_a_slave_warns_of_a_master_that_uses_the_database_and_follows_it(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, code: int, value: bytes, warnings: int
) -> None:
    async with pair(slaves=0, broker_role="ASYNC_MASTER") as two:
        as_apaches(master := two.lab.brokers["a"])
        text = b"popConsumerKVServiceEnable=%s\n" % value
        master.round.handlers[RequestCode.GET_BROKER_CONFIG] = lambda _, __, command: encode_response(command, code, body=text)
        slave = await two.slave()
        await fill(await two.client(), 3)
        master.offsets.commit("g", "T", 0, 3)
        await trio.sleep(60)
        assert (slave.offsets.query("g", "T", 0), slave.round.replication.link_is_up) == (3, True)
        assert sum("popConsumerKVServiceEnable" in line and "exportPopRecord" in line for line in caplog.messages) == warnings


async def test_a_first_start_that_is_refused_for_another_reason_does_not_forget_the_pops(autojump_clock: MockClock) -> None:
    world, path = await left_by_apache(recorded()), "config/subscriptionGroup.json"
    await persist(world.host("broker").disk, path, b'{"subscriptionGroupTable":3}')
    with pytest.raises(StoreMismatch, match="subscriptionGroup"):
        await Broker(world.host("broker"), BrokerConfig(**CONFIG)).run()
    await persist(world.host("broker").disk, path, b"{}")
    async with running(world) as lab:
        assert lab.broker.offsets.query("g", "T", 0) == 970
