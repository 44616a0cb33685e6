"""The exemptions of the pages `retry`, `duplicates`, `once` and `order`."""

from __future__ import annotations

import trmq_specs.history as h
from unit.clauses.edges import (
    QUEUE,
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
    log,
    master,
    pull,
    restart,
    send,
    send_back,
    slave,
    timeline,
    told_offset,
)


def retry(at, times=1, offset=0, member="c"):
    return delivered(at, offset, queue=RETRIES, times=times, member=member)


def dead_letters(count, *more):
    """The final read is at 500 s."""
    first = h.CopyStored("a0", "a", "m", QUEUE, 0, 0, "first", "", "", 0, 499)
    letters = [h.CopyStored("a0", "a", "m", ("%DLQ%g", 0), n, 2, f"dead{n}", "first", "T", 0, 499) for n in range(count)]
    return timeline(cluster(), joined(), first, letters, final_read(500, "m"), *more)


def last_try(*more, good=True):
    """The only retry comes at 110 s and fails. `good`: its send-back is confirmed."""
    return timeline(cluster(), joined(), send_back(100), retry(110), send_back(111, 1, good=good), *more)


def repeated(*more, good=True):
    return last_try(retry(116, times=2), *more, good=good)


def second_copy(*more):
    return last_try(retry(500, offset=1), *more)


def overtaken_copy(*, good):
    return timeline(cluster(), send_back(100, good=good), send_back(105, 1), retry(110))


def never_repeated(*more):
    return timeline(joined(), told_offset(1, 0), handled(2, good=False), final_read(100), *more)


def holds(*queues):
    return h.QueuesAssigned("c", "g", "T", frozenset(queues), 3)


def late_retry(at):
    return timeline(cluster(), joined(), send_back(1), fault("cut", 2, 100), retry(at))


def delayed_twice(*more, connected_at=0):
    """The message is due at 110 s."""
    connected = h.SlaveConnected(1, "a0", "a1", at=connected_at)
    return timeline(cluster(), connected, joined(), delayed(100), delivered(110), delivered(500, offset=1), *more)


def finished_twice(moved_at):
    return timeline(joined(), delivered(2), handled(3), delivered(5), pull(moved_at, "MOVED"))


def no_last_commit(*more):
    return timeline(cluster(), joined(), told_offset(1, 0), delivered(2), handled(4), left("close", 10), told_offset(20, 0, "d"), *more)


def stored_twice(*more):
    return timeline(master(), h.BrokerRemembers("a0", 2, 60), log(500, "m", "m"), final_read(500, "m", "m"), *more)


def wrong_record(*more):
    return timeline(h.BrokerRemembers("a0", 2, 60), send(10), log(20, "other"), *more)


def leaves_the_group(at):
    return [h.ProducerStays("p", 10), h.SendAttempted("m", "p", "a", 0), h.SendAttempted("m", "p", "b", 0, at=at)]


def passes_the_window(at):
    return [h.ConsumerRemembers("c", 2, 60), handled(0), delivered(at)]


def misses_the_new_master(*more):
    masters = [h.BrokerRegistered("a", 0, "old"), h.BrokerRegistered("a", 0, "new", at=10)]
    return timeline(h.ProducerStays("p", 60), h.SendAttempted("m", "p", "a", 0), masters, *more)


def same_offset(*more):
    return timeline(cluster(), send(10, "earlier"), send(20), *more)


def locked(at, member):
    return h.QueuesLocked(member, "a0", "g", frozenset({QUEUE}), at)


def two_owners(*more, at=110):
    first = [locked(100, "c"), delivered(100)]
    return timeline(cluster(), joined(orderly=True), first, locked(at, "d"), delivered(at, member="d"), *more)


def promotion(log_end):
    """The master's log ends at 500 after the first lock."""
    copying = [h.SlaveConnected(1, "a0", "a1", at=0), h.LogSent(1, 0, 500, 0, 500, at=101), h.AckSent(1, 500, 500, 0, at=101)]
    return [*copying, master("a1", at=105, log_end=log_end)]


EDGES = [
    Edge(
        "P-RTY-4",
        "one for each final send-back",
        dead_letters(2, send_back(1, 1, good=False), send_back(2, 1)),
        dead_letters(2, send_back(1, 0, good=False), send_back(2, 1)),
    ),
    Edge(
        "P-RTY-4",
        "an unconfirmed final send-back",
        dead_letters(0, send_back(490, 1, good=False)),
        dead_letters(0, send_back(480, 0, good=False), send_back(490, 1)),
    ),
    Edge(
        "P-RTY-4", "60 s to make up for it", dead_letters(0, send_back(441, 1, good=False)), dead_letters(0, send_back(439, 1, good=False))
    ),
    Edge(
        "P-RTY-4",
        "an unflushed dead letter",
        dead_letters(0, send_back(1, 1), restart("power", 11)),
        dead_letters(0, send_back(1, 1), restart("power", 12)),
    ),
    Edge("P-RTY-4", "a repeat without a confirmation", repeated(good=False), repeated(good=True)),
    Edge("P-RTY-4", "a minute until the next send-back", repeated(retry(160, 3), good=False), repeated(retry(180, 3), good=False)),
    Edge(
        "P-RTY-4",
        "one repeat for each send-back",
        repeated(send_back(117, 2, good=False), retry(122, 3), good=False),
        repeated(send_back(117, 2), retry(122, 3), good=False),
    ),
    Edge(
        "P-RTY-4",
        "the member's own send-back",
        repeated(send_back(112, 1, good=False)),
        repeated(send_back(112, 1, good=False, member="d")),
    ),
    Edge("P-RTY-4", "the member's own copy", last_try(retry(116, 2), good=False), last_try(retry(116, 2, member="d"), good=False)),
    Edge("P-RTY-4", "a stop of the queue's master", repeated(restart("kill", 112)), repeated(restart("kill", 112, "b0"))),
    Edge("P-RTY-4", "40 s after a fault", repeated(fault("cut", 1, 71)), repeated(fault("cut", 1, 69))),
    Edge("P-RTY-4", "40 s after a promotion", repeated(master("a1", 71)), repeated(master("a1", 69))),
    Edge("P-RTY-4", "the copy of a send-back in doubt", overtaken_copy(good=False), overtaken_copy(good=True)),
    Edge("P-RTY-4", "one copy for each send-back", second_copy(send_back(101)), second_copy(send_back(101), retry(501, offset=2))),
    Edge("P-RTY-4", "a crash soon after the delivery", second_copy(restart("kill", 179)), second_copy(restart("kill", 181))),
    Edge("P-RTY-2", "the member leaves", never_repeated(left("kill", 3)), never_repeated(left("kill", 3, "d"))),
    Edge("P-RTY-2", "it gives up the queue", never_repeated(holds()), never_repeated(holds(("a", 0)))),
    Edge("P-RTY-2", "another member takes it", never_repeated(told_offset(3, 0, "d")), never_repeated(told_offset(3, 0))),
    Edge("P-RTY-3", "an unstable group", late_retry(at=171), late_retry(at=173)),
    Edge("P-DUP-1", "a delayed message", stored_twice(delayed(1)), stored_twice(send(1))),
    Edge("P-DUP-3", "a move", finished_twice(moved_at=4), finished_twice(moved_at=1)),
    Edge("P-DUP-4", "70 s after the delivery", delayed_twice(restart("kill", 179)), delayed_twice(restart("kill", 181))),
    Edge("P-DUP-4", "a crash in that group", delayed_twice(restart("kill", 111)), delayed_twice(restart("kill", 111, "b0"))),
    Edge(
        "P-DUP-4",
        "a fault prolongs it",
        delayed_twice(fault("cut", 120, 300), restart("kill", 369)),
        delayed_twice(fault("cut", 120, 300), restart("kill", 371)),
    ),
    Edge(
        "P-DUP-4",
        "a clean stop after a fault",
        delayed_twice(fault("cut", 1, 51), restart("close", 120)),
        delayed_twice(fault("cut", 1, 49), restart("close", 120)),
    ),
    Edge(
        "P-DUP-4",
        "a slave that has just connected",
        delayed_twice(restart("close", 120), connected_at=116),
        delayed_twice(restart("close", 120), connected_at=114),
    ),
    Edge("P-DUP-5", "a lasting fault", no_last_commit(fault("cut", 5, 11)), no_last_commit(fault("cut", 5, 9))),
    Edge("P-DUP-5", "no master", no_last_commit(restart("kill", 9.5)), no_last_commit(restart("kill", 8))),
    Edge("P-DUP-5", "a stop in that group", no_last_commit(restart("kill", 11)), no_last_commit(restart("kill", 11, "b0"))),
    Edge(
        "P-DUP-5", "a death in that consumer group", no_last_commit(left("kill", 11, "d")), no_last_commit(left("kill", 11, "d", "other"))
    ),
    Edge("P-DUP-5", "it gave up the queue", no_last_commit(holds(("a", 0)), holds()), no_last_commit(holds(("a", 0)))),
    Edge("P-ONCE-1", "the window's time", stored_twice(send(1), send(62)), stored_twice(send(1), send(60))),
    Edge(
        "P-ONCE-1",
        "the window's size",
        stored_twice(send(1), send(2, "x"), send(3, "y"), send(4)),
        stored_twice(send(1), send(2, "x"), send(4)),
    ),
    Edge("P-ONCE-1", "a start without a window", stored_twice(send(1), send(2), slave()), stored_twice(send(1), send(2), master("b0"))),
    Edge("P-ONCE-1", "a delayed message", stored_twice(delayed(1), delayed(2)), stored_twice(send(1), send(2))),
    Edge("P-ONCE-2", "a later stop", wrong_record(restart("power", 11)), wrong_record(restart("power", 8))),
    Edge("P-ONCE-3", "its time is over", leaves_the_group(at=11), leaves_the_group(at=9)),
    Edge("P-ONCE-4", "the window's time", passes_the_window(at=61), passes_the_window(at=59)),
    Edge("P-ONCE-5", "a lasting fault", misses_the_new_master(fault("cut", 1, 11)), misses_the_new_master(fault("cut", 1, 9))),
    Edge("P-ORD-1", "a failure in that group", same_offset(restart("power", 11)), same_offset(restart("power", 11, "b0"))),
    Edge("P-ORD-1", "a failure in between", same_offset(restart("power", 11)), same_offset(restart("power", 8))),
    Edge("P-ORD-1", "a replaced master", same_offset(master("a1", 11), master("a0", 12)), same_offset(master("a0", 12))),
    Edge(
        "P-ORD-1",
        "a retry at a window",
        same_offset(h.BrokerRemembers("a0", 2, 60), send(1, status="FLUSH_DISK_TIMEOUT")),
        same_offset(h.BrokerRemembers("a0", 2, 60)),
    ),
    Edge("P-ORD-2", "an expired lease", two_owners(at=131), two_owners(at=129)),
    Edge("P-ORD-2", "a new master lacks the lock", two_owners(promotion(log_end=499)), two_owners(promotion(log_end=500))),
    Edge("P-ORD-2", "30 s after it replaced the granter", two_owners(master("a1", at=80)), two_owners(master("a1", at=79))),
    Edge("P-ORD-2", "a master without slaves", two_owners(restart("kill", 101)), two_owners(restart("kill", 98))),
    Edge("P-ORD-2", "only a master forgets locks", two_owners(restart("kill", 101)), two_owners(restart("kill", 101, "a1"))),
    Edge("P-LCK-1", "only a master forgets locks", two_owners(restart("kill", 101)), two_owners(restart("kill", 101, "a1"))),
    Edge("P-LCK-1", "an expired lock", two_owners(at=161), two_owners(at=159)),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge):
    edge.check()
