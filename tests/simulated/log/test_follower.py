"""A store copies another store's log: same bytes and same queues, also after a crash."""

from __future__ import annotations

import errno
import random

import attrs
import pytest
import trio

from simulated.log.copying import QUEUES, more, starts
from simulated.log.store_world import BORN, SMALL, Machine, everything, put, run_until_dead, serving
from trmq.common.record import encode_record
from trmq.errors import CorruptRecord, DiskFull
from trmq.log import StoreConfig, StoreService, index_keys, open_store
from trmq.log.commitlog.parse import parse_record
from trmq.log.follower import Follower
from trmq.message import decode_properties, tags_code
from trmq.replica.transfer import MasterEnd, PeerRefused, SlaveEnd, encode_header, encode_report


async def master(count: int = 24, config: StoreConfig = SMALL) -> StoreService:
    """A filled master store that is only read from now on. A running one would work too."""
    machine = Machine()
    service = await open_store(machine, config)  # type: ignore[arg-type]
    more(service, count)
    return service


class Wire:
    """Both ends of the HA protocol, and the bytes in flight, in pieces of any size."""

    def __init__(self, source: StoreService, follower: Follower, rng: random.Random) -> None:
        self.source, self.follower, self.rng = source, follower, rng
        self.far = MasterEnd(batch_bytes=rng.choice((1, 7, 100, 700, 5000)))
        self.near = SlaveEnd(follower.end, source.config.segment_size)
        log = source.store.log
        assert self.far.receive(encode_report(follower.end or 0), log.max_phy)
        self.far.begin(log.min_phy, log.max_phy, log.segment_size)
        self.sent = b""

    def step(self) -> bool:
        """Move some bytes; False when everything has arrived."""
        log = self.source.store.log
        found = self.far.next_slice(log.max_phy, log.segment_size)
        if found is not None:
            offset, size = found
            view = log.read(offset, size)
            assert view is not None
            self.sent += encode_header(offset, size) + bytes(view)
        if not self.sent:
            return False
        size = self.rng.randrange(1, len(self.sent) + 1)
        piece, self.sent = self.sent[:size], self.sent[size:]
        records = self.near.feed(piece)
        if records is not None:
            end = self.follower.append(*records)
            assert self.far.receive(encode_report(end), log.max_phy)
        if self.rng.random() < 0.7:
            self.follower.dispatch(self.rng.choice((1, 500, 100_000)))
        return True


def same_bytes(one: Machine, other: Machine, end: int) -> None:
    for base in range(0, end, SMALL.segment_size):
        path, size = f"commitlog/{base:020d}", min(SMALL.segment_size, end - base)
        assert one.disk.peek(path)[:size] == other.disk.peek(path)[:size], f"{path} differs"


@pytest.mark.slow
@pytest.mark.parametrize("sync_flush", [False, True])
@pytest.mark.parametrize("seed", range(12))
async def test_a_copy_has_the_same_bytes_queues_and_keys(seed: int, sync_flush: bool, autojump_clock: object) -> None:
    config = attrs.evolve(SMALL, sync_flush=sync_flush)
    source, rng = await master(30), random.Random(f"follower/{seed}")
    slave = Machine()
    async with serving(slave, config) as service:
        follower = Follower(service.store)
        wire = Wire(source, follower, rng)
        while wire.step():
            if rng.random() < 0.1:
                await service.flush()
        await service.flush()
        while follower.dispatch(1000):
            pass
        assert service.store.max_phy == source.store.max_phy
        assert everything(service) == everything(source)
        for number in range(30):
            topic = QUEUES[number * 7 % 4][0]
            assert [bytes(v) for v in service.store.query(topic, f"k{number}", 9, 0, 1 << 60)[0]] == [
                bytes(v) for v in source.store.query(topic, f"k{number}", 9, 0, 1 << 60)[0]
            ]
    same_bytes(source.host, slave, source.store.max_phy)  # type: ignore[arg-type]
    async with serving(slave, config) as service:
        assert service.report.how == "clean"
        assert everything(service) == everything(source)


async def test_no_queue_is_built_of_a_deleted_topic(autojump_clock: object) -> None:
    source = await master(30)
    end = (await starts(source))[20]
    async with serving(Machine()) as service:
        follower = Follower(service.store, lambda topic, phy: topic == "A" and phy < end)
        wire = Wire(source, follower, random.Random(1))
        while wire.step():
            pass
        while follower.dispatch(1000):
            pass
        copied, whole = everything(service), everything(source)
        assert {queue: bodies for queue, bodies in whole.items() if queue[0] != "A"}.items() <= copied.items()
        for queue in (("A", 0), ("A", 1)):
            index = source.store.queue(*queue)
            assert index is not None
            assert copied[queue] == whole[queue][index.find(end) :]


async def test_no_room_for_the_next_segment_leaves_nothing_of_what_reaches_into_it(autojump_clock: object) -> None:
    """The master resends from the log's end, so no part of the refused write may stay in the log."""
    source, slave = await master(30), Machine()
    log = source.store.log
    data = b"".join(bytes(log.read(base, min(1024, log.max_phy - base)) or b"") for base in range(0, log.max_phy, 1024))
    async with serving(slave) as service:
        follower = Follower(service.store)
        slave.disk.fail("create", errno.ENOSPC, path="*1024")
        with pytest.raises(DiskFull):
            follower.append(0, memoryview(data))
        assert service.store.max_phy == 0
        assert follower.append(0, memoryview(data)) == log.max_phy == len(data)
        while follower.dispatch(1000):
            pass
        assert everything(service) == everything(source)
    same_bytes(source.host, slave, log.max_phy)  # type: ignore[arg-type]


@pytest.mark.slow
@pytest.mark.parametrize(("how", "expired"), [("kill", 0), ("power", 0), ("kill", 2), ("power", 2)])
def test_a_crash_in_any_disk_call_of_a_copy_costs_nothing_that_the_master_has(how: str, expired: int) -> None:
    """After a kill at any point, a slave continues at its log's end and gets all records. The master's first segments may have expired."""
    points = 0
    for fuse in range(1, 400):
        slave = Machine()
        lives: list[int] = []

        async def life(slave: Machine = slave, lives: list[int] = lives, fuse: int = fuse) -> None:
            source, rng = await master(20 + 8 * expired), random.Random(f"crash/{fuse}")
            for _ in range(expired):
                source.store.log.drop_first()
            await source.cleaner.follow_min()
            if not lives:
                lives.append(0)
                slave.disk.fuse = fuse
            async with serving(slave, SMALL) as service:
                follower = Follower(service.store)
                wire = Wire(source, follower, rng)
                while wire.step():
                    if rng.random() < 0.2:
                        await service.flush()
                    if rng.random() < 0.1:
                        await trio.sleep(6)  # the indexes are written back
                while follower.dispatch(1000):
                    pass
                assert everything(service) == everything(source)
            lives.append(1)

        if run_until_dead(slave, life):
            break
        points += 1
        slave.disk = slave.disk.crash(how, random.Random(f"{how}/{fuse}"))  # type: ignore[arg-type]
        assert run_until_dead(slave, life), f"fuse {fuse}: the second life did not come to its end"
    assert points > 60


ALIKE = (
    "UNIQ_KEY\x01ABCDEFGHIJKL\x02TAGS\x01x\x02",
    "UNIQ_KEY\x01abcdefghijkl\x02TAGS\x01x\x02",
    "UNIQ_KEY\x01AB\x02KEYS\x01zzzz\x02TAGS\x01x\x02",  # same length, start and end as the others, but other properties
    "UNIQ_KEY\x01\u3042\u3043\u3044\u3045\x02TAGS\x01x\x02",
    "UNIQ_KEY\x01ABCDEFGHIJKM\x02TAGS\x01y\x02",
    "UNIQ_KEY\x01ABCDEFGHIJKM\x02KEYS\x01x\x02",
    "TAGS\x01x\x02UNIQ_KEY\x01ABCDEFGHIJKL",
    "TAGS\x01y\x02UNIQ_KEY\x01ABCDEFGHIJKN",
    "TAGS\x01x\x02UNIQ_KEY\x01ABCDEFGHIJKN",
    "",
    "UNIQ_KEY\x01A\x02UNIQ_KEY\x01B\x02",
    "KEYS\x01k l\x02UNIQ_KEY\x01ABCDEFGHIJKL\x02DELAY\x013\x02",
)


@pytest.mark.slow
async def test_records_that_look_alike_are_not_taken_for_each_other(autojump_clock: object, seed: int) -> None:
    rng = random.Random(seed)
    source = await master(0)
    for number in range(500):
        topic, queue_id = rng.choice(QUEUES)
        text = rng.choice(ALIKE)
        pairs = decode_properties(text)
        source.store.append(
            topic, queue_id, b"%d" % number, text.encode(), 0, 0, 1, BORN, 0, tags_code(pairs.get("TAGS")), index_keys(pairs)
        )
        source.store.commit()
    machine = Machine()
    async with serving(machine) as service:
        follower = Follower(service.store)
        wire = Wire(source, follower, rng)
        while wire.step():
            pass
        while follower.dispatch(1000):
            pass
        assert everything(service) == everything(source)
        for topic, queue_id in source.store.queues():
            ours, theirs = service.store.queue(topic, queue_id), source.store.queue(topic, queue_id)
            assert ours is not None
            assert theirs is not None
            assert bytes(ours.units(0, 1000)) == bytes(theirs.units(0, 1000)), "positions, sizes and tags"
        for topic in sorted({topic for topic, _ in QUEUES}):
            for key in sorted({key for text in ALIKE for key in (*index_keys(decode_properties(text)), *text.split("\x01"))}):
                copied, own = (one.store.query(topic, key, 64, 0, 1 << 60)[0] for one in (service, source))
                assert [bytes(v) for v in copied] == [bytes(v) for v in own], key


async def test_bytes_that_are_no_sound_record_are_not_dispatched(autojump_clock: object) -> None:
    source = await master(6)
    log = source.store.log
    data = bytearray(log.read(0, 700) or b"")
    end = (await starts(source))[2]
    second = (await starts(source))[1]
    body_size = int.from_bytes(data[second + 84 : second + 88], "big")
    data[second + 88 + body_size] ^= 64  # the length of its topic
    machine = Machine()
    async with serving(machine, SMALL, close=False) as service:
        follower = Follower(service.store)
        follower.append(0, memoryview(bytes(data[:end])))
        with pytest.raises(CorruptRecord, match=f"damaged at byte {second}"):
            follower.dispatch(10_000)
        assert service.store.confirm == 0
        assert not everything(service)


@pytest.mark.parametrize("whole", [True, False], ids=["in one piece", "byte by byte"])
async def test_a_body_that_does_not_match_its_checksum_is_refused_before_it_counts(whole: bool, autojump_clock: object) -> None:
    source = await master(6)
    ends = await starts(source)
    data = bytearray(source.store.log.read(0, ends[3]) or b"")
    data[ends[1] + 90] ^= 1
    frame = encode_header(0, len(data)) + bytes(data)
    near = SlaveEnd(None, SMALL.segment_size)
    taken: list[int] = []

    def feed() -> None:
        for piece in (frame,) if whole else (frame[at : at + 1] for at in range(len(frame))):
            found = near.feed(piece)
            taken.append(len(found[1]) if found else 0)

    with pytest.raises(PeerRefused, match=f"record at offset {ends[1]} is damaged.*`trmq store check` on the master's data directory"):
        feed()
    assert sum(taken) == (0 if whole else ends[1]), "what stands before it may be kept, itself and what follows not"


async def test_no_altered_bit_is_reported_as_written_and_then_found_to_be_damage(autojump_clock: object) -> None:
    """After any bit flip in a master's record, the slave either refuses the record before the ack, or can dispatch it. (In seed 339151 of
    the cores, a damaged sector between lengths and topic made both copies useless.)"""
    source = await master(6)
    ends = await starts(source)
    data = bytes(source.store.log.read(0, ends[4]) or b"")
    refused = let_pass = 0
    for bit in range(8 * ends[0], 8 * len(data)):
        altered = bytearray(data)
        altered[bit // 8] ^= 1 << bit % 8
        near = SlaveEnd(None, SMALL.segment_size)
        try:
            found = near.feed(encode_header(0, len(data)) + bytes(altered))
        except PeerRefused:
            refused += 1
            continue
        let_pass += 1
        at = 0
        while found is not None and at < len(found[1]):
            record = parse_record(found[1], at, SMALL.segment_size - at, at)
            assert not isinstance(record, str), f"bit {bit}: {record}"
            at += record.size
    assert min(refused, let_pass) > 500


async def test_an_empty_copy_may_begin_in_the_middle(autojump_clock: object) -> None:
    source = await master(30)
    log = source.store.log
    machine = Machine()
    async with serving(machine, SMALL) as service:
        follower = Follower(service.store)
        for base in range(2048, log.max_phy, 1024):
            follower.append(base, log.read(base, min(1024, log.max_phy - base)) or memoryview(b""))
        while follower.dispatch(100):
            pass
        assert service.store.min_phy == 2048
        for key, bodies in everything(service).items():
            assert everything(source)[key][-len(bodies) :] == bodies
    async with serving(machine, SMALL) as service:
        assert service.report.how == "clean"
        assert service.store.min_phy == 2048


async def test_a_copy_that_begins_far_above_zero_keeps_what_it_flushed(autojump_clock: object) -> None:
    source, machine = await master(0), Machine()
    source.store.log.begin_at(1 << 30)
    source.store.flushed = source.store.confirm = 1 << 30
    source.store.log.write_limit = 1 << 62
    more(source, 30)
    async with serving(machine, close=False) as service:
        wire = Wire(source, Follower(service.store), random.Random(1))
        while wire.step():
            pass
        flushed = await service.flush()
        without_power = Machine(machine.disk.clone().crash("power", random.Random(1)))
    async with serving(without_power) as service:
        assert service.store.min_phy == 1 << 30
        assert service.store.max_phy == flushed == source.store.max_phy


async def test_a_log_whose_first_segment_went_before_a_flush_keeps_the_rest(autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine, close=False) as service:
        more(service, 30)
        service.store.log.drop_first()
        flushed = await service.flush()
        without_power = Machine(machine.disk.clone().crash("power", random.Random(1)))
    async with serving(without_power) as service:
        assert (service.store.min_phy, service.store.max_phy) == (1024, flushed)


async def test_retention_leaves_what_is_copied_but_not_indexed(autojump_clock: object) -> None:
    """A slave copies a log whose first files have expired, much faster than it can index them."""
    source = await master(60)
    log = source.store.log
    slave = Machine()
    async with serving(slave, attrs.evolve(SMALL, reserve_ms=0)) as service:
        follower = Follower(service.store)
        for base in range(0, log.max_phy, 1024):
            follower.append(base, log.read(base, min(1024, log.max_phy - base)) or memoryview(b""))
        follower.dispatch(1500)
        await service.flush()
        assert service.store.confirm < service.store.flushed == log.max_phy
        for at_once in (False, True):
            await service.cleaner.clean(slave.now_ms + 1000, due=True, at_once=at_once)
            assert service.store.min_phy == 1024
        while follower.dispatch(1500):
            pass
        await service.cleaner.clean(slave.now_ms + 1000, due=True)
        assert len(service.store.log.segments) < 3


async def test_queue_offsets_that_the_master_s_log_gives_out_twice_are_the_later_message_s(autojump_clock: object) -> None:
    """Apache's broker wrote that log, and lost its power in between (`reused_offsets`)."""
    machine, at = Machine(), 0
    async with serving(machine) as service:
        follower = Follower(service.store)
        for number, queue_offset in enumerate((0, 1, 2, 3, 4, 3, 4, 5)):
            record = encode_record(
                b"T", 0, queue_offset, at, b"%d" % number, b"", 0, 0, 0, BORN, 1_700_000_000_000 + number, SMALL.store_host, 0, 0
            )
            at = follower.append(at, memoryview(record))
            if number % 3 == 0:
                follower.dispatch(1000)
                await service.flush()
                await service.durability.checkpoint()
        follower.dispatch(1000)
        assert everything(service) == {("T", 0): [b"0", b"1", b"2", b"5", b"6", b"7"]}
    async with serving(machine) as service:
        assert everything(service) == {("T", 0): [b"0", b"1", b"2", b"5", b"6", b"7"]}


async def test_a_copy_whose_checksums_found_no_room_gets_them_at_the_next_attempt(autojump_clock: object) -> None:
    log, machine = (await master()).store.log, Machine()
    first, second = (segment.file.read_at(0, segment.size) for segment in log.segments[:2])
    async with serving(machine) as service:
        follower = Follower(service.store)
        follower.append(0, first)
        await service.flush()
        follower.dispatch(1 << 20)
        machine.disk.fail("write", errno.ENOSPC, path="trmq/checksums/*")
        with pytest.raises(DiskFull):
            follower.append(len(first), second)
        await service.flush()
        assert await service.cleaner.clean(machine.now_ms, at_once=True) == 1
        follower.append(len(first), second)
        follower.dispatch(1 << 20)
        assert service.store.log.checked.sound_end(bytes(second), len(first), strictly=True) == len(first) + len(second)


@pytest.mark.parametrize("common", [0, 1])
async def test_checksums_of_a_lost_segment_say_nothing_against_the_next_one_in_its_place(common: int, autojump_clock: object) -> None:
    """A master loses a new segment but not its checksums. As a slave it gets other records there, and dies before dispatch."""
    source, machine = await master(0), Machine()
    async with serving(machine, close=False) as service:
        for each, body in ((source, b"new"), (service, b"old")):
            for _ in range(common):
                put(each, "A", 0, bytes(800))
            each.store.commit()
            await each.flush()
            put(each, "A", 0, body * 200)
            each.store.commit()
    machine.disk.remove(f"commitlog/{common * 1024:020d}")
    async with serving(machine, close=False) as service:
        follower, log = Follower(service.store), source.store.log
        while (at := service.store.max_phy) < log.max_phy:
            view = log.read(at, min(log.max_phy - at, 1024 - at % 1024))
            assert view is not None
            follower.append(at, view)
        await service.flush()
    async with serving(machine) as service:
        assert everything(service) == everything(source)
