"""# Replication: a slave's log equals its master's log

The master stores a message and copies it to its slaves, so that their data agree (ref:articles#master-slave). Replication is synchronous or
asynchronous (ref:articles#replication). A slave has its master's cluster name and broker name, and an id above 0 (ref:articles#pairing).

A slave connects to the master's replication port (the HA port), and *reports* the end offset of its commit log as 8-byte numbers. The
master sends *pieces* of its log, each with an offset and a size, and heartbeats of size 0. Both sides check their input. If a master gets
an impossible report, or a slave gets bytes that do not continue its log, it ignores this input and closes the connection with an error
message. A slave whose log is longer than its master's log is not a copy, so the master sends that slave nothing, and does not count it
towards the copies that a send needs. If a former master returns as a slave, it moves its *diverged tail* from its log to a file. The
diverged tail consists of the records at the end of its log that the new master does not have.

The clauses of this page are also based on the classes `DefaultHAConnection` and `DefaultHAClient` in the source code of Apache RocketMQ
5.4.0. Apache RocketMQ is known to violate some clauses of this page: see its GitHub issues apache/rocketmq #3015 and #1155 (the master
believes a slave that reports a log longer than the master's own) and #10666 (records that a truncation has removed stay valid on disk).
Further known defects of Apache RocketMQ are described in ref:ha#H1, #H2, #H5, #H6.

**Not promised**:

- A slave lacks the data that its master has not sent yet.
- A master and a slave do not always compare their logs below the log offset at which the slave begins or continues to copy. If one of the
  two brokers speaks only Apache's replication protocol, and its log differs below that offset but is not longer, nothing detects the
  difference.
- A broker may need 20 seconds (haHousekeepingInterval) to notice that the peer of a replication connection has gone silent.
- If a header or a property of a record is damaged and has no checksum, a slave may copy the damaged record before the master notices the
  damage (P-DMG-1).
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations

from .clause import PAIRS, Witnesses, clause, reachable
from .history import (
    AckReceived,
    AckSent,
    BrokerStarted,
    History,
    LogSent,
    LogSnapshot,
    NodePaused,
    NodeResumed,
    NodeStopped,
    ReplicasIdle,
    SlaveConnected,
    SlaveDisconnected,
    StreamReplayed,
    TailTruncated,
)
from .history.event import FeatureEvent
from .history.event import event as history_event
from .history.faults import CORRUPTED, Faults

ARTICLE = "ref:articles#master-slave"
CONNECTION = "org.apache.rocketmq.store.ha.DefaultHAConnection"
CLIENT = "org.apache.rocketmq.store.ha.DefaultHAClient"
SILENT_S = 20.0
"""A master disconnects a peer that is silent for this long."""
HEARTBEAT_S = 5.0
"""Each side of a connection sends at least this often."""
SLACK_S = 1.0
"""The allowed lateness for both of these times."""
PLACE_S = 5.0
"""The time limit of P-HA-10."""
CROWD = 60
"""P-HA-10 judges a slave's start only if at least this many replication connections are open."""
CATCH_UP_S = 10.0
"""The time limit of P-HA-5."""
CATCH_UP_AGAIN_S = 15.0
"""The time limit of P-HA-5 after a reconnect."""


@history_event
class TailJudged(FeatureEvent):
    """A slave with a diverged tail compared its records with its master's. With `truncates_at` None, it waits for the operator.

    `shared_end` is the end of the last record that both have, if there is one. The tail `has_messages` unless it has only progress.
    """

    shared_end: int | None
    was_master: bool
    has_messages: bool
    is_damaged: bool
    truncates_at: int | None


@history_event
class OutlivedLogJudged(FeatureEvent):
    """A slave's log ends before its master's begins. Its records have these store times, and those up to `expired_ms` have expired."""

    stored_ms: tuple[int, ...]
    expired_ms: int
    is_dropped: bool
    is_damaged: bool


@history_event
class TailCompared(FeatureEvent):
    """Observed on the disks at a `TailTruncated`: the master has the first `shared` records of that tail."""

    node: str
    shared: int
    at: float = 0.0


class Wire:
    """Model: what each replication connection may carry next. The end offset that a slave reports for its commit log never decreases. Each
    piece of the log that the master sends begins where the previous piece ended."""

    def __init__(self) -> None:
        self.first: dict[int, int] = {}  # session → its first valid report
        self.said: dict[int, int] = {}  # session → its last valid report
        self.next: dict[int, int] = {}  # session → the offset at which its next piece must begin
        self.refused: dict[int, AckReceived] = {}  # session → its first invalid report

    def report(self, event: AckReceived) -> bool:
        """Record a report, and return whether the master may accept it. After an invalid report, no other is accepted."""
        if event.session in self.refused:
            return False
        good = self.said.get(event.session, 0) <= event.offset <= event.master_end
        if good:
            self.said[event.session] = event.offset
            self.first.setdefault(event.session, event.offset)
        else:
            self.refused[event.session] = event
        return good

    def piece(self, event: LogSent) -> bool:
        """Whether the piece continues the previous one or begins at the slave's log end. For an empty slave it may begin anywhere."""
        asked = self.first.get(event.session)
        expected = self.next.get(event.session, asked)
        good = asked is not None and (event.offset == expected or (expected == 0 and event.session not in self.next))
        # A heartbeat at offset 0 leaves it open where the first piece for an empty slave begins.
        if event.size or event.offset:
            self.next[event.session] = event.offset + event.size
        return good


def looks(history: History) -> Iterator[list[LogSnapshot]]:
    """Yields the snapshots of one group's members at one moment."""
    found: dict[tuple[int, str], list[LogSnapshot]] = {}
    for seen in history.all(LogSnapshot):
        found.setdefault((seen.moment, seen.group), []).append(seen)
    yield from found.values()


def agree(one: LogSnapshot, other: LogSnapshot) -> bool:
    """Whether two logs have the same bytes in the range that both have. True if they have no common range."""
    low = max(one.start, other.start)
    high = min(one.end, other.end)
    return one.data[low - one.start : high - one.start] == other.data[low - other.start : high - other.start] or high <= low


def followed(history: History) -> Iterator[tuple[LogSnapshot, LogSnapshot]]:
    """Yields snapshots of a master and of a slave that it serves, taken at one moment."""
    sessions: dict[int, SlaveConnected] = {}
    served: set[int] = set()
    last: dict[str, LogSnapshot] = {}
    faults = Faults.of(history)
    for event in history.of(BrokerStarted, SlaveConnected, LogSent, SlaveDisconnected, LogSnapshot):
        match event:
            case BrokerStarted(node=node):
                served -= {session for session in served if sessions[session].master == node}
            case SlaveConnected(session=session):
                sessions[session] = event
            case LogSent(session=session) if session in sessions:
                served.add(session)
            case SlaveDisconnected(session=session):
                served.discard(session)
            case LogSnapshot(node=node):
                last[node] = event
                for link in [sessions[session] for session in sorted(served)]:
                    one = last.get(link.master)
                    other = last.get(link.slave)
                    if any(faults.had(end, {CORRUPTED}, event.at, event.at) for end in (link.master, link.slave)):
                        continue  # replication is not to blame for corrupted bytes
                    if node in (link.master, link.slave) and one and other and one.moment == other.moment:
                        yield one, other


@clause(
    "P-HA-1",
    "While a master replicates to a slave, their commit logs are equal byte for byte in the range of offsets that both have. Exception: "
    "if the master's or the slave's log was corrupted on disk, the two logs may differ until that disk is replaced.",
    source=ARTICLE,
    mutants=("longer_slave_accepted", "slave_serves_other_bytes"),
    upstream="broken after a master has lost the end of its log: the logs differ from that offset on",
    modes=PAIRS,
    faults=("os-crash", "power", "cut"),
)
def logs_are_equal(history: History) -> Witnesses:
    for one, other in followed(history):
        yield (one.node, other.node, one.moment), agree(one, other)


@clause(
    "P-HA-2",
    "A master sends its commit log to a slave in pieces, and the first piece on a connection begins at the end of the slave's log. If the "
    "slave's log is empty, P-HA-8 says where the first piece begins. Each later piece begins where the previous piece ended. A piece lies "
    "within one file (segment) of the commit log, and does not exceed the size limit for pieces: 1 MiB for trmq's slaves, and "
    "haTransferBatchSize (32 KiB by default) for Apache's slaves.",
    source=f"{CONNECTION}$WriteSocketService",
    mutants=("slice_from_wrong_place", "piece_crosses_segment", "pieces_too_long"),
    modes=PAIRS,
)
def pieces_follow(history: History) -> Witnesses:
    wire = Wire()
    sessions = {}
    segment = {}
    for event in history.of(BrokerStarted, SlaveConnected, AckReceived, LogSent):
        if isinstance(event, BrokerStarted):
            segment[event.node] = event.segment_size
        elif isinstance(event, SlaveConnected):
            sessions[event.session] = event
        elif isinstance(event, AckReceived):
            wire.report(event)
        elif isinstance(event, LogSent) and event.session in sessions:
            about = sessions[event.session]
            size = segment.get(about.master, 1 << 30)
            within = event.offset // size == max(event.offset, event.offset + event.size - 1) // size
            yield event, wire.piece(event) and within and event.size <= about.limit


@clause(
    "P-HA-3",
    "On one replication connection, the log offsets that a slave reports to its master as the end of its log never decrease, and never "
    "exceed what the slave has written. If the slave uses SYNC_FLUSH, these offsets never exceed what the slave has flushed to disk. "
    "Exception: the promise does not apply to a slave that speaks only Apache's replication protocol.",
    source=f"{CLIENT}#reportSlaveMaxOffset",
    mutants=("report_before_write", "report_before_sync"),
    upstream="holds for the page cache; the flushed offset is ignored",
    modes=PAIRS,
)
def reports_are_true(history: History) -> Witnesses:
    said: dict[int, int] = {}
    sessions: dict[int, SlaveConnected] = {}
    slaves: dict[str, BrokerStarted] = {}
    for event in history.of(BrokerStarted, SlaveConnected, AckSent):
        if isinstance(event, BrokerStarted):
            slaves[event.node] = event
        elif isinstance(event, SlaveConnected):
            sessions[event.session] = event
        elif isinstance(event, AckSent) and event.session in sessions:
            slave = slaves.get(sessions[event.session].slave)
            if slave is not None and not slave.plain:
                holds = event.durable if slave.sync_flush else event.held
                yield event, said.get(event.session, 0) <= event.offset <= holds
            said[event.session] = event.offset


@clause(
    "P-HA-4",
    "If a slave reports that its log ends beyond the end of the master's log, or below its previous report on the same connection, the "
    "master disconnects that slave. The master sends nothing more on that connection.",
    source="apache/rocketmq #3015, #1155; ref:ha#H6",
    mutants=("longer_slave_accepted", "believes_any_report", "falling_report_believed"),
    upstream="broken: the slave gets heartbeats, and its reports count as acks",
    modes=PAIRS,
    faults=("rogue-peer",),
)
def liars_are_dropped(history: History) -> Witnesses:
    wire = Wire()
    ended: set[int] = set()
    carried_after: set[int] = set()  # the sessions on which the master sent something after an invalid report
    for event in history.of(AckReceived, LogSent, SlaveDisconnected):
        if isinstance(event, AckReceived):
            wire.report(event)
        elif isinstance(event, LogSent) and event.session in wire.refused:
            carried_after.add(event.session)
        elif isinstance(event, SlaveDisconnected):
            ended.add(event.session)
    for session, lie in wire.refused.items():
        yield lie, session in ended and session not in carried_after


@clause(
    "P-HA-5",
    "If the connection between a master and a slave works and no messages are sent, the slave catches up with the master within 10 s. "
    "After a reconnect, the limit is 15 s. Exception: if the master's or the slave's log was corrupted on disk, the slave need not catch "
    "up until that disk is replaced. Exception: a slave whose log is not a copy of its master's log need not catch up while it waits for "
    "an operator (P-HA-12, P-HA-13).",
    source=CLIENT,
    kind="eventually",
    mutants=("push_stops", "no_reconnect"),
    modes=PAIRS,
    faults=("cut", "link", "kill"),
)
def slaves_catch_up(history: History) -> Witnesses:
    faults = Faults.of(history)
    for event in history.all(ReplicasIdle):
        corrupted = any(faults.had(node, {CORRUPTED}, event.at, event.at) for node in event.ends)
        if not corrupted and event.seconds >= (CATCH_UP_AGAIN_S if event.again else CATCH_UP_S):
            yield event, len(set(event.ends.values())) <= 1


@clause(
    "P-HA-6",
    "A broker closes a replication connection if the peer is silent for 20 s (the default of haHousekeepingInterval). Master and slave "
    "each send something at least every 5 s (the default of haSendHeartbeatInterval), so an idle connection stays open. A broker may "
    "exceed each of these two times by up to 1 s. If a broker's process is paused, these times begin again when the pause ends.",
    source="org.apache.rocketmq.store.config.MessageStoreConfig, haHousekeepingInterval",
    kind="eventually",
    mutants=("silence_is_borne", "no_heartbeat"),
    modes=PAIRS,
    faults=("pause", "cut", "rogue-peer"),
)
def silence_ends_a_connection(history: History) -> Witnesses:
    end = history.last_time(LogSent, AckSent, AckReceived, NodeStopped, SlaveDisconnected)
    heard: dict[int, float] = {}  # open session → since when its master has heard nothing
    spoke: dict[tuple[int, str], float] = {}  # (session, kind of event) → when that side last sent
    stopped: dict[str, float] = {}  # node → the end of its pause; infinite while the pause lasts
    sessions: dict[int, SlaveConnected] = {}
    for event in history.of(SlaveConnected, AckReceived, AckSent, LogSent, NodePaused, NodeResumed, SlaveDisconnected, NodeStopped):
        match event:
            case SlaveConnected(session=session):
                sessions[session] = event
                heard[session] = event.at
            case AckReceived(session=session) if session in heard:
                yield event, event.at - heard[session] <= SILENT_S + SLACK_S
                heard[session] = event.at
            case AckSent(session=session) | LogSent(session=session) if session in heard:
                side = (session, type(event).__name__)
                who = sessions[session].slave if isinstance(event, AckSent) else sessions[session].master
                if side in spoke and spoke[side] >= stopped.get(who, 0.0):
                    yield event, event.at - spoke[side] <= HEARTBEAT_S + SLACK_S
                spoke[side] = event.at
            case NodePaused(node=node):
                stopped[node] = float("inf")
            case NodeResumed(node=node):
                stopped[node] = event.at
                heard = {number: event.at if sessions[number].master == node else at for number, at in heard.items()}
            case SlaveDisconnected(session=session) if session in heard:
                since = heard.pop(session)
                if stopped.get(sessions[session].master, 0.0) <= event.at:
                    yield event, event.at - since <= SILENT_S + SLACK_S
                last = spoke.get((session, "LogSent"), event.at)
                if last >= stopped.get(sessions[session].master, 0.0):
                    yield event, event.at - last <= HEARTBEAT_S + SLACK_S
            case NodeStopped(node=node):
                stopped[node] = min(stopped.get(node, 0.0), event.at)  # a stop ends a pause
                heard = {number: at for number, at in heard.items() if sessions[number].master != node}
    for session, at in heard.items():
        yield sessions[session], end - at <= SILENT_S + SLACK_S


@clause(
    "P-HA-7",
    "The log that a slave copies, and the last log offset that it reports to its master, do not depend on how TCP splits the master's "
    "stream of bytes.",
    source=CONNECTION,
    mutants=("header_must_arrive_whole", "word_must_arrive_whole"),
    modes=PAIRS,
    faults=("link",),
)
def pieces_of_tcp_do_not_matter(history: History) -> Witnesses:
    fed = list(history.all(StreamReplayed))
    for event in fed[1:]:
        yield event, (event.log, event.said) == (fed[0].log, fed[0].said)


@clause(
    "P-HA-8",
    "A slave with an empty log begins to copy at the start of the master's first commit log file (segment). With syncFromLastFile, the "
    "slave begins at the start of the master's last file. For a trmq slave, the slave's own setting counts. For an Apache slave, the "
    "master's setting counts.",
    source="ref:ha#H1",
    mutants=("empty_slave_starts_late",),
    upstream="an empty slave always begins with the last file, without a warning",
    modes=PAIRS,
)
def empty_slaves_start_at_a_segment(history: History) -> Witnesses:
    serving: dict[str, BrokerStarted] = {}
    sessions: dict[int, SlaveConnected] = {}
    first: dict[int, AckReceived] = {}
    begun: set[int] = set()
    for event in history.of(BrokerStarted, SlaveConnected, AckReceived, LogSent):
        if isinstance(event, BrokerStarted):
            serving[event.node] = event
        elif isinstance(event, SlaveConnected):
            sessions[event.session] = event
        elif isinstance(event, AckReceived):
            first.setdefault(event.session, event)
        elif isinstance(event, LogSent) and event.size and event.session not in begun:
            begun.add(event.session)
            # Only a slave whose first report is 0 is empty.
            if event.session not in first or first[event.session].offset:
                continue
            about = sessions[event.session]
            size = serving[about.master].segment_size
            slave = serving.get(about.slave)
            last = slave is not None and slave.from_last_segment
            asked = first[event.session]
            start = max(event.master_min, (asked.master_end - 1) // size * size) if last else event.master_min
            right = event.offset == start
            yield event, right and event.offset % size == 0


def only_filler(data: bytes) -> bool:
    """Whether this is only the filler at the end of a segment. It is not a message, and the new master may write the same bytes.

    A filler begins with its size and its magic number, in four bytes each.
    """
    return data[4:8] == bytes.fromhex("CBD43194") and len(data) <= int.from_bytes(data[:4])


@clause(
    "P-HA-9",
    "If a former master truncates its log to follow the new master, it saves the removed records (the tail) to a file. These records "
    "never reappear in its log. Exception: bytes that a truncation has removed may reappear if they are only the filler at the end of a "
    "commit log file.",
    source="apache/rocketmq #10666; ref:design#D7",
    mutants=("tail_is_dropped", "cut_is_not_durable"),
    upstream="broken: the truncated tail is back after a power loss",
    modes=PAIRS,
    faults=("kill", "os-crash", "power", "machine"),
)
def what_is_cut_is_kept_and_gone(history: History) -> Witnesses:
    cuts: dict[str, TailTruncated] = {}
    for event in history.events:
        if isinstance(event, TailTruncated):
            cuts[event.node] = event
            yield event, event.aside == event.dropped
        elif isinstance(event, LogSnapshot) and event.node in cuts and not only_filler(cuts[event.node].dropped):
            cut = cuts[event.node]
            low = max(cut.start, event.start)
            dropped = cut.dropped[low - cut.start :]
            yield (event.node, event.moment), event.data[low - event.start :][: len(dropped)] != dropped


@clause(
    "P-HA-10",
    "When a slave starts, its master begins to replicate to it within 5 s, however many unidentified peers are connected to the master's "
    "replication port. A peer is unidentified if it has shown no token, which a trmq slave gets from its master before it connects to "
    f"that port. The promise also holds with few connections, but the tests measure the 5 s only if at least {CROWD} connections to "
    "replication ports are open. Exception: the promise does not apply if the slave stops or is paused before the master has served it. "
    "Exception: an Apache slave has no token (the secret with which a trmq slave identifies itself on the replication port). The master "
    "admits at most 64 connections without a token to that port, and refuses an Apache slave while all 64 are in use. With "
    "authentication, the master admits connections without a token only from the addresses in haTrustedAddresses.",
    source="ref:design#D14",
    kind="eventually",
    mutants=("strangers_take_all_places",),
    modes=PAIRS,
    faults=("rogue-peer",),
    upstream="the number of connections has no limit",
)
def slaves_find_a_place(history: History) -> Witnesses:
    connected: dict[int, SlaveConnected] = {}
    waiting: dict[str, BrokerStarted] = {}
    now = 0.0
    for event in history.events:
        now = max(now, getattr(event, "at", 0.0))
        match event:
            case SlaveConnected(session=session):
                connected[session] = event
            case LogSent(session=session) if session in connected and connected[session].slave in waiting:
                yield event, event.at - waiting.pop(connected[session].slave).at <= PLACE_S
            case SlaveDisconnected(session=session):
                connected.pop(session, None)
            case BrokerStarted(broker_id=broker_id) if broker_id > 0 and len(connected) >= CROWD:
                waiting[event.node] = event
            case NodeStopped(node=node) | NodePaused(node=node):
                waiting.pop(node, None)
    for event in waiting.values():
        yield event, now - event.at <= PLACE_S


@clause(
    "P-HA-11",
    "When a former master truncates its log to follow the new master, it removes no record that the new master has. The reason is that a "
    "record in both logs may have been acknowledged, so removing it would destroy a copy that SEND_OK has promised. Exception: if a "
    "former master's log is damaged, it may also remove records that the new master has, and then copies these records again.",
    source="ref:ha#4.4",
    mutants=("whole_segment_truncated",),
    upstream="compares logs only under a controller",
    modes=PAIRS,
    faults=("kill", "power", "cut"),
)
def shared_records_stay(history: History) -> Witnesses:
    return ((tail, not tail.shared) for tail in history.all(TailCompared))


@clause(
    "P-HA-12",
    "If the end of a former master's log (its tail) differs from the new master's log, the former master truncates its log right after "
    "the last record that both logs have. Any other slave does that only if its tail contains nothing but progress records, which are a "
    "broker's own notes and not messages. If that slave's tail contains a message or a damaged record, the slave keeps the tail and waits "
    "until an operator discards its log with `trmq store resync`, or makes this slave the master. If an earlier part of its log is "
    "damaged, a broker may take records that both logs have for a part of its tail. It then removes these records too, or waits for an "
    "operator, by the same rules. Exception: if a former master's log has no record in common with the new master's log, the former "
    "master waits for an operator, or replaces its whole log in the case that P-HEAL-7 describes. Exception: a broker does not truncate "
    "its log while its disk has no room to save the removed records in a file.",
    source="ref:ha#4.4",
    mutants=("a_damaged_tail_is_expendable", "damage_hides_the_last_records"),
    upstream="compares logs only under a controller",
    modes=PAIRS,
    faults=("kill", "power", "rot"),
)
def only_spare_tails_go(history: History) -> Witnesses:
    for one in history.all(TailJudged):
        may_truncate = one.was_master or not (one.has_messages or one.is_damaged)
        yield one, one.truncates_at == (one.shared_end if may_truncate else None)


@clause(
    "P-HA-13",
    "If a slave's log ends before its master's log begins, and may contain the only copy of some records, the slave deletes its own log "
    "exactly when all records in the slave's log have expired (fileReservedTime). The slave then copies the master's log. If one of the "
    "records is damaged, the slave may keep the log for longer, until an operator discards the log with `trmq store resync`.",
    source="ref:ha#H1",
    mutants=("the_first_record_dates_a_log", "damage_hides_the_last_records"),
    upstream="not compared",
    modes=PAIRS,
    faults=("kill", "power", "rot"),
)
def outlived_logs_expire(history: History) -> Witnesses:
    for one in history.all(OutlivedLogJudged):
        has_expired = all(ms <= one.expired_ms for ms in one.stored_ms)
        yield one, one.is_dropped == has_expired or (one.is_damaged and not one.is_dropped)


@clause(
    "P-INT-1",
    "A broker that speaks only Apache's replication protocol works as the slave or as the master of a trmq broker. The logs of the two "
    "brokers become equal byte for byte. Exception: a trmq master with authenticationEnabled=true or haTokenRequired=true refuses an "
    "Apache slave whose address is not in haTrustedAddresses. Exception: a slave that began to copy at the master's last commit log file "
    "(P-HA-8) lacks the earlier files.",
    source="ref:ha-semantics#P-INT-1",
    mutants=("token_is_demanded",),
    modes=PAIRS,
)
def bare_peers_are_served(history: History) -> Witnesses:
    plain = {event.node for event in history.all(BrokerStarted) if event.plain}
    last: dict[str, list[LogSnapshot]] = {}
    for members in looks(history):
        last[members[0].group] = members
    for members in last.values():
        for one, other in combinations(members, 2):
            if {one.node, other.node} & plain:
                yield (one.node, other.node), agree(one, other) and one.end == other.end


@reachable(
    "P-HA-R1",
    "Bytes of the log can reach a slave before the master has flushed them to its own disk. So after the master has lost power, the "
    "slave's log can be longer than the master's log.",
    source="ref:ha#H2",
    modes=PAIRS,
    faults=("kill", "os-crash", "power", "machine"),
)
def slave_ahead_of_its_master(history: History) -> Iterator[object]:
    seen: dict[str, LogSnapshot] = {}
    for event in history.events:
        if isinstance(event, BrokerStarted):
            others = [look for look in seen.values() if look.group == event.group and look.node != event.node]
            if event.broker_id == 0 and any(record.end > event.log_end for look in others for record in look.records):
                yield event
        elif isinstance(event, LogSnapshot):
            seen[event.node] = event
