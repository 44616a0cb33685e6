"""The kernel links keys, copies slots and encodes checksums as Python does, and as the released `link_keys` does."""

import random
from array import array

from simulated.kernel.paths import needs_kernel, on_both_paths
from trmq import kernel
from trmq.log.commitlog.checksums import encode_group
from trmq.log.index.index_file import PACKED_KEY
from trmq.log.index.slots import PAGE_SLOTS, Slots

pytestmark = needs_kernel


def test_both_functions_give_the_same_entries_and_slots():
    count, pages, dirty = 3 * PAGE_SLOTS, {}, set()
    keys = b"".join(PACKED_KEY.pack(key_hash, 100 * number, 5000) for number, key_hash in enumerate([7, 2100, 7 + count, 9]))
    slots, empty = Slots(count), array("i", bytes(4 * PAGE_SLOTS))
    linked = kernel.native.link_slots(keys, 1, 0, slots.values, slots.states, lambda number: slots.keep(number, empty))
    assert kernel.native.link_keys(keys, 1, 0, count, pages, dirty, lambda number: pages.setdefault(number, empty[:])) == linked
    assert (linked[1], slots.get(7), slots.dirty()) == (3, 3, [0, 2])
    assert (pages, dirty) == ({number: slots.page(number) for number in slots.loaded()}, {0, 2})


def test_both_kinds_of_slots_give_the_same_links_and_pages_also_the_short_last_one(seed):
    count, rng = 2 * PAGE_SLOTS + 7, random.Random(seed)
    pages = {0: array("i", rng.randbytes(4 * PAGE_SLOTS)), 2: array("i", rng.randbytes(4 * 7))}
    keys = b"".join(PACKED_KEY.pack(key_hash, 100, 5000) for key_hash in (7, count - 1, 7 + count))

    async def copied():
        slots = Slots(count)
        linked = kernel.native.link_slots(keys, 1, 0, slots.values, slots.states, lambda number: slots.keep(number, pages[number]))
        slots.values[9] = 4
        return linked, slots.get(7), slots.page(2), list(slots.for_disk([2, 0]).items())

    tuned, pure = on_both_paths(copied)
    assert tuned == pure


def test_both_paths_encode_the_same_group_of_checksums(seed):
    checks = [0xFFFFFFFF, *array("I", random.Random(seed).randbytes(400))]

    async def encoded():
        return [encode_group(5 << 40, checks[:count]) for count in (0, 1, 2, 101)]

    tuned, pure = on_both_paths(encoded)
    assert tuned == pure
