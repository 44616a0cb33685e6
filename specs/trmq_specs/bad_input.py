"""# Bad input: malformed and unexpected traffic on a port

A highly available cluster keeps serving, and loses no data (ref:articles#continuity). Any program can connect to a port that it can reach:
a browser, a port scanner, a client of another version, or a peer that dies in the middle of a request. The input of such a program must not
harm other clients.

Requests arrive in *frames*, the units of the protocol. If the input is not a frame, the server closes the connection, because the following
bytes have no meaning. If a frame contains an invalid request, the server only answers with an error, because the sender may have other
requests on that connection. The server waits a limited time for an unfinished frame or a silent peer. Each of these reactions affects only
one connection.

The clauses of this page are also based on `NettyDecoder`, `NettyRemotingAbstract#processRequestCommand` and `NettyServerConfig` in the
source code of Apache RocketMQ 5.4.0, and on the description of Apache RocketMQ in ref:protocol#1, #4, and in ref:ha#1.

**Not promised**:

- The clauses of this page do not restrict a peer that reaches a port and speaks the protocol correctly. They involve no user accounts.
- A server may not withstand a flood of connections. The server keeps at most `connectionsMax` connections open. At that limit, it closes
  either the new connection, or an older connection that has sent no request or has not authenticated.
- A server may close a connection with an unfinished frame sooner than it closes an idle connection.
"""

from __future__ import annotations

from collections.abc import Iterator

from .clause import Witnesses, clause
from .history import (
    BadInputReceived,
    BrokerStarted,
    Disconnected,
    ErrorAnswered,
    Event,
    History,
    NameServerStarted,
    NeighbourServed,
    NodePaused,
    NodeResumed,
    NodeStopped,
    RoleChangeRequested,
    ServerExited,
)
from .history.faults import Faults

GOES_ON = "ref:articles#continuity"
DECODER = "org.apache.rocketmq.remoting.netty.NettyDecoder"
REQUESTS = "org.apache.rocketmq.remoting.netty.NettyRemotingAbstract#processRequestCommand"
IDLE = "org.apache.rocketmq.remoting.netty.NettyServerConfig, serverChannelMaxIdleTimeSeconds; haHousekeepingInterval"
AT_ONCE_S = 1.0
"""Within this time a server closes the connection after input that is no frame, or answers an invalid request."""
SERVED_S = 1.0
"""Within this time a regular client gets its answer."""
BORNE_S = {"half": 60.0 + 8.0, "silence": 120.0 + 16.0}
"""How long a server tolerates an unfinished frame and a silent peer: the timeout, plus about an eighth for the interval between scans."""
SLAVES_BORNE_S = 20.0 + 1.0
"""The same for both cases on the replication port."""
DISK = frozenset({"disk-full", "sync-fails", "write-fails", "read-fails"})
"""The faults of a disk because of which a broker may exit."""
EXITS_S = 15.0
"""A broker whose disk has failed has stopped after this time."""


class RogueConnections:
    """Model: the connections with bad input, which a server must close or answer. A paused or dead server has no such duty."""

    def __init__(self) -> None:
        self.open: dict[int, BadInputReceived] = {}  # visit (the number of a rogue connection) → its input
        self.answers: dict[int, list[ErrorAnswered]] = {}
        self.disturbed: dict[str, float] = {}  # node → its last start, stop, pause, resumption or change of role
        self.changing_role: set[str] = set()
        self.faults = Faults()

    def step(self, event: Event) -> None:
        self.faults.step(event)
        match event:
            case BadInputReceived(node=node) if self.serves(node):
                self.open[event.visit] = event
            case ErrorAnswered():
                self.answers.setdefault(event.visit, []).append(event)
            case Disconnected():
                self.open.pop(event.visit, None)
            case BrokerStarted(node=node) | NodeResumed(node=node) | NameServerStarted(server=node):
                self.changing_role.discard(node)
                self.disturbed[node] = event.at
            case NodeStopped(node=node) | NodePaused(node=node) | RoleChangeRequested(node=node):
                if isinstance(event, RoleChangeRequested):
                    self.changing_role.add(node)
                self.disturbed[node] = event.at
                self.open = {visit: one for visit, one in self.open.items() if one.node != node}

    def serves(self, node: str) -> bool:
        return node not in self.changing_role and not self.faults.is_away(node)

    def calm(self, node: str, since: float, until: float) -> bool:
        """Whether the node has served without an interruption during this period."""
        clogged = self.faults.had(node, {"clog"}, since, until)
        return self.serves(node) and not clogged and self.disturbed.get(node, -1.0) < since

    def may_exit(self, node: str, at: float) -> bool:
        """Whether a present or recent fault of its disk allows the node to exit."""
        return self.faults.had(node, DISK, at, at, after_s=EXITS_S)


def limit(visit: BadInputReceived) -> float:
    """How long a connection that must be closed may stay open after this input."""
    if visit.due == "end":
        return AT_ONCE_S
    return SLAVES_BORNE_S if visit.port == "slaves" else BORNE_S[visit.due]


def endings(history: History, *dues: str) -> Iterator[tuple[BadInputReceived, float, list[ErrorAnswered]]]:
    """Yields each input whose expected reaction is in `dues`, with the time of the disconnect and the server's answers.

    A connection that is still open at the end of the history is yielded with that time, but only if it is overdue.
    """
    peers = RogueConnections()
    now = 0.0
    for event in history.events:
        now = max(now, getattr(event, "at", 0.0))
        if isinstance(event, Disconnected) and event.visit in peers.open and peers.open[event.visit].due in dues:
            yield peers.open[event.visit], event.at, peers.answers.get(event.visit, [])
        peers.step(event)
    for visit in peers.open.values():
        if visit.due in dues and now > visit.at + limit(visit):
            yield visit, now, peers.answers.get(visit.visit, [])


@clause(
    "P-STR-1",
    "If a server receives input that is not a frame (a well-formed unit of its protocol), it closes that connection within a second, and "
    "sends no answer on it. Exception: a server need not close the connection within a second if it stops, is paused or changes its role "
    "during the second after the bad input.",
    source=f"{DECODER}; ref:ha#H6",
    mutants=("junk_is_skipped",),
    faults=("rogue-peer",),
)
def no_frame_ends_it(history: History) -> Witnesses:
    for visit, ended, answers in endings(history, "end"):
        yield visit, ended - visit.at <= limit(visit) and not answers


@clause(
    "P-STR-2",
    "A server closes a connection after it has waited at most 60 s for the rest of an unfinished frame (a unit of the protocol, such as "
    "one request), or 120 s for a silent peer (the default of serverChannelMaxIdleTimeSeconds). On the replication port, both limits are "
    "20 s (the default of haHousekeepingInterval). The server checks its connections at intervals, so it may close the connection up to 8 "
    "s after the limit of 60 s, 16 s after the limit of 120 s, and 1 s after the limit of 20 s. Exception: the time limits for closing a "
    "connection do not apply if the server stops, is paused or changes its role while it waits for the peer. Exception: the time limits "
    "do not run while the server itself makes the connection wait, for example for the memory to read a large frame.",
    source=IDLE,
    kind="eventually",
    mutants=("half_a_frame_is_kept",),
    faults=("rogue-peer",),
    upstream="waits for an unfinished frame as long as one byte arrives every 120 s",
)
def patience_ends(history: History) -> Witnesses:
    for visit, ended, _ in endings(history, "half", "silence"):
        yield visit, ended - visit.at <= limit(visit)


@clause(
    "P-STR-3",
    "A server answers an unknown or malformed request with an error within a second, and keeps the connection open. Exception: the "
    "promise does not apply if the server stops, is paused or changes its role during the second after the bad request. Exception: while "
    "the server's disk is full or failing, and for 15 s after that, the server may close the connection on which it got an unknown or "
    "malformed request.",
    source=REQUESTS,
    mutants=("strange_requests_are_dropped",),
    faults=("rogue-peer",),
)
def errors_are_told(history: History) -> Witnesses:
    peers = RogueConnections()
    due = dict[int, BadInputReceived]()
    for event in history.events:
        if isinstance(event, BadInputReceived) and event.due == "answer":
            due[event.visit] = event
        if isinstance(event, Disconnected) and event.visit in peers.open and peers.open[event.visit].due == "answer":
            asked = peers.open[event.visit]
            # A later disconnect is no reaction to the request: the connection was idle.
            yield asked, event.at - asked.at > AT_ONCE_S or peers.may_exit(asked.node, event.at)
        if isinstance(event, ErrorAnswered) and event.visit in due:
            asked = due.pop(event.visit)
            yield asked, event.code != 0 and event.at - asked.at <= AT_ONCE_S
        peers.step(event)
        now = getattr(event, "at", 0.0)
        for visit, asked in list(due.items()):
            # The connection has ended, or its server has stopped serving. No answer is owed any more.
            if visit not in peers.open:
                del due[visit]
            elif now > asked.at + AT_ONCE_S:
                yield due.pop(visit), False


@clause(
    "P-STR-4",
    "No input on a server's port makes the server exit, and the server goes on accepting and answering normal clients within a second. "
    "Exception: the promise does not apply if the server is down or paused, if its network is clogged, or if it changes its role during "
    "the client's request. Exception: while the server's disk is full or failing, and for 15 s after that, the server may exit. "
    "Exception: the promise of an answer within a second does not apply during a flood of connections.",
    source=GOES_ON,
    mutants=("half_a_frame_holds_up_the_others", "junk_ends_the_server"),
    faults=("rogue-peer",),
)
def others_are_served(history: History) -> Witnesses:
    peers = RogueConnections()
    visited: dict[str, float] = {}
    for event in history.events:
        match event:
            case BadInputReceived():
                visited[event.node] = event.at
            case ServerExited(node=node) if node in visited and not peers.may_exit(node, event.at):
                # An exit is blamed on the bad input only if it follows at once.
                yield event, event.at - visited[node] > AT_ONCE_S
            case NeighbourServed(node=node) if peers.calm(node, event.began, event.at):
                yield event, event.answered and event.at - event.began <= SERVED_S
        peers.step(event)
