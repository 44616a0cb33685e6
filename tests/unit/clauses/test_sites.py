"""The exemptions of the page `sites`."""

from __future__ import annotations

import trmq_specs.history as h
from trmq_specs import sites
from unit.clauses.edges import Edge, each

OLD, NEW = frozenset({"b0"}), frozenset({"b1"})
SETTLED, MOVED = sites.SitesSettled(OLD, 0), sites.SitesSettled(NEW, 1)
ASKED, CONFIRMED, FORCED = sites.SwitchAsked(NEW), sites.SwitchConfirmed(NEW), sites.ForceAsked(NEW, 1000)
ELECTED, EMPTIED = h.MasterBegan("b1", 2, 2), sites.MajorityEmptied(OLD)
LOST, RESENT = h.QueueListed("b1", ()), h.QueueListed("b1", (("other", 0), ("m", 100)))


def ack(clock_ms):
    return [h.SendAcknowledged("m", "b0", 0, 0, OLD, 0.0), sites.AckTimed("m", clock_ms, 0.0, False)]


EDGES = [
    Edge("P-SITE-1", "a named standby, until the group is settled", [SETTLED, ASKED, ELECTED], [SETTLED, ASKED, SETTLED, ELECTED]),
    Edge("P-SITE-2", "a later switch", [SETTLED, ASKED, CONFIRMED, sites.SwitchAsked(OLD), SETTLED], [SETTLED, ASKED, CONFIRMED, SETTLED]),
    Edge("P-SITE-2", "a force before the group is settled", [SETTLED, *ack(0), FORCED, LOST], [SETTLED, *ack(0), SETTLED, FORCED, LOST]),
    Edge("P-SITE-3", "not older than the moment", [SETTLED, *ack(1000), FORCED, RESENT], [SETTLED, *ack(999), FORCED, RESENT]),
    Edge("P-SITE-3", "sent again", [SETTLED, *ack(1000), FORCED, RESENT], [SETTLED, *ack(1000), FORCED, LOST]),
    Edge(
        "P-SITE-3",
        "the earliest moment, until the group is settled",
        [SETTLED, FORCED, *ack(1500), sites.ForceAsked(OLD, 2000), RESENT],
        [SETTLED, FORCED, MOVED, *ack(1500), sites.ForceAsked(OLD, 2000), RESENT],
    ),
    Edge("P-SITE-5", "consent", [SETTLED, EMPTIED, FORCED, ELECTED], [SETTLED, FORCED, EMPTIED, ELECTED]),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge: Edge) -> None:
    edge.check()
