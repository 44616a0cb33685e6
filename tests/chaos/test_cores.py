"""Both ends of the replication protocol: any split of the stream, and a false report. The scenario `core_runs` has their random runs."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chaos.cores import Cores, Log, fed, play
from trmq_specs.clause import Verdict, checks

CORE = ("P-HA-1", "P-HA-2", "P-HA-3", "P-HA-4", "P-HA-8", "P-ACK-1", "P-ACK-5", "P-ACK-6", "P-ACK-7", "P-ACK-8", "P-ACK-9")


@pytest.mark.slow
@checks("P-HA-7")
@given(
    seed=st.integers(0, 2**32),
    sizes=st.lists(st.integers(1, 700), min_size=1, max_size=12),
    pieces=st.integers(2, 3000),
    begin=st.booleans(),
)
def test_any_cutting_of_the_stream_gives_the_same(seed: int, sizes: list[int], pieces: int, begin: bool) -> None:
    log = Log(4096 if begin else 0)
    for number, size in enumerate(sizes):
        log.append(f"m{number}", size)
    one, many = fed(seed, log, pieces)
    assert (one.log, one.said) == (many.log, many.said)


def test_a_refused_report_does_not_put_a_slave_out_of_sync() -> None:
    """The slave's second connection reports a falling offset and is dropped. The report on its first connection still counts."""
    lab = Cores(0, minimum=2, gap=600, slaves=1, announced=False)
    lab.sizes = (30,)
    steps = [("connect", 0), *[("put", 2)] * 4, ("connect_again", 0), ("shrink", 1), ("put", 0), ("expire", 0)]
    for step in steps:
        play(lab, [step])
    assert not Verdict().judge(lab.history(), CORE).violations
