"""`Links`: the connections to the masters for one gRPC client. A broker knows a client by its connection, so each has its own.

A request waits for a new master until its deadline. A send whose outcome is unknown is never repeated here: that is the client's choice.
A consumer's requests go to a slave that stands in for the master, if there is one.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, Protocol

import trio

from trmq.client.core.calls import SOON
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import NO_ANSWER
from trmq.client.pop.stand_ins import StandIns
from trmq.errors import ConnectionLost, TrmqError
from trmq.remoting import Connection, RemotingClient
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.hand_over import NotTheMaster, refusal_of
from trmq.wire.headers import Header
from trmq.wire.names import TOOLS_GROUP

from .flow import Flow, Tasks

AGAIN_S = 0.1
WAY_S = 0.3
"""A response leaves this long before the client's deadline."""
PATIENCE_S = 60.0
"""For a call with a later deadline, or none."""
BROKER, HEARD = "broker", "heard"
"""Keys in a connection's `state`: the name of its broker group, and its count of reads at a probe that is not judged yet."""
OF_CONSUMERS = frozenset(
    {
        RequestCode.POP_MESSAGE,
        RequestCode.ACK_MESSAGE,
        RequestCode.CHANGE_MESSAGE_INVISIBLETIME,
        RequestCode.TRMQ_KEEP_LEASES,
        RequestCode.GET_SUBSCRIPTIONGROUP_CONFIG,
    }
)


class Caller(Protocol):
    @property
    def deadline(self) -> float: ...
    @property
    def open(self) -> bool: ...


class Own(NamedTuple):
    """The `Caller` of the proxy's own request. With the default, it has one try."""

    deadline: float = -math.inf
    open: bool = True


def is_passing(error: TrmqError, *, repeatable: bool) -> bool:
    """Whether a request may be sent again, to this master or the next."""
    return isinstance(error, NotTheMaster) or (isinstance(error, NO_ANSWER) and (repeatable or error.definite))


class Links:
    """`changed` is called for a new connection, and for a new route."""

    def __init__(self, instance: Instance, tasks: Tasks, remoting: RemotingClient, changed: Callable[[], None]) -> None:
        self._instance, self._tasks, self._remoting, self._changed = instance, tasks, remoting, changed
        self._open: dict[str, Connection] = {}  # by address
        self._stand_ins = instance.feature(StandIns)
        self._topics: dict[str, str] = {}  # for each broker group, one whose route is watched

    def ask(self, caller: Caller, topic: str, broker: str, code: int, fields: Header | None, body: bytes = b"") -> Flow[Command]:
        """For a request that may be repeated. Returns an answer with SUCCESS."""
        return self.insist(caller, topic, partial(self.request, topic, broker, code, fields, body))

    def insist(self, caller: Caller, topic: str, attempt: Callable[[], Flow[Command]], *, repeatable: bool = True) -> Flow[Command]:
        deadline = caller.deadline
        while True:
            try:
                return (yield from attempt())
            except TrmqError as error:
                if not is_passing(error, repeatable=repeatable):
                    raise
                yield from self.pause(topic)
                deadline = min(deadline, (now := trio.current_time()) + PATIENCE_S)
                if not caller.open or self._remoting.closed or now + WAY_S + AGAIN_S > deadline:
                    raise

    def pause(self, topic: str) -> Flow[None]:
        self._instance.refresh_soon(topic)
        yield from self._tasks.wait(partial(trio.sleep, AGAIN_S), "pause")

    def request(self, topic: str, broker: str, code: int, fields: Header | None, body: bytes = b"") -> Flow[Command]:
        """One try."""
        address = self.lender(topic, broker) if code in OF_CONSUMERS else self._instance.master(topic, broker)
        conn = self.open_to(address) or (yield from self.connect_to(address, topic, broker))
        answer: Command = yield partial(conn.request_then, code, fields, body)
        if answer.code:
            raise refusal_of(answer)
        return answer

    def stand_in(self, topic: str, broker: str) -> str | None:
        """The address of the slave that serves this group's pops."""
        return self._stand_ins.find(topic, broker, TOOLS_GROUP)

    def lender(self, topic: str, broker: str) -> str | None:
        """The address for a consumer's requests."""
        return self.stand_in(topic, broker) or self._instance.master(topic, broker)

    def connected(self, topic: str, broker: str) -> Connection | None:
        """The connection to the master."""
        return self.open_to(self._instance.master(topic, broker))

    def connect(self, topic: str, broker: str) -> Flow[Connection]:
        return self.connect_to(self._instance.master(topic, broker), topic, broker)

    def open_to(self, address: str | None) -> Connection | None:
        conn = self._open.get(address or "")
        return None if conn is None or conn.reason else conn

    def connect_to(self, address: str | None, topic: str, broker: str) -> Flow[Connection]:
        if address is None:
            raise ConnectionLost(f"broker {broker[:255]} has no master for topic {topic} now: try again later", definite=True)
        return (yield from self._tasks.wait(partial(self._dial, topic, broker, address), (self, address)))

    async def _dial(self, topic: str, broker: str, address: str) -> Connection:
        try:
            conn = await self._remoting.connection(address, timeout=SOON)
            await self._instance.health.check_name(address, broker)
        except NO_ANSWER as error:
            if not self._remoting.closed:
                self._instance.health.lost(address)
            raise ConnectionLost(str(error), definite=True) from None
        if broker not in self._topics and not self._remoting.closed:
            self._topics[broker] = topic
            self._instance.watch(topic, self._changed)
        self._open[address], conn.state[BROKER] = conn, broker
        self._changed()
        return conn

    def drop_replaced(self) -> None:
        """A replaced master may be silent. The reset ends the requests that wait there."""
        for address, conn in list(self._open.items()):
            if conn.reason:
                del self._open[address]
                continue
            place = self._topics[conn.state[BROKER]], conn.state[BROKER]
            if self._instance.master(*place) not in (address, None) and self._stand_ins.known(*place) != address:
                self._remoting.abandon(address)

    def drop_silent(self) -> None:
        """Call it at intervals, each time before `send_heartbeat`. Requests have no timers: this ends those that get no answer."""
        for address, conn in list(self._open.items()):
            if conn.state.pop(HEARD, None) == conn.heard and not conn.reason:
                self._remoting.abandon(address)
                self._instance.health.lost(address)

    def send_heartbeat(self, body: bytes, language: str, *, is_probe: bool) -> None:
        """The next `drop_silent` ends a connection that has not answered a probe."""
        for conn in self.connections():
            conn.request_then(RequestCode.HEART_BEAT, None, body, lambda answer: None, language)
            if is_probe:
                conn.state[HEARD] = conn.heard

    def connections(self) -> list[Connection]:
        return [conn for conn in self._open.values() if not conn.reason]

    async def aclose(self) -> None:
        while self._topics:
            self._instance.unwatch(self._topics.popitem()[1], self._changed)
        await self._remoting.aclose()
