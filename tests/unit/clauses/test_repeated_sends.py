"""What P-ONCE-6 excuses in a send that may have waited for the client's window, and what it does not."""

from __future__ import annotations

from trmq_specs.once import CallEnded, CallMade, CallsListed
from unit.clauses.edges import Edge, each


def two_calls(*stored, sends_max=1, offset=0):
    """The call of "late" is made while that of "early" is under way. Its answer names `offset`."""
    return [CallMade("early", 0, sends_max), CallMade("late", 1, sends_max), CallEnded("late", offset, False), CallsListed(stored)]


OVERTAKEN = two_calls("late", "early")
EDGES = [
    Edge("P-ONCE-6", "order behind a full window", OVERTAKEN, two_calls("late", "early", sends_max=2)),
    Edge("P-ONCE-6", "a full window excuses no second copy", OVERTAKEN, two_calls("late", "early", "late")),
    Edge("P-ONCE-6", "a full window excuses no wrong offset", OVERTAKEN, two_calls("late", "early", offset=1)),
]


@each(EDGES)
def test_the_exemption_ends_at_its_edge(edge):
    edge.check()
