"""A new controller does not know which broker was the last master. After a crash it waits for the other stores, but not for ever."""

from __future__ import annotations

import pytest
import trio

from simulated.controller.rig import start_controller
from simulated.failover.group import MODES, OK, Group, group, until
from simulated.failover.steps import masters, stop_all, whole
from trmq.raft.election import COMPARE_S

pytestmark = pytest.mark.slow


async def new_controller(made: Group) -> None:
    for name in list(made.lab.brokers):
        made.crash(name)
    for name in made.names:
        made.forget(name, "brokerIdentity")
    made.mode, made.controller = "controller", await start_controller(made.world, made.lab.nursery, "n1")


async def two_masters(made: Group) -> tuple[str, str]:
    """Returns an earlier master, which has missed the second message, and the last one."""
    earlier, *_ = await whole(made)
    assert await made.send(earlier, b"1") == [OK]
    made.crash(earlier)
    last = await made.master()
    assert await made.send(last, b"2") == [OK]
    await new_controller(made)
    return earlier, last


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("first", ["earlier", "empty", "apache"])
async def test_a_broker_that_starts_before_the_last_master_is_not_elected(autojump_clock, mode, first, seed):
    async with group(mode, seed=seed) as made:
        earlier, last = await two_masters(made)
        if first == "apache":
            for path in ("trmq/role.json", "trmq/group.json"):
                made.forget(earlier, path)
        name = "empty" if first == "empty" else earlier
        for _ in range(2):
            await made.start(name)
            await trio.sleep(COMPARE_S - 5)
            assert (masters(made), "trmq ha elect" in made[name].failover.problem) == ([], True)
            made.crash(name)
        for name in dict.fromkeys(("empty", earlier, *made.others(last), last)):
            await made.start(name)
        assert await made.read(await made.master()) == [b"1", b"2"]


async def test_an_earlier_master_waits_for_all_brokers_that_it_knew(autojump_clock, seed):
    async with group("controller", 4, seed) as made:
        earlier, stale, *_ = await whole(made)
        assert await made.send(earlier, b"1") == [OK]
        made.crash(stale)
        made.crash(earlier)
        assert await made.send(await made.master(), b"2") == [OK]
        await new_controller(made)
        for name in dict.fromkeys((earlier, stale, "empty", "empty-too", *made.names)):
            await made.start(name)
            await trio.sleep(5)
        assert await made.read(await made.master()) == [b"1", b"2"]


async def test_an_earlier_master_of_a_manual_group_waits_too(autojump_clock, seed):
    async with group("controller", 2, seed, start=False) as made:
        await made.lab.start_broker("0", broker_name="a")
        await made.lab.start_broker("1", broker_name="a", broker_role="SLAVE", broker_id=1)
        assert await made.send("0", b"1") == [OK]
        await trio.sleep(1)
        made.crash("0")
        await made["1"].change_role("ASYNC_MASTER")
        assert await made.send("1", b"2") == [OK]
        made.crash("1")
        for name in "01":
            await made.start(name)
            await trio.sleep(5)
        assert await made.read(await made.master()) == [b"1", b"2"]


async def test_an_empty_broker_does_not_found_a_group_that_still_runs(autojump_clock, seed):
    async with group("controller", 2, seed, start=False) as made:
        await made.lab.start_broker("0", broker_name="a")
        assert await made.send("0", b"1") == [OK]
        await made.start("1")
        await trio.sleep(10)
        assert masters(made) == ["0"]


async def test_an_operator_goes_on_without_the_missing_brokers(autojump_clock, seed):
    async with group("controller", seed=seed) as made, made.lab.connect() as mq:
        _, last = await two_masters(made)
        await made.start(last)
        await mq.admin.elections.elect(made.lab.address(last))
        await trio.sleep(1)
        assert await made.read(last) == [b"1", b"2"]


@pytest.mark.parametrize("before", ["nothing", "alone", "idle pair"])
async def test_a_group_without_missing_records_starts_at_once(autojump_clock, before, seed):
    async with group("controller", seed=seed, start=False) as made:
        if before != "nothing":
            await made.lab.start_broker("0", broker_name="a")
        if before == "alone":
            assert await made.send("0", b"1") == [OK]
        if before == "idle pair":
            await made.lab.start_broker("1", broker_name="a", broker_role="SLAVE", broker_id=1)
        await new_controller(made)
        for name in "021" if before == "idle pair" else "0":
            await made.start(name)
        assert len(masters(made)) == 1


@pytest.mark.parametrize("order", ["0", "10"])
@pytest.mark.parametrize("clean", [True, False])
async def test_the_last_master_is_elected_without_the_other_stores(autojump_clock, order, clean, seed):
    """The slave "gone" never comes."""
    async with group("controller", 2, seed, start=False) as made:
        await made.lab.start_broker("0", broker_name="a", broker_role="SYNC_MASTER")
        for id, name in enumerate(("1", "gone"), 1):
            await made.lab.start_broker(name, broker_name="a", broker_role="SLAVE", broker_id=id)
        await trio.sleep(2)
        assert await made.send("0", b"1") == [OK]
        made.crash("gone")
        if clean:
            await stop_all(made, "0")
        else:
            made.crash("0")
            made.crash("1")
        for name in order:
            await made.start(name)
            await trio.sleep(2)
        assert masters(made) == (["0"] if clean else [])
        await until(lambda: masters(made) == ["0"], COMPARE_S + 10)
        await made.start("new")
        await trio.sleep(5)
        assert await made.read("0") == [b"1"]


@pytest.mark.parametrize("before", ["name", "learner", "idle pair"])
async def test_new_stores_begin_a_group_whose_name_is_known(autojump_clock, before, seed):
    async with group("controller", 2, seed, start=False) as made:
        if before == "idle pair":
            for name in "01":
                await made.start(name)
            await stop_all(made, await made.master())
            made.controller = await start_controller(made.world, made.lab.nursery, "n1")
        else:
            await (made.start("old", async_learner=True) if before == "learner" else made.lab.start_broker("old", broker_name="a"))
            await trio.sleep(3)
            made["old"].stop()
            await trio.sleep(5)
            made.crash("old")
        if before == "learner":
            await made.start("old", async_learner=True)
        for name in "xy":
            await made.start(name)
        await trio.sleep(COMPARE_S + 10)
        assert [await made.send(name, b"1") for name in masters(made)] == [[OK]]
