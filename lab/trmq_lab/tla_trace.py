"""Translates a history into a trace of the TLA+ model, which `tla_twin` or TLC then checks.

A history has byte offsets; the model has records. Each offset at which a record must end is an edge. The bytes between two edges count as
one record, even if they are several, because they always share the same fate. A disk observer compares bytes, so it may report an offset
inside a record. That record does not count yet.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator

from trmq_lab.tla_twin import Act, Rules
from trmq_specs.history import (
    AckReceived,
    AckSent,
    BrokerStarted,
    Event,
    History,
    LogEndSeen,
    LogSent,
    LogSnapshot,
    NodeStopped,
    SendAnswered,
    SendReceived,
    SlaveConnected,
    TailTruncated,
)

TAKES_CACHE = frozenset({"os", "power"})


def rules_of(history: History) -> Rules:
    """The model's constants for the history of one group. `need` 0 means all members."""
    serving = list(history.all(BrokerStarted))
    master = next(event for event in serving if event.broker_id == 0)
    slaves = tuple(dict.fromkeys(event.node for event in serving if event.node != master.node))
    need = (master.need or 1 + len(slaves)) if master.role == "SYNC_MASTER" else 1
    return Rules(slaves, need, master.sync_flush, master=master.node)


def trace_of(history: History) -> list[Act]:
    """The history of one group as actions of the model. The trace holds only facts that an observer can conclude.

    Two facts appear earlier than they were observed. The log that survives a crash is known at the restart, but appears at the crash.
    Bytes that reach a slave after its master's crash appear just before the crash, because the model has no bytes in flight.
    """
    return list(_TraceBuilder(history).acts())


class _TraceBuilder:
    """`end`, `durable`: the known length of each log, in records. `slave`: session -> node. `begun`: all sessions so far. `dead`:
    sessions whose master has stopped. `down`: stopped nodes. `out`: nodes that the group has given up."""

    def __init__(self, history: History) -> None:
        self.events = history.events
        self.rules = rules_of(history)
        self.edges = sorted({0} | {offset for event in history.events for offset in _offsets(event)})
        self.end = dict.fromkeys(self.rules.nodes, 0)
        self.durable = dict.fromkeys(self.rules.nodes, 0)
        self.said = dict.fromkeys(self.rules.nodes, 0)
        self.heard = dict.fromkeys(self.rules.nodes, 0)
        self.lead = self.rules.master
        self.served: set[str] = set()
        self.down: set[str] = set()
        self.out: set[str] = set()
        self.slave = {event.session: event.slave for event in history.all(SlaveConnected)}
        self.begun: set[int] = set()
        self.dead: set[int] = set()
        self.last: dict[int, int] = {}
        self.unwaited: set[str] = set()

    def at(self, offset: int) -> int:
        return bisect_right(self.edges, offset) - 1

    def acts(self) -> Iterator[Act]:
        for number, event in enumerate(self.events):
            match event:
                case SendReceived(id=id, wait=False):
                    self.unwaited.add(id)
                case LogSent(master_end=end):
                    yield from self.grows(end)
                case NodeStopped(node=node) if node in self.end and node not in self.down:
                    yield from self.goes(node, number)
                case BrokerStarted():
                    yield from self.serving(event)
                case LogEndSeen(node=node) if node in self.end:
                    yield from self.holds(event)
                case TailTruncated(node=node, start=start):
                    yield from self.drops(node, self.at(start))
                case AckSent(session=session) if self.slave.get(session) in self.end and session not in self.dead:
                    self.begun.add(session)
                    yield from self.says(self.slave[session], self.at(event.offset))
                case AckReceived(session=session):
                    yield from self.grows(event.master_end)
                    if self.slave.get(session) in self.end:
                        yield from self.hears(event, self.slave[session])
                case SendAnswered(status="OK") if event.id not in self.unwaited and event.end:
                    yield from self.grows(event.end)
                    yield ("ack", self.at(event.end))
                case _:
                    pass

    def grows(self, offset: int) -> Iterator[Act]:
        yield from self.reaches(self.lead, self.at(offset))

    def reaches(self, node: str, end: int) -> Iterator[Act]:
        while self.end[node] < end:
            self.end[node] += 1
            yield ("store",) if node == self.lead else ("replicate", node)

    def drops(self, node: str, end: int) -> Iterator[Act]:
        if end < self.end[node]:
            self.durable[node] = min(end, self.durable[node])
            self.end[node] = end
            yield ("truncate", node, end)

    def goes(self, node: str, number: int) -> Iterator[Act]:
        """A node stops. If several faults hit it before its restart, the worst one counts."""
        back = next((n for n in range(number, len(self.events)) if self._serves(self.events[n], node)), None)
        hows = {event.how for event in self.events[number:back] if isinstance(event, NodeStopped) and event.node == node}
        left = None if back is None or "disk" in hows else self.at(_log_end(self.events[back]))
        self.down.add(node)
        if left is not None and (node == self.lead or node in self.served):  # its log may be longer than any event showed
            yield from self.reaches(node, left)
        if node == self.lead:
            for slave in sorted(self.served):
                yield from self.reaches(slave, self.at(self._read_by(slave, number)))
        if left is None:
            self.out.add(node)
            yield ("machine", node)
        elif hows & TAKES_CACHE:
            self.end[node] = left
            yield ("power", node, left)
        else:
            yield ("kill", node)
        self.served.discard(node)
        if node == self.lead:
            self._master_changes()

    def _master_changes(self) -> None:
        self.served.clear()
        self.dead |= self.begun
        self.said = dict.fromkeys(self.said, 0)
        self.heard = dict.fromkeys(self.heard, 0)

    @staticmethod
    def _serves(event: Event, node: str) -> bool:
        return isinstance(event, BrokerStarted) and event.node == node

    def _read_by(self, node: str, number: int) -> int:
        """The end of a slave's log after the bytes in flight have arrived."""
        for event in self.events[number:]:
            match event:
                case AckSent(session=session, offset=offset) if self.slave.get(session) == node and session not in self.begun:
                    return offset
                case BrokerStarted(log_end=end) | TailTruncated(end=end) | LogSnapshot(end=end) if event.node == node:
                    return end
                case _:
                    pass
        return 0

    def serving(self, event: BrokerStarted) -> Iterator[Act]:
        node = event.node
        end = self.at(event.log_end)
        self.down.discard(node)
        if node in self.out:
            self.out.discard(node)
            yield ("return", node, end)
            self.durable[node] = min(end, self.durable[node])
            self.end[node] = end
        if event.broker_id == 0 and node != self.lead:
            if self.lead not in self.out:
                self.out.add(self.lead)
                yield ("machine", self.lead)
            yield ("promote", node)
            self.lead = node
            self._master_changes()
        yield from self.drops(node, end)

    def holds(self, event: LogEndSeen) -> Iterator[Act]:
        node = event.node
        end = self.at(event.end)
        durable = self.at(event.durable)
        if end > self.end[node] and node != self.lead and node not in self.served:
            return  # the slave's connection is not recorded yet
        yield from self.reaches(node, end)
        if self.rules.sync_flush and durable > self.durable[node]:
            self.durable[node] = durable
            yield ("flush", node, durable)

    def says(self, node: str, end: int) -> Iterator[Act]:
        if end > self.end[self.lead]:
            yield ("refuse", node)
            return
        if node not in self.served:
            self.served.add(node)
            yield ("connect", node)
        if end > self.said[node]:
            self.said[node] = end
            yield ("say", node, end)

    def hears(self, event: AckReceived, node: str) -> Iterator[Act]:
        believed = self.last.get(event.session, 0) <= event.offset <= event.master_end
        if believed:
            self.last[event.session] = event.offset
        if believed and self.at(event.offset) > self.heard[node]:
            self.heard[node] = self.at(event.offset)
            yield ("hear", node, self.heard[node])


def _log_end(event: Event) -> int:
    assert isinstance(event, BrokerStarted)
    return event.log_end


def _offsets(event: Event) -> Iterator[int]:
    match event:
        case BrokerStarted(log_end=end) | SendAnswered(end=end):
            yield end
        case AckReceived(offset=offset, master_end=end) if 0 <= offset <= end:
            yield from (offset, end)
        case LogSent(master_end=end):
            yield end
        case TailTruncated(start=start, end=end):
            yield from (start, end)
        case _:
            pass


def module(rules: Rules, acts: list[Act]) -> tuple[str, str]:
    """The trace as a TLA+ module `Trace` and its configuration. TLC "violates" `NotDone` if the model lets all of it happen."""
    names = {
        "connect": "Connect",
        "refuse": "Refuse",
        "replicate": "Replicate",
        "kill": "Kill",
        "machine": "Machine",
        "promote": "Promote",
        "flush": "Flush",
        "say": "Say",
        "hear": "Hear",
        "power": "Power",
        "return": "Return",
        "truncate": "Truncate",
    }
    rows = []
    for act in acts:
        name = act[0]
        node = act[1] if len(act) > 1 and isinstance(act[1], str) else ""
        k = act[-1] if isinstance(act[-1], int) else 0
        rows.append(f'<<"{name}", "{node}", {k}>>')
    two = ("flush", "say", "hear", "power", "return", "truncate")
    cases = [f'E[1] = "{name}" -> {action}({"E[2], E[3]" if name in two else "E[2]"})' for name, action in names.items()]
    cases += ['E[1] = "ack" -> Ack(E[3])', 'E[1] = "store" -> Store']
    text = "\n".join(
        [
            "---- MODULE Trace ----",
            "EXTENDS Replication",
            "VARIABLE at",
            "Events == <<",
            ",\n".join(rows),
            ">>",
            "E == Events[at]",
            "TraceInit == Init /\\ at = 1",
            "TraceNext == at <= Len(Events) /\\ at' = at + 1 /\\ (CASE " + " [] ".join(cases) + ")",
            "TraceSpec == TraceInit /\\ [][TraceNext]_<<vars, at>>",
            "NotDone == at <= Len(Events)",
            "====",
            "",
        ]
    )
    slaves = ", ".join(f'"{slave}"' for slave in rules.slaves)
    config = "\n".join(
        [
            "SPECIFICATION TraceSpec",
            "CONSTANTS",
            f'Master = "{rules.master}"',
            f"Slaves = {{{slaves}}}",
            f"Need = {rules.need}",
            f"SyncFlush = {str(rules.sync_flush).upper()}",
            'Faults = {"kill", "power", "machine"}',
            "MaxFaults = 1000000",
            "MaxRecords = 1000000",
            "RefuseLonger = TRUE",
            "INVARIANTS NotDone AckImpliesHeld PrefixCopies NothingBeyond",
            "",
        ]
    )
    return text, config
