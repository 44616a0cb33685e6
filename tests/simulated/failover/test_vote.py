"""A group that votes for its master."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from simulated.broker.popping import ack, ask, pop
from simulated.client.lab import SMALL
from simulated.failover.group import OK, group, until
from trmq.broker.membership.failover.vote import PATH
from trmq.broker.service import Broker
from trmq.broker.serving.handlers.consume import offset
from trmq.broker.tables.log.changes import log_topic
from trmq.common.record import decode_records
from trmq.config import BrokerConfig
from trmq.errors import ConfigError, ConnectionLost, StoreMismatch
from trmq.sim.world import World
from trmq.wire.batch import encode_batch
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import BEGAN_MS


async def test_without_a_majority_nothing_is_stored(autojump_clock, seed):
    async with group("vote", seed=seed) as made:
        master = await made.master()
        first, second = made.others(master)
        made.crash(first)
        assert await made.send(master, b"1") == [OK]
        made.crash(second)
        await trio.sleep(0.1)
        assert await made.send(master, b"refused") == [ResponseCode.SYSTEM_ERROR]
        await until(lambda: made[master].is_slave, 3)
        assert b"refused" not in made.log(master)
        assert await made.read(master) == [b"1"]


async def test_a_new_group_does_not_begin_behind_an_uncommitted_record(autojump_clock, seed, monkeypatch):
    """The next master gives that queue offset to another message, which the group would skip."""
    monkeypatch.setattr(offset, "YOUNG_BYTES", 0)
    async with group("vote", seed=seed, slave_timeout=100) as made:
        old = await made.master()
        assert await made.send(old, b"1") == [OK]
        made.cut(old)
        await made.send(old, b"uncommitted")
        await until(lambda: made[old].is_slave, 3)
        await trio.sleep(0.1)
        client = await made.client(old)
        await client.heartbeat("g", {"T": "*"})
        fields = {"consumerGroup": "g", "topic": "T", "queueId": "0", BEGAN_MS: str(made[old].now_ms())}
        answer = await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, fields)
        assert (answer.code, answer.ext.get("offset")) == (ResponseCode.SYSTEM_BUSY, None)


async def test_a_batch_that_is_half_committed_is_not_stored_again(autojump_clock):
    async with group("vote", duplicate_window_keys=100, slave_timeout=100) as made:
        master = await made.master()
        slave, other = made.others(master)
        made.crash(other)
        assert await made.send(master, b"1") == [OK]
        await trio.sleep(0.1)
        client, store = await made.client(master), made[master].store
        start, body = store.max_phy, encode_batch([(7, bytes(20_000), b"UNIQ_KEY\x01k%d\x02" % number) for number in range(20)])
        with made[slave].opened.store_service.written.watching(
            lambda _: made.world.net.cut(f"broker-{master}", f"broker-{slave}", one_way=True)
        ):
            await client.send("T", body, code=320, batch=True)
        assert start < store.confirm < store.max_phy
        await client.send("T", body, code=320, batch=True)
        assert store.find_queue("T", 0).next_offset == 21


@pytest.mark.slow
async def test_a_wiped_voter_does_not_help_a_lagging_one_to_win(autojump_clock, seed):
    async with group("vote", seed=seed) as made:
        master = await made.master()
        holder, lagging = made.others(master)
        made.crash(lagging)
        assert await made.send(master, b"1") == [OK]
        made.crash(master)
        made.crash(holder, "disk")
        for name in (holder, lagging):
            await made.start(name)
        await trio.sleep(4)
        assert made[holder].is_slave
        assert made[lagging].is_slave
        await made.start(master)
        await made.settled()
        assert await made.read(lagging) == [b"1"]


@pytest.mark.slow
async def test_the_preferred_voter_takes_over_when_it_has_the_log(autojump_clock, seed):
    async with group("vote", seed=seed, preferred_leader_id="n1") as made:
        await until(lambda: not made["1"].is_slave, 5)
        made.crash("1")
        assert await made.send(await made.master(), b"1") == [OK]
        await made.start("1")
        await until(lambda: not made["1"].is_slave, 7)
        await made.settled()
        assert await made.read("1") == [b"1"]


@pytest.mark.slow
async def test_a_preferred_voter_that_cannot_serve_leaves_the_role_to_another(autojump_clock, seed):
    async with group("vote", seed=seed, preferred_leader_id="n1") as made:
        await trio.sleep(0.5)
        made.crash("1")
        await made.master()
        await made.start("1", broker_ip2="10.9.9.9")  # no slave reaches its HA port
        await until(lambda: not made["1"].is_slave, 8)
        master = await made.master(but="1", within=12)
        await trio.sleep(3)
        assert await made.send(master, b"1") == [OK]


async def test_a_master_without_room_hands_over_to_a_voter_that_has_some(autojump_clock, seed):
    async with group("vote", seed=seed, clean_resource_interval=500) as made:
        old = await made.master()
        full, roomy = made.others(old)
        for name in (old, full):
            made[name].host.disk.usage = lambda folder: 0.92
        await until(lambda: not made[roomy].is_slave, 7)
        assert await made.send(await made.master(), b"1") == [OK]


@pytest.mark.slow
async def test_a_transfer_succeeds_while_timers_fall_due(autojump_clock, seed):
    """The master's own records would keep its log ahead of the successor's."""
    async with group("vote", seed=seed) as made, made.lab.connect() as mq, mq.producer() as producer:
        old = await made.master()
        assert await made.send(old, b"first") == [OK]
        missing = {b"%d" % n for n in range(150)}
        for body in sorted(missing):
            await producer.send("T", body, delay=1 + int(body) / 50)
        new = made.others(old)[0]
        made.world.net.delay = 0.03
        await trio.sleep(1.2)
        with trio.fail_after(1):
            await mq.admin.elections.transfer(made.lab.address(old), made.lab.address(new))
        await trio.sleep(4)
        async with mq.reader("T") as reader:
            while batch := await reader.getmany(timeout=1):
                missing -= {message.body for message in batch}
        assert not missing


async def test_a_pop_during_a_failing_transfer_can_be_acked(autojump_clock, seed):
    async with group("vote", seed=seed) as made:
        master = await made.master()
        assert await made.send(master, b"1") == [OK]
        await made.settled()
        client = await made.client(master)
        await made.begin_a_failing_transfer(master)
        [popped] = await pop(client)
        assert await ack(client, popped) == OK


async def test_a_message_that_is_popped_during_a_transfer_stays_invisible(autojump_clock, seed):
    async with group("vote", seed=seed) as made:
        old = await made.master()
        assert await made.send(old, b"1") == [OK]
        await made.settled()
        client, new, got = await made.client(old), made.others(old)[0], []
        made.world.net.delay = 0.03
        await made[old].failover.elector.transfer(int(new) + 1)
        with suppress(ConnectionLost):
            got += decode_records((await ask(client, invisibleTime=60_000)).body)
        assert await made.master(but=old) == new
        await made.settled()
        assert len(got) + len(await pop(await made.client(new))) == 1


async def test_a_group_without_room_has_a_master_and_serves_consumers(autojump_clock, seed):
    async with group("vote", seed=seed, clean_resource_interval=500) as made:
        old = await made.master()
        assert await made.send(old, b"1") == [OK]
        for name in made.names:
            made.crash(name)
        for name in made.others(old):
            made.world.host(f"broker-{name}").disk.usage = lambda folder: 0.92
            await made.start(name)
        await trio.sleep(3)
        master = await made.master()
        assert (await made.read(master), await made.send(master, b"2")) == ([b"1"], [ResponseCode.SERVICE_NOT_AVAILABLE])


async def test_a_winner_repairs_its_damaged_queue_of_changes(autojump_clock):
    async with group("vote") as made:
        old = await made.master()
        lagging, dead = made.others(old)
        made.crash(lagging)  # so only the old master can win
        assert await made.send(old, b"1") == [OK]
        made.crash(dead)
        made[old].stop()
        await trio.sleep(2)
        path = f"consumequeue/{log_topic(made[old].config)}/0/{0:020d}"
        made.crash(old)
        made.world.host(f"broker-{old}").disk.remove(path)
        for name in (old, lagging, dead):
            await made.start(name)
            await trio.sleep(1.5)
        assert await made.read(await made.master()) == [b"1"]
        assert made[old].damage.repaired == 1


async def test_a_single_voter_founds_a_group_of_three(autojump_clock, seed):
    async with group("vote", 3, seed, start=False) as made:
        await made.start("0", dleger_peers=made.peers.split(";")[0])
        await until(lambda: not made["0"].is_slave, 5)
        assert await made.send("0", b"1") == [OK]
        made.crash("0")
        made.world.host("broker-0").disk.remove(PATH)
        for name in "120":
            await made.start(name)
        await made.settled()
        assert await made.read("2") == [b"1"]


@pytest.mark.parametrize(
    ("keys", "named"),
    [
        ({"dleger_self_id": "n7"}, "dLegerSelfId=n7 is not in dLegerPeers"),
        ({"dleger_peers": "x-a:1", "dleger_self_id": "x"}, "such as n0"),
        ({"preferred_leader_id": "n9"}, "preferredLeaderId names 'n9'"),
    ],
)
async def test_wrong_keys_are_named(autojump_clock, keys, named):
    voter = {"enable_dleger_commit_log": True, "dleger_peers": "n0-a:1;n1-b:1;n2-c:1", "dleger_self_id": "n0"}
    with pytest.raises(ConfigError, match=named):
        await Broker(World(1).host("a"), BrokerConfig(**(SMALL | voter | keys))).run()


async def test_a_store_of_apaches_dledger_is_refused(autojump_clock):
    host = World(1).host("a")
    host.disk.open("dledger-n0/data/00000000000000000000").close()
    with pytest.raises(StoreMismatch, match="dledger-n0 in the data directory is a log of Apache's DLedger"):
        await Broker(host, BrokerConfig(**SMALL)).run()


async def test_four_voters_elect_a_master_and_warn_of_their_number(autojump_clock, caplog):
    caplog.set_level("INFO", "trmq")
    async with group("vote", 4) as made:
        assert await made.send(await made.master(), b"1") == [OK]
    assert caplog.text.count("dLegerPeers has 4 members") == 4
    assert "with an empty log" in caplog.text
    assert "offset None" not in caplog.text


@pytest.mark.slow
async def test_the_first_record_waits_for_a_held_write_at_the_end_of_a_segment(autojump_clock):
    """A winner whose log has lost its beginning writes the progress of delayed messages before that record."""

    async def hand_over(old: str, new: str) -> int:
        """The number of bytes that the promotion writes."""
        before = made[old].store.max_phy
        await made[old].failover.elector.transfer(int(new) + 1)
        await trio.sleep(2)
        return made[new].store.max_phy - before

    async with group("vote", mapped_file_size_commit_log=1 << 14) as made:
        old = await made.master()
        new = made.others(old)[0]
        assert await made.send(old, bytes(9000), bytes(9000)) == [OK, OK]
        await trio.sleep(2)
        for name in made.names:
            assert await made[name].opened.store_service.cleaner.clean(made[name].now_ms(), at_once=True, due=True)
        written, before = await hand_over(old, new), made[new].store.max_phy
        await made.send(new, b"1")
        end = made[new].store.max_phy
        await made.send(new, bytes((2 << 14) - end - written - (end - before)))
        made[old].host.disk.hold = lambda: 0.05
        await hand_over(new, old)
        assert await made.send(old, b"2") == [OK]
