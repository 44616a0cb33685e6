"""A fault excuses nothing if its node has no part in the work. The consumer d is in the group g, and x is in another."""

from __future__ import annotations

import trmq_specs.history as h
from unit.clauses.edges import (
    RETRIES,
    Edge,
    cluster,
    delayed,
    delivered,
    each,
    fault,
    final_read,
    handled,
    joined,
    left,
    pause,
    restart,
    send_back,
    timeline,
    told_offset,
)


def run(*more):
    return timeline(cluster(), joined(), joined(member="d"), h.ConsumerJoined("x", "other"), *more)


def no_owner(*more):
    others_hold_it = h.QueuesAssigned("x", "other", "T", frozenset({("a", 0)}))
    return run(h.TopicCreated("T", "a", 1), others_hold_it, final_read(200), *more)


def late_retry(*more):
    return run(send_back(100), delivered(200, queue=RETRIES, times=1), *more)


def overdue(*more):
    """It is due at 110 s, missed at 200 s, and comes after that."""
    return run(delayed(100), final_read(200), delivered(201), *more)


def no_last_commit(*more):
    return run(told_offset(1, 0), delivered(2), handled(4), left("close", 200), told_offset(210, 0, "d"), *more)


def misses_the_new_master(*more):
    masters = [h.BrokerRegistered("a", 0, "old"), h.BrokerRegistered("a", 0, "new", at=200)]
    return run(h.ProducerStays("p", 60), h.SendAttempted("m", "p", "a", 0, at=190), masters, *more)


def cut(node):
    return fault("cut", 105, 300, node)


EDGES = [
    Edge("P-REB-2", "any broker group", no_owner(cut("b0")), no_owner(cut("x"))),
    Edge("P-REB-2", "after a member's pause", no_owner(pause(105, 190, "d")), no_owner(pause(105, 190, "x"))),
    Edge("P-RTY-3", "any broker group", late_retry(cut("b0")), late_retry(cut("x"))),
    Edge("P-DLY-2", "a fault in its broker group", overdue(cut("a1")), overdue(cut("b0"))),
    Edge("P-DLY-3", "a fault of a shared server", overdue(cut("names")), overdue(cut("b0"))),
    Edge("P-DLY-2", "a restart in its broker group", overdue(restart("kill", 190)), overdue(restart("kill", 190, "b0"))),
    Edge("P-DLY-2", "a fault elsewhere soon after a join", overdue(joined(61, "e"), cut("b0")), overdue(joined(59, "e"), cut("b0"))),
    Edge("P-DLY-3", "a join during a fault elsewhere", overdue(joined(106, "e"), cut("b0")), overdue(joined(106, "e"))),
    Edge("P-DUP-5", "a fault in the queue's broker group", no_last_commit(cut("a1")), no_last_commit(cut("b0"))),
    Edge("P-DUP-5", "a fault of a member", no_last_commit(cut("d")), no_last_commit(cut("x"))),
    Edge("P-ONCE-5", "a fault of a shared server", misses_the_new_master(cut("names")), misses_the_new_master(cut("b0"))),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge):
    edge.check()
