"""The exemptions of the pages `ack`, `ha_transfer`, `slave_read`, `loss` and `checker`."""

from __future__ import annotations

import trmq_specs.history as h
from unit.clauses.edges import (
    QUEUE,
    Edge,
    cluster,
    commit,
    corrupted,
    delivered,
    each,
    fault,
    final_read,
    joined,
    log,
    master,
    pause,
    pull,
    restart,
    send,
    slave,
    stop,
    timeline,
    told_offset,
)


def pair(*more, **settings):
    return timeline(cluster(role="SYNC_MASTER", need=2, **settings), *more)


def connected(at):
    return [h.SlaveConnected(1, "a0", "a1", at=at), h.LogSent(1, 0, 0, at=at)]


def no_copy(*more, wait=True):
    """SEND_OK comes at 100 s, though no slave has the record."""
    return pair(send(100, wait=wait), *more, min_in_sync=2)


def slow_answer(*more, took_s=8, **settings):
    sends = send(100, status="SLAVE_NOT_AVAILABLE", took_s=took_s) + send(100, "unwaited", took_s=took_s, wait=False)
    return pair(sends, *more, **settings)


def answered_again(*more):
    return pair(send(100), h.SendAnswered("m", "a0", "OK", 0, 100, 101), *more)


def reconnected(*more):
    """The slave has reported only on its first connection."""
    first = [*connected(1), h.AckReceived(1, 0, 0, 2), h.SlaveDisconnected(1, at=3)]
    restarted = [stop("kill", 4), master(at=5, role="SYNC_MASTER", need=2, min_in_sync=2)]
    return no_copy(first, restarted, h.SlaveConnected(2, "a0", "a1", at=6), *more)


def no_answer(*more):
    return pair(h.SendReceived("m", "a0", at=100), final_read(200), *more)


def dropped_record(*more, start=0):
    return pair(send(100, status="FLUSH_SLAVE_TIMEOUT"), log(200, start=start), *more)


def read_ahead(*, end_at_connect=0, behind=0):
    return pair(connected(1), h.AckReceived(1, 0, end_at_connect, 1), pull(2, records=((0, 0, 0),), behind=behind), gap=1000)


def no_recovery(*more, copies=("a0", "a1")):
    sends = [h.SendFinished("m", "FAILED", at, at=at) for at in (100, 301)]
    return pair(sends, h.ReplicasIdle(20, "a", dict.fromkeys(copies, 0), at=400), *more)


def logs_differ(*more):
    logs = [log(100, data=b"xx"), log(100, data=b"y", node="a1")]
    return pair(connected(50), logs, h.ReplicasIdle(20, "a", {"a0": 2, "a1": 1}, at=100), *more)


def false_report(*, plain):
    return [slave(plain=plain), *connected(1), h.AckSent(1, 100, 0, 0, 2)]


def no_heartbeat(*more):
    return pair(connected(100), h.LogSent(1, 0, 0, at=110), *more)


def tail_returns(magic):
    tail = bytes.fromhex("00000008" + magic)
    return [h.TailTruncated("a0", 0, 8, tail, tail), log(1, data=tail)]


def crowded_out(*more):
    return timeline([h.SlaveConnected(n, "a0", "stranger") for n in range(60)], slave(at=1), final_read(10), *more)


def other_bytes(connected_at):
    return pair(log(1, "m"), connected(connected_at), pull(10, node="a1", records=((0, 0, 7),), max_offset=1))


def not_redirected(connected_at):
    return pair(connected(connected_at), pull(10, behind=2, comfortable=1))


def slow_switch(*more, code="FOUND", at=140):
    return pair(delivered(10), stop("kill", 100), pull(at, code, node="a1"), *more)


def missing_entry(*more, reported=500):
    """The master's log ends at 500 after the change."""
    copying = [h.SlaveConnected(1, "a0", "a1", at=0), h.LogSent(1, 0, 500, 0, 500, at=4), h.AckSent(1, reported, reported, 0, at=4)]
    shown = [h.TableSeen("a1", "topics", {"T": "1"}, 35), h.TableSeen("a1", "topics", {}, 100)]
    return pair(h.TableChanged("a0", "topics", "T", "1", 1), copying, shown, *more)


def stored(*more):
    """An ASYNC_MASTER answers at 100 s."""
    return timeline(cluster(), send(100), *more)


def lost(*more):
    return stored(final_read(500), *more)


def replaced(*more):
    return stored(delivered(100), send(200, "other"), delivered(200, id="other"), *more)


def phantom(*more):
    return stored(delivered(101), delivered(102, id="altered"), delivered(103, offset=2), *more)


def comes_again(*more):
    return stored(delivered(101), commit(110, 1), delivered(120), *more)


def never_read(*more):
    return stored(h.TopicDrained("g", at=200), h.QueueRead(QUEUE, "a", 0, ("m",), 200), *more)


EDGES = [
    Edge("P-ACK-1", "WAIT=false", no_copy(wait=False), no_copy(wait=True)),
    Edge("P-ACK-6", "WAIT=false", no_copy(wait=False), no_copy(wait=True)),
    Edge("P-ACK-7", "WAIT=false", no_copy(wait=False), no_copy(wait=True)),
    Edge("P-ACK-7", "a report since the master's start", reconnected(h.AckReceived(2, 0, 0, 7)), reconnected()),
    Edge("P-ACK-4", "a second attempt", answered_again(h.SendReceived("m", "a0", at=100.5)), answered_again()),
    Edge("P-ACK-8", "WAIT=false", no_copy(wait=False), no_copy(wait=True)),
    Edge("P-ACK-9", "WAIT=false", no_copy(wait=False), no_copy(wait=True)),
    Edge("P-ACK-3", "10 s after a slow disk", slow_answer(fault("slow-disk", 1, 91)), slow_answer(fault("slow-disk", 1, 89))),
    Edge("P-ACK-4", "10 s after a slow disk", slow_answer(fault("slow-disk", 1, 91)), slow_answer(fault("slow-disk", 1, 89))),
    Edge("P-ACK-9", "10 s after a slow disk", slow_answer(fault("slow-disk", 1, 91)), slow_answer(fault("slow-disk", 1, 89))),
    Edge("P-ACK-3", "not before the disk is slow", slow_answer(fault("slow-disk", 101, 200)), slow_answer(fault("slow-disk", 109, 200))),
    Edge("P-ACK-3", "the master's own disk", slow_answer(fault("slow-disk", 1, 200)), slow_answer(fault("slow-disk", 1, 200, "a1"))),
    Edge(
        "P-ACK-3",
        "at most 10 s more",
        slow_answer(fault("slow-disk", 1, 200), took_s=10),
        slow_answer(fault("slow-disk", 1, 200), took_s=11),
    ),
    Edge("P-ACK-3", "a pause", slow_answer(pause(100.1, 108)), slow_answer(pause(90, 99))),
    Edge("P-ACK-4", "a pause", slow_answer(pause(100.1, 108)), slow_answer(pause(90, 99))),
    Edge("P-ACK-9", "a pause", slow_answer(pause(100.1, 108)), slow_answer(pause(90, 99))),
    Edge("P-ACK-4", "the master stops", no_answer(stop("kill", 101)), no_answer(stop("kill", 101, "a1"))),
    Edge("P-ACK-4", "the connection ends", no_answer(h.SendAbandoned("m", "a0", 101)), no_answer(h.SendAbandoned("other", "a0", 101))),
    Edge("P-ACK-4", "the machine fails", dropped_record(restart("power", 101)), dropped_record(restart("kill", 101))),
    Edge("P-ACK-4", "it becomes a slave", dropped_record(slave("a0", 101)), dropped_record(master("a0", 101))),
    Edge("P-ACK-4", "the record expires", dropped_record(start=100), dropped_record(start=99)),
    Edge("P-ACK-4", "a corrupted log", dropped_record(corrupted(1)), dropped_record(corrupted(1), restart("disk", 2))),
    Edge("P-ACK-9", "the flush", slow_answer(sync_flush=True), slow_answer(sync_flush=False)),
    Edge(
        "P-ACK-9",
        "a slave has just left",
        no_copy(connected(1), h.SlaveDisconnected(1, at=99.8)),
        no_copy(connected(1), h.SlaveDisconnected(1, at=99.7)),
    ),
    Edge("P-ACK-9", "a pause has just ended", no_copy(pause(1, 99.8)), no_copy(pause(1, 99.7))),
    Edge(
        "P-ACK-9",
        "a second attempt",
        no_copy(send(1, status="SLAVE_NOT_AVAILABLE")),
        no_copy(send(1, "other", status="SLAVE_NOT_AVAILABLE")),
    ),
    Edge("P-ACK-11", "stored before the slave came", read_ahead(end_at_connect=100), read_ahead(end_at_connect=0)),
    Edge("P-ACK-11", "a slave out of sync", read_ahead(behind=1000), read_ahead(behind=999)),
    Edge("P-ACK-12", "a fault", no_recovery(fault("cut", 1, 102)), no_recovery(fault("cut", 1, 99))),
    Edge("P-ACK-12", "a broker is no copy", no_recovery(copies=("a0",)), no_recovery()),
    Edge("P-HA-1", "not before the corruption", logs_differ(corrupted(99)), logs_differ(corrupted(101))),
    Edge("P-HA-5", "not before the corruption", logs_differ(corrupted(99)), logs_differ(corrupted(101))),
    Edge(
        "P-HA-1",
        "until the disk is replaced",
        logs_differ(corrupted(1), restart("power", 2)),
        logs_differ(corrupted(1), restart("disk", 2)),
    ),
    Edge(
        "P-HA-5",
        "until the disk is replaced",
        logs_differ(corrupted(1), restart("power", 2)),
        logs_differ(corrupted(1), restart("disk", 2)),
    ),
    Edge("P-HA-3", "a plain slave", false_report(plain=True), false_report(plain=False)),
    Edge("P-HA-6", "a pause", no_heartbeat(pause(101, 109)), no_heartbeat(pause(90, 99))),
    Edge("P-HA-6", "a stop ends a pause", no_heartbeat(h.NodePaused("a0", 101)), no_heartbeat(h.NodePaused("a0", 1), restart("kill", 2))),
    Edge("P-HA-9", "a filler", tail_returns(magic="CBD43194"), tail_returns(magic="DAA320A7")),
    Edge("P-HA-10", "the slave stops", crowded_out(stop("kill", 2, "a1")), crowded_out(stop("kill", 2, "b0"))),
    Edge("P-SLV-1", "before it has found its master", other_bytes(connected_at=11), other_bytes(connected_at=9)),
    Edge("P-SLV-2", "no connected slave", not_redirected(connected_at=11), not_redirected(connected_at=9)),
    Edge("P-SLV-6", "a held pull", slow_switch(code="EMPTY", at=145), slow_switch(code="EMPTY", at=147)),
    Edge("P-SLV-6", "a paused slave", slow_switch(h.NodePaused("a1", 1)), slow_switch(h.NodePaused("a1", 1), restart("kill", 2, "a1"))),
    Edge("P-SLV-6", "a stopped slave", slow_switch(restart("kill", 101, "a1")), slow_switch(restart("kill", 98, "a1"))),
    Edge(
        "P-SLV-6",
        "a released lock",
        slow_switch(h.QueuesUnlocked("c", "a0", "g", at=11)),
        slow_switch(h.QueuesUnlocked("c", "a0", "g", at=9)),
    ),
    Edge("P-META-1", "the slave lacks that log", missing_entry(stop("kill", 9), reported=499), missing_entry(stop("kill", 9))),
    Edge("P-META-1", "a pause", missing_entry(pause(65, 99), reported=499), missing_entry(pause(67, 99), reported=499)),
    Edge("P-META-1", "65 s without it", missing_entry(slave(at=36), reported=499), missing_entry(slave(at=34), reported=499)),
    Edge(
        "P-META-1",
        "the master stops in that time",
        missing_entry(stop("kill", 65), reported=499),
        missing_entry(stop("kill", 67), reported=499),
    ),
    Edge("P-META-1", "it has lost it", missing_entry(slave(at=50, log_end=499)), missing_entry(slave(at=50, log_end=500))),
    Edge("P-META-2", "the slave restarts", missing_entry(slave(at=36)), missing_entry(slave(at=34))),
    Edge("P-LOSS-1", "an unflushed message", lost(restart("power", 110)), lost(restart("power", 111))),
    Edge(
        "P-LOSS-1", "a pause delays the flush", lost(pause(101, 200), restart("power", 210)), lost(pause(101, 200), restart("power", 211))
    ),
    Edge("P-LOSS-1", "the master's disk", lost(restart("disk", 200)), lost(restart("disk", 200, "a1"))),
    Edge("P-LOSS-1", "a promotion", lost(master("a1", 200)), lost(master("a0", 200))),
    Edge(
        "P-LOSS-1",
        "both copies",
        no_copy(stop("disk", 101), stop("disk", 102, "a1"), final_read(200)),
        no_copy(stop("disk", 101), stop("kill", 102, "a1"), final_read(200)),
    ),
    Edge(
        "P-LOSS-1",
        "a corrupted log",
        lost(corrupted(1), restart("kill", 200)),
        lost(corrupted(1), restart("disk", 2), restart("kill", 200)),
    ),
    Edge("P-HIS-2", "an unflushed message", replaced(restart("power", 110)), replaced(restart("power", 111))),
    Edge("P-HIS-5", "an unflushed message", replaced(restart("power", 110)), replaced(restart("power", 111))),
    Edge("P-HIS-7", "an unflushed message", replaced(restart("power", 110)), replaced(restart("power", 111))),
    Edge("P-HIS-3", "corruption in that group", phantom(corrupted(1)), phantom(corrupted(1, "b0"))),
    Edge("P-HIS-5", "corruption in that group", phantom(corrupted(1)), phantom(corrupted(1, "b0"))),
    Edge("P-HIS-6", "corruption in that group", phantom(corrupted(1)), phantom(corrupted(1, "b0"))),
    Edge("P-HIS-8", "corruption in that group", never_read(corrupted(1)), never_read(corrupted(1, "b0"))),
    Edge("P-HIS-8", "another message had the offset", never_read(delivered(1, id="lost")), never_read(delivered(1, offset=1, id="lost"))),
    Edge("P-HIS-8", "a fault since the commit", comes_again(restart("kill", 111)), comes_again(restart("kill", 108))),
    Edge("P-HIS-8", "a rebalance since the commit", comes_again(joined(111, "d")), comes_again(joined(109, "d"))),
    Edge("P-HIS-8", "an older offset", comes_again(told_offset(111, 0)), comes_again(told_offset(111, 1))),
]


@each(EDGES)
def test_an_exemption_ends_at_its_edge(edge):
    edge.check()
