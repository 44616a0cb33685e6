"""The exemptions of the pages `delivery`, `arrival` and `rebalance`."""

from __future__ import annotations

import trmq_specs.history as h
from unit.clauses.edges import (
    Edge,
    cluster,
    commit,
    delayed,
    delivered,
    each,
    fault,
    final_read,
    handled,
    joined,
    left,
    master,
    pause,
    pull,
    restart,
    send,
    send_back,
    stop,
    timeline,
    told_offset,
)


def lost_commit(*more, how="kill", at=1000):
    """The commit is made at 100 s."""
    return timeline(cluster(), commit(100, 5), restart(how, at), told_offset(at + 2, 0), *more)


def ignored_commit(*more):
    return timeline(cluster(), commit(100, 5), told_offset(101, 0), *more)


def former_offset(at):
    return timeline(joined(), handled(1), master(at=2), pull(3, "MOVED", asked=1), pull(10), commit(at, 1))


def beyond_the_end(*more, committed=5):
    return timeline(cluster(), joined(), commit(20, committed), told_offset(30, 5), pull(31, asked=5), *more)


def unhandled(*more, at=500, **settings):
    return timeline(cluster(**settings), joined(), send(1), final_read(at, "m"), h.TopicDrained("g", at=at), *more)


def lost_retry(*more, late=False, **settings):
    """The send-back is answered at 100 s."""
    return unhandled(send_back(100, late=late), *more, **settings)


def skipped(moved_to):
    return timeline(joined(), pull(1, "MOVED", next=moved_to), delivered(2, offset=5))


def broadcast(*more):
    return timeline(joined(broadcasting=True), send(1), *more)


def broadcast_twice(restart_at):
    return broadcast(delivered(2), delivered(4), joined(restart_at, broadcasting=True))


def deleted(at, group="a", *, unheard=False):
    return h.TopicDeleted("T", group, at, at, unheard)


def delivered_anyway(*more):
    return timeline(cluster(), delivered(500), *more)


def no_owner(*more, at, orderly=False):
    return timeline(cluster(), h.TopicCreated("T", "a", 1), joined(orderly=orderly), final_read(at), *more)


EDGES = [
    Edge("P-OFF-3", "the last 5 s", lost_commit(at=105), lost_commit(at=106)),
    Edge("P-OFF-3", "only a crash loses them", lost_commit(at=101), lost_commit(at=101, how="close")),
    Edge("P-OFF-3", "15 s after a slow disk", lost_commit(fault("slow-disk", 1, 986)), lost_commit(fault("slow-disk", 1, 984))),
    Edge("P-OFF-3", "15 s after a full disk", lost_commit(fault("disk-full", 1, 986)), lost_commit(fault("disk-full", 1, 984))),
    Edge("P-OFF-3", "15 s after failed writes", lost_commit(fault("write-fails", 1, 986)), lost_commit(fault("write-fails", 1, 984))),
    Edge(
        "P-OFF-3",
        "until all faults are healed",
        lost_commit(h.FaultBegan("a0", "slow-disk", 1)),
        lost_commit(h.FaultBegan("a0", "slow-disk", 1), h.FaultsHealed(2)),
    ),
    Edge(
        "P-OFF-3",
        "until the disk has room",
        lost_commit(fault("disk-full", 1, 999)),
        lost_commit(fault("disk-full", 1, 999), h.StepApplied("disk-free a0", 2)),
    ),
    Edge(
        "P-OFF-3",
        "commits that were not saved before",
        lost_commit(fault("disk-full", 105, 999)),
        lost_commit(fault("disk-full", 106, 999)),
    ),
    Edge("P-OFF-3", "the master's own disk", lost_commit(fault("slow-disk", 1, 999)), lost_commit(fault("slow-disk", 1, 999, "a1"))),
    Edge(
        "P-OFF-3",
        "a clean stop on a slow disk",
        lost_commit(fault("slow-disk", 1, 1001), how="close"),
        lost_commit(fault("slow-disk", 1, 999), how="close"),
    ),
    Edge(
        "P-OFF-3",
        "one fault after another",
        lost_commit(fault("slow-disk", 1, 500), pause(514, 1001)),
        lost_commit(fault("slow-disk", 1, 500), pause(516, 1001)),
    ),
    Edge(
        "P-OFF-3",
        "overlapping faults",
        lost_commit(fault("slow-disk", 1, 999), fault("slow-disk", 2, 3)),
        lost_commit(fault("slow-disk", 1, 9), fault("slow-disk", 2, 3)),
    ),
    Edge(
        "P-OFF-3",
        "a full disk outlasts a restart",
        lost_commit(fault("disk-full", 1, 999), restart("close", 5)),
        lost_commit(fault("descriptors", 1, 999), restart("close", 5)),
    ),
    Edge("P-OFF-3", "a pause", lost_commit(pause(101, 1001)), lost_commit(pause(101, 999))),
    Edge("P-OFF-3", "a lost disk", lost_commit(how="disk"), lost_commit(how="power")),
    Edge("P-OFF-1", "a dead member", ignored_commit(left("kill", 98)), ignored_commit(left("kill", 98), joined(99))),
    Edge("P-OFF-1", "not served since a crash", ignored_commit(restart("kill", 5), pull(4)), ignored_commit(restart("kill", 5), pull(7))),
    Edge("P-OFF-2", "1 s after a move", former_offset(at=10.9), former_offset(at=11.1)),
    Edge("P-OFF-5", "a failure in that group", beyond_the_end(restart("power", 5)), beyond_the_end(restart("power", 5, "b0"))),
    Edge(
        "P-OFF-5",
        "a member that outlived it",
        beyond_the_end(restart("power", 5), joined(4)),
        beyond_the_end(restart("power", 5), joined(7)),
    ),
    Edge("P-OFF-5", "that very offset", beyond_the_end(restart("power", 5)), beyond_the_end(restart("power", 5), committed=4)),
    Edge("P-ALO-1", "60 s after a start", unhandled(restart("kill", 440)), unhandled(restart("kill", 438))),
    Edge("P-ALO-1", "60 s after a retry is due", unhandled(send_back(431)), unhandled(send_back(429))),
    Edge("P-ALO-1", "a silent member", unhandled(left("power", 311, "d")), unhandled(left("power", 309, "d"))),
    Edge("P-ALO-1", "a group without members", lost_retry(left("close", 101)), lost_retry(left("close", 101), joined(200))),
    Edge("P-RTY-3", "a group without members", lost_retry(left("close", 101)), lost_retry(left("close", 101), joined(200))),
    Edge("P-ALO-1", "an unflushed retry", lost_retry(restart("power", 110)), lost_retry(restart("power", 111))),
    Edge("P-ALO-3", "an unflushed retry", lost_retry(restart("power", 110)), lost_retry(restart("power", 111))),
    Edge("P-RTY-3", "an unflushed retry", lost_retry(restart("power", 110)), lost_retry(restart("power", 111))),
    Edge("P-ALO-1", "a power cut in the retry's group", lost_retry(restart("power", 101)), lost_retry(restart("power", 101, "b0"))),
    Edge("P-ALO-3", "a power cut in the retry's group", lost_retry(restart("power", 101)), lost_retry(restart("power", 101, "b0"))),
    Edge(
        "P-ALO-1",
        "a late answer promises no flush",
        lost_retry(restart("power", 101), sync_flush=True, late=True),
        lost_retry(restart("power", 101), sync_flush=True),
    ),
    Edge(
        "P-ALO-1",
        "a retry that no slave has",
        lost_retry(stop("power", 101), master("a1", 102)),
        lost_retry(stop("power", 101), master("a1", 102), role="SYNC_MASTER", need=2),
    ),
    Edge("P-ALO-2", "a move", skipped(moved_to=5), skipped(moved_to=4)),
    Edge("P-ALO-3", "an unflushed message", unhandled(restart("power", 11)), unhandled(restart("power", 12))),
    Edge("P-ALO-3", "a later deletion", unhandled(deleted(2)), unhandled(deleted(0.5))),
    Edge("P-ALO-3", "a deletion in that group", unhandled(deleted(2)), unhandled(deleted(2, "b"))),
    Edge("P-ALO-4", "no slave heard of it", delivered_anyway(send(1), deleted(2, unheard=True)), delivered_anyway(send(1), deleted(2))),
    Edge("P-ALO-4", "a delayed message", delivered_anyway(delayed(10), deleted(89)), delivered_anyway(delayed(10), deleted(91))),
    Edge("P-BRD-1", "a young message", broadcast(final_read(60, "m")), broadcast(final_read(62, "m"))),
    Edge("P-BRD-1", "a restart", broadcast_twice(restart_at=3), broadcast_twice(restart_at=1)),
    Edge("P-REB-2", "a lasting fault", no_owner(fault("cut", 1, 100), at=160), no_owner(fault("cut", 1, 100), at=162)),
    Edge("P-REB-2", "a pause", no_owner(pause(1, 100), at=160), no_owner(pause(1, 100), at=162)),
    Edge("P-REB-2", "a silent member", no_owner(left("power", 10, "d"), at=160), no_owner(left("power", 10, "d"), at=162)),
    Edge(
        "P-REB-2",
        "a dead member's locks",
        no_owner(left("kill", 10, "d"), at=90, orderly=True),
        no_owner(left("kill", 10, "d"), at=92, orderly=True),
    ),
    Edge(
        "P-REB-2",
        "a message in progress",
        no_owner(delivered(1), handled(100), at=120, orderly=True),
        no_owner(delivered(1), handled(100), at=122, orderly=True),
    ),
    Edge("P-REB-2", "no master grants locks", no_owner(stop("kill", 1), at=100, orderly=True), no_owner(stop("kill", 1), at=100)),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge):
    edge.check()
