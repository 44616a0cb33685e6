"""`Links`: the endpoint's connections to the brokers on behalf of one gRPC client, and the retries of requests during a failover.

The gRPC endpoint translates each call into requests of the remoting protocol. A broker knows a client by its connection, so each gRPC
client gets its own connections, which last as long as its *session*.

`broker` is always the name of a broker group: one master and its slaves. The route of a topic gives the master's address, which is why each
method takes a topic too.

* A request that fails with a transient error is retried until the deadline of its call. So a short failover is invisible to the client.
* A send whose outcome is unknown is retried only at its broker group, with a mark that makes it idempotent (`unanswered`).
* While a broker group has no master, a slave may *stand in*: it serves pops and acks. A consumer's requests then go there.
* A request has no timer. It ends with its answer or with its connection, which `drop_replaced` and `drop_silent` reset.

A `Flow` is a generator that waits without a task: read `yield` and `yield from` as `await` (see `flow`).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, Protocol

import attrs
import trio

from trmq.client.core.calls import SOON
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import NO_ANSWER
from trmq.client.pop.stand_ins import StandIns
from trmq.errors import ConnectionLost, RemoteRefused, TrmqError
from trmq.message import encode_host
from trmq.remoting import Connection, RemotingClient
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.hand_over import NotTheMaster, refusal_of
from trmq.wire.headers import Header
from trmq.wire.names import TOOLS_GROUP
from trmq.wire.repeat import ORIGINS_MAX, RETURNED_AS

from .flow import Flow, Tasks
from .status import is_unknown_queue

RETRY_PAUSE_S = 0.1
"""The pause before a retry. Flows that pause at the same time share one timer, so a pause may be shorter."""
DEADLINE_MARGIN_S = 0.3
"""A response leaves this long before the client's deadline, so that it arrives before the client cancels the call."""
WAIT_MAX_S = 60.0
"""The longest time of retries, or of long polling. It bounds a call whose deadline is later, or that has none."""
CONSUMER_REQUESTS = frozenset(
    {
        RequestCode.POP_MESSAGE,
        RequestCode.ACK_MESSAGE,
        RequestCode.CHANGE_MESSAGE_INVISIBLETIME,
        RequestCode.TRMQ_KEEP_LEASES,
        RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG,
    }
)
"""The requests that go to a slave while it stands in. All others need the master."""


@attrs.define
class LinkState:
    """The state of a connection to a broker. `Links` sets it when it opens the connection."""

    broker: str = ""
    """The name of the broker group."""
    origins: tuple[str, ...] = ()
    """What the mark of a repeat says about this session's connections to the broker (see `wire.repeat`). Empty for the first connection.
    The broker may still be handling the first try on an earlier one."""
    heard_at_probe: int | None = None
    """`Connection.heard` when the last probe was sent, until `drop_silent` has checked that it has grown."""
    knows_lite_topics: bool = False
    """The broker has got the client's present set of lite topics."""
    can_keep_leases: bool = True
    """False after the broker has answered that it does not support TRMQ_KEEP_LEASES."""


class Caller(Protocol):
    """The one who waits for a request, usually a gRPC call. `deadline` is in Trio's time. `open` is false once the call has ended."""

    @property
    def deadline(self) -> float: ...
    @property
    def open(self) -> bool: ...


class InternalCaller(NamedTuple):
    """The `Caller` of a request that the endpoint makes for itself. The default deadline has passed, so there is no retry."""

    deadline: float = -math.inf
    open: bool = True


def is_transient(error: TrmqError) -> bool:
    """Whether a request that does no harm if it is executed twice may be sent again, to this master or the next."""
    return isinstance(error, (NotTheMaster, *NO_ANSWER)) or is_unknown_queue(error)


def is_transient_or_busy(error: TrmqError) -> bool:
    """As `is_transient`, but also true for SYSTEM_BUSY.

    A master that has just been elected is busy for acks until its first commit, which takes milliseconds.
    """
    return is_transient(error) or (isinstance(error, RemoteRefused) and error.code == ResponseCode.SYSTEM_BUSY)


class Links:
    """One session's connections to the brokers, one for each address. They are opened when a request needs them.

    `changed` is called for a new connection, and for a new route. The session then calls `drop_replaced`, and sends a heartbeat.
    """

    def __init__(self, instance: Instance, tasks: Tasks, remoting: RemotingClient, changed: Callable[[], None]) -> None:
        self._instance = instance
        self._tasks = tasks
        self._remoting = remoting
        self._changed = changed
        self._open: dict[str, Connection] = {}
        """By address. An entry may have ended meanwhile: its `reason` is then set."""
        self._origins: dict[str, tuple[str, ...]] = {}
        """By address: the latest connections as `wire.repeat` names them, the newest first."""
        self._stand_ins = instance.feature(StandIns)
        self.group = TOOLS_GROUP
        """The consumer group that the search for a stand-in slave names. `Keeper` sets the client's group here, because a Normal user may
        name only its own."""
        self._topics: dict[str, str] = {}
        """For each broker group that was ever connected, one topic whose route is watched to learn of a new master."""

    def request_with_retry(self, caller: Caller, topic: str, broker: str, code: int, fields: Header) -> Flow[Command]:
        """Send an idempotent request, with retries. Returns an answer with SUCCESS."""
        return self.retry(caller, topic, partial(self.request, topic, broker, code, fields), is_transient_or_busy)

    def retry(
        self, caller: Caller, topic: str, attempt: Callable[[], Flow[Command]], may_pass: Callable[[TrmqError], bool] = is_transient
    ) -> Flow[Command]:
        """Run `attempt` again after each error that `may_pass`. If the time runs out, the last error is raised."""
        deadline = caller.deadline
        while True:
            try:
                return (yield from attempt())
            except TrmqError as error:
                if not may_pass(error):
                    raise
                yield from self.pause(topic)
                now = trio.current_time()
                # Only the first failure can lower the deadline, so WAIT_MAX_S counts from there.
                deadline = min(deadline, now + WAIT_MAX_S)
                nobody_waits = not caller.open or self._remoting.closed
                # One more failure and its pause would end too late for the client to get the error.
                is_out_of_time = now + DEADLINE_MARGIN_S + RETRY_PAUSE_S > deadline
                if nobody_waits or is_out_of_time:
                    raise

    def pause(self, topic: str) -> Flow[None]:
        """Wait before a retry. The topic's route is fetched again meanwhile, because it may name a new master."""
        self._instance.refresh_soon(topic)
        yield from self._tasks.wait(partial(trio.sleep, RETRY_PAUSE_S), "pause")  # flows with the same key share one task

    def request(
        self, topic: str, broker: str, code: int, fields: Header | None, body: bytes = b"", mark: str | None = None
    ) -> Flow[Command]:
        """Send a request once, connecting first if needed. An answer other than SUCCESS is raised as `RemoteRefused`.

        `mark` marks a send as a repeat. The connection's `LinkState.origins` are added to it.
        """
        address = self.consumer_address(topic, broker) if code in CONSUMER_REQUESTS else self._instance.master(topic, broker)
        conn = self.open_to(address) or (yield from self.connect_to(address, topic, broker))
        if mark is not None:
            mark = " ".join((mark, *conn.states[LinkState].origins))
        answer: Command = yield partial(conn.request_then, code, fields, body, mark=mark)
        if answer.code:
            raise refusal_of(answer)
        return answer

    def stand_in(self, topic: str, broker: str) -> str | None:
        """The address of the slave that serves pops. None while the master is up, or until a search in the background has found one."""
        return self._stand_ins.find(topic, broker, self.group)

    def consumer_address(self, topic: str, broker: str) -> str | None:
        """The address for a consumer's requests: the master's if it is up, else that of a slave that stands in.

        Without such a slave it is the address of the lost master, or None if the route names no master.
        """
        master = self._instance.master(topic, broker)
        is_up = master is not None and not self._instance.health.is_lost(master)
        return master if is_up else self.stand_in(topic, broker) or master

    def connected(self, topic: str, broker: str) -> Connection | None:
        """The connection to the master, if one is open."""
        return self.open_to(self._instance.master(topic, broker))

    def connect(self, topic: str, broker: str) -> Flow[Connection]:
        return self.connect_to(self._instance.master(topic, broker), topic, broker)

    def open_to(self, address: str | None) -> Connection | None:
        """The connection to this address, if one is open."""
        conn = self._open.get(address or "")
        return None if conn is None or conn.reason else conn

    def connect_to(self, address: str | None, topic: str, broker: str) -> Flow[Connection]:
        """Connect to a broker of the group `broker`. Raises a definite `ConnectionLost` if `address` is None or does not answer."""
        if address is None:
            # The master has died, and no successor has registered yet. Nothing was sent, so a send may go to another group.
            raise ConnectionLost(f"broker {broker[:255]} has no master for topic {topic} now: try again later", definite=True)
        # The requests of this session that need this address meanwhile share one connect.
        return (yield from self._tasks.wait(partial(self._dial, topic, broker, address), (self, address)))

    async def _dial(self, topic: str, broker: str, address: str) -> Connection:
        """Open and register a connection, and begin to watch a route that names the master of its broker group."""
        try:
            conn = await self._remoting.connection(address, timeout=SOON)
            # The route may be stale, and a broker of another group may have this address now.
            await self._instance.health.check_name(address, broker)
        except NO_ANSWER as error:
            # If the session has ended during the connect, the error says nothing about the broker, which other sessions still use.
            # They would all avoid a broker that is marked as lost, until it has answered a probe.
            if not self._remoting.closed:
                self._instance.health.lost(address)
            # Also after a timeout the error is definite: the caller's request has not been sent yet.
            raise ConnectionLost(str(error), definite=True) from None
        # If the session has ended during the connect, `aclose` has run, and nothing would remove a new watch.
        if broker not in self._topics and not self._remoting.closed:
            self._topics[broker] = topic
            self._instance.watch(topic, self._changed)
        self._open[address] = conn
        conn.state_of(LinkState).broker = broker
        origin = encode_host(conn.local).hex()
        former = self._origins.get(address, ())
        conn.states[LinkState].origins = (*former, RETURNED_AS + origin) if former else ()
        self._origins[address] = (origin, *former)[:ORIGINS_MAX]
        self._changed()
        return conn

    def drop_replaced(self) -> None:
        """Reset the connections to former masters, and forget those that have ended.

        A master that is frozen or cut off closes no connection. Without the reset its requests would go on waiting after the failover.
        With it they fail, and are retried at the new master.
        """
        for address, conn in list(self._open.items()):
            if conn.reason:
                del self._open[address]
                continue
            broker = conn.states[LinkState].broker
            place = self._topics[broker], broker
            # A route without a master is no proof: the broker may only have lost its name server.
            has_other_master = self._instance.master(*place) not in (address, None)
            # The route may still name a dead master while this address is the slave that stands in for it.
            if has_other_master and self._stand_ins.known(*place) != address:
                self._remoting.abandon(address)

    def drop_silent(self) -> None:
        """Reset each connection from which nothing was read since its last probe. Call it at intervals, before `send_heartbeat`.

        This finds a broker that is frozen or cut off while the route still names it. Its requests would else wait for ever.
        """
        for address, conn in list(self._open.items()):
            state = conn.states[LinkState]
            heard_at_probe = state.heard_at_probe
            state.heard_at_probe = None
            if heard_at_probe == conn.heard and not conn.reason:
                self._remoting.abandon(address)
                self._instance.health.lost(address)

    def send_heartbeat(self, body: bytes, language: str, *, is_probe: bool) -> None:
        """Send the client's heartbeat to each broker. If it `is_probe`, the broker must send something before the next `drop_silent`."""
        for conn in self.connections():
            conn.request_then(RequestCode.HEART_BEAT, None, body, lambda answer: None, language)
            if is_probe:
                conn.states[LinkState].heard_at_probe = conn.heard

    def change_password(self, password: str) -> None:
        self._remoting.change_password(password)

    def connections(self) -> list[Connection]:
        return [conn for conn in self._open.values() if not conn.reason]

    async def aclose(self) -> None:
        while self._topics:
            self._instance.unwatch(self._topics.popitem()[1], self._changed)
        await self._remoting.aclose()
