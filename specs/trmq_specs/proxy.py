"""# The proxy: one address that outlasts a failover

A producer whose master fails can turn to another broker group (ref:articles#sending). With one group it cannot: an official client keeps
the dead address until its next route poll, up to 30 s later (ref:client#1). `trmq proxy --remoting-port` gives such clients a stable port
for each broker. A connection to a master's port leads to the master that the name servers list. It waits during an election, and it is
closed when the master changes. So the client's own retry finds the new master (ref:client#3).

**Not promised**:

- A send with one try: one with a queue selector or a given queue, or a one-way send. It fails if its connection ends.
- That a retry stores no second copy, unless the brokers have a window (P-ONCE-1).
- The sends of Go's client. It does not notice a closed connection, so its open requests run into their timeout.
- A send while the proxy itself restarts or cannot reach the master, or while the master is full or lacks replicas.
- A send that meets a master which stops without a hand-over (`handOverDrainMs=0`). Its refusals can use up the tries.
- A request that a master had read when its machine died, if that broker is the next master too. The request runs into its timeout.
- A pull at a slave while a name server still lists the dead master. After a silent death in a manual group, that lasts 20 s.
- The same ports after all name servers have lost their disks while no proxy ran, unless the groups have names such as `broker-a`.
- The same ports at once, if two proxies give one number to two new groups and a write of one takes over 50 ms longer.
- That a port refuses another group's broker which has taken over an address and has not registered yet.
"""

from __future__ import annotations

import math

from .clause import ELECTED, MODES, PAIRS, Witnesses, clause
from .history import FaultBegan, GroupWhole, History, NodeStopped
from .history.event import FeatureEvent, event

EVERYWHERE = (*MODES, *ELECTED)
LISTED_S = 2.3
"""A send has 3 s. The proxy may need 0.5 s for its next poll, and then leaves the former master 0.1 s for its last answers."""
ELECTION_S = 2.4
"""The proxy lets connections wait for 2.5 s."""
STAND_IN_S = 3.2
"""One poll, and that wait."""
NO_FAILOVER = ("close", "disk-full", "read-fails", "jump", "reset")
"""A history shows a stop with a hand-over as a transfer."""


@event
class MasterListed(FeatureEvent):
    """The name server has begun to list this broker as the group's master, or none ("")."""

    at: float
    node: str


@event
class SendEnded(FeatureEvent):
    """A synchronous send with Java's defaults has returned, or has failed with `error`."""

    id: str
    began: float
    at: float
    error: str


@event
class PullEnded(FeatureEvent):
    """A pull on a new connection to the master's port has ended. A slave of the group runs."""

    began: float
    at: float
    served: bool


@event
class PortNamed(FeatureEvent):
    """A proxy's route named a port for a broker. `step` is its distance from the port that clients take for their name server."""

    proxy: str
    group: str
    broker_id: int
    step: int


@event
class PortAnswered(FeatureEvent):
    """A broker of this group answered at a proxy's port."""

    proxy: str
    step: int
    group: str


class Failover:
    """Model: a whole group's master has a fault, and the name server lists its successor at `ended`. A second fault ends the promise."""

    def __init__(self) -> None:
        self.master, self.former, self.is_whole, self.whole_at = "", "", False, math.inf
        self.struck: tuple[str, float] | None = None
        self.unlisted = self.ended = math.inf

    def step(self, one: object) -> None:
        match one:
            case GroupWhole():
                self.is_whole, self.whole_at, self.struck = True, one.at, None
            case FaultBegan() | NodeStopped() if (one.node, one.at) != self.struck:
                why = one.why if isinstance(one, FaultBegan) else one.how
                deposes = why == "transfer" or (one.node == self.master and why not in NO_FAILOVER)
                self.struck = (one.node, one.at) if self.is_whole and deposes else None
                self.former, self.is_whole, self.unlisted, self.ended = self.master, False, math.inf, math.inf
            case MasterListed():
                self.master = one.node
                if self.ended < math.inf or one.node == self.former:
                    self.struck = None
                elif one.node:
                    self.ended = one.at
                else:
                    self.unlisted = one.at

    def spares(self, send: SendEnded) -> bool:
        in_time = self.ended <= min(send.began + LISTED_S, self.unlisted + ELECTION_S)
        return self.struck is not None and send.began >= self.whole_at and in_time


@clause(
    "P-PXY-1",
    "Behind the proxy, a send with Java's defaults (three tries within 3 s) does not fail because the master of a whole group is killed,"
    " paused or cut off, or hands over, as it does before a stop. The name server must list another broker as the master at most"
    f" {LISTED_S:g} s after the send began, and at most {ELECTION_S:g} s after it removed the former one. That master must have the"
    " replicas for an ack, and no other fault may come.",
    source="ref:articles#sending; ref:client#3",
    upstream="a client sends to the former master until its next route poll",
    modes=ELECTED,
    faults=("close", "kill", "power", "pause", "cut"),
    mutants=("a_connection_waits_for_no_election", "a_link_outlives_its_master", "a_client_reconnects_to_a_deposed_master"),
)
def a_failover_fails_no_send(history: History) -> Witnesses:
    """A send that fails quickly ends before the new master is listed, so the sends are judged when their failover is over."""
    failover, sends = Failover(), list[SendEnded]()
    for one in (*history.of(GroupWhole, FaultBegan, NodeStopped, MasterListed, SendEnded), None):
        if isinstance(one, SendEnded):
            sends.append(one)
            continue
        if one is None or isinstance(one, FaultBegan | NodeStopped) or failover.ended < math.inf:
            yield from ((send, not send.error) for send in sends if failover.spares(send))
            sends = []
        failover.step(one)


@clause(
    "P-PXY-2",
    "A port that a proxy's route has named for a broker group leads to no other group. This also holds after a group is added, after a"
    " proxy restarts or a name server loses its disk, and when another group registers a former broker's address.",
    source="ref:client#1",
    upstream="a client reaches whoever has the broker's address, until its next route poll",
    modes=EVERYWHERE,
    faults=("kill", "disk"),
    visible="client",
    mutants=("groups_are_numbered_in_the_order_of_their_names", "a_port_follows_its_address_into_another_group"),
)
def a_port_keeps_its_group(history: History) -> Witnesses:
    groups: dict[int, str] = {}
    for one in history.of(PortNamed, PortAnswered):
        assert isinstance(one, PortNamed | PortAnswered)
        yield one, groups.setdefault(one.step, one.group) == one.group


@clause(
    "P-PXY-3",
    "All proxies of a cluster give a broker the same port, counted from their first port, whenever they have started.",
    source="ref:client#1",
    upstream="its proxy has one port, and decodes each request",
    modes=EVERYWHERE,
    faults=("kill", "disk"),
    visible="client",
    mutants=("a_proxy_ignores_the_recorded_numbers",),
)
def proxies_agree(history: History) -> Witnesses:
    steps: dict[tuple[str, int], int] = {}
    for named in history.all(PortNamed):
        yield named, steps.setdefault((named.group, named.broker_id), named.step) == named.step


@clause(
    "P-PXY-4",
    f"While the name server lists no master, a slave serves a pull on a new connection to the master's port within {STAND_IN_S:g} s.",
    source="ref:articles#consuming; ref:client#4.2",
    upstream="a consumer turns to a slave after its next route poll",
    kind="eventually",
    modes=(*PAIRS, *ELECTED),
    faults=("close", "kill"),
    mutants=("no_slave_stands_in",),
)
def pulls_go_on_at_a_slave(history: History) -> Witnesses:
    unlisted = math.inf
    for one in history.of(MasterListed, PullEnded):
        if isinstance(one, MasterListed):
            unlisted = math.inf if one.node else one.at
        elif isinstance(one, PullEnded) and one.began >= unlisted:
            yield one, one.served and one.at <= one.began + STAND_IN_S
