"""A consumer that sends no trail, as Java's: it is moved only if committed messages may be lost, and then never beyond its commit."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.harness import OLD, bodies, numbers
from simulated.failover.group import MODES, OK, group, until
from simulated.failover.steps import NEVER_FLUSHES
from trmq.wire.codes import RequestCode, ResponseCode

pytestmark = pytest.mark.parametrize("mode", MODES)
MOVED, RETRY = ResponseCode.PULL_OFFSET_MOVED, ResponseCode.PULL_RETRY_IMMEDIATELY


async def send(made, master, name, count):
    assert await made.send(master, *(b"%s%d" % (name, number) for number in range(count))) == [OK] * count


async def commit(made, master, offset):
    client = await made.client(master)
    await client.pull()
    await client.commit("g", "T", 0, offset)
    await trio.sleep(2)


async def pull(made, name, offset):
    client = await made.client(name)
    await client.heartbeat()
    return await client.pull(offset=offset, sys_flag=4 | 2)


async def cut_the_power(made, restarts=False):
    for name in made.names:
        made.crash(name, "power", kept="none")
    for name in made.names if restarts else ():
        (await made.start(name)).stop()
        await trio.sleep(5)
        made.crash(name)
    for name in made.names:
        await made.start(name)
    return await made.master(within=30)


async def read_beyond_a_power_cut(made, restarts=False):
    """The group has committed 2 and read up to 7. The queue returns with 4 messages, and gets 6 new ones."""
    master = await made.master()
    await send(made, master, b"old", 4)
    await commit(made, master, 2)
    for name in made.names:
        await made[name].opened.store_service.flush()
    await send(made, master, b"lost", 3)
    master = await cut_the_power(made, restarts)
    await send(made, master, b"new", 6)
    await made.settled()
    assert (await made.read(master))[3:5] == [b"old3", b"new0"]
    return master


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["kill", "power cut of all under SYNC_FLUSH"])
async def test_an_offset_is_not_doubted_if_no_committed_message_can_be_lost(autojump_clock, mode, fault):
    async with group(mode, flush_disk_type="ASYNC_FLUSH" if fault == "kill" else "SYNC_FLUSH") as made:
        old = await made.master()
        await send(made, old, b"old", 4)
        await commit(made, old, 2)
        if fault == "kill":
            made.crash(old)
        new = await (made.master() if fault == "kill" else cut_the_power(made))
        await send(made, new, b"new", 3)
        await trio.sleep(1)
        assert [bodies(await pull(made, name, 6)) for name in made.lab.brokers] == [[b"new2"]] * len(made.lab.brokers)


@pytest.mark.slow
async def test_after_a_power_cut_no_broker_serves_the_old_offset_nor_does_the_next_master(autojump_clock, mode):
    async with group(mode, **NEVER_FLUSHES) as made:
        master = await read_beyond_a_power_cut(made)
        for slave in made.others(master):
            answer = await pull(made, slave, 7)
            assert (answer.code, numbers(answer)[1]) == (RETRY, 7)
            assert bodies(await pull(made, slave, 4))[0] == b"new0"
        answer = await pull(made, master, 7)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 2)
        made.crash(master)
        answer = await pull(made, await made.master(), 7)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 2)


@pytest.mark.slow
async def test_a_clean_restart_before_the_election_keeps_the_doubt(autojump_clock, mode):
    async with group(mode, **NEVER_FLUSHES) as made:
        answer = await pull(made, await read_beyond_a_power_cut(made, restarts=True), 7)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 2)


@pytest.mark.slow
async def test_a_slave_without_a_master_does_not_serve_the_old_offset(autojump_clock, mode):
    async with group(mode, **NEVER_FLUSHES) as made:
        slave = made.others(await read_beyond_a_power_cut(made))[0]
        made.cut(slave)
        await until(lambda: not made[slave].round.replication.link_is_up, 60)
        assert (await pull(made, slave, 7)).code == ResponseCode.SYSTEM_BUSY


@pytest.mark.slow
async def test_a_master_that_has_committed_since_its_crash_is_sure_after_a_clean_restart(autojump_clock, mode):
    async with group(mode, **NEVER_FLUSHES) as made:
        master = await read_beyond_a_power_cut(made)
        made[master].stop()
        await trio.sleep(10)
        made.crash(master)
        assert (await made.start(master)).opened.replica.intact


@pytest.mark.slow
async def test_neither_a_step_of_the_clocks_nor_a_failover_ends_the_doubt(autojump_clock, mode):
    async with group(mode, **NEVER_FLUSHES) as made:
        master = await read_beyond_a_power_cut(made)
        for name in made.names:
            made[name].host.clock.skew_ms = 100 * 3_600_000
        await trio.sleep(11)  # the group's clock follows
        made.crash(master)
        assert (await pull(made, await made.master(), 9)).code == MOVED


@pytest.mark.slow
async def test_a_consumer_that_has_read_since_the_loss_is_not_moved_by_the_next_master(autojump_clock, mode):
    async with group(mode, **NEVER_FLUSHES) as made:
        master = await read_beyond_a_power_cut(made)
        assert numbers(await pull(made, master, 2))[1] == 10
        await trio.sleep(2)
        made.crash(master)
        assert bodies(await pull(made, await made.master(), 9)) == [b"new5"]


async def is_sent_back(made, name):
    """Java's periodic commit may come before its pull."""
    await (await made.client(name)).commit("g", "T", 0, 7)
    answer = await pull(made, name, 7)
    return answer.code in (RETRY, ResponseCode.SYSTEM_BUSY) or (answer.code == MOVED and numbers(answer)[1] <= 4)


@pytest.mark.slow
async def test_a_commit_at_a_slave_does_not_vouch_for_the_old_offset(autojump_clock, mode):
    async with group(mode, **NEVER_FLUSHES) as made:
        master = await read_beyond_a_power_cut(made)
        assert [await is_sent_back(made, slave) for slave in made.others(master)] == [True, True]
        made.crash(master)
        assert await is_sent_back(made, await made.master())


@pytest.mark.slow
async def test_a_wiped_slave_saves_the_parting_before_it_copies_a_record(autojump_clock, mode):
    async with group(mode, **NEVER_FLUSHES) as made:
        master = await read_beyond_a_power_cut(made)
        made.crash(wiped := made.others(master)[0], "disk")
        disk = made.world.host(f"broker-{wiped}").disk
        disk.latency = lambda op, path: 0.5 * path.startswith("trmq/role")
        made.lab.nursery.start_soon(made.start, wiped)
        await until(lambda: wiped in made.lab.brokers and made[wiped].store.max_phy > 0, 30)
        assert b'"partedAt":%d,' % made[master].opened.identity.parted_at in disk.peek("trmq/role.json", durable=True)


@pytest.mark.slow
@pytest.mark.parametrize("down_ms", [500_000, 3_600_000])
async def test_a_second_power_cut_keeps_the_first_parting_and_renews_it_on_the_slaves(autojump_clock, mode, down_ms):
    async with group(mode, **NEVER_FLUSHES) as made:
        await read_beyond_a_power_cut(made)
        for name in made.names:
            await made[name].opened.store_service.flush()
        for name in made.names:
            made[name].host.clock.skew_ms = down_ms
        master = await cut_the_power(made)
        await made.settled()
        for name in made.names:
            made[name].host.clock.skew_ms = down_ms + 200_000
        made.crash(master)
        assert await is_sent_back(made, await made.master())


@pytest.mark.slow
async def test_an_offset_of_a_deleted_topic_is_not_trusted_after_a_failover(autojump_clock, mode):
    async with group(mode) as made:
        master = await made.master()
        await send(made, master, b"old", 7)
        await commit(made, master, 7)
        await (await made.client(master)).ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        await send(made, master, b"new", 9)
        made.crash(master)
        client = await made.client(await made.master())
        await client.heartbeat(version=OLD)
        answer = await client.pull(offset=7, sys_flag=4 | 2 | 1, commit_offset=7)
        assert (answer.code, numbers(answer)[1]) == (MOVED, 0)
