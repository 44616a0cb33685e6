"""The released `link_keys` links keys as `link_slots` does."""

from array import array

from simulated.kernel.paths import needs_kernel
from trmq import kernel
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
