"""When a full disk excuses the return of a popped message whose ack was confirmed."""

from __future__ import annotations

from trmq_specs.features import pop
from trmq_specs.history import NodeRestarted
from unit.clauses.edges import Edge, cluster, each, fault, restart, timeline

MASTERS = ("a0",)


def returns(*more, why="disk-full", full="a0", acked_at=15, killed_at=25, manual_masters=MASTERS):
    """A disk is full from 10 s to 20 s. The message comes again at 200 s."""
    job = [pop.JobAcked(acked_at, "g", 1, 0, manual_masters), pop.JobReceived(200, "g", 1, 0, 1, 0)]
    return timeline(cluster(), fault(why, 10, 20, full), restart("kill", killed_at), job, *more)


EDGES = [
    Edge("P-POP-3", "no elections", returns(), returns(manual_masters=())),
    Edge("P-POP-3", "no descriptor", returns(why="descriptors"), returns(why="slow-disk")),
    Edge("P-POP-3", "a stop by itself", returns(NodeRestarted("a0", 49), killed_at=99), returns(NodeRestarted("a0", 51), killed_at=99)),
    Edge("P-POP-3", "the master's disk", returns(), returns(full="a1")),
    Edge("P-POP-3", "full before the ack", returns(acked_at=11), returns(acked_at=9)),
    Edge("P-POP-3", "a stop after the ack", returns(acked_at=24), returns(acked_at=27)),
    Edge("P-POP-3", "30 s with room", returns(killed_at=49), returns(killed_at=51)),
    Edge(
        "P-POP-3", "a stop before the return", returns(fault("cut", 21, 300), killed_at=190), returns(fault("cut", 21, 300), killed_at=210)
    ),
    Edge("P-POP-3", "no later ack is recorded", returns(), returns(pop.JobAcked(100, "g", 1, 0, MASTERS))),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge):
    edge.check()
