"""Compaction topics on a full or damaged disk, with absent slaves, and beside Apache's broker."""

from __future__ import annotations

from typing import Any

import attrs
import pytest
import trio

from simulated.broker.features.compacting import SEGMENT, SMALL, create, expire, fill, late_slave, read, send, with_snapshot
from simulated.broker.harness import BrokerRig, Client, running
from simulated.broker.pair import pair
from simulated.broker.stopping import does_not_serve
from trmq.broker.base.queue_unit import unit_at
from trmq.broker.features.compaction import service, writer
from trmq.broker.features.compaction.snapshots import OFFSET_AT, SEALS, Snapshots
from trmq.broker.membership.roles.loading import COMPACTION_LOGS
from trmq.broker.service import Broker
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.common.record import decode_records
from trmq.errors import ConfigError, TooManyFiles
from trmq.message import COMPACTED_TOPIC, KEYS
from trmq.sim.world import World
from trmq.wire.codes import RequestCode, ResponseCode

COUNT, SIZE = 100, 1500
EXPIRING: dict[str, Any] = SMALL | {"file_reserved_time": 0, "delete_when": ";".join(f"{hour:02}" for hour in range(24))}


async def set_all(client: Client, body: bytes, count: int = COUNT) -> None:
    for key in range(count):
        assert (await client.send("S", body, {KEYS: str(key)})).code == ResponseCode.SUCCESS


async def values(client: Client) -> dict[str, bytes]:
    found, offset = {}, 0
    while (answer := await client.pull("S", offset)).code != ResponseCode.PULL_NOT_FOUND:
        found |= {one.properties[KEYS]: one.body for one in decode_records(answer.body)}
        offset = int(answer.ext["nextBeginOffset"])
    return found


async def rounds(broker: Broker, count: int) -> None:
    for _ in range(count):
        await broker.opened.store_service.cleaner.clean(broker.now_ms(), at_once=True)
        await trio.sleep(10)


async def leave_free(lab: BrokerRig, size: int) -> None:
    await trio.sleep(10)
    lab.disk.capacity = lab.disk.used + size


@pytest.mark.slow
async def test_a_snapshot_that_fits_is_written_although_all_keys_have_changed(autojump_clock):
    async with running(**SMALL, clean_file_forcibly_enable=False) as lab:
        client = await lab.client()
        await create(client)
        await set_all(client, b"a" * SIZE)
        await expire(client, lab.broker)
        await set_all(client, b"b" * SIZE)
        end = lab.broker.store.max_phy
        await leave_free(lab, COUNT * SIZE * 2)
        await rounds(lab.broker, 12)
        assert lab.broker.store.min_phy > end - SEGMENT
        assert await values(await lab.client()) == {str(key): b"b" * SIZE for key in range(COUNT)}


async def test_a_snapshot_that_does_not_fit_waits_for_space(autojump_clock, caplog):
    async with running(**SMALL) as lab:
        client, store = await lab.client(), lab.broker.store
        await create(client)
        await set_all(client, b"a")
        await set_all(client, b"b" * SIZE)
        end = store.max_phy
        await leave_free(lab, COUNT * SIZE // 2)
        await rounds(lab.broker, 3)
        assert (store.min_phy, store.max_phy) == (0, end)
        assert "free some space" in caplog.text
        lab.disk.capacity = None
        await rounds(lab.broker, 8)
        assert store.min_phy
        assert await values(await lab.client()) == {str(key): b"b" * SIZE for key in range(COUNT)}


@pytest.mark.parametrize("fault", ["damaged chunk", "too large for a chunk"])
async def test_a_snapshot_that_cannot_end_does_not_fill_the_disk(autojump_clock, caplog, fault):
    async with running(**SMALL | {"max_message_size": SEGMENT}) as lab:
        client, store = await lab.client(), lab.broker.store
        await create(client)
        await set_all(client, bytes(SIZE), 5)
        if fault == "damaged chunk":
            await expire(client, lab.broker)
            chunks = store.queue(COMPACTED_TOPIC, 0)
            assert chunks is not None
            at = chunks.end_phy - SIZE // 2
            lab.disk.flip(f"commitlog/{at - at % SEGMENT:020}", at % SEGMENT)
        else:  # an earlier release has accepted it
            lab.broker.opened.appender.put(PutRequest("S", 0, bytes(SEGMENT - 200), {KEYS: "large"}, again=True))
            await lab.broker.opened.commit()
        await fill(client)
        end = store.max_phy
        await rounds(lab.broker, 10)
        assert "cannot be compacted" in caplog.text
        assert store.max_phy == end


async def test_large_messages_do_not_pile_up_before_a_send(autojump_clock):
    body = bytes(writer.BYTES_AHEAD // 5)
    async with pair(slave={"mapped_file_size_commit_log": 1 << 20}) as made:
        client, master = await made.client(), made.lab.brokers["a"]
        await trio.sleep(10)
        await create(client)
        await set_all(client, body, 15)
        made.lab.world.host("broker-a1").pause()
        await master.opened.store_service.flush()
        await master.opened.store_service.cleaner.clean(master.now_ms(), at_once=True)
        await trio.sleep(1)
        ahead = master.store.max_phy - master.store.confirm
        made.lab.world.host("broker-a1").resume()
        assert len(body) < ahead < 2 * writer.BYTES_AHEAD


async def test_a_slave_that_was_away_too_long_gets_all_keys_with_its_new_copy(autojump_clock, caplog):
    slave = EXPIRING | {"slave_read_enable": True}
    async with pair(broker_role="ASYNC_MASTER", slave=slave, **SMALL) as made:
        client, world = await made.client(), made.lab.world
        await create(client)
        await send(client, "aab")
        await fill(client)
        await trio.sleep(10)
        world.host("broker-a1").crash("kill")
        await send(client, "bc")
        await expire(client, made.lab.brokers["a"])
        await made.slave(**slave)
        await trio.sleep(60)
        assert "the records between have expired" in caplog.text
        assert await read(await made.client("a1")) == "1a 3b 4c"


async def test_a_slave_warns_if_its_master_writes_no_snapshot(autojump_clock, caplog, monkeypatch):
    monkeypatch.setattr(service, "COMPLAIN_S", 60.0)
    async with pair(broker_role="ASYNC_MASTER", slave=EXPIRING, **SMALL) as made:
        client, slave = await made.client(), made.lab.brokers["a1"]
        await create(client)
        await send(client, "aab")
        await fill(client)
        await trio.sleep(50)
        assert "until the master has compacted them" not in caplog.text
        await trio.sleep(50)
        assert caplog.text.count("until the master has compacted them") == 1
        assert not slave.store.min_phy
        await expire(client, made.lab.brokers["a"])
        await trio.sleep(30)
        assert slave.store.min_phy


async def test_a_start_warns_of_apaches_copies_once_the_log_lacks_messages(autojump_clock, caplog):
    world = World(7)
    world.host("broker").disk.open(f"{COMPACTION_LOGS}/prices/0/{0:020}", 10).close()
    async with running(world, **SMALL) as lab:
        await fill(await lab.client())
        await trio.sleep(1)
        await rounds(lab.broker, 1)
    assert "does not read" not in caplog.text
    async with running(world, **SMALL):
        assert "the compaction topics prices lack" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("at", [3, OFFSET_AT + 7, 500], ids=["size", "offset", "body"])
async def test_a_damaged_message_does_not_replace_the_slaves_good_copy(autojump_clock, at):
    async with pair(broker_role="ASYNC_MASTER", slave=EXPIRING | {"slave_read_enable": True}, **SMALL) as made:
        client, master = await made.client(), made.lab.brokers["a"]
        await create(client)
        first = master.store.max_phy
        await set_all(client, bytes(SIZE), 2)
        await fill(client)
        await trio.sleep(10)
        made.lab.world.host("broker-a").disk.flip(f"commitlog/{0:020}", first + at)
        await rounds(master, 4)
        assert await values(await made.client("a1")) == {"0": bytes(SIZE), "1": bytes(SIZE)}
        assert await values(client) == {"0": bytes(SIZE), "1": bytes(SIZE)}
        assert (master.damage.repaired, master.damage.findings) == (1, {})


async def test_a_reader_of_a_deleted_topic_gets_the_kept_messages_of_the_new_one(autojump_clock):
    async with running(**SMALL) as lab:
        client = await lab.client()
        await create(client)
        await send(client, "abcdef")
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "S"})
        await create(client)
        await send(client, "xy")
        await expire(client, lab.broker)
        answer = await client.pull("S", 6)
        assert answer.code == ResponseCode.PULL_OFFSET_MOVED
        assert await read(client, int(answer.ext["nextBeginOffset"])) == "0x 1y"


@pytest.mark.slow
async def test_a_slave_reads_the_seals_of_a_master_that_numbers_them_from_zero_again(autojump_clock):
    async with pair(broker_role="ASYNC_MASTER", slave=SMALL | {"slave_read_enable": True}, **SMALL) as made:
        client, master, slave = await made.client(), made.lab.brokers["a"], made.lab.brokers["a1"]
        await create(client)
        await send(client, "a")
        for _ in range(30):
            await expire(client, master, slave)
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "S"})
        await expire(client, master, slave)
        master.store.delete_topic(COMPACTED_TOPIC)  # as on a master whose log began after the last snapshot
        await create(client)
        await send(client, "xxy")
        await expire(client, master, slave)
        assert await read(await made.client("a1")) == "1x 2y"


async def test_a_topic_that_became_an_ordinary_one_meanwhile_gets_no_snapshot(autojump_clock, monkeypatch):
    write, go_on = service.Compaction._write, trio.Event()

    async def late(self: service.Compaction, topic: str, queue_id: int) -> bool:
        await go_on.wait()  # for the queues before it
        return await write(self, topic, queue_id)

    monkeypatch.setattr(service.Compaction, "_write", late)
    async with running(**SMALL) as lab:
        client = await lab.client()
        await create(client)
        await send(client, "a")
        await fill(client)
        await rounds(lab.broker, 2)
        await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "S"})
        await create(client, "")
        await send(client, "x")
        go_on.set()
        await expire(client, lab.broker)
        assert not lab.broker.opened.compaction.snapshots.topics()


async def test_a_bad_sector_in_the_queue_of_the_seals_fails_no_pull(autojump_clock):
    async with running(**SMALL) as lab:
        client = await with_snapshot(lab)
        await send(client, "c")
        await lab.broker.opened.store_service.flush()
        await trio.sleep(60)
        lab.disk.spoil(f"consumequeue/{COMPACTED_TOPIC}/{SEALS}/{0:020}", 0)
        assert await read(client) == "1a 2b 3c"


async def test_a_damaged_seal_fails_only_the_pulls_that_need_a_snapshot(autojump_clock):
    world = World(7)
    async with running(world, **SMALL) as lab:
        client = await with_snapshot(lab)
        seals = lab.broker.store.queue(COMPACTED_TOPIC, SEALS)
        assert seals is not None
        at = seals.end_phy - 50
        await fill(client)
        await send(client, "c")
    lab.disk.flip(f"commitlog/{at - at % SEGMENT:020}", at % SEGMENT)
    async with running(world, **SMALL) as lab:
        client = await lab.client()
        assert await read(client, 3) == "3c"
        assert (await client.pull("S", 0)).code == ResponseCode.SYSTEM_ERROR


async def test_a_pull_skips_no_snapshot_whose_seal_was_unreadable_at_the_start(autojump_clock):
    world = World(7)
    async with running(world, **SMALL) as lab:
        client = await lab.client()
        await create(client)
        for topic in "ABC":
            await create(client, topic=topic)
            await client.send(topic, b"x", {KEYS: "x"})
        await send(client, "aab")
        await expire(client, lab.broker)
        seals = lab.broker.store.queue(COMPACTED_TOPIC, SEALS)
        assert seals is not None
        at = unit_at(seals, 0).phy + 100
        await fill(client)
    lab.disk.spoil(f"commitlog/{at - at % SEGMENT:020}", at % SEGMENT)
    await does_not_serve(world, "cannot read", **SMALL)
    async with running(world, **SMALL) as lab:
        client = await lab.client()
        assert await read(client) == "1a 2b"


async def test_a_new_master_that_has_no_descriptor_for_a_seal_at_first_uses_no_offset_again(autojump_clock, monkeypatch):
    record = Snapshots.record

    def failing(self: Snapshots, phy: int, size: int) -> memoryview | None:
        if trio.current_time() < heals:
            raise TooManyFiles("cannot open it")
        return record(self, phy, size)

    async with pair(slaves=0, broker_role="ASYNC_MASTER", **SMALL) as made:
        await late_slave(made)
        for name in "broker-a", "broker-a1":
            made.lab.world.host(name).crash("kill")
        await trio.sleep(1)
        heals = trio.current_time() + 5
        monkeypatch.setattr(Snapshots, "record", failing)
        master = await made.slave(broker_role="ASYNC_MASTER", broker_id=0, **SMALL)
        client = await made.client("a1", "other client")
        await send(client, "c")
        await trio.sleep(10)
        await expire(client, master)
        assert await read(client) == "1a 2b 3c"


async def test_a_master_does_not_leave_its_seals_to_one_request(autojump_clock, monkeypatch):
    async with running(**SMALL) as lab:
        client, store = await lab.client(), lab.broker.store
        for topic in "JKLMNOPQRS":
            await create(client, topic=topic)
            await client.send(topic, b"x", {KEYS: "x"})
        await fill(client)
        while (seals := store.queue(COMPACTED_TOPIC, SEALS)) is None:
            await rounds(lab.broker, 1)
        assert seals.max_offset == 10
        record, reads = Snapshots.record, []

        def counted(self: Snapshots, phy: int, size: int) -> memoryview | None:
            reads.append(phy)
            return record(self, phy, size)

        monkeypatch.setattr(Snapshots, "record", counted)
        assert lab.broker.opened.compaction.offset_by_time("S", 0, 0) == 0
        assert len({unit_at(seals, at).phy for at in range(10)}.intersection(reads)) <= 1


async def test_a_former_master_that_has_truncated_its_snapshot_is_promoted_only_with_a_new_one(autojump_clock, monkeypatch):
    async with pair(slave=SMALL, broker_role="ASYNC_MASTER", **SMALL) as made:
        client, old, new = await made.client(), made.lab.brokers["a"], made.lab.brokers["a1"]
        await create(client)
        await send(client, "aab")
        for _ in range(2):
            await fill(client)
        await trio.sleep(1)
        made.lab.world.net.cut(old.host.name, new.host.name)
        old.store.config = attrs.evolve(old.store.config, delete_batch_max=1)
        while not old.store.min_phy:
            await old.opened.store_service.cleaner.clean(old.now_ms(), at_once=True)
            await trio.sleep(1)
        await old.change_role("SLAVE", 2)
        with monkeypatch.context() as patch:
            patch.setattr(new.opened.compaction, "renew_below", lambda phy: None)
            await new.change_role("ASYNC_MASTER")
        made.lab.world.net.heal()
        await trio.sleep(30)
        await new.change_role("SLAVE", 1)
        with pytest.raises(ConfigError, match="lacks the older keys of the compaction topic S"):
            await old.change_role("ASYNC_MASTER")
        await new.change_role("ASYNC_MASTER")
        await trio.sleep(30)
        await new.change_role("SLAVE", 1)
        await old.change_role("ASYNC_MASTER")
        assert await read(await made.client("a", "other client")) == "1a 2b"


async def test_a_message_that_fits_no_snapshot_is_refused_and_the_largest_accepted_one_is_kept(autojump_clock):
    async with running(**SMALL | {"max_message_size": SEGMENT}) as lab:
        client, size = await lab.client(), SEGMENT - 300
        await create(client)
        assert "mappedFileSizeCommitLog" in str((await client.send("S", bytes(size), {KEYS: "large"})).remark)
        while (await client.send("S", bytes(size), {KEYS: "large"})).code == ResponseCode.MESSAGE_ILLEGAL:
            size -= 16
        await expire(client, lab.broker)
        assert await values(await lab.client()) == {"large": bytes(size)}


@pytest.mark.slow
@pytest.mark.parametrize("usage", [0.88, 0.95])
async def test_a_snapshot_is_not_copied_if_that_frees_nothing(autojump_clock, monkeypatch, usage):
    async with running(**SMALL) as lab:
        client, store = await lab.client(), lab.broker.store
        await create(client)
        await set_all(client, bytes(SIZE), 6)
        monkeypatch.setattr(type(lab.disk), "usage", lambda disk, folder: usage)  # another program's files
        await trio.sleep(100)
        end = store.max_phy
        await trio.sleep(100)
        assert store.max_phy - end < SIZE
        assert await values(await lab.client()) == dict.fromkeys("012345", bytes(SIZE))


@pytest.mark.slow
@pytest.mark.parametrize("keys", [3, 6])
async def test_a_full_disk_has_a_snapshot_copied_for_other_messages_in_the_last_file(autojump_clock, monkeypatch, keys):
    """One copy frees nothing then, but the next one can."""
    async with running(**SMALL) as lab:
        client, store = await lab.client(), lab.broker.store
        await create(client)
        await set_all(client, bytes(SIZE), keys)
        monkeypatch.setattr(type(lab.disk), "usage", lambda disk, folder: 0.88)
        await trio.sleep(100)
        await client.send("T", bytes(SEGMENT // 4))
        end = store.max_phy
        await trio.sleep(100)
        (seal,) = lab.broker.opened.compaction.snapshots.seals()
        assert seal.phy >= end


@pytest.mark.slow
async def test_shorter_values_free_their_space_although_the_log_cannot_grow(autojump_clock, monkeypatch):
    async with running(**SMALL) as lab:
        client, store = await lab.client(), lab.broker.store
        await create(client)
        await set_all(client, bytes(SIZE), 20)
        monkeypatch.setattr(type(lab.disk), "usage", lambda disk, folder: 0.88)
        await trio.sleep(300)
        client = await lab.client()
        for key in range(3):
            assert (await client.send("S", b"short", {KEYS: str(key)})).code == ResponseCode.SUCCESS
        before = store.max_phy - store.min_phy
        monkeypatch.setattr(type(lab.disk), "usage", lambda disk, folder: 0.95)
        await trio.sleep(300)
        assert store.max_phy - store.min_phy < before - SIZE


@pytest.mark.slow
@pytest.mark.parametrize("is_made_again", [False, True])
async def test_a_full_disk_has_a_snapshot_copied_when_other_messages_lie_behind_it(autojump_clock, monkeypatch, is_made_again):
    """A topic that is made again must not be taken to be as large as the deleted one."""
    async with running(**SMALL) as lab:
        client, store = await lab.client(), lab.broker.store
        await create(client)
        await set_all(client, bytes(SIZE), 20 if is_made_again else 1)
        monkeypatch.setattr(type(lab.disk), "usage", lambda disk, folder: 0.88)
        await trio.sleep(300)
        client = await lab.client()  # the first was idle for too long
        if is_made_again:
            assert (await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "S"})).code == ResponseCode.SUCCESS
            await create(client)
            await set_all(client, bytes(SIZE), 1)
        end = store.max_phy
        while store.max_phy < end + 3 * SEGMENT:
            await client.send("T", bytes(SIZE))
        await trio.sleep(300)
        assert store.min_phy > end
        assert await values(await lab.client()) == {"0": bytes(SIZE)}
