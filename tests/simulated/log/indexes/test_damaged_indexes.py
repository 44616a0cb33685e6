"""Each derived file is flipped, zeroed, truncated or removed. Consumers get the same messages, and the files become sound again."""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from functools import partial

import attrs
import msgspec
import pytest
import trio

from simulated.log.harms import Harm, cut, flip, remove, zero
from simulated.log.store_world import Machine, everything, put, serving
from trmq.common.damage_report import DamageReport
from trmq.common.message_filter import Filter
from trmq.log import StoreConfig, StoreService, open_store
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Damaged, Place
from trmq.log.base.index_files import UNIT, CorruptIndex
from trmq.log.consumequeue import log_units, queue_ledger, unit_checks
from trmq.log.consumequeue.log_units import LogUnits
from trmq.log.mending.scrubber import Scrubber
from trmq.message import tags_code
from trmq.sim.disk import SimDisk

CONFIG = StoreConfig(segment_size=8192, queue_units=200, index_enabled=False, delete_batch_max=1)
COUNT = 450
FIRST, MIDDLE, LAST = (f"consumequeue/T/0/{start * 20:020d}" for start in (0, 200, 400))


def at_each_check_file(harm: Callable[[str], Harm]) -> Harm:
    def each(disk: SimDisk) -> None:
        names = disk.names("trmq/index-checks")
        assert names
        for name in names:
            harm(f"trmq/index-checks/{name}")(disk)

    return each


QUEUE_HARMS: dict[str, Harm] = {
    "first log offset": flip(FIRST, 7),
    "log offset lower": zero(MIDDLE, 50 * 20, 8),
    "log offset negative": flip(MIDDLE, 0, 7),
    "last log offset higher": flip(LAST, 49 * 20 + 2),
    "size": flip(MIDDLE, 199 * 20 + 11),
    "last size": flip(LAST, 49 * 20 + 9),
    "tags code": flip(FIRST, 150 * 20 + 19),
    "last tags code": flip(LAST, 49 * 20 + 19),
    "a unit after the end": flip(LAST, 50 * 20 + 11),
    "text after the end": lambda disk: disk.rot(LAST, 50 * 20, b"some text " * 6),
    "zeros at the start": zero(FIRST, 0, 512),
    "zeros in the middle": zero(MIDDLE, 512, 3000),
    "zeros at the end": zero(LAST, 512, 512),
    "first file truncated": cut(FIRST, 1001),
    "last file truncated": cut(LAST, 30),
    "first file removed": remove(FIRST),
    "middle file removed": remove(MIDDLE),
    "last file removed": remove(LAST),
    "queue removed": remove("consumequeue/T/0"),
    "topic removed": remove("consumequeue/T"),
}
OWN_HARMS: dict[str, Harm] = {
    "checks flipped": at_each_check_file(partial(flip, offset=1)),
    "checks zeroed": at_each_check_file(partial(zero, offset=0, size=8)),
    "checks truncated": at_each_check_file(partial(cut, size=3)),
    "checks removed": remove("trmq/index-checks"),
    **{f"{name} flipped": flip(f"trmq/queue-{name}", 20) for name in ("ledger", "ends")},
    **{f"{name} zeroed": zero(f"trmq/queue-{name}", 0, 512) for name in ("ledger", "ends")},
    **{f"{name} truncated": cut(f"trmq/queue-{name}", 20) for name in ("ledger", "ends")},
    **{f"{name} removed": remove(f"trmq/queue-{name}") for name in ("ledger", "ends")},
}


def bodies(first: int = 0, end: int = COUNT) -> list[bytes]:
    return [b"%d" % number for number in range(first, end)]


async def fill(service: StoreService, topics: str = "TU", first: int = 0, end: int = COUNT) -> None:
    for body in bodies(first, end):
        for topic in topics:
            put(service, topic, 0, body, TAGS="TagA")
    service.store.commit()
    await service.flush()
    await service.durability.checkpoint()


def watch(service: StoreService) -> DamageReport:
    assert service.store.indexes.repair is not None
    return service.store.indexes.repair.report


async def tagged(service: StoreService, first: int = 0) -> int:
    """How many messages a consumer of the tag gets from queue offset `first` on. It waits for the disk as a handler does."""
    store = service.store
    wanted = Filter(frozenset({tags_code("TagA")}))
    count = 0
    while (pull := await loaded(store.disk, partial(store.pull, "T", 0, first, 32, 1 << 20, wanted))).next_offset > first:
        count += pull.count
        first = pull.next_offset
    return count


async def scrub(service: StoreService) -> None:
    await Scrubber(service.durability, watch(service), lambda: 1 << 30).run_pass()


@pytest.fixture(scope="module")
def sound() -> SimDisk:
    """The disk of a stopped store with two queues."""
    machine = Machine()

    async def write() -> None:
        async with serving(machine, CONFIG) as service:
            await fill(service)

    trio.run(write, clock=trio.testing.MockClock(autojump_threshold=0))
    return machine.disk


@pytest.mark.parametrize("state", ["running", "stopped", "killed", "killed while written"])
@pytest.mark.parametrize("harm", [*QUEUE_HARMS, *OWN_HARMS])
async def test_no_message_and_no_offset_is_lost(
    sound: SimDisk, harm: str, state: str, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    monkeypatch.setattr(log_units, "PIECE_BYTES", 4096)
    machine = Machine(sound.clone())
    damage = (QUEUE_HARMS | OWN_HARMS)[harm]
    end = COUNT
    if state.startswith("killed"):
        async with serving(machine, CONFIG, close=False) as service:
            if state == "killed while written":
                put(service, "T", 0, b"%d" % end, TAGS="TagA")
                service.store.commit()
                end += 1
    if state != "running":
        damage(machine.disk)
    async with serving(machine, CONFIG) as service:
        if state == "running":
            assert await tagged(service) == end
            damage(machine.disk)
        assert await tagged(service) == end
        await scrub(service)
        assert everything(service) == {("T", 0): bodies(0, end), ("U", 0): bodies()}
        await fill(service, "T", end, COUNT + 2)
        assert not watch(service).findings
        assert harm in QUEUE_HARMS or not watch(service).found
    async with serving(machine, CONFIG) as service:
        assert everything(service)["T", 0] == bodies(0, COUNT + 2)
        assert not watch(service).found
    assert [machine.disk.peek(path) for path in (FIRST, MIDDLE)] == [sound.peek(path) for path in (FIRST, MIDDLE)]


@pytest.mark.parametrize("harm", QUEUE_HARMS)
async def test_a_store_without_checks_is_compared_with_its_log(sound: SimDisk, harm: str, autojump_clock: object) -> None:
    """An earlier release has written it."""
    machine = Machine(sound.clone())
    for damage in (remove("trmq/index-checks"), remove("trmq/queue-ledger"), QUEUE_HARMS[harm]):
        damage(machine.disk)
    async with serving(machine, CONFIG) as service:
        assert await tagged(service) == COUNT
        assert everything(service)["T", 0] == bodies()


@pytest.mark.parametrize("harm", QUEUE_HARMS)
@pytest.mark.parametrize("is_open", [False, True])
async def test_damage_does_not_move_the_start_of_a_queue(sound: SimDisk, harm: str, is_open: bool, autojump_clock: object) -> None:
    starts: list[list[int]] = []
    for damage in (lambda _disk: None, QUEUE_HARMS[harm]):
        machine = Machine(sound.clone())
        if not is_open:
            damage(machine.disk)
        async with serving(machine, CONFIG) as service:
            if is_open:
                service.store.open_queue("T", 0)
                damage(machine.disk)
            starts.append([])
            while await service.cleaner.clean(0, at_once=True):
                starts[-1].append(service.store.open_queue("T", 0).index.min_offset)
            assert everything(service)["T", 0] == bodies(starts[-1][-1])
    assert starts[0] == starts[1]


@pytest.mark.parametrize("harm", QUEUE_HARMS)
@pytest.mark.parametrize("kept", [0, 250])
async def test_damage_does_not_mislead_a_truncation(sound: SimDisk, harm: str, kept: int, autojump_clock: object) -> None:
    machine = Machine(sound.clone())
    at = int.from_bytes((sound.peek(FIRST) + sound.peek(MIDDLE))[kept * 20 :][:8])
    QUEUE_HARMS[harm](machine.disk)
    async with serving(machine, CONFIG, close=False) as service:
        await service.truncate(at)
        await fill(service, "TU", kept, 320)
    async with serving(machine, CONFIG) as service:
        assert everything(service) == {("T", 0): bodies(0, 320), ("U", 0): bodies(0, 320)}


@pytest.mark.parametrize("seed", range(4))
async def test_the_ledger_survives_a_truncation_and_a_power_cut(sound: SimDisk, seed: int, autojump_clock: object) -> None:
    machine = Machine(sound.clone())
    for kept in (430, None):
        service = await open_store(machine, CONFIG)  # type: ignore[arg-type]
        if kept:
            await service.truncate(int.from_bytes(sound.peek(LAST)[kept % 200 * 20 :][:8]))
        machine.disk = machine.disk.crash("power", random.Random(seed))
    zero(LAST, 200, 512)(machine.disk)
    async with serving(machine, CONFIG) as service:
        assert everything(service)["T", 0] == bodies(0, 430)


async def test_a_repair_takes_no_record_of_a_deleted_topic(sound: SimDisk, autojump_clock: object) -> None:
    machine = Machine(sound.clone())
    async with serving(machine, CONFIG, close=False) as service:
        service.store.delete_topic("T")
        await fill(service, "T", 1000, 1150)
    zero(FIRST, 0, 512)(machine.disk)
    async with serving(machine, CONFIG) as service:
        assert everything(service)["T", 0] == bodies(1000, 1150)


async def test_a_topic_that_was_deleted_just_before_a_kill_is_not_missed(sound: SimDisk, autojump_clock: object) -> None:
    machine = Machine(sound.clone())
    async with serving(machine, CONFIG, close=False) as service:
        service.store.delete_topic("T")
    async with serving(machine, CONFIG) as service:
        assert service.store.queues() == [("U", 0)]
        await scrub(service)
    assert len(machine.disk.names("trmq/index-checks")) == 2


@pytest.mark.parametrize("path", [LAST, "consumequeue/T"])
async def test_an_expired_queue_keeps_its_numbering_after_a_kill(sound: SimDisk, path: str, autojump_clock: object) -> None:
    machine = Machine(sound.clone())
    async with serving(machine, attrs.evolve(CONFIG, delete_batch_max=100), close=False) as service:
        await fill(service, "U")
        await service.cleaner.clean(0, at_once=True)
    remove(path)(machine.disk)
    async with serving(machine, CONFIG) as service:
        assert service.store.open_queue("T", 0).next_offset == COUNT


async def test_changes_by_an_earlier_release_are_no_damage(
    sound: SimDisk, caplog: pytest.LogCaptureFixture, autojump_clock: object
) -> None:
    machine = Machine(sound.clone())
    own = [path for path in sound.paths() if path.startswith(("trmq/index-checks/", "trmq/queue-ledger"))]
    async with serving(machine, CONFIG, close=False) as service:
        await service.truncate(int.from_bytes(sound.peek(FIRST)[50 * 20 :][:8]))
        service.store.delete_topic("U")
        await fill(service, "T", 50, 300)
    for path in own:  # that release has left them as they were
        file = machine.disk.open(path)
        file.truncate(0)
        file.write_at(0, sound.peek(path))
    with caplog.at_level(logging.WARNING):
        async with serving(machine, CONFIG) as service:
            assert everything(service) == {("T", 0): bodies(0, 300)}
            assert service.report.rebuilt_queues == ()
    assert not caplog.records


@pytest.mark.parametrize("close", [True, False])
async def test_a_sound_store_is_read_without_a_look_at_the_log(
    sound: SimDisk, close: bool, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    monkeypatch.setattr(queue_ledger, "SPARE_ROWS", 2)
    for name in ("confirms", "piece"):
        monkeypatch.delattr(LogUnits, name)
    machine = Machine(sound.clone())
    for end in range(COUNT + 30, COUNT + 300, 30):
        async with serving(machine, CONFIG, close=close) as service:
            await fill(service, "T", end - 30, end + 10)
            await service.truncate(service.store.open_queue("T", 0).index.unit(end)[0])  # type: ignore[index]
            await service.durability.checkpoint()
            assert await tagged(service) == end
            await scrub(service)
    assert machine.disk.size_of(queue_ledger.LEDGER_PATH) < 300


def spoil_checks(disk: SimDisk) -> None:
    """Let every CRC of a full block differ, as after another program's changes."""
    at_each_check_file(lambda path: lambda disk: disk.rot(path, 0, b"\1" * disk.size_of(path)))(disk)


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_stale_crc_brings_no_deleted_message_back(sound: SimDisk, is_damaged: bool, autojump_clock: object) -> None:
    """Another program has created the topic again, so nothing says where the deleted one ends."""
    machine = Machine(sound.clone())
    async with serving(machine, CONFIG) as service:
        service.store.delete_topic("T")
        await fill(service, "T", 1000, 1250)
    remove("trmq/queue-ledger")(machine.disk)
    spoil_checks(machine.disk)
    async with serving(machine, CONFIG) as service:
        service.store.open_queue("T", 0)
        if is_damaged:
            zero(FIRST, 0, 2500)(machine.disk)
        assert await tagged(service) == 250
        assert everything(service)["T", 0] == bodies(1000, 1250)
        assert bool(watch(service).found) == is_damaged


async def test_a_foreign_start_removes_the_checks(sound: SimDisk, autojump_clock: object) -> None:
    machine = Machine(sound.clone())
    stale = f"trmq/index-checks/{unit_checks.check_prefix('consumequeue/V/0')}-0"
    machine.disk.open(stale).write_at(0, b"\1" * 8)
    machine.disk.open("abort").write_at(0, b"4711")
    async with serving(machine, CONFIG) as service:
        assert service.report.how == "apache-dirty"
        assert not machine.disk.exists(stale)


async def test_recovery_takes_no_stale_crc_for_damage(sound: SimDisk, autojump_clock: object) -> None:
    machine = Machine(sound.clone())
    async with serving(machine, CONFIG, close=False) as service:
        await service.cleaner.clean(0, at_once=True)
        first = service.store.open_queue("T", 0).index.min_offset
        put(service, "T", 0, b"%d" % COUNT, TAGS="TagA")
        service.store.commit()
    spoil_checks(machine.disk)
    async with serving(machine, CONFIG) as service:
        assert service.report.rebuilt_queues == ()
        assert everything(service)["T", 0] == bodies(first, COUNT + 1)
        assert not watch(service).found


async def test_a_vanished_queue_of_an_earlier_release_is_built_again(sound: SimDisk, autojump_clock: object) -> None:
    machine = Machine(sound.clone())
    remove("trmq/queue-ledger")(machine.disk)
    async with serving(machine, CONFIG, close=False) as service:
        await fill(service, "U", COUNT, COUNT + 1)
        assert service.store.indexes.ledger.rows["T", 0].end_phy is None
    remove("consumequeue/T")(machine.disk)
    async with serving(machine, CONFIG) as service:
        assert everything(service)["T", 0] == bodies()


async def test_a_block_may_have_the_crc_0(sound: SimDisk, monkeypatch: pytest.MonkeyPatch, autojump_clock: object) -> None:
    monkeypatch.setattr(unit_checks, "crc32", lambda data, value: 0 if data else value)
    async with serving(Machine(sound.clone()), CONFIG) as service:
        assert await tagged(service) == COUNT


def lose_record(service: StoreService, disk: SimDisk, queue_file: str, unit: int = 20) -> tuple[Place, Callable[[], None]]:
    """Damage the record of a unit of a sound queue file, as if no member had a copy. Returns the place, and a function that repairs it."""
    phy, size, _ = UNIT.unpack_from(disk.peek(queue_file), unit * UNIT.size)
    log = service.store.log
    harm = flip(f"{log.folder}/{phy - phy % CONFIG.segment_size:020d}", phy % CONFIG.segment_size + 5)
    harm(service.store.disk)  # type: ignore[arg-type]
    place = Place(phy, phy + size, is_measured=True, is_lasting=True)
    log.checked.damage.places.append(place)
    log.checked.damage.on_change = lambda: None

    def repair() -> None:
        harm(service.store.disk)  # type: ignore[arg-type]
        place.start = place.end  # as a repair leaves it
        log.checked.damage.remove(place)

    return place, repair


@pytest.mark.parametrize("harm", [zero(MIDDLE, 0, 2000), remove(MIDDLE)])
async def test_a_search_passes_a_lost_record_of_another_queue(sound: SimDisk, harm: Harm, autojump_clock: object) -> None:
    machine = Machine(sound.clone())
    harm(machine.disk)
    async with serving(machine, CONFIG) as service:
        lose_record(service, sound, MIDDLE.replace("T", "U"))
        with trio.fail_after(60):
            assert await tagged(service) == COUNT
        assert not watch(service).findings


@pytest.mark.parametrize(("path", "harm"), [(MIDDLE, zero(MIDDLE, 0, 2000)), (MIDDLE, remove(MIDDLE)), (LAST, remove(LAST))])
async def test_a_search_waits_for_its_own_lost_record_and_retention_does_not(
    sound: SimDisk, path: str, harm: Harm, autojump_clock: object
) -> None:
    machine = Machine(sound.clone())
    harm(machine.disk)
    async with serving(machine, CONFIG) as service:
        store = service.store
        place, repair = lose_record(service, sound, path)
        with trio.fail_after(60):
            assert await service.cleaner.clean(0, at_once=True)
        with pytest.raises(Damaged) as raised:
            await loaded(store.disk, partial(store.pull, "T", 0, 200, 5, 4096), is_patient=False)
        assert raised.value.place is place
        repair()
        first = store.open_queue("T", 0).index.min_offset
        assert everything(service)["T", 0] == bodies(first)


async def test_a_search_goes_on_when_only_the_end_of_a_place_is_repaired(sound: SimDisk, autojump_clock: object) -> None:
    machine = Machine(sound.clone())
    remove(MIDDLE)(machine.disk)
    async with serving(machine, CONFIG) as service:
        store = service.store
        own, repair = lose_record(service, sound, MIDDLE)
        foreign, _ = lose_record(service, sound, MIDDLE.replace("T", "U"), unit=19)
        assert foreign.end == own.start
        own_start = own.start
        store.log.checked.damage.remove(own)
        foreign.end = own.end
        pull = partial(loaded, store.disk, partial(store.pull, "T", 0, 200, 5, 4096), is_patient=False)
        with trio.fail_after(60):
            assert await service.cleaner.clean(0, at_once=True)
        with pytest.raises(Damaged):
            await pull()
        foreign.end = own_start
        repair()
        await trio.sleep(5)
        await pull()
        assert not watch(service).findings


async def test_a_queue_never_ends_below_its_known_end(sound: SimDisk, autojump_clock: object) -> None:
    async with serving(Machine(sound.clone()), CONFIG) as service:
        indexes = service.store.indexes
        indexes.ledger.rows["T", 0] = msgspec.structs.replace(indexes.ledger.rows["T", 0], end=COUNT + 1)
        with pytest.raises(CorruptIndex, match="lacks the queue offsets 450 to 451"):
            await loaded(service.store.disk, partial(indexes.get, "T", 0))
        assert [finding.is_lasting for finding in watch(service).findings.values()] == [True]
        assert await service.cleaner.clean(0, at_once=True)
        await scrub(service)


async def test_a_queue_that_expires_during_its_search_keeps_its_numbering(sound: SimDisk, autojump_clock: object) -> None:
    machine = Machine(sound.clone())
    remove(LAST)(machine.disk)
    async with serving(machine, attrs.evolve(CONFIG, delete_batch_max=100)) as service:
        lose_record(service, sound, LAST)
        with pytest.raises(Damaged):
            service.store.open_queue("T", 0)
        await fill(service, "U")
        await service.cleaner.clean(0, at_once=True)
        assert service.store.open_queue("T", 0).next_offset == COUNT
