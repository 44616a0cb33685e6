"""Recovery from damage: a torn tail is truncated, and data that was proven durable is never dropped silently."""

from __future__ import annotations

import random
from contextlib import suppress

import attrs
import pytest
import trio

from simulated.log.store_world import BORN, SMALL, WIDE, Machine, everything, put, serving
from trmq.common.record import encode_record
from trmq.errors import CorruptRecord, MessageIllegal, StoreMismatch
from trmq.log import StoreConfig, open_store
from trmq.log.base.index_files import UNIT
from trmq.log.batch import Batch
from trmq.log.check.check import check_store
from trmq.log.commitlog.segment import blank
from trmq.log.durability.checkpoint import ApacheMarks
from trmq.sim.disk import Dead, SimDisk

LOG = "commitlog/00000000000000000000"


async def filled(config: StoreConfig = WIDE, *, count: int = 3, close: bool = False, flush: bool = False) -> tuple[Machine, list[int]]:
    """A machine whose store holds `count` messages "m0".. in queue A/0, and where they begin. Not flushed unless asked or closed."""
    machine = Machine()
    async with serving(machine, config, close=close) as service:
        starts = []
        for number in range(count):
            starts.append(put(service, "A", 0, b"m%d" % number * 10, KEYS=f"k{number}", TAGS="t").phy_offset)
            service.store.commit()
        starts.append(service.store.max_phy)
        if flush:
            await service.flush()
    return machine, starts


def bodies(count: int) -> list[bytes]:
    return [b"m%d" % number * 10 for number in range(count)]


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["flip", "zero"])
async def test_damage_at_any_byte_of_the_unproven_tail_keeps_the_rest(damage: str, autojump_clock: object) -> None:
    machine, starts = await filled()
    for at in range(starts[2], starts[3]):
        other = Machine(machine.disk.clone())
        if damage == "flip":
            other.disk.flip(LOG, at, at % 8)
        else:
            other.disk.rot(LOG, at, bytes(starts[3] - at))
        async with serving(other, WIDE, close=False) as service:
            assert everything(service) == {("A", 0): bodies(2)}, f"byte {at - starts[2]} of the record"
            assert put(service, "A", 0, b"next").queue_offset == 2
            service.store.commit()
        async with serving(other, WIDE) as service:
            assert everything(service) == {("A", 0): [*bodies(2), b"next"]}


async def test_damage_below_the_proven_mark_is_refused_with_file_and_remedy(autojump_clock: object) -> None:
    machine, starts = await filled(flush=True)
    machine.disk.flip(LOG, starts[1] + 100)
    before = machine.disk.peek(LOG)
    with pytest.raises(CorruptRecord, match=rf"{LOG}: damaged at byte {starts[1]} .*trmq store check"):
        await open_store(machine, WIDE)  # type: ignore[arg-type]
    assert machine.disk.peek(LOG) == before
    machine.disk.lock("lock")  # the lock was released


async def test_what_was_cut_never_comes_back(autojump_clock: object) -> None:
    """ref:store#S6: four records, the second is torn; one new record of the same size must not make the old third and fourth
    reappear."""
    machine, starts = await filled(count=4)
    machine.disk.rot(LOG, starts[2] - 20, bytes(20))
    async with serving(machine, WIDE, close=False) as service:
        assert service.report.cut is not None
        put(service, "A", 0, b"n0" * 10, KEYS="k9", TAGS="t")
        assert service.store.commit() == starts[2]
    async with serving(machine, WIDE) as service:
        assert everything(service) == {("A", 0): [*bodies(1), b"n0" * 10]}


async def test_without_our_checkpoint_apaches_rules_hold(autojump_clock: object) -> None:
    machine, starts = await filled(count=20, close=True)
    for path in machine.disk.paths():
        if path.startswith("trmq/"):
            machine.disk.remove(path)
    dirty = Machine(machine.disk.clone())
    dirty.disk.open("abort").write_at(0, b"4711")  # as Java writes it
    for one, how in ((machine, "apache-clean"), (dirty, "apache-dirty")):
        async with serving(one, WIDE) as service:
            assert service.report.how == how
            assert service.store.max_phy == starts[-1]
            assert everything(service) == {("A", 0): bodies(20)}
            assert len(service.store.query("A", "k7", 9, 0, 1 << 60)[0]) == 1


async def test_apache_in_between_makes_our_marks_void(autojump_clock: object) -> None:
    machine, _ = await filled(count=3, close=True)
    machine.disk.rot("checkpoint", 0, (1_795_213_999_999).to_bytes(8, "big"))  # Apache flushed something later
    async with serving(machine, WIDE) as service:
        assert service.report.how == "apache-clean"
        assert everything(service) == {("A", 0): bodies(3)}


@pytest.mark.slow
async def test_our_marks_stay_void_when_the_power_goes_while_the_store_is_taken_over(autojump_clock: object) -> None:
    """A power cut may restore our version of Apache's checkpoint file, while the queues under rebuild keep their truncated units."""
    machine, _ = await filled(SMALL, count=18)
    async with serving(machine, SMALL, close=False) as service:
        await service.durability.checkpoint()
    file = machine.disk.open("checkpoint")
    file.write_at(0, b"\1" * 40)  # written by Apache, and not synced
    for fuse in range(1, 60):
        for kept in ("none", "all", "random"):
            dying = Machine(machine.disk.clone())
            dying.disk.fuse = fuse
            with suppress(Dead):
                await open_store(dying, SMALL)  # type: ignore[arg-type]  # a partial Host
            other = Machine(dying.disk.crash("power", random.Random(f"{fuse}/{kept}"), kept=kept))  # type: ignore[arg-type]  # one of these
            async with serving(other, SMALL, close=False) as service:
                assert everything(service) == {("A", 0): bodies(18)}, f"the power went in call {fuse} of the recovery, {kept} kept"


async def test_damage_that_apache_would_cut_away_is_refused_when_durable_records_follow(autojump_clock: object) -> None:
    machine, starts = await filled(count=20, close=True)
    machine.disk.remove("trmq/checkpoint")
    machine.disk.flip(LOG, starts[5] + 95)
    with pytest.raises(CorruptRecord, match=f"a durable record follows at log offset {starts[6]}"):
        await open_store(machine, WIDE)  # type: ignore[arg-type]


@pytest.mark.parametrize("clean", [True, False])
async def test_lost_indexes_are_built_again(clean: bool, autojump_clock: object) -> None:
    """P-CQ-6: the rebuilt files have the same bytes as before."""
    machine, _ = await filled(SMALL, count=25, close=True)
    if not clean:
        async with serving(machine, SMALL, close=False):
            pass
    units = {path: machine.disk.peek(path) for path in machine.disk.paths() if path.startswith("consumequeue/")}
    for path in machine.disk.paths():
        if path.startswith(("consumequeue/", "index/")):
            machine.disk.remove(path)
    machine.disk.remove("consumequeue/A/0")
    machine.disk.remove("consumequeue/A")
    async with serving(machine, SMALL) as service:
        assert everything(service) == {("A", 0): bodies(25)}
        assert len(service.store.query("A", "k3", 9, 0, 1 << 60)[0]) == 1
    assert {path: machine.disk.peek(path) for path in machine.disk.paths() if path.startswith("consumequeue/")} == units


async def test_one_lost_queue_is_noticed_when_it_is_written_to(autojump_clock: object) -> None:
    machine, _ = await filled(count=3, close=True)
    async with serving(machine, WIDE, close=False) as service:
        put(service, "A", 0, b"m3" * 10)
        service.store.commit()
        await service.flush()
    machine.disk.remove("consumequeue/A/0/00000000000000000000")
    machine.disk.open("consumequeue/B/0/00000000000000000000", 2000)
    async with serving(machine, WIDE) as service:
        assert service.report.rebuilt_queues == (("A", 0),)
        assert everything(service) == {("A", 0): bodies(4)}


async def test_an_empty_log_beside_queues_is_refused(autojump_clock: object) -> None:
    machine, _ = await filled(close=True)
    machine.disk.remove(LOG)
    with pytest.raises(StoreMismatch, match="contains no segment"):
        await open_store(machine, WIDE)  # type: ignore[arg-type]


async def test_another_segment_size_is_refused_with_the_key_to_set(autojump_clock: object) -> None:
    machine, _ = await filled(close=True)
    with pytest.raises(StoreMismatch, match="set mappedFileSizeCommitLog=8192"):
        await open_store(machine, attrs.evolve(WIDE, segment_size=4096))  # type: ignore[arg-type]
    machine.disk.remove("trmq/checkpoint")
    with pytest.raises(StoreMismatch, match=f"{LOG} has 8192 bytes .* set mappedFileSizeCommitLog=8192"):
        await open_store(machine, attrs.evolve(WIDE, segment_size=4096))  # type: ignore[arg-type]


async def test_another_size_of_queue_files_is_refused_after_a_kill(autojump_clock: object) -> None:
    """The new size fits the first queue, which has one file, but not the second. If accepted, no size would fit both."""
    machine = Machine()
    async with serving(machine, SMALL, close=False) as service:
        for number in range(26):
            put(service, "AB"[number > 0], 0, b"x")
        service.store.commit()
        await service.flush()
        await service.durability.checkpoint()
    with pytest.raises(StoreMismatch, match="set mappedFileSizeConsumeQueue=200"):
        await open_store(machine, attrs.evolve(SMALL, queue_units=20))  # type: ignore[arg-type]
    async with serving(machine, SMALL) as service:
        assert {topic: len(found) for (topic, _), found in everything(service).items()} == {"A": 1, "B": 25}


async def test_an_empty_store_takes_another_segment_size(autojump_clock: object) -> None:
    """A new slave whose segment size differs from its master's is advised to change it."""
    machine = Machine()
    for config in (SMALL, WIDE):
        async with serving(machine, config):
            pass
    async with serving(machine, WIDE) as service:
        put(service, "A", 0, b"x" * 3000)
        service.store.commit()
        assert everything(service) == {("A", 0): [b"x" * 3000]}


@pytest.mark.parametrize("is_apaches_checkpoint_torn", [False, True])
async def test_a_power_cut_may_leave_an_unflushed_file_empty(autojump_clock: object, is_apaches_checkpoint_torn: bool) -> None:
    machine, starts = await filled(SMALL, count=9)
    assert starts[-1] > SMALL.segment_size
    machine.disk.shrink(LOG, 0)
    if is_apaches_checkpoint_torn:
        machine.disk.flip("checkpoint", 7)
    with pytest.raises(StoreMismatch):  # no file is taken for short because of a wrong setting
        await open_store(machine, attrs.evolve(SMALL, segment_size=4096))  # type: ignore[arg-type]
    async with serving(machine, SMALL) as service:
        put(service, "A", 0, b"new")
        service.store.commit()
        assert everything(service) == {("A", 0): [b"new"]}


async def test_an_empty_last_file_is_removed(autojump_clock: object) -> None:
    machine, _ = await filled(close=True)
    machine.disk.open("commitlog/00000000000000008192")
    async with serving(machine, WIDE) as service:
        assert everything(service) == {("A", 0): bodies(3)}
        assert machine.disk.names("commitlog") == ["00000000000000000000"]


async def test_a_segment_that_was_made_and_never_used_is_durable_before_what_it_holds(autojump_clock: object) -> None:
    """Its first record was refused by a full disk, and then the broker was stopped: nothing had made the file's name durable."""
    machine, _ = await filled(SMALL, count=3, close=True)
    machine.disk.open("commitlog/00000000000000001024", 1024).close()
    async with serving(machine, SMALL, close=False) as service:
        for number in range(3, 12):
            put(service, "A", 0, b"m%d" % number * 10)
            service.store.commit()
        assert 1024 < service.store.max_phy < 2048
        await service.flush()
    machine.disk = machine.disk.crash("power")
    async with serving(machine, SMALL) as service:
        assert everything(service) == {("A", 0): bodies(12)}


async def test_a_missing_segment_in_the_middle_is_refused(autojump_clock: object) -> None:
    machine, _ = await filled(SMALL, count=30, close=True)
    machine.disk.remove("commitlog/00000000000000001024")
    with pytest.raises(CorruptRecord, match="must be 00000000000000001024"):
        await open_store(machine, SMALL)  # type: ignore[arg-type]


async def test_a_short_way_back_after_kill(autojump_clock: object) -> None:
    """Only the log after the last write-back of the indexes is parsed again."""
    machine = Machine()
    async with serving(machine, WIDE, close=False) as service:
        for number in range(100):
            put(service, "A", 0, b"%d" % number)
            service.store.commit()
        await trio.sleep(20)  # flushed, then written back
        for number in range(7):
            put(service, "A", 0, b"late%d" % number)
        service.store.commit()
    async with serving(machine, WIDE) as service:
        assert service.report.how == "trmq"
        assert service.report.records == 7
        assert len(everything(service)["A", 0]) == 107


@pytest.mark.slow
async def test_the_way_back_stays_short_while_slaves_always_lag(autojump_clock: object) -> None:
    """Under constant traffic, dispatch always lags a little and never reaches the durable end of the log."""
    machine, ends = Machine(), [0] * 10
    machine.disk.latency = 0.001
    async with serving(machine, attrs.evolve(WIDE, sync_flush=True), close=False) as service:
        for _ in range(1000):
            put(service, "A", 0, b"x")
            ends.append(service.store.commit())
            service.store.confirm_limit = ends[-10]
            service.store.set_confirm(service.store.flushed)
            await trio.sleep(0.02)
        assert service.store.behind
    async with serving(machine, WIDE) as service:
        assert service.report.records < 600
        assert len(everything(service)["A", 0]) == 1000


@pytest.mark.parametrize(
    ("offsets", "queue", "replaced"),
    [
        ([[0, 1, 2, 3, 4], [3, 4, 5]], [0, 1, 2, 5, 6, 7], 0),  # the files already have the later ones
        ([[0, 1, 2, 3, 4, 3, 4, 5]], [0, 1, 2, 5, 6, 7], 2),
        ([[0, 1, 2, 3], [4, 5, 4, 5]], [0, 1, 4, 5, 6, 7], 2),  # units after the hole moved up: unit 2 is of queue offset 4
    ],
)
async def test_queue_offsets_that_apache_gave_out_twice_stop_no_start(
    offsets: list[list[int]], queue: list[int], replaced: int, autojump_clock: object
) -> None:
    """ref:store#S19: a power cut lost the end of the queue file, and Apache's broker reused those offsets. The later messages win."""
    machine = Machine()
    fill_as_apache(machine.disk, offsets, queue)
    kept = [b"m%d" % number for number in ([0, 1, 2, 3, 6, 7] if offsets == [[0, 1, 2, 3], [4, 5, 4, 5]] else [0, 1, 2, 5, 6, 7])]
    async with serving(machine, WIDE) as service:
        assert everything(service) == {("T", 0): kept}
        assert service.report.replaced == replaced
    report = check_store(machine.disk)
    assert report.ok, report.findings
    assert "queue-offset-reused" in {finding.kind for finding in report.findings}
    for path in (f"consumequeue/T/0/{0:020d}", "consumequeue/T/0", "consumequeue/T"):
        machine.disk.remove(path)
    async with serving(machine, WIDE) as service:  # built again from the first record
        assert everything(service) == {("T", 0): kept}


def fill_as_apache(disk: SimDisk, offsets: list[list[int]], queue: list[int]) -> None:
    """A store that Apache's broker closed: a segment for each list of queue offsets, and a queue file with the units of these messages."""
    number, places = 0, []
    for base, segment in zip(range(0, 1 << 20, WIDE.segment_size), offsets, strict=False):
        file, at = disk.open(f"commitlog/{base:020d}", WIDE.segment_size), 0
        for queue_offset in segment:
            record = encode_record(
                b"T", 0, queue_offset, base + at, b"m%d" % number, b"", 0, 0, 0, BORN, 1_700_000_000_000 + number, WIDE.store_host, 0, 0
            )
            file.write_at(at, record)
            places.append((base + at, len(record)))
            number, at = number + 1, at + len(record)
        if segment is not offsets[-1]:
            file.write_at(at, blank(WIDE.segment_size - at))
    units = disk.open(f"consumequeue/T/0/{0:020d}", WIDE.queue_units * 20)
    units.write_at(0, b"".join(UNIT.pack(*places[message], 0) for message in queue))
    disk.open("checkpoint", 4096).write_at(0, ApacheMarks(*[1_700_000_000_000 + number] * 3).encode())


async def test_apaches_checkpoint_is_not_ahead_of_the_queues_while_slaves_hold_them_back(autojump_clock: object) -> None:
    """ref:store#S19: Apache's broker does not rebuild queue units that it considers durable. Topic A has nothing in the last
    segments."""
    machine, config = Machine(), attrs.evolve(SMALL, queue_units=100)
    sent: dict[tuple[str, int], list[bytes]] = {("A", 0): [], ("B", 0): []}
    async with serving(machine, config, close=False) as service:
        for number in range(28):
            topic = "A" if number < 8 else "B"
            sent[topic, 0].append(b"%d" % number * 20)
            put(service, topic, 0, sent[topic, 0][-1])
            service.store.commit()
            machine.now_ms += 5000
            if number == 4:
                service.store.confirm_limit = service.store.max_phy
            if number in (4, 27):
                await service.flush()
                await service.durability.checkpoint()
    for path in [path for path in machine.disk.paths() if path.startswith("trmq/")]:
        machine.disk.remove(path)
    async with serving(machine, config) as service:
        assert service.report.how == "apache-dirty"
        assert everything(service) == sent


async def test_who_removes_abort_after_a_kill_misses_nothing(autojump_clock: object) -> None:
    """Operators do this with Apache's broker. The process died while it wrote its queues, so some are longer than others."""
    machine, config = Machine(), attrs.evolve(SMALL, queue_units=100)
    async with serving(machine, config, close=False) as service:
        for number in range(20):
            put(service, "A" if number < 3 else "B", 0, b"%d" % number * 20)
            service.store.commit()
        await service.flush()
        service.store.indexes.get_or_create("B", 0).write_back()
    machine.disk.remove("abort")
    async with serving(machine, config) as service:
        assert {topic: len(found) for (topic, _), found in everything(service).items()} == {"A": 3, "B": 17}


@pytest.mark.parametrize("clean", [True, False])
async def test_a_log_that_was_copied_from_another_broker_is_never_removed(clean: bool, autojump_clock: object) -> None:
    """The disk of the commit log was lost, and the slave has only the later records."""
    machine, _ = await filled(SMALL, count=5, close=clean, flush=True)
    slave, _ = await filled(SMALL, count=60, close=True)
    for name in machine.disk.names("commitlog"):
        machine.disk.remove(f"commitlog/{name}")
    copied = slave.disk.names("commitlog")[5:]
    for name in copied:
        machine.disk.open(f"commitlog/{name}").write_at(0, slave.disk.peek(f"commitlog/{name}"))
    with pytest.raises(CorruptRecord, match="forget STORE trmq/checkpoint consumequeue"):
        await open_store(machine, SMALL)  # type: ignore[arg-type]
    assert machine.disk.names("commitlog") == copied
    for path in [path for path in machine.disk.paths() if path.startswith("consumequeue/")]:
        machine.disk.remove(path)
    for path in ("consumequeue/A/0", "consumequeue/A", "trmq/checkpoint"):
        machine.disk.remove(path)
    async with serving(machine, SMALL) as service:
        found = everything(service)["A", 0]
        assert found == bodies(60)[-len(found) :]


async def test_files_behind_a_gap_that_no_power_cut_leaves_are_never_removed(autojump_clock: object) -> None:
    """For example, an interrupted copy of the log leaves such a gap."""
    machine, _ = await filled(SMALL, count=5, close=True)
    far = f"commitlog/{1 << 30:020d}"
    machine.disk.open(far, SMALL.segment_size).write_at(0, b"something")
    with pytest.raises(CorruptRecord, match=r"the file after .*`trmq store resync"):
        await open_store(machine, SMALL)  # type: ignore[arg-type]
    assert machine.disk.exists(far)


async def test_checksums_of_a_lost_segment_do_not_come_back_against_the_next_one(autojump_clock: object) -> None:
    """A power cut removes a segment but not its checksums. New records at those offsets must survive a kill and another power cut."""
    machine = Machine()
    async with serving(machine, SMALL, close=False) as service:
        put(service, "A", 0, b"lost")
        service.store.commit()
        checksums = machine.disk.open("trmq/checksums/00000000000000000000")
        await machine.disk.sync_all([checksums], ["trmq/checksums"])
    machine.disk = machine.disk.crash("power", kept="none")
    async with serving(machine, SMALL, close=False) as service:
        assert service.report.how == "new"
        for body in bodies(19):
            put(service, "A", 0, body)
            service.store.commit()
        assert len(service.store.log.segments) > 1
        assert service.store.flushed == 0
    async with serving(machine, SMALL, close=False):
        machine.disk = machine.disk.crash("power", kept="none")
    async with serving(machine, SMALL) as service:
        assert everything(service) == {("A", 0): bodies(19)}


@pytest.mark.parametrize("zeros", [2, 255, 510])
async def test_a_message_with_zero_bytes_in_its_keys_takes_nothing_with_it(zeros: int, autojump_clock: object) -> None:
    """A power cut loses the checksums but not the synced log. The message must not count as damage, and later records stay."""
    machine = Machine()
    async with serving(machine, WIDE, close=False) as service:
        for number, body in enumerate(bodies(9)):
            put(service, "A", 0, body, KEYS=f"id-{number}" + "\0" * zeros)
            service.store.commit()
        await service.flush()
    machine.disk = machine.disk.crash("power", kept="none")
    assert not machine.disk.exists("trmq/checksums/00000000000000000000")
    async with serving(machine, WIDE) as service:
        assert everything(service) == {("A", 0): bodies(9)}


@pytest.mark.slow
async def test_an_interrupted_start_after_apaches_broker_loses_no_key(autojump_clock: object) -> None:
    """After a crash the start removes and rebuilds Apache's newest index file. The test interrupts that rebuild."""
    machine, _ = await filled(SMALL, count=60, close=True)
    for path in machine.disk.paths():
        if path.startswith("trmq/"):
            machine.disk.remove(path)
    machine.disk.open("abort").write_at(0, b"4711")
    later = machine.now_ms + 10_000
    machine.disk.open("checkpoint").write_at(0, ApacheMarks(log_ms=later, queues_ms=later, index_ms=machine.now_ms - 1).encode())
    for fuse in range(1, 20):
        other = Machine(machine.disk.clone())
        other.disk.fuse = fuse
        with suppress(Dead):
            await open_store(other, SMALL)  # type: ignore[arg-type]
        other.disk = other.disk.crash("kill")
        async with serving(other, SMALL) as service:
            lost = [number for number in range(60) if not service.store.query("A", f"k{number}", 9, 0, 1 << 60)[0]]
            assert not lost, f"interrupted in call {fuse}"


async def test_apaches_log_may_have_more_segments_than_the_process_may_open_files(autojump_clock: object) -> None:
    """A rebuild of the key index scans all of them."""
    machine = Machine()
    async with serving(machine) as service:
        for _ in range(100):
            put(service, "A", 0, b"x" * 600)
            service.store.commit()
    machine.disk = machine.disk.crash("kill")
    for path in machine.disk.paths():
        if path.startswith("trmq/"):
            machine.disk.remove(path)
    machine.disk.handles = 60
    async with serving(machine) as service:
        assert service.report.scanned_from == 0
        assert len(everything(service)["A", 0]) == 100


@pytest.mark.parametrize("sector", [1, 2, 3])
async def test_a_record_without_a_checksum_that_lost_a_sector_of_its_text_ends_the_log(sector: int, autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine, WIDE, close=False) as service:
        put(service, "A", 0, b"x", TEXT="y" * 1500)
        service.store.commit()
        await service.flush()
    machine.disk = machine.disk.crash("power", kept="none")
    machine.disk.rot(f"commitlog/{0:020d}", sector * 512, bytes(512))
    async with serving(machine, WIDE) as service:
        assert everything(service) == {}


async def test_properties_that_look_like_a_lost_sector_are_refused(autojump_clock: object) -> None:
    async with serving(Machine(), WIDE) as service:
        with pytest.raises(MessageIllegal, match="zero bytes"):
            put(service, "A", 0, b"x", TEXT="\0" * 511)
        with pytest.raises(MessageIllegal, match="zero bytes"):
            Batch(service.store.config, "A", 0, 0, 0, bytes(8), 0).add([(0, b"x", bytes(511), 0, ())])
