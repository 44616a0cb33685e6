"""A store returns no record that its disk has altered, and takes no sound one for damaged."""

from __future__ import annotations

import random

import attrs
import pytest
import trio

from simulated.log.store_world import WIDE, Machine, everything, put, serving
from trmq import kernel
from trmq.common.damage_report import DamageReport
from trmq.log.base.damage import Damaged
from trmq.log.commitlog import checksum_lookup
from trmq.log.commitlog.checksums import checksum_path
from trmq.log.mending.scrubber import Scrubber

CONFIG = attrs.evolve(WIDE, segment_size=16 << 10)
LOG = f"commitlog/{0:020d}"


@pytest.fixture(autouse=True, params=["kernel", "python"])
def both_paths(request, monkeypatch):
    monkeypatch.setattr(kernel, "compiled", kernel.compiled and request.param == "kernel")
    monkeypatch.setattr(checksum_lookup, "PAGE_BYTES", 64)  # so that a small file has many windows


def fill(service, dice, count=150):
    """Store messages in groups of random sizes, and return where each is."""
    places = []
    for number in range(count):
        places.append(put(service, "A", number % 2, b"body %d" % number, TAGS="paid", amount=f"EUR-{number}"))
        if dice.random() < 0.3:
            service.store.commit()
    service.store.commit()
    return places


def flip(machine, path, at, bit=0):
    file = machine.disk.open(path)
    file.write_at(at, bytes([file.read_at(at, 1)[0] ^ 1 << bit]))
    file.close()


async def test_a_flipped_bit_in_any_byte_of_a_record_is_noticed_and_spares_its_neighbours(autojump_clock, seed):
    dice, machine = random.Random(seed), Machine()
    async with serving(machine, CONFIG) as service:
        store, places = service.store, fill(service, dice)
        number = dice.randrange(1, 100)
        hit = places[number]
        for at in range(hit.phy_offset, hit.phy_offset + hit.size):
            flip(machine, LOG, at, bit := dice.randrange(8))
            with pytest.raises(Damaged, match=rf"log offset {hit.phy_offset}\)"):
                store.pull("A", number % 2, hit.queue_offset, 32, 1 << 20)
            with pytest.raises(Damaged):
                store.record(hit.phy_offset)
            assert all(store.record(other.phy_offset) for other in (places[number - 1], places[number + 1]))
            flip(machine, LOG, at, bit)
            store.log.damage.places.clear()


@pytest.mark.parametrize("field", [11, 47, 90, -1])  # the body's CRC, the born time, the body, a property
async def test_a_pull_of_adjacent_records_notices_damage_in_the_last(autojump_clock, field):
    machine = Machine()
    async with serving(machine, CONFIG) as service:
        last = [put(service, "A", 0, b"body %d" % number, TAGS="paid") for number in range(10)][-1]
        service.store.commit()
        assert service.store.pull("A", 0, 0, 32, 1 << 20).count == 10
        flip(machine, LOG, last.phy_offset + field % last.size)
        assert service.store.pull("A", 0, 0, 32, 1 << 20).count < 10


async def test_a_pull_gets_the_messages_before_a_damaged_one(autojump_clock, seed):
    machine = Machine()
    async with serving(machine, CONFIG) as service:
        hit = fill(service, random.Random(seed))[4]
        flip(machine, LOG, hit.phy_offset + hit.size - 2)
        assert [service.store.pull("A", 0, offset, 32, 1 << 20).next_offset for offset in (0, 1)] == [1, 2]


async def test_an_offset_inside_a_sound_record_is_no_damage(autojump_clock, seed):
    async with serving(Machine(), CONFIG) as service:
        starts = {place.phy_offset for place in fill(service, random.Random(seed))}
        found = {phy for phy in range(15 << 10, 17 << 10) if service.store.record(phy)}
        assert found == {phy for phy in starts if 15 << 10 <= phy < 17 << 10}
        assert not service.store.log.damage.places


@pytest.mark.parametrize("how", ["flip", "zero", "truncate", "remove"])
@pytest.mark.parametrize("base", [0, CONFIG.segment_size])
async def test_a_damaged_checksum_file_hides_no_record_and_is_written_again(how, base, autojump_clock, seed):
    dice, machine = random.Random(seed), Machine()
    async with serving(machine, CONFIG) as service:
        places = fill(service, dice)
        await service.flush()
        sound = everything(service)
        file = machine.disk.open(path := checksum_path(base))
        at = dice.randrange(file.size - 30)
        {
            "flip": lambda: flip(machine, path, at),
            "zero": lambda: file.write_at(at, bytes(30)),
            "truncate": lambda: file.truncate(at),
            "remove": lambda: machine.disk.remove(path),
        }[how]()
        service.store.log.checked.saved.forget(base)
        assert everything(service) == sound
        await Scrubber(service.durability, DamageReport(), lambda: 1 << 20).run_pass()
        places += fill(service, dice, 10)
        for place in places:
            segment = service.store.log.segment_at(place.phy_offset)
            flip(machine, segment.path, last_byte := place.phy_offset - segment.base + place.size - 2)
            assert service.store.is_damaged(place.phy_offset)
            flip(machine, segment.path, last_byte)
            service.store.log.damage.places.clear()


async def test_the_checksums_survive_a_power_cut_after_a_checkpoint(autojump_clock, seed):
    machine = Machine()
    async with serving(machine, CONFIG, close=False) as service:
        hit = fill(service, random.Random(seed))[0]
        await service.flush()
        await service.durability.checkpoint()
        machine.disk = machine.disk.crash("power", kept="none")
    flip(machine, LOG, hit.size - 2)
    async with serving(machine, CONFIG) as service:
        assert service.store.is_damaged(0)


async def test_the_scrubber_finds_each_damaged_record_and_keeps_its_rate(autojump_clock, seed):
    dice, machine = random.Random(seed), Machine()
    async with serving(machine, CONFIG) as service:
        hits = sorted(dice.sample(fill(service, dice)[:100:2], 3), key=lambda place: place.phy_offset)
        await service.flush()
        for hit in hits:
            flip(machine, LOG, hit.phy_offset + dice.randrange(hit.size))
        began = autojump_clock.current_time()
        await Scrubber(service.durability, DamageReport(), lambda: 1000).run_pass()
        assert [place.start for place in service.store.log.damage.places] == [hit.phy_offset for hit in hits]
        assert autojump_clock.current_time() - began >= service.store.max_phy / 1000


async def test_a_truncation_during_a_pass_is_no_damage(autojump_clock, seed):
    async with serving(Machine(), CONFIG) as service, trio.open_nursery() as nursery:
        places = fill(service, random.Random(seed))
        await service.flush()
        scrubber = Scrubber(service.durability, DamageReport(), lambda: 1000)
        nursery.start_soon(scrubber.run_pass)
        await trio.sleep(1)
        await service.truncate(places[-5].phy_offset)
        await trio.sleep(1000)
        assert (scrubber.passes, service.store.log.damage.places) == (1, [])
