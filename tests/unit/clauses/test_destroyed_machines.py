"""A destroyed machine is a fault only until its broker group serves again."""

from __future__ import annotations

import trmq_specs.history as h
from trmq_specs.features import rates
from unit.clauses.edges import Edge, cluster, delayed, delivered, each, joined, master, restart, slave, stop, timeline


def twice(*more, destroyed_at=1, need=1):
    """The slave is destroyed. A message that is due at 110 s comes twice."""
    destroyed = stop("machine", destroyed_at, "a1")
    return timeline(cluster(need=need), joined(), destroyed, delayed(100), delivered(110), delivered(500, offset=1), *more)


def replaced(at):
    return twice(slave("a2", at), restart("kill", 400), need=2)


def late_burst(promoted_at):
    used = [rates.LimitedReceived(500, "x")] * 25
    return timeline(cluster(), rates.RateSet(0, "x", 10, ("a0", "a1")), stop("machine", 1), master("a1", promoted_at), used)


def unserved(node):
    return timeline(cluster(), stop("machine", 1, "a1"), h.NeighbourServed(node, "clients", 100, False, 101))


EDGES = [
    Edge("P-DUP-4", "the master needs that slave", twice(restart("kill", 400), need=2), twice(restart("kill", 400))),
    Edge("P-DUP-4", "70 s after its replacement", replaced(at=331), replaced(at=329)),
    Edge("P-DUP-4", "a clean stop", twice(restart("close", 120), destroyed_at=51), twice(restart("close", 120), destroyed_at=49)),
    Edge("P-RATE-1", "45 s after the promotion", late_burst(promoted_at=456), late_burst(promoted_at=454)),
    Edge("P-STR-4", "the machine itself stays down", unserved("a1"), unserved("a0")),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge):
    edge.check()
