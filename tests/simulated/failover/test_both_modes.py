"""What a group does under either kind of election."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.harness import Client
from simulated.failover.group import MODES, OK, group, until
from trmq.errors import ConfigError, ConnectionLost
from trmq.wire.codes import ResponseCode

pytestmark = pytest.mark.parametrize("mode", MODES)
FLUSHES = pytest.mark.parametrize("flush", ["ASYNC_FLUSH", "SYNC_FLUSH"])


@pytest.mark.slow
@FLUSHES
async def test_a_killed_master_is_replaced_within_half_a_second_and_returns_as_a_slave(autojump_clock, mode, flush, seed):
    async with group(mode, seed=seed, flush_disk_type=flush) as made:
        old = await made.master()
        assert await made.send(old, b"1", b"2") == [OK, OK]
        made.crash(old)
        new = await made.master(within=0.5)
        assert await made.send(new, b"3") == [OK]
        await made.start(old)
        await made.settled()
        assert [await made.read(name) for name in made.names] == [[b"1", b"2", b"3"]] * 3
        assert not made[new].is_slave


@pytest.mark.slow
async def test_a_master_that_is_cut_off_acknowledges_and_shows_nothing_and_later_truncates(autojump_clock, mode, seed):
    async with group(mode, seed=seed) as made:
        old = await made.master()
        assert await made.send(old, b"1") == [OK]
        client: Client = await made.client(old)
        made.cut(old)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_never_succeeds, client)
            await trio.sleep(0.5)
            assert b"lost" in made.log(old)
            assert await made.read(old) == [b"1"]
            new = await made.master(but=old, within=3)
        assert await made.send(new, b"2") == [OK]
        assert b"lost" not in await made.read(old)
        made.world.net.heal()
        await made.settled()
        assert await made.read(old) == [b"1", b"2"]
        assert any(name.startswith("tail-") for name in made[old].host.disk.names("trmq"))


async def _never_succeeds(client: Client) -> None:
    try:
        assert (await client.send("T", b"lost")).code in (ResponseCode.SYSTEM_ERROR, ResponseCode.SERVICE_NOT_AVAILABLE)
    except ConnectionLost:
        pass


@pytest.mark.slow
async def test_a_paused_master_that_resumes_acknowledges_nothing(autojump_clock, mode, seed):
    async with group(mode, seed=seed) as made:
        old = await made.master()
        client = await made.client(old)
        assert (await client.send("T", b"1")).code == OK
        made[old].host.pause()
        new = await made.master(but=old, within=3)
        assert await made.send(new, b"2") == [OK]
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_never_succeeds, client)
            await trio.sleep(0.1)
            made[old].host.resume()
        await made.settled()
        assert await made.read(old) == [b"1", b"2"]


@pytest.mark.slow
async def test_an_orderly_stop_hands_over_quickly(autojump_clock, mode, seed):
    async with group(mode, seed=seed) as made:
        old = await made.master()
        assert await made.send(old, b"1") == [OK]
        made[old].stop()
        await until(lambda: any(not made[name].is_slave for name in made.others(old)), 0.02)  # no timer is that short
        new = await made.master(but=old, within=0.1)
        assert await made.send(new, b"2") == [OK]
        assert await made.read(new) == [b"1", b"2"]


@pytest.mark.slow
async def test_power_fails_everywhere(autojump_clock, mode, seed):
    async with group(mode, seed=seed, flush_disk_type="SYNC_FLUSH") as made:
        assert await made.send(await made.master(), b"1", b"2") == [OK, OK]
        for name in made.names:
            made.crash(name, "power")
        for name in made.names:
            await made.start(name)
        await made.master(within=15)
        await made.settled()
        assert [await made.read(name) for name in made.names] == [[b"1", b"2"]] * 3


@pytest.mark.slow
async def test_a_master_that_lost_its_unflushed_end_does_not_make_its_slaves_lose_it(autojump_clock, mode, seed):
    async with group(mode, seed=seed, flush_interval_commit_log=60_000) as made:
        old = await made.master()
        assert await made.send(old, b"1", b"2") == [OK, OK]
        made.crash(old, "power", kept="none")
        await made.start(old)
        await made.settled()
        assert [await made.read(name) for name in made.names] == [[b"1", b"2"]] * 3


@pytest.mark.slow
async def test_a_broker_with_a_new_disk_copies_the_log(autojump_clock, mode, seed):
    async with group(mode, seed=seed) as made:
        old = await made.master()
        assert await made.send(old, b"1") == [OK]
        made.crash(old, "disk")
        await made.start(old)
        await made.settled()
        assert await made.read(old) == [b"1"]


@pytest.mark.slow
async def test_the_route_names_the_new_master(autojump_clock, mode, seed):
    async with group(mode, seed=seed) as made, made.lab.connect() as mq, mq.producer(group="p") as producer:
        old = await made.master()
        await producer.send("T", b"1")
        made.crash(old)
        new = await made.master()
        await trio.sleep(0.2)
        assert {info.broker_id: info.address for info in await mq.admin.cluster()}[0] == made.lab.address(new)
        await until(lambda: b"1" in made.log(new), 1)


@pytest.mark.slow
async def test_an_operator_cannot_make_a_second_master(autojump_clock, mode):
    async with group(mode) as made:
        with pytest.raises(ConfigError, match="an election chooses the master"):
            await made[made.others(await made.master())[0]].change_role("SYNC_MASTER")


@pytest.mark.slow
async def test_a_transfer_takes_the_consumer_offsets_along(autojump_clock, mode, seed):
    async with group(mode, seed=seed) as made, made.lab.connect() as mq:
        old = await made.master()
        assert await made.send(old, b"1") == [OK]
        client = await made.client(old)
        await client.heartbeat()
        await client.pull()
        await trio.sleep(0.5)
        await client.commit("g", "T", 0, 1)
        new = made.others(old)[0]
        with trio.fail_after(0.3):
            await mq.admin.elections.transfer(made.lab.address(old), made.lab.address(new))
        assert made[new].offsets.query("g", "T", 0) == 1
        told = await mq.admin.elections.epochs(made.lab.address(new))
        assert told.epoch_list[-2].end_offset == told.epoch_list[-1].start_offset > 0


@pytest.mark.slow
async def test_a_retry_at_the_new_master_gets_the_first_answer(autojump_clock, mode, seed):
    async with group(mode, seed=seed, duplicate_window_keys=100) as made:
        old = await made.master()
        first = await (await made.client(old)).send("T", b"1", {"UNIQ_KEY": "K"})
        made.crash(old)
        new = await made.master()
        again = await (await made.client(new)).send("T", b"1", {"UNIQ_KEY": "K"})
        assert (again.code, again.ext["msgId"]) == (OK, first.ext["msgId"])
        assert await made.read(new) == [b"1"]


@pytest.mark.slow
async def test_a_manual_pair_moves_to_elections_and_back_by_its_configuration(autojump_clock, mode, seed):
    async with group(mode, seed=seed, start=False) as made:

        async def by_hand(master: str) -> None:
            await made.lab.start_broker(master, broker_name="a", broker_role="SYNC_MASTER")
            await made.lab.start_broker(made.others(master)[0], broker_name="a", broker_role="SLAVE", broker_id=1)

        async def stop_all() -> None:
            for name in list(made.lab.brokers):
                made[name].stop()
            await trio.sleep(4)
            for name in list(made.lab.brokers):
                made.crash(name)

        await by_hand("0")
        assert await made.send("0", b"1") == [OK]
        await stop_all()
        for name in made.names:
            await made.start(name)
        master = await made.master()
        assert await made.send(master, b"2") == [OK]
        await made.settled()
        assert await made.read("2") == [b"1", b"2"]
        await stop_all()
        await by_hand("2")
        assert await made.send("2", b"3") == [OK]
        assert await made.read("2") == [b"1", b"2", b"3"]
        assert not made["2"].host.disk.exists("epochFileCheckpoint")


@pytest.mark.slow
@FLUSHES
async def test_a_master_whose_flush_hangs_is_replaced(autojump_clock, mode, flush, seed):
    async with group(mode, seed=seed, flush_disk_type=flush, slave_timeout=500, sync_flush_timeout=500) as made:
        old = await made.master()
        made[old].host.disk.latency = 1000
        assert (await made.send(old, b"1") == [OK]) == (flush == "ASYNC_FLUSH")
        new = await made.master(but=old, within=13)
        await trio.sleep(2)  # the winner waits haMaxTimeSlaveNotCatchup for the old master, which is alive
        assert await made.send(new, b"2") == [OK]
        made.crash(old)
