"""# The proxy: one address that outlasts a failover

If a master fails, a producer can send to another broker group (ref:articles#sending). With only one broker group it cannot do that:
Apache's clients keep the dead master's address until they next ask for the route, up to 30 s later (ref:client#1).
`trmq proxy --remoting-port` gives these clients a stable port for each broker. The proxy forwards a connection on a master's port to the
master that the name servers list. During an election the connection waits, and it stays open when its master fails. The proxy sends the
client's heartbeats to the next master, and then repeats the unanswered requests that are safe to repeat (P-PXY-11). So if the failover is
quick (P-PXY-5), a client needs no retry of its own (ref:client#3).

A broker group is *settled* while all of these are true: its brokers have caught up with the master, the name servers list it, no fault is
active at its servers or clients, and a message has gone through the proxy since the last fault. A *failover* begins when the master of a
settled group stops in any way, is paused or cut off, or transfers leadership. The failover ends when the name server lists the next master.
The next master may be the same broker, if only its process had ended.

**Not promised**:

- A connection through the proxy ends when its master fails, if the connection comes from trmq's own client, or if the proxy forwards its
  TLS without decrypting it. The client must then retry. P-PXY-11 lists further kinds of connection that end with their broker.
- If the proxy forwards a TLS connection without decrypting it, the proxy cannot read, repeat or answer its requests, and sets no time limit
  for them. While a broker group has no master, the proxy's port for the master may lead to a slave. The proxy then closes such a TLS
  connection to that port, unless it knows from the slave's answers that the slave is a trmq broker.
- A retry that the client itself makes may store a second copy of the message, unless the brokers have a duplicate window (a list of recent
  message ids, see P-ONCE-1).
- If the proxy repeats a send at an Apache broker, that broker may store the message twice.
- A send through the proxy may fail while the proxy itself restarts or cannot reach the master, or while the master has a full disk or too
  few slaves.
- A request through the proxy may fail if the master's machine dies after the master has read the request, and the same broker is the master
  again after the reboot. The reason is that a reboot takes longer than the request's timeout.
- While a name server still lists a dead master, a pull through the proxy may not be served by a slave. If the master of a broker group
  without elections dies without closing its connections, the name server lists it for up to 20 s more.
- Clients reach each broker through a port of the proxy. These ports may change, so that clients need a new route, after all name servers
  have lost their disks while no proxy ran, unless the broker groups have names such as `broker-a`, from which the proxy can compute the
  ports.
- The proxies of a cluster may use different ports for the same broker for a while. That happens if two proxies choose the same ports for
  two new broker groups, and one proxy needs over 50 ms longer than the other to record its choice at the name servers.
- A port of the proxy may lead to a broker of another broker group, if this broker has taken over the address of the port's own broker and
  has not registered yet.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field

from .clause import ELECTED, MODES, PAIRS, Witnesses, clause
from .history import FaultBegan, GroupWhole, History, NodeStopped
from .history.event import FeatureEvent, event

EVERYWHERE = (*MODES, *ELECTED)
LISTED_S = 2.3
"""P-PXY-1 covers a send only if the name server lists the next master at most this long after the send began.

A send has 3 s. The proxy may need 0.5 s for its next poll, and then leaves the former master 0.1 s for its last answers.
"""
ELECTION_S = 2.4
"""The longest time without a listed master that P-PXY-1 covers. The proxy lets connections wait for 2.5 s."""
STAND_IN_S = 3.2
"""The time until a slave serves a pull in the master's place: one poll of the proxy, and its wait of 2.5 s for a master."""
NO_FAILOVER = ("close", "disk-full", "read-fails", "jump", "reset")
"""The faults of a master that begin no failover. "close" is among them, because a history shows a stop with a hand-over as a transfer."""
TIMEOUT_S = DELIVERED_S = 3.0
LOCK_TIMEOUT_S = 1.0
EARLY_S = 0.25
"""The proxy gives a request up at most this long before its client would."""
FAILOVER_FAULTS = ("close", "kill", "power", "pause", "cut")
RAFT_MODE = ("vote",)
MACHINE_FAULTS = ("close", "kill", "power")
MACHINE_DELIVERED_S = 5.0
TWO_POLLS_S = 70.0
"""The time for two route polls of an official client. The first poll may go to the dead machine, and run into its timeout."""
ONE_FAILOVER = (
    "Exception: the promise covers only one failover (one replacement of the master). After a second failover, or after any fault that "
    "is not part of the first one, the promise does not apply until the broker group is settled again: the group has no fault, all its "
    "brokers have caught up, and a message has gone through the proxy."
)


@event
class MasterListed(FeatureEvent):
    """The name server has begun to list this broker as the group's master, or none ("")."""

    at: float
    node: str
    group: str = "a"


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


@event
class GroupSettled(FeatureEvent):
    """A broker group is settled, as the page defines it. `nodes` are its servers, the shared ones, and the clients of the next events."""

    at: float
    group: str
    master: str
    nodes: tuple[str, ...]


@event
class TryBegan(FeatureEvent):
    """A producer that never retries has written a send. Two sends of one message have the same `id`."""

    id: str
    connection: int
    at: float


@event
class TryEnded(FeatureEvent):
    """The send of a `TryBegan` has ended.

    `offset` is the queue offset of a SEND_OK. A status such as SLAVE_NOT_AVAILABLE has none, and is no `error`.
    """

    id: str
    began: float
    at: float
    offset: int | None
    error: str = ""


@event
class SendPassedOn(FeatureEvent):
    """The proxy has written a send to a broker. It had read that send from the client at `read_at`."""

    id: str
    read_at: float
    at: float
    timeout_s: float = TIMEOUT_S
    """The proxy's `clientSendTimeoutMs`."""


@event
class RequestGivenUp(FeatureEvent):
    """The proxy has told a waiting client that it has found no broker. `timeout_s` is the client's timeout for that request."""

    waited_s: float
    timeout_s: float


@event
class MoveConsidered(FeatureEvent):
    """A connection has lost its broker. `is_bound`: it is one of those that P-PXY-11 keeps from moving."""

    is_bound: bool
    is_moved: bool


@event
class ClientLeft(FeatureEvent):
    """A Java client has closed its connection to the proxy."""


@event
class ShadowRead(FeatureEvent):
    """A master has read a request that came through a slave's port."""

    is_heartbeat: bool
    is_held_pull: bool


@event
class PopRefused(FeatureEvent):
    """The proxy has refused a pop because of the slave to which it leads. `may_skip_pops`: that is a slave of Apache's."""

    may_skip_pops: bool


@event
class PopsTried(FeatureEvent):
    """A client has popped twice, the second time after the first answer, while the proxy led it to a master or to trmq's slave."""

    has_reached_broker: bool


@event
class ConnectionEnded(FeatureEvent):
    """The producer that never retries, or its consumer, has lost its connection to the master's port."""

    at: float


@event
class MessagesPulled(FeatureEvent):
    """The consumer has got these messages in the answer to a pull."""

    ids: tuple[str, ...]
    at: float


@event
class PullFailed(FeatureEvent):
    """A pull of the consumer has failed. No clause reads this event; it explains a late delivery to the reader of a history."""

    at: float
    error: str


@event
class MembersTold(FeatureEvent):
    """The consumer has asked for the members of its group, as for a rebalance. `is_member`: the answer listed this consumer."""

    began: float
    at: float
    is_member: bool


@event
class QueueRead(FeatureEvent):
    """The master's queue at the end, from the offset `first` on."""

    first: int
    ids: tuple[str, ...] = field(repr=False)


@event
class RequestRead(FeatureEvent):
    """The proxy has read a request of an official client. `kind` is send, poll, pop, lock, heartbeat, query or change.

    A poll is a pull. A change is a request of an operator."""

    id: int
    kind: str
    is_one_way: bool
    at: float
    timeout_s: float = TIMEOUT_S
    """The proxy's `clientSendTimeoutMs`."""


@event
class RequestPassedOn(FeatureEvent):
    """The proxy has written the request `id` to a broker.

    `is_marked`: the request has the mark of a repeat. `may_skip_pops`: that broker is a slave of Apache's.
    """

    id: int
    is_marked: bool
    may_skip_pops: bool = False


@event
class RequestServed(FeatureEvent):
    """A broker has carried out the request `id`, and the proxy has read the answer, if there is one."""

    id: int


@event
class AnswerPassedOn(FeatureEvent):
    """The proxy has written an answer to the client."""

    id: int
    at: float


@event
class BrokerAwaited(FeatureEvent):
    """From `began` to `at`, the proxy had no connection to a broker for the client."""

    began: float
    at: float


@event
class LinkEnded(FeatureEvent):
    """The proxy has ended the client's connection.

    `was_served`: a master had answered all requests that it got. `held_bytes` is the memory that the proxy still holds for requests.
    """

    was_served: bool
    held_bytes: int


@event
class QuestionSettled(FeatureEvent):
    """A client has replied to a request that a broker had sent to it under the request id `opaque`.

    `asker_is_connected`: that broker is still the present one. `heard` has the opaque of each reply that the present broker got.
    """

    opaque: int
    asker_is_connected: bool
    heard: tuple[int, ...]


@event
class MachineWentDown(FeatureEvent):
    """One of three machines went down, with its name server, its voter and its proxy. `how` is stop, kill or power. The other two run."""

    at: float
    how: str
    had_master: bool


@event
class ApplicationSent(FeatureEvent):
    """A send with the client's defaults has ended.

    `way` is "beside" if the application has a proxy of its own, or "list" if it uses the proxies of the machines.
    """

    id: str
    way: str
    is_official: bool
    began: float
    error: str


@event
class ApplicationGot(FeatureEvent):
    """A consumer with a proxy of its own has got the message."""

    id: str
    at: float


@event
class OwnProxyCalled(FeatureEvent):
    """A client has called the proxy beside an application.

    `is_local`: the call came over loopback. `is_entitled`: the call has a valid signature, of a user with the right for it.
    """

    is_local: bool
    is_entitled: bool
    was_served: bool


class Failover:
    """Model: the master of a broker group without other faults fails, and the name server later lists the next master. After a second
    fault, the model no longer requires that sends succeed."""

    def __init__(self) -> None:
        self.master = ""
        self.former = ""
        self.is_whole = False
        self.whole_at = math.inf
        self.struck: tuple[str, float] | None = None  # (node, time) of the fault that began the failover; None: no promise
        # When the name server began to list no master, and the next master. Infinite: not yet.
        self.unlisted = self.ended = math.inf

    def step(self, one: object) -> None:
        match one:
            case GroupWhole():
                self.is_whole = True
                self.whole_at = one.at
                self.struck = None
            # Several events of one node at one moment are one fault.
            case FaultBegan() | NodeStopped() if (one.node, one.at) != self.struck:
                why = one.why if isinstance(one, FaultBegan) else one.how
                deposes = why == "transfer" or (one.node == self.master and why not in NO_FAILOVER)
                self.struck = (one.node, one.at) if self.is_whole and deposes else None
                self.former = self.master
                self.is_whole = False
                self.unlisted = math.inf
                self.ended = math.inf
            case MasterListed():
                self.master = one.node
                # The master has changed a second time, or the former master is listed again. The promise covers neither.
                if self.ended < math.inf or one.node == self.former:
                    self.struck = None
                elif one.node:
                    self.ended = one.at
                else:
                    self.unlisted = one.at

    def spares(self, send: SendEnded) -> bool:
        """Whether P-PXY-1 promises that this send succeeds."""
        in_time = self.ended <= min(send.began + LISTED_S, self.unlisted + ELECTION_S)
        return self.struck is not None and send.began >= self.whole_at and in_time


@clause(
    "P-PXY-1",
    "In Raft mode and controller mode, a send through the proxy with the defaults of Java's client (three tries within 3 s) does not "
    "fail because the master is killed, paused or cut off, or transfers leadership. A master also transfers leadership before a clean "
    "stop. The promise has three conditions. First, before the fault, all brokers of the broker group had caught up with the master, and "
    f"no other fault follows. Second, the name server must list another broker as the master at most {LISTED_S:g} s after the send began, "
    f"and at most {ELECTION_S:g} s after it removed the former master. Third, the new master must have enough replicas to acknowledge the "
    "send.",
    source="ref:articles#sending; ref:client#3",
    upstream="a client sends to the former master until it next asks for the route",
    modes=ELECTED,
    faults=FAILOVER_FAULTS,
    mutants=("a_connection_waits_for_no_election", "a_link_stays_at_a_former_master", "a_client_reconnects_to_a_deposed_master"),
)
def a_failover_fails_no_send(history: History) -> Witnesses:
    """A send that fails quickly ends before the new master is listed, so the sends are judged when their failover is over."""
    failover = Failover()
    sends = list[SendEnded]()
    # The final None makes the loop judge the sends that are left at the end.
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
    "Once a proxy's route has named a port for a broker group, that port never connects a client to another broker group. This is also "
    "true after a broker group is added, after a proxy restarts, after a name server loses its disk, and when another broker group "
    "registers the address of a former broker. Exception: the proxy's ports may change if all name servers have lost their disks while "
    "no proxy was running, unless the broker groups have names such as broker-a, from which the proxy can compute the ports. Exception: "
    "a port of the proxy may lead to a broker of another broker group, if this broker has taken over the address of the port's own "
    "broker, and has not registered at the name servers yet. Exception: each broker group has a number that selects its ports; the "
    "proxies choose that number and record it at the name servers. If a group's number changes, a proxy may give the group's former "
    "ports to another broker group. For example, an operator changes the number, or two proxies have chosen the same number for two new "
    "broker groups, so that one of these groups needs another number.",
    source="ref:client#1",
    upstream="a client reaches whichever broker has the address, until it next asks for the route",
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
    "All proxies of a cluster use the same port for a given broker, counted from each proxy's first port. It does not matter when the "
    "proxies have started. Exception: two proxies may use different ports for a broker for a while, if they choose the same ports for two "
    "new broker groups, and one proxy needs over 50 ms longer than the other to record its choice at the name servers.",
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
    "While the name server lists no master for a broker group, a client can still pull through the proxy. If the client pulls on a new "
    f"connection to the proxy's port for the master, a slave serves that pull within {STAND_IN_S:g} s. This requires that the slave serves "
    "pulls (slaveReadEnable, which is on by default). Exception: if the proxy's clientSendTimeoutMs is longer than the default, the proxy "
    "waits that much longer for a new master before it lets a slave serve the pull. Exception: in Raft mode and controller mode, the "
    "slave refuses a pull whose offset may refer to messages that an earlier failover has lost, because only a master can check that "
    "offset.",
    source="ref:articles#consuming; ref:client#4.2",
    upstream="a consumer switches to a slave only after it next asks for the route",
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


@dataclass
class Period:
    """Model: a period that begins when a broker group is settled (it has recovered from all faults), and contains at most one failover."""

    settled: GroupSettled
    struck: float = math.inf  # when the master's fault or hand-over began; infinite means "not yet", here and below
    unlisted: float = math.inf  # when the name server began to list no master
    listed: float = math.inf  # when it listed the next master
    ended: float = math.inf  # when a further fault or change, or the next `GroupSettled`, ended the period
    may_return: bool = False
    """The same broker may be the next master: only its process has ended, so the proxy has noticed."""

    def step(self, one: object) -> None:
        master = self.settled.master
        match one:
            case NodeStopped() if one.node in self.settled.nodes:
                self._strike(one.at, deposes=one.node == master)
                self.may_return = one.how in ("kill", "close")
            case FaultBegan() if one.node in self.settled.nodes:
                self._strike(one.at, deposes=one.why == "transfer" or (one.node == master and one.why.startswith(("pause", "cut "))))
            case MasterListed() if one.group == self.settled.group:
                is_expected = self.struck < math.inf and self.listed == math.inf and (one.node != master or self.may_return)
                if not is_expected:
                    self.ended = one.at
                elif one.node:
                    self.listed = one.at
                else:
                    self.unlisted = one.at
            case GroupSettled():
                self.ended = one.at

    def _strike(self, at: float, *, deposes: bool) -> None:
        if deposes and at <= self.struck:  # the cuts of several links are one fault
            self.struck = at
        else:
            self.ended = at

    def is_smooth(self, began: float, at: float) -> bool:
        """Whether the time from `began` to `at` is in the period, and no failover of more than `LISTED_S` has begun by then."""
        is_quick = self.listed <= self.struck + LISTED_S
        return self.settled.at <= began and at < self.ended and (at < self.struck or is_quick)


def periods(history: History) -> list[Period]:
    """One period for each `GroupSettled`, with the later events applied until it ends."""
    found: list[Period] = []
    for one in history.of(GroupSettled, FaultBegan, NodeStopped, MasterListed):
        if found and found[-1].ended == math.inf:
            found[-1].step(one)
        if isinstance(one, GroupSettled):
            found.append(Period(one))
    return found


@clause(
    "P-PXY-5",
    "A client that never retries keeps its connection through the proxy to a settled broker group, and also through a failover (a "
    f"replacement of the master) of at most {LISTED_S:g} s, if the group was settled just before that failover. A broker group is settled "
    "if it has no fault, all its brokers have caught up, and a message has gone through the proxy since the last fault. The client's "
    f"send ends without an error, unless a failover ends more than {LISTED_S:g} s after the send began, or more than {ELECTION_S:g} s "
    f"after the name server removed the former master. {ONE_FAILOVER}",
    source="ref:articles#sending; ref:client#3",
    upstream="a send with a queue selector fails, and the next sends fail too until the client asks for the route",
    modes=EVERYWHERE,
    faults=FAILOVER_FAULTS,
    mutants=("a_link_ends_with_its_master", "an_open_send_is_not_repeated", "a_master_without_its_lease_refuses_a_send_for_good"),
)
def a_client_needs_no_retry(history: History) -> Witnesses:
    for period in periods(history):
        for send in history.all(TryEnded):
            in_time = period.listed <= min(send.began + LISTED_S, period.unlisted + ELECTION_S)
            if period.settled.at <= send.began and send.at < period.ended and (send.at < period.struck or in_time):
                yield send, not send.error
        yield from ((end, False) for end in history.all(ConnectionEnded) if period.is_smooth(end.at, end.at))


@clause(
    "P-PXY-6",
    "Brokers without a duplicate window (the list of recent message ids that duplicateWindowKeys turns on) store each send through the "
    "proxy at most once, even if the proxy repeats it. If the send gets SEND_OK, it has a record of its own at the offset in the answer, "
    "until the broker deletes that part of the queue. So if an application deliberately sends one message twice, the queue has two "
    "records. Exception: Apache's brokers, and trmq brokers before 0.3.0, may store a send twice if the proxy repeats it. Exception: a "
    "broker may store a second copy of a send that the proxy repeats, if clientSendTimeoutMs is higher at the proxy than at the broker. "
    "Exception: a broker may store a second copy of a batch from Apache's Go client that the proxy repeats, if there is NAT between the "
    "proxy and the brokers, and sendProxyProtocol is off.",
    source="ref:articles#sending; ref:client#3",
    upstream="a client's retry can store a second copy",
    modes=EVERYWHERE,
    faults=FAILOVER_FAULTS,
    visible="client",
    mutants=("a_repeated_send_has_no_mark", "one_record_stands_for_two_equal_sends"),
)
def a_send_is_stored_once(history: History) -> Witnesses:
    sends = Counter(send.id for send in history.all(TryBegan))
    for queue in history.all(QueueRead):
        for id, copies in Counter(queue.ids).items():
            yield f"{id} was sent {sends[id]} times, and has {copies} records", copies <= sends[id]
        # Each SEND_OK takes its record out of this table, so two sends cannot share one record.
        unclaimed = dict(enumerate(queue.ids, queue.first))
        for send in history.all(TryEnded):
            if send.offset is not None and send.offset >= queue.first:
                yield send, unclaimed.pop(send.offset, None) == send.id


@clause(
    "P-PXY-7",
    "If a client sends messages on one connection to the proxy, the messages of each queue are stored in the order in which the client "
    "sent them. This applies to sends that expect an answer (not to one-way sends), even if the client does not wait for one answer "
    "before its next send.",
    source="ref:client#3",
    upstream="several threads store the sends of a connection",
    modes=EVERYWHERE,
    faults=FAILOVER_FAULTS,
    visible="client",
    mutants=("open_requests_are_repeated_backwards",),
)
def sends_keep_their_order(history: History) -> Witnesses:
    written: defaultdict[int, list[str]] = defaultdict(list)
    for send in history.all(TryBegan):
        written[send.connection].append(send.id)
    for queue in history.all(QueueRead):
        for ids in written.values():
            own = set(ids)
            later = iter(ids)
            for offset, id in enumerate(queue.ids, queue.first):
                if id in own:
                    yield f"{id} at offset {offset}", id in later  # this consumes `later` up to the match


@clause(
    "P-PXY-8",
    "A consumer that reads through the proxy needs no new heartbeat after a failover (a replacement of the master) of at most "
    f"{LISTED_S:g} s, if the broker group was settled just before that failover. A broker group is settled if it has no fault, all its "
    "brokers have caught up, and a message has gone through the proxy since the last fault. The master lists the consumer as a member of "
    f"its consumer group, even if that master is new. The consumer gets each message within {DELIVERED_S:g} s after the message's SEND_OK "
    "or, in a failover, after the next master's first SEND_OK. After a slave has become the master, the proxy's port for that slave may "
    "lead to the master too. The proxy then forwards no heartbeat and no long-polling pull from that port, so that the master counts no "
    f"consumer twice. Apache's consumers get an empty answer from the proxy, and pull at the master's port instead. {ONE_FAILOVER}",
    source="ref:articles#consuming; ref:client#4",
    upstream="a consumer gets nothing until it next asks for the route and sends a heartbeat",
    modes=EVERYWHERE,
    faults=FAILOVER_FAULTS,
    mutants=("the_next_master_gets_no_heartbeat", "a_held_pull_is_forgotten", "a_pull_comes_before_the_first_commit"),
)
def a_consumer_goes_on(history: History) -> Witnesses:
    yield from ((one, not (one.is_heartbeat or one.is_held_pull)) for one in history.all(ShadowRead))
    # The pulls are read backwards, so that each message keeps the time of its first delivery.
    pulled_at = {id: pull.at for pull in reversed(list(history.all(MessagesPulled))) for id in pull.ids}
    acks = [send for send in history.all(TryEnded) if send.offset is not None]
    for period in periods(history):
        yield from ((told, told.is_member) for told in history.all(MembersTold) if period.is_smooth(told.began, told.at))
        first_ack = min((ack.at for ack in acks if ack.at >= period.listed), default=math.inf)
        for ack in acks:
            meets_failover = ack.at + DELIVERED_S >= period.struck
            due = (max(ack.at, first_ack) if meets_failover else ack.at) + DELIVERED_S
            at = pulled_at.get(ack.id, math.inf)
            # The promise must last until the delivery or the deadline, whichever comes first.
            if period.is_smooth(ack.began, min(at, due)):
                yield ack, at <= due


@clause(
    "P-PXY-9",
    f"With the default `clientSendTimeoutMs`, the proxy does not forward a send to a broker more than {TIMEOUT_S:g} s after it has read "
    "that send. By then, Apache's clients have stopped waiting for the answer, if they use their default timeout. If "
    "`clientSendTimeoutMs` is longer, its value replaces that time. One-way sends have no such limit. While a client waits for the answer "
    f"to a request, the proxy does not give up on the request more than {EARLY_S:g} s before the request's timeout. A request does not "
    "contain its timeout, so the proxy assumes the default timeout of Apache's clients, or `clientSendTimeoutMs` for a send. Exception: "
    "the proxy sets no time limit for the sends of trmq's own client. Exception: the proxy may answer a request with an error long before "
    "its timeout, if the proxy closes the client's connection, or if the broker fails and the request is not safe to repeat (P-PXY-11).",
    source="ref:client#3",
    upstream="nobody keeps a request for the next master",
    modes=EVERYWHERE,
    faults=FAILOVER_FAULTS,
    mutants=("a_request_is_never_given_up",),
)
def a_given_up_send_is_not_repeated(history: History) -> Witnesses:
    for send in history.all(SendPassedOn):
        yield send, send.at <= send.read_at + send.timeout_s
    for request in history.all(RequestGivenUp):
        yield request, request.waited_s >= request.timeout_s - EARLY_S


@clause(
    "P-PXY-10",
    "Until the proxy closes a client's connection, each of Apache's clients gets exactly one answer to each request that expects an "
    f"answer, and none to a one-way request. The answer to a request for a queue's lock comes within {LOCK_TIMEOUT_S:g} s. Once a request "
    f"is {TIMEOUT_S:g} s old, and the proxy has no connection to a broker for it, the proxy answers it with an error; only a pull or a "
    "pop may wait longer. If clientSendTimeoutMs is longer than 3 s, its value replaces these 3 s. After a request is answered, it "
    "occupies no memory in the proxy. Exception: a one-way send, and a one-way commit or rollback of a transaction, have no time limit. "
    "They wait in the proxy until a broker is available, or until the proxy closes the client's connection. Exception: a client gets no "
    "answer if it would misinterpret an error, as Apache's Go client does for some requests. A client also gets no answer to any request "
    "that a broker has left unanswered for 120 s, because the proxy then drops that request.",
    source="ref:client#3; ref:refusals#4",
    upstream="a request to a dead broker runs into its timeout",
    modes=EVERYWHERE,
    faults=FAILOVER_FAULTS,
    mutants=("a_given_up_request_gets_no_answer",),
)
def each_request_has_one_answer(history: History) -> Witnesses:
    answered: defaultdict[int, list[float]] = defaultdict(list)
    for answer in history.all(AnswerPassedOn):
        answered[answer.id].append(answer.at)
    unsettled: list[RequestRead] = []
    for one in history.of(RequestRead, LinkEnded):
        if isinstance(one, RequestRead):
            unsettled.append(one)
        elif isinstance(one, LinkEnded):
            yield one, not one.held_bytes
            for request in unsettled:
                times = answered[request.id]
                yield request, not times if request.is_one_way else len(times) == 1 and times[0] <= _answer_is_due(history, request)
            unsettled = []


def _answer_is_due(history: History, request: RequestRead) -> float:
    """The latest time for the answer to this request, or infinity if P-PXY-10 sets none.

    A lock has a fixed time. A poll or a pop has none. Any other request is due at the first moment at which it is `timeout_s` old and the
    proxy has no broker.
    """
    if request.kind == "lock":
        return request.at + LOCK_TIMEOUT_S
    waits = () if request.kind in ("poll", "pop") else history.all(BrokerAwaited)
    return min((due for wait in waits if (due := max(wait.began, request.at + request.timeout_s)) < wait.at), default=math.inf)


@clause(
    "P-PXY-11",
    "When a broker fails, the proxy repeats a client's request at the next broker only if that is safe. The proxy never repeats an "
    "administrative request, such as the change of a topic. Except for a heartbeat, it repeats no request once a broker has carried it "
    "out and the answer, if there is one, has reached the proxy. It marks each repeated send as a repeat, so that the broker can look "
    "for a first copy. It holds a one-way send, and repeats it if necessary, until a broker has carried it out, unless the proxy closes "
    "the client's connection first. If a Java client has closed its connection, the proxy repeats none of its requests that expect an "
    "answer. The proxy moves a client's connection to the next broker, except in three cases: the client is trmq's own client, the "
    "connection has created a state in its broker that the proxy cannot restore (such as a subscription to lite topics, or heartbeats "
    "that are too large or too many to keep), or the client has used one request id (opaque) for two open requests.",
    source="ref:client#3; ref:refusals#4",
    upstream="a one-way send to a dead broker is lost",
    modes=EVERYWHERE,
    faults=FAILOVER_FAULTS,
    mutants=("an_operators_change_is_repeated",),
)
def only_safe_requests_are_repeated(history: History) -> Witnesses:
    requests = dict[int, RequestRead]()
    passed = set[int]()
    served = set[int]()
    has_left = False
    for one in history.of(RequestRead, RequestPassedOn, RequestServed, MoveConsidered, ClientLeft, LinkEnded):
        match one:
            case MoveConsidered():
                yield one, one.is_moved != one.is_bound
            case ClientLeft():
                has_left = True
            case RequestRead():
                requests[one.id] = one
            case RequestPassedOn(id=id) if id in requests:
                if id in passed and (kind := requests[id].kind) != "heartbeat":
                    is_wanted = requests[id].is_one_way or not has_left
                    yield one, is_wanted and id not in served and kind != "change" and (one.is_marked or kind != "send")
                passed.add(id)
            case RequestServed():
                served.add(one.id)
            case LinkEnded():
                kept = [send for send in requests.values() if send.kind == "send" and send.is_one_way and one.was_served]
                yield from ((send, send.id in served) for send in kept)
                requests = {}
                has_left = False


@clause(
    "P-PXY-12",
    "The proxy forwards no pop request to a slave that is an Apache broker, because that slave would skip the popped messages after it "
    "becomes the master. The proxy does forward pop requests to a master, and to a slave that is a trmq broker. It may answer a client's "
    "first pop request to a broker itself, with an empty result, while it finds out whether that broker is a trmq broker. The proxy "
    "refuses no pop request for a master or for a trmq slave.",
    source="org.apache.rocketmq.broker.processor.PopMessageProcessor; ref:articles#consuming",
    upstream="its slave accepts the pop",
    modes=(*PAIRS, *ELECTED),
    faults=FAILOVER_FAULTS,
    mutants=("each_slave_gets_pops",),
)
def no_pop_at_apaches_slave(history: History) -> Witnesses:
    pops = {request.id for request in history.all(RequestRead) if request.kind == "pop"}
    yield from ((one, not one.may_skip_pops) for one in history.all(RequestPassedOn) if one.id in pops)
    yield from ((one, one.may_skip_pops) for one in history.all(PopRefused))
    yield from ((one, one.has_reached_broker) for one in history.all(PopsTried))


@clause(
    "P-PXY-13",
    "If a broker sends a request to a client through the proxy, the client's reply reaches that broker, with the request id (opaque) that "
    "the broker chose. If the proxy has moved the client's connection to the next broker in the meantime, the proxy drops the reply, so "
    "the next broker never gets it.",
    source="ref:client#3",
    upstream="a connection has only one broker",
    modes=EVERYWHERE,
    faults=FAILOVER_FAULTS,
    mutants=("questions_outlive_their_broker",),
)
def a_reply_reaches_the_broker_that_asked(history: History) -> Witnesses:
    for question in history.all(QuestionSettled):
        yield question, question.heard == ((question.opaque,) if question.asker_is_connected else ())


# --- whole machines


def _during_outages(history: History, way: str) -> Iterator[tuple[MachineWentDown, ApplicationSent]]:
    """Yields each send of this `way`, with the last loss of a machine before the send's end. Sends before the first loss are left out."""
    down = None
    for one in history.of(MachineWentDown, ApplicationSent):
        if isinstance(one, MachineWentDown):
            down = one
        elif isinstance(one, ApplicationSent) and down is not None and one.way == way:
            yield down, one


@clause(
    "P-PXY-14",
    "If an application uses a sidecar proxy (a proxy on the application's own machine), and the cluster runs in Raft mode on three "
    "machines, no send fails when one of these three machines is killed, loses its power, or stops and returns. A consumer that also uses "
    "a sidecar proxy receives each message within 5 s after its send began.",
    source="ref:client#1",
    upstream="a client keeps the dead master's address for up to 30 s",
    modes=RAFT_MODE,
    faults=MACHINE_FAULTS,
    mutants=("a_proxy_watches_one_name_server",),
)
def an_own_proxy_hides_a_lost_machine(history: History) -> Witnesses:
    delivered = {one.id: one.at for one in reversed(list(history.all(ApplicationGot)))}
    for _, send in _during_outages(history, "beside"):
        yield send, not send.error and delivered.get(send.id, math.inf) <= send.began + MACHINE_DELIVERED_S


@clause(
    "P-PXY-15",
    "If each of the three machines of a cluster in Raft mode runs a proxy, and a client uses these three proxies as its name servers, no "
    "send fails when one machine shuts down cleanly and returns. This requires that the stopping proxy directs its clients to the other "
    "proxies, and waits for them to move. It does not do that with handOverDrainMs=0 or --advertise, or if its only address is 127.0.0.1 "
    "or ::1. Two kinds of proxy do it only if their setting proxyOnEachMachine is on: a proxy that listens on all addresses, and one "
    "with remotingSharesPort (its name server port also serves a master). Both settings are off by default; proxyOnEachMachine says that "
    "a proxy runs on each broker's machine.",
    source="ref:client#1",
    upstream="its proxy needs a load balancer",
    modes=RAFT_MODE,
    faults=("close",),
    mutants=("a_proxy_stops_at_once",),
)
def a_listed_proxy_sends_its_clients_away(history: History) -> Witnesses:
    yield from ((send, not send.error) for down, send in _during_outages(history, "list") if down.how == "stop")


@clause(
    "P-PXY-16",
    "If a client uses the proxies on the three machines of a cluster in Raft mode as its name servers, and these proxies have the "
    "setting proxyOnEachMachine (which makes routes list the proxy of each broker's machine), the death of a machine fails only those "
    "sends that would also fail without a proxy. These are the sends from Apache's clients to a master that ran on the dead machine, "
    "until the client's second periodic request for the route after the machine's death (clients ask every 30 s).",
    source="ref:client#1",
    upstream="each route names the proxy that has given it",
    modes=RAFT_MODE,
    faults=("kill", "power"),
    mutants=("a_route_names_the_proxy_that_gives_it", "a_proxy_passes_no_notice_on"),
)
def a_list_is_no_worse_than_no_proxy(history: History) -> Witnesses:
    for down, send in _during_outages(history, "list"):
        if down.how != "stop":
            has_old_route = send.is_official and down.had_master and send.began < down.at + TWO_POLLS_S
            yield send, has_old_route or not send.error


@clause(
    "P-PXY-17",
    "A sidecar proxy (a proxy on the application's own machine, with proxyBesideApplication) serves only connections over the loopback "
    "interface. Through this proxy, a client can do only what is permitted to the user with whose credentials the client itself has "
    "signed the request.",
    source="ref:grpc#2",
    upstream="its proxy needs a Super user",
    modes=EVERYWHERE,
    faults=(),
    mutants=("an_own_proxy_takes_any_signature", "an_own_proxy_listens_anywhere"),
)
def an_own_proxy_lends_nothing(history: History) -> Witnesses:
    for call in history.all(OwnProxyCalled):
        yield call, call.was_served == (call.is_local and call.is_entitled)
