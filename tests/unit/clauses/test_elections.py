"""The exemptions of the pages `elections`, `controller`, `raft`, `healing` and `proxy`."""

from __future__ import annotations

import trmq_specs.history as h
from trmq_specs import healing, proxy
from trmq_specs.elections import LogDamaged
from unit.clauses.edges import QUEUE, Edge, each, fault, stop, timeline


def group(*more, mode="vote", sync_flush=False):
    return [h.GroupFormed(mode, ("a0", "a1", "a2"), sync_flush), *timeline(h.MasterBegan("a0", 1, 1), *more)]


def acknowledged(*, repeats=False):
    return h.SendAcknowledged("m", "a0", 0, 0, frozenset({"a0"}), 100, 100, repeats)


def blackout(at):
    return [stop("power", at), stop("power", at, "a1"), h.GroupWhole(at + 1)]


def forgotten(*more, **settings):
    """At 100 s a message, a read, a change and a lock succeed. At 120 s all are gone."""
    promises = [acknowledged(), h.RecordRead("m", "a0", 0, 0, 100, 100), h.EntryChanged("e", 1, True, 100, 100)]
    locks = [h.QueuesLocked(member, "a0", "g", frozenset({QUEUE}), at) for member, at in (("c", 100), ("d", 120))]
    end = [h.QueueListed("a0", (), 120), h.TopicDrained("g", at=120), h.EntryRead("e", 0, "a0", 1, 120, 120)]
    return group(promises, locks, end, *more, **settings)


def one_holder(*more):
    return group(h.SyncStateSetChanged("a0", 1, 1, ("a0", "a1"), (b"", b"")), acknowledged(), *more)


def deposed(*, repeats):
    record = (5).to_bytes(4) + b"m"
    return group(h.MasterBegan("a1", 2, 2, 50), acknowledged(repeats=repeats), h.EpochsSeen("a0", ((2, 0),), record, 200))


def shorter_log_wins(*, members=(1, 2), designated=False):
    heard = [h.BrokerHeard(1, (1, 10)), h.BrokerHeard(2, (1, 20))]
    return [*heard, h.GroupDecided(None, 1, 1, members), h.GroupDecided(1, 2, 2, (1, 2), designated)]


def id_changes_hands(removed):
    return [h.IdClaimed(1, "x", False, True), h.IdRemoved(removed), h.IdClaimed(1, "y", False, True)]


def unsaved_vote(saved_term):
    return [h.VoteGiven("a0", 1, "a1", (saved_term, None))]


def moved_ahead(queue_begins):
    return [healing.ConsumerMoved(0, 0, 5, 0, queue_begins)]


def forgotten_commit(ran_s):
    return [healing.SlaveTookCommit(5, ran_s), healing.MasterShowedOffset(0)]


def failed_behind_the_proxy(*more, how="kill", listed_at=101):
    failover = [proxy.MasterListed(0, "a0"), h.GroupWhole(10), stop(how, 99), proxy.MasterListed(listed_at, "a1")]
    return timeline(failover, proxy.SendEnded("m", 100, 103, "timeout"), *more)


def failed_pull(unlisted_at):
    return [proxy.MasterListed(unlisted_at, ""), proxy.PullEnded(100, 103, served=False)]


def second_vote_after_a_lost_disk(first):
    return [h.VoteGiven("a", 1, first, (1, first)), h.NodeStopped("a", "disk"), h.VoteGiven("a", 1, "c", (1, "c"))]


A1_DAMAGED = h.FaultBegan("a1", "damage", 1)
EDGES = [
    Edge("P-RAFT-9", "its vote for itself", inside=second_vote_after_a_lost_disk("a"), outside=second_vote_after_a_lost_disk("b")),
    Edge("P-EL-4", "faults beyond the table", forgotten(blackout(101)), forgotten(blackout(98))),
    Edge("P-EL-5", "faults beyond the table", forgotten(blackout(101)), forgotten(blackout(98))),
    Edge("P-EL-11", "faults beyond the table", forgotten(blackout(101)), forgotten(blackout(98))),
    Edge("P-EL-12", "faults beyond the table", forgotten(blackout(101)), forgotten(blackout(98))),
    Edge("P-LCK-4", "faults beyond the table", forgotten(blackout(101)), forgotten(blackout(98))),
    Edge("P-EL-4", "power cuts under ASYNC_FLUSH", forgotten(blackout(101)), forgotten(blackout(101), sync_flush=True)),
    Edge(
        "P-EL-4",
        "a second fault before the group is whole",
        forgotten(stop("power", 101), stop("kill", 103, "a1")),
        forgotten(stop("power", 101), h.GroupWhole(102), stop("kill", 103, "a1")),
    ),
    Edge(
        "P-EL-4",
        "a lost disk and another fault",
        forgotten(stop("disk", 101), stop("kill", 102, "a1"), mode="controller"),
        forgotten(stop("disk", 101), stop("kill", 102, "a1")),
    ),
    Edge(
        "P-EL-4",
        "two damaged tails",
        forgotten(fault("damage", 101, 102), fault("damage", 103, 104, "a1")),
        forgotten(fault("damage", 101, 102), fault("damage", 103, 104)),
    ),
    Edge("P-EL-6", "a broker that lost data", one_holder(stop("disk", 1, "a1")), one_holder(stop("disk", 1, "a1"), h.GroupWhole(99))),
    Edge("P-EL-7", "a broker that lost data", one_holder(stop("disk", 1, "a1")), one_holder(stop("disk", 1, "a1"), h.GroupWhole(99))),
    Edge("P-EL-6", "a damaged log", one_holder(A1_DAMAGED, LogDamaged("a1", 1)), one_holder(A1_DAMAGED)),
    Edge("P-EL-7", "a damaged log", one_holder(A1_DAMAGED, LogDamaged("a1", 1)), one_holder(A1_DAMAGED)),
    Edge("P-EL-6", "faults beyond the table", one_holder(blackout(99.5)), one_holder(blackout(98))),
    Edge("P-EL-7", "faults beyond the table", one_holder(blackout(99.5)), one_holder(blackout(98))),
    Edge("P-EL-2", "a recognised retry", deposed(repeats=True), deposed(repeats=False)),
    Edge("P-EL-9", "a recognised retry", deposed(repeats=True), deposed(repeats=False)),
    Edge(
        "P-EL-12",
        "an unanswered change",
        forgotten(h.EntryChanged("e", 0, False, 1, 1)),
        forgotten(h.EntryChanged("other", 0, False, 1, 1)),
    ),
    Edge("P-EL-12", "a deposed master", forgotten(h.MasterBegan("a1", 2, 2, 119)), forgotten(h.MasterBegan("a1", 2, 2, 121))),
    Edge("P-CTL-1", "a removed id", id_changes_hands(removed=1), id_changes_hands(removed=2)),
    Edge("P-CTL-4", "an operator's choice", shorter_log_wins(designated=True), shorter_log_wins()),
    Edge("P-CTL-4", "an empty set", shorter_log_wins(members=()), shorter_log_wins(members=(2,))),
    Edge("P-RAFT-2", "a later term", unsaved_vote(saved_term=2), unsaved_vote(saved_term=1)),
    Edge("P-HEAL-1", "deleted messages", moved_ahead(queue_begins=5), moved_ahead(queue_begins=4)),
    Edge("P-HEAL-3", "an early restart", forgotten_commit(ran_s=5), forgotten_commit(ran_s=6)),
    Edge("P-PXY-1", "a slow election", failed_behind_the_proxy(listed_at=102.4), failed_behind_the_proxy(listed_at=102.2)),
    Edge(
        "P-PXY-1",
        "a long time without a master",
        failed_behind_the_proxy(proxy.MasterListed(99.5, ""), listed_at=102),
        failed_behind_the_proxy(proxy.MasterListed(99.7, ""), listed_at=102),
    ),
    Edge("P-PXY-1", "another fault", failed_behind_the_proxy(stop("kill", 11, "a2")), failed_behind_the_proxy(stop("kill", 9, "a2"))),
    Edge("P-PXY-1", "a stop without a hand-over", failed_behind_the_proxy(how="close"), failed_behind_the_proxy(how="kill")),
    Edge("P-PXY-4", "the dead master is still listed", failed_pull(unlisted_at=101), failed_pull(unlisted_at=99)),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge):
    edge.check()
