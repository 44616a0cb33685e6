"""Store times stand still after a group's clock is set back, so retention takes the messages of that minute for younger."""

from __future__ import annotations

from trmq_specs.features import topic_retention as keep
from unit.clauses.edges import Edge, cluster, each, fault, timeline


def still_shown(*, age_s=30, wrong=("a0", "a1"), until=110):
    """A message is sent at 100 s. When it has this age, its topic gets a time of 5 s."""
    rule = keep.RuleSet(100 + age_s, "T", 5, False)
    listing = keep.TopicListed(200, 200, "a0", "T", 0, frozenset({1}), True)
    return timeline(cluster(), keep.KeptSent(100, 100, 1, "T", 0), rule, listing, *(fault("jump", 1, until, node) for node in wrong))


EDGES = [
    Edge("P-KEEP-5", "most clocks of the group", still_shown(), still_shown(wrong=("a0", "b0"))),
    Edge("P-KEEP-5", "a minute younger", still_shown(age_s=65), still_shown(age_s=67)),
    Edge("P-KEEP-5", "95 s up to the send", still_shown(until=6), still_shown(until=4)),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge):
    edge.check()
