"""A group of voters that begins with one restored store: its consumers have read a longer log, and that store has the only copy."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.harness import bodies, numbers
from simulated.failover.group import OK, group, until
from simulated.failover.stores.restoring import backup_of, restore
from trmq.cluster_ops.survey.cluster import survey
from trmq.wire.bodies import decode_body
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.damage import GiveUp, GiveUpReport

WAITS = {"sys_flag": 4 | 2}
SEGMENT = f"commitlog/{0:020d}"
SENT = [b"order %02d" % number for number in range(20)]


def flip(disk, body):
    disk.flip(SEGMENT, disk.peek(SEGMENT).index(body))


@pytest.mark.parametrize("flush", ["SYNC_FLUSH", "ASYNC_FLUSH"])
@pytest.mark.parametrize("source", ["master", "slave"])
async def test_an_offset_from_after_the_backup_goes_back_to_its_end(autojump_clock, seed, flush, source):
    async with group("vote", seed=seed, flush_disk_type=flush) as made:
        master = await made.master()
        await made.send(master, *[b"old"] * 5)
        await trio.sleep(1)
        backup = backup_of(made, master if source == "master" else made.others(master)[0])
        await restore(made, backup)
        master = await made.master(within=60)
        assert await made.send(master, *[b"new"] * 6) == [OK] * 6
        made.crash(master)
        client = await made.client(await made.master())
        await client.heartbeat(kind="CONSUME_ACTIVELY", version=0)
        answer = await client.pull(offset=8, **WAITS)
        assert (answer.code, numbers(answer)[1]) == (ResponseCode.PULL_OFFSET_MOVED, 5)


async def test_only_the_first_start_of_a_restored_store_records_a_loss(autojump_clock, seed):
    async with group("vote", seed=seed, flush_disk_type="SYNC_FLUSH") as made:
        await made.send(master := await made.master(), b"old")
        await restore(made, backup_of(made, master))
        await made.master(within=60)
        await made.settled()
        for name in made.names:
            made.crash(name)
        for name in made.names:
            await made.start(name)
        assert len(made[await made.master()].divergences.losses) == 1


@pytest.mark.slow
async def test_damage_in_the_only_copy_stays_visible_and_costs_one_message(autojump_clock, seed):
    async with group("vote", seed=seed, flush_disk_type="SYNC_FLUSH") as made, made.lab.connect("operator") as mq:
        await made.send(master := await made.master(), *SENT)
        await trio.sleep(40)  # recovery does not read records whose indexes are saved
        backup = backup_of(made, master)
        flip(backup, SENT[3])
        await restore(made, backup)
        await trio.sleep(60)
        (status,) = await survey(mq, "a")
        assert any("topic T, queue 0, offset 3" in problem for problem in status["problems"])
        client = await made.client("0")
        (place,) = decode_body((await client.ask(RequestCode.TRMQ_GIVE_UP)).body, GiveUpReport).places
        assert (await client.ask(RequestCode.TRMQ_GIVE_UP, GiveUp(place.start, place.end))).code == OK
        await made.master(within=120)
        await made.settled()
        (status,) = await survey(mq, "a")
        assert status["problems"] == []
        for name in made.names:
            reader = await made.client(name)
            found = [bodies(await reader.pull(offset=offset, max_msg_nums=1)) for offset in range(len(SENT)) if offset != 3]
            assert found == [[body] for body in SENT if body != SENT[3]]


@pytest.mark.slow
async def test_a_voter_that_waits_for_a_repair_is_not_called_missing(autojump_clock, seed):
    async with group("vote", seed=seed) as made, made.lab.connect("operator") as mq, trio.open_nursery() as nursery:
        master = await made.master()
        damaged, lagging = made.others(master)
        await trio.sleep(20)
        made.crash(lagging)
        await made.send(master, *SENT)
        await trio.sleep(1)
        made.crash(master)
        made.crash(damaged)
        disk = made.lab.nodes.disk_of(f"broker-{damaged}")
        flip(disk, SENT[3])
        for name in disk.names("index"):  # so that recovery reads the whole log
            disk.remove(f"index/{name}")
        await made.start(lagging)
        nursery.start_soon(made.start, damaged)
        await trio.sleep(10)
        (status,) = await survey(mq, "a")
        said = " ".join(status["problems"])
        assert f"the voter n{damaged} at " in said
        assert "is damaged at byte" in said
        assert said.count("is missing") == 1
        assert "trmq ha switch" not in said
        assert "empty data directory" not in said
        await made.start(master)
        await until(lambda: damaged in made.lab.brokers, 30)
