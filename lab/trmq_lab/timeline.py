"""Prints a history for people: one line per important event, with short names for messages.

1.022  client    sends m1 to group a, queue 0
1.023  a1        holds the log up to byte 354, flushed up to 0
1.171  a0        loses power
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Any

import attrs

from trmq_lab.taps.network_tap import ROGUE_HOST
from trmq_specs.history import (
    AnswerReceived,
    BadInputReceived,
    BrokerStarted,
    Disconnected,
    ErrorAnswered,
    FinalRead,
    History,
    LogCorrupted,
    LogEndSeen,
    LogSent,
    LogSnapshot,
    MessageDelivered,
    NeighbourServed,
    NodePaused,
    NodeResumed,
    NodeStopped,
    PullAnswered,
    ReplicasIdle,
    RoleChangeRequested,
    SendAbandoned,
    SendAnswered,
    SendAttempted,
    SendFinished,
    SendReceived,
    ServerExited,
    SlaveConnected,
    SlaveDisconnected,
    StepApplied,
    TailTruncated,
    TopicDrained,
)

STOPS: Mapping[str, str] = MappingProxyType(
    {
        "close": "stops",
        "kill": "is killed",
        "os": "stops: its operating system crashed",
        "power": "loses power",
        "machine": "is destroyed with its disk",
        "disk": "loses its disk",
    }
)
OUTCOMES: Mapping[str, str] = MappingProxyType(
    {"OK": "send of %s succeeds", "FAILED": "send of %s fails; it is not stored", "UNKNOWN": "send of %s has an unknown outcome"}
)
CLIENT = "client"
SCENARIO = "scenario"
END = "end"
ROGUE = "rogue"
PORTS = {"clients": "client", "names": "name server", "slaves": "HA"}


@attrs.frozen
class Line:
    at: float
    who: str
    what: str

    def __str__(self) -> str:
        return f"{self.at:9.3f}  {self.who:<9} {self.what}"


def tell(history: History) -> Iterator[Line]:
    """The lines of the timeline, in order."""
    formatter = Formatter()
    for event in history.events:
        found = FORMATS.get(type(event))
        said = found(formatter, event) if found is not None else None
        if said is not None:
            yield Line(event.at, *said)  # type: ignore[union-attr]


def peer(host: str) -> str:
    return ROGUE if host == ROGUE_HOST else host


class Formatter:
    """Formats events. Remembers the short names of messages, the masters and the connections."""

    def __init__(self) -> None:
        self.names: dict[str, str] = {}
        self.masters: dict[str, str] = {}
        self.sessions: dict[int, SlaveConnected] = {}
        self.rogue_connections: dict[int, BadInputReceived] = {}
        self.carried: dict[int, int] = {}

    def name(self, id: str) -> str:
        return self.names.setdefault(id, f"m{len(self.names) + 1}")

    def several(self, ids: list[str]) -> str:
        shown = " ".join(self.name(id) for id in ids[:12])
        return f"{shown} and {len(ids) - 12} more" if len(ids) > 12 else shown or "nothing"

    def serving(self, event: BrokerStarted) -> tuple[str, str]:
        flush = "SYNC_FLUSH" if event.sync_flush else "ASYNC_FLUSH"
        log = f"its log ends at byte {event.log_end}"
        if event.broker_id:
            return event.node, f"starts as slave of group {event.group}, {flush}; {log}"
        before = self.masters.get(event.group, event.node)
        self.masters[event.group] = event.node
        how = "is promoted: it starts as" if before != event.node else "starts as"
        return event.node, f"{how} {event.role} of group {event.group}, {flush}; {log}"

    def tried(self, event: SendAttempted) -> tuple[str, str]:
        again = f", attempt {event.attempt}" if event.attempt > 1 else ""
        return CLIENT, f"sends {self.name(event.id)} to group {event.group}, queue {event.queue_id}{again}"

    def asked(self, event: SendReceived) -> tuple[str, str] | None:
        return None if event.wait else (event.node, f"receives {self.name(event.id)} with WAIT=false")

    def told(self, event: SendAnswered) -> tuple[str, str]:
        stored = f": it is stored at offset {event.queue_offset}, up to byte {event.end}" if event.end else ""
        return event.node, f"answers {self.name(event.id)} with {event.status}{stored}"

    def outcome(self, event: SendFinished) -> tuple[str, str]:
        late = f"send of %s returns {event.status}: stored, but not confirmed as safe"
        return CLIENT, OUTCOMES.get(event.status, late) % self.name(event.id)

    def carried_(self, event: LogSent) -> tuple[str, str] | None:
        session = self.sessions.get(event.session)
        if session is None or not event.size:
            return None
        return session.master, f"sends log bytes {event.offset} to {event.offset + event.size} to {peer(session.slave)}"

    def attached(self, event: SlaveConnected) -> tuple[str, str]:
        self.sessions[event.session] = event
        return peer(event.slave), f"connects to {event.master} to copy its log"

    def detached(self, event: SlaveDisconnected) -> tuple[str, str] | None:
        session = self.sessions.get(event.session)
        return None if session is None else (session.master, f"loses the replication connection to {peer(session.slave)}")

    def visited(self, event: BadInputReceived) -> tuple[str, str]:
        self.rogue_connections[event.visit] = event
        return ROGUE, f"sends bad input ({event.what}) to the {PORTS[event.port]} port of {event.node}"

    def rebuked(self, event: ErrorAnswered) -> tuple[str, str] | None:
        visit = self.rogue_connections.get(event.visit)
        return None if visit is None else (visit.node, f"answers {visit.what} with code {event.code}")

    def dismissed(self, event: Disconnected) -> tuple[str, str] | None:
        visit = self.rogue_connections.get(event.visit)
        return None if visit is None else (visit.node, f"closes the connection that sent {visit.what}")

    def neighboured(self, event: NeighbourServed) -> tuple[str, str]:
        how = f"is answered by {event.node} after {event.at - event.began:.3f} s" if event.answered else f"has no answer from {event.node}"
        return "neighbour", how

    def pulled(self, event: PullAnswered) -> tuple[str, str] | None:
        return (
            None
            if not event.records
            else (event.node, f"answers a pull of {event.client} with {len(event.records)} message(s) of queue {event.queue[1]}")
        )

    def given(self, event: MessageDelivered) -> tuple[str, str]:
        return event.consumer, f"receives {self.name(event.id)}, offset {event.queue_offset} of group {event.group}, queue {event.queue[1]}"

    def cut(self, event: TailTruncated) -> tuple[str, str]:
        kept = "and saves them to a file" if event.aside is not None else "without saving them"
        return event.node, f"truncates bytes {event.start} to {event.end} of its log, which its master lacks, {kept}"

    def settled(self, event: ReplicasIdle) -> tuple[str, str]:
        logs = ", ".join(f"{node} at byte {end}" for node, end in sorted(event.ends.items()))
        return END, f"{event.seconds:g} s without faults and sends; the logs of group {event.group} end: {logs or 'none is up'}"

    def log_seen(self, event: LogSnapshot) -> tuple[str, str]:
        return END, f"the log of {event.node}: bytes {event.start} to {event.end}, {self.several([record.id for record in event.records])}"

    def found(self, event: FinalRead) -> tuple[str, str]:
        gone = f"; {', '.join(sorted(event.lost_for_now))} did not restart" if event.lost_for_now else ""
        return (
            END,
            f"{len(event.ids)} message(s) can be read: {self.several(sorted(event.ids, key=lambda id: int(self.name(id)[1:])))}{gone}",
        )


FORMATS: Mapping[type, Callable[[Formatter, Any], tuple[str, str] | None]] = MappingProxyType(
    {
        RoleChangeRequested: lambda formatter, event: (event.node, "is asked to change its role; its store stays open"),
        StepApplied: lambda formatter, event: None if event.what.startswith("send ") else (SCENARIO, event.what),
        BrokerStarted: Formatter.serving,
        SendAttempted: Formatter.tried,
        SendReceived: Formatter.asked,
        SendAnswered: Formatter.told,
        SendFinished: Formatter.outcome,
        LogSent: Formatter.carried_,
        SlaveConnected: Formatter.attached,
        SlaveDisconnected: Formatter.detached,
        PullAnswered: Formatter.pulled,
        MessageDelivered: Formatter.given,
        TailTruncated: Formatter.cut,
        BadInputReceived: Formatter.visited,
        ErrorAnswered: Formatter.rebuked,
        Disconnected: Formatter.dismissed,
        NeighbourServed: Formatter.neighboured,
        ServerExited: lambda formatter, event: (event.node, "stops by itself"),
        ReplicasIdle: Formatter.settled,
        LogSnapshot: Formatter.log_seen,
        FinalRead: Formatter.found,
        NodeStopped: lambda formatter, event: (event.node, STOPS[event.how]),
        NodePaused: lambda formatter, event: (event.node, "is paused"),
        NodeResumed: lambda formatter, event: (event.node, "resumes"),
        LogCorrupted: lambda formatter, event: (event.node, "has its log silently corrupted"),
        LogEndSeen: lambda formatter, event: (event.node, f"holds the log up to byte {event.end}, flushed up to {event.durable}"),
        AnswerReceived: lambda formatter, event: (CLIENT, f"receives {event.status} for {formatter.name(event.id)} from {event.node}"),
        SendAbandoned: lambda formatter, event: (event.node, f"cannot answer {formatter.name(event.id)} any more: the connection ended"),
        TopicDrained: lambda formatter, event: (END, f"consumer group {event.consumer_group} has had time to read all messages"),
    }
)
