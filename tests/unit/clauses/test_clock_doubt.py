"""For how long after a reboot wrong clocks excuse an early message."""

from __future__ import annotations

import trmq_specs.history as h
from unit.clauses.edges import Edge, cluster, delivered, each, fault, restart, send, timeline

TWO_HOURS = 18


def early(*more, wrong_at):
    """The master is back from a power cut at 101 s."""
    wrong_clocks = [fault("jump", wrong_at, 999, node) for node in ("a0", "a1")]
    waits = h.DelayRequested("m", "a0", "T", TWO_HOURS, 1)
    return timeline(cluster(), send(1), waits, restart("power", 100), *wrong_clocks, delivered(1000), *more)


EDGES = [
    Edge("P-DLY-1", "125 s after the return", early(wrong_at=225), early(wrong_at=227)),
    Edge("P-DLY-1", "a fault since", early(fault("cut", 99, 400, "a1"), wrong_at=500), early(fault("cut", 99, 400, "b0"), wrong_at=500)),
    Edge("P-DLY-1", "a second reboot", early(restart("power", 400), wrong_at=500), early(restart("kill", 400), wrong_at=500)),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge):
    edge.check()
