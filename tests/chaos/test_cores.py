"""Both ends of the replication protocol get the same from any split of the stream."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chaos.stories.transfer_scenarios import fed
from trmq_specs.clause import checks


@pytest.mark.slow
@checks("P-HA-7")
@given(
    seed=st.integers(0, 2**32),
    sizes=st.lists(st.integers(1, 700), min_size=1, max_size=12),
    pieces=st.integers(2, 3000),
    begin=st.booleans(),
)
def test_any_cutting_of_the_stream_gives_the_same(seed: int, sizes: list[int], pieces: int, begin: bool) -> None:
    one, many = fed(seed, 4096 if begin else 0, sizes, pieces)
    assert one.log == many.log
    assert one.said == many.said
