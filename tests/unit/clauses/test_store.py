"""The exemptions of the pages about one broker's store."""

from __future__ import annotations

import trmq_specs.history as h
from trmq_specs.store.recovery import TruncationBegan, TruncationEnded
from unit.clauses.edges import QUEUE, Edge, each

PUT = h.PutAccepted("m", QUEUE, 0, 0, 100, keys=("k",))
NEXT_PUT = h.PutAccepted("n", QUEUE, 1, 100, 100, keys=("k",))
OK = h.PutAnswered("m", "OK")
KILL = h.StoreStopped("kill")
POWER = h.StoreStopped("power")


def found(*, final=True):
    record = h.DiskRecord("m", QUEUE, 0, 0, 0, 100, 100, crc_holds=True, intact=True, digest=0, by_key=True)
    return h.StoreSnapshot((record,), {}, 0, 100, 1000, True, final=final)


def empty(start=0):
    return h.StoreSnapshot((), {}, start, start, 1000, True)


def after_a_put(*more):
    return [PUT, *more]


def read(*, digest=0, max_offset=1):
    return h.RecordDelivered("m", QUEUE, 0, 0, 100, 100, 0, max_offset, digest, crc_holds=True, intact=True)


def refused_but_stored(flushed):
    return [PUT, h.PutRefused("m", QUEUE, "no room"), h.FlushReported(flushed), POWER, found()]


def missing_beside_damage(damaged):
    return [PUT, OK, NEXT_PUT, h.RecordCorrupted(damaged, proven=False), KILL, empty()]


def start_refused(*, proven):
    return [PUT, h.RecordCorrupted("m", proven), h.StartRefused("damage")]


def part_of_a_batch(*ids):
    """Only m survives."""
    return [*(h.PutAccepted(id, QUEUE, n, 100 * n, 100, batch=1) for n, id in enumerate(ids)), POWER, found()]


def undispatched(*more):
    return [PUT, *more, h.StoreIdle(2, 0, {})]


def only_the_newer(most):
    return [PUT, OK, NEXT_PUT, h.KeyQueried("T", "k", 0, 9, most, ("n",))]


def deletion(used):
    """A round outside the hour for deleting removes an unexpired segment."""
    return h.RetentionRan((0, 1000), (1000,), {}, 0, 9, False, used, due_above=0.75, force_above=0.85, refuse_above=0.9)


def truncated_away(start):
    """The record lies below the truncation."""
    return [PUT, TruncationBegan(100, (("m", 100),)), TruncationEnded(), empty(start)]


EDGES = [
    Edge("P-REC-10", "retention has removed the record", inside=truncated_away(100), outside=truncated_away(0)),
    Edge("P-REC-11", "a damaged record", inside=start_refused(proven=True), outside=[PUT, h.StartRefused("damage")]),
    Edge("P-REC-11", "the store is in use", inside=[found(), h.StartRefused("locked")], outside=[found(), KILL, h.StartRefused("locked")]),
    Edge("P-LOG-6", "a prefix after a crash", part_of_a_batch("m", "n"), part_of_a_batch("n", "m")),
    Edge(
        "P-LOG-3", "a power loss under ASYNC_FLUSH", after_a_put(read(digest=1), POWER, found()), after_a_put(read(digest=1), KILL, found())
    ),
    Edge("P-LOG-5", "a refusal before the next flush", refused_but_stored(flushed=0), refused_but_stored(flushed=100)),
    Edge("P-REC-3", "a refusal before the next flush", refused_but_stored(flushed=0), refused_but_stored(flushed=100)),
    Edge(
        "P-FLUSH-3",
        "a restart",
        after_a_put(h.LogDurable(100), h.FlushReported(100), KILL, h.FlushReported(0)),
        after_a_put(h.LogDurable(100), h.FlushReported(100), h.FlushReported(0)),
    ),
    Edge("P-FLUSH-4", "a crash", after_a_put(KILL), after_a_put(h.StoreStopped("close"))),
    Edge("P-FLUSH-6", "the next start", after_a_put(h.SyncFailed(), KILL, PUT, OK), after_a_put(h.SyncFailed(), PUT, OK)),
    Edge("P-REC-2", "retention", after_a_put(OK, KILL, empty(start=100)), after_a_put(OK, KILL, empty(start=99))),
    Edge("P-REC-2", "damage", missing_beside_damage("m"), missing_beside_damage("n")),
    Edge("P-REC-3", "a record that no start has served", after_a_put(OK, POWER, empty()), after_a_put(OK, found(), POWER, empty())),
    Edge("P-REC-4", "proven damage", start_refused(proven=True), start_refused(proven=False)),
    Edge(
        "P-REC-6",
        "an unfinished recovery",
        after_a_put(KILL, found(final=False), POWER, empty()),
        after_a_put(KILL, found(), POWER, empty()),
    ),
    Edge("P-REC-6", "a put in between", after_a_put(empty(), PUT, KILL, found()), after_a_put(empty(), KILL, found())),
    Edge("P-REC-6", "retention in between", after_a_put(found(), KILL, empty(start=1000)), after_a_put(found(), KILL, empty())),
    Edge("P-CQ-4", "a refused put", undispatched(h.PutRefused("m", QUEUE, "")), undispatched(h.PutRefused("m", QUEUE, ""), PUT)),
    Edge("P-CQ-4", "a stop", undispatched(KILL), undispatched(KILL, NEXT_PUT)),
    Edge("P-CQ-7", "a restart", after_a_put(read(max_offset=2), POWER, read()), after_a_put(read(max_offset=2), read())),
    Edge("P-IDX-2", "a full result", only_the_newer(most=1), only_the_newer(most=2)),
    Edge("P-CLEAN-2", "no round since the start", after_a_put(deletion(0.95), empty(), PUT), after_a_put(empty(), deletion(0.95), PUT)),
    Edge("P-CLEAN-3", "a disk that is too full", after_a_put(deletion(0.86)), after_a_put(deletion(0.84))),
    Edge("P-CLEAN-4", "too full to wait", after_a_put(deletion(0.76)), after_a_put(deletion(0.74))),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge):
    edge.check()
