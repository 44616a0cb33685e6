"""The search in a page of slots agrees with one that decodes each slot."""

from __future__ import annotations

import struct

from hypothesis import given
from hypothesis import strategies as st

from trmq.log.index.slots import count_used, slots_from

NUMBERS = st.integers(0, 31).flatmap(lambda bits: st.integers(0, 2**bits - 1))


@given(st.lists(NUMBERS | st.integers(-(2**31), 0)), NUMBERS)
def test_columns_find_what_numbers_find(others, floor):
    values = [*others, floor - 1, floor]
    raw = struct.pack(f">{len(values)}i", *values)
    assert slots_from(raw, floor) == [at for at, value in enumerate(values) if value < 0 or value >= max(1, floor)]
    assert count_used(raw) == sum(map(bool, values))
