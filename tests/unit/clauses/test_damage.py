"""The exemptions of the page `damage`."""

from __future__ import annotations

from trmq_specs.damage import ApplicationLooked, ContentSent, ContentServed, FileDamaged, MendAwaited
from unit.clauses.edges import Edge, each, stop

SEGMENT, CHECKSUMS = "commitlog/0", "trmq/checksums/0"


def damaged(node="a0", path=SEGMENT, *, has_copy=True):
    return FileDamaged(node, path, "flip", 0, has_copy)


def altered(*faults, body=1):
    return [ContentSent("m", 1, frozenset({"EUR-1"})), damaged(), *faults, ContentServed("a0", "m", body, frozenset({"EUR-2"}))]


def looked(node, ids=("m",), offset=5):
    return ApplicationLooked(node, (("T", ids),), (("g", offset),), ())


def lost(*faults):
    return [looked(""), *faults, looked("a0", ()), MendAwaited("a0", ("the logs differ",))]


EDGES = [
    Edge("P-DMG-1", "a damaged checksum file", altered(damaged(path=CHECKSUMS)), altered(damaged("a1", CHECKSUMS))),
    Edge("P-DMG-1", "a power cut", altered(stop("power", 1)), altered(stop("kill", 1))),
    Edge("P-DMG-1", "only headers and properties", altered(stop("power", 1)), altered(stop("power", 1), body=2)),
    Edge(
        "P-DMG-2", "an offset moves back", [looked(""), damaged(), looked("a0", offset=4)], [looked(""), damaged(), looked("a0", offset=6)]
    ),
]
for clause in ("P-DMG-2", "P-DMG-3"):
    EDGES += [
        Edge(clause, "the only copy", lost(damaged(has_copy=False)), lost(damaged())),
        Edge(clause, "two brokers at once", lost(damaged("a1"), damaged()), lost(damaged("a1"), MendAwaited("a1", ()), damaged())),
        Edge(clause, "a lost disk meanwhile", lost(damaged(), stop("disk", 1, "a1")), lost(damaged(), stop("kill", 1, "a1"))),
    ]


@each(EDGES)
def test_an_exemption_has_an_edge(edge):
    edge.check()
