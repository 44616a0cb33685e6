"""`BrokerHealth`: tracks which brokers answer this client, and chooses a fallback for a broker that does not.

A broker is *lost* when its connection ends or cannot be opened, or when it sends nothing for `ANSWER` seconds after a heartbeat. All tasks
of the client share this state, so only one of them waits for a dead broker.

One task for each lost broker sends it a heartbeat every second. So a returning broker knows our groups before the first pull arrives. A
broker that is in no route any more is forgotten.

A long poll and a dead broker look alike for 15 s. So a broker that holds pulls gets an empty heartbeat after `QUIET` seconds of silence
(`QUIET_ALONE` if it has no fallback). If it does not answer, its pulls go to another broker or wait for its return. Pulls at a fallback are
cancelled as soon as a better broker is available.

A half-open connection never recovers, so it is reset after two unanswered heartbeats in a row. Rejected: keeping it open for late answers.
Requests from before a partition would arrive after it, and an old offset would replace a newer one.

Restarted brokers may swap addresses, as containers do, and routes show that only later. One broker's offsets mean nothing to another. So
the client asks for the name of the broker that answers at a lost address, and uses that broker only for its own group.

Heartbeats and unregister requests go to a broker one at a time, and a heartbeat is built when its turn comes. So the last request that a
broker gets is up to date. A broker refuses a whole heartbeat if the user lacks one right. The client then sends a separate
heartbeat for each group. To *introduce* a group is to name it in a heartbeat.

Source: `MQClientInstance#findBrokerAddressInSubscribe`, `PullAPIWrapper#recalculatePullFromWhichNode`; ref:client#4.1. Upholds P-SLV-2,
P-SLV-4.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import attrs
import trio

from trmq.errors import ConnectionLost, RequestTimeout
from trmq.host import Address
from trmq.remoting import Connection, Dialled, RemotingClient, parse_address
from trmq.runtime.signals import Broadcast
from trmq.wire.codes import RequestCode, ResponseCode, is_denied
from trmq.wire.command import Command
from trmq.wire.repeat import ELECTS, STORES_ONCE
from trmq.wire.signature import NOT_AUTHENTICATED

from .broker_session import BrokerSession
from .calls import properties_of
from .lost_brokers import ANSWER, PROBE, LostBrokers
from .routes import MASTER, UNLISTED, TopicRoute

logger = logging.getLogger("trmq.client")

QUIET = 1.0
"""Seconds of silence after which a broker that holds pulls gets an empty heartbeat."""
QUIET_ALONE = 3.0
"""The same for the only broker of a group."""
UNREACHABLE_HINT = (
    "; if the broker runs and its port is open to this machine, set its brokerIP1 to an address that this machine can reach (in Docker: "
    "the host's, with the same port)"
)


@attrs.frozen
class BrokerChoice:
    """A broker to ask. `fallback`: it is not the wanted one. `alone`: its group has no other broker."""

    broker_id: int
    address: str
    fallback: bool
    alone: bool


class HeartbeatBodies:
    """Supplies the bodies of a client's heartbeats.

    `full()` returns a body with all groups, and the names of the consumer groups in it. `empty` is a body without groups. `parts()` returns
    a body for each consumer group, and under "" one for all producers.
    """

    def __init__(
        self, full: Callable[[], tuple[bytes, frozenset[str]]], empty: bytes, parts: Callable[[], dict[str, bytes]] = dict
    ) -> None:
        self.full = full
        self.empty = empty
        self.parts = parts


class BrokerHealth:
    """Knows which brokers are lost for one client, probes them, and sends the heartbeats that introduce the client's groups.

    `known(address)` says whether a route names the address. `changed()` is called when a broker is lost or returns. While the client is
    open, each lost broker has one `_probe` task, and only that task ends the loss.
    """

    def __init__(
        self,
        remoting: RemotingClient,
        nursery: trio.Nursery,
        bodies: HeartbeatBodies,
        known: Callable[[str], bool],
        changed: Callable[[], None],
        hint: Callable[[Address], str] = lambda address: UNREACHABLE_HINT,
    ) -> None:
        self._hint = hint
        self._remoting = remoting
        self._nursery = nursery
        self._bodies = bodies
        self._known = known
        self._changed = changed
        self.down = LostBrokers()
        self._lost = self.down.addresses
        self.elects: dict[str, bool] = {}
        """Broker group -> whether it elects its masters. Only groups whose master has said that it stores a repeat once are here."""
        self._names: dict[str, str] = {}
        """Address -> the name of the broker that answers there after a loss."""
        self._mismatched: set[tuple[str, str]] = set()
        """(address, expected broker name), where another broker answers. Each pair is logged once."""
        self._met: set[str] = set()
        """The brokers that have ever answered."""
        self._refuses: set[str] = set()
        """Lost brokers whose last probe failed at once: the machine is up, but the process is not."""
        self._pauses: dict[str, trio.CancelScope] = {}
        """The pause before the next probe of each lost broker."""
        self._refusal = ""
        """The reason of the last refused heartbeat."""
        self._checking: set[str] = set()
        """The addresses for which a `_check` task runs."""
        self._watched: set[str] = set()
        """The addresses for which a `_watch` task runs."""
        self._held: dict[str, dict[trio.CancelScope, None]] = {}
        """Address -> the cancel scopes of the long polls at that broker."""
        self._fallbacks: dict[trio.CancelScope, None] = {}
        """The cancel scopes of the long polls at another broker than the wanted one."""
        self._appeared = Broadcast()
        self._turns: dict[str, trio.Lock] = {}

    # --- choosing a broker

    def is_lost(self, address: str) -> bool:
        return address in self._lost

    def is_stable(self, address: str) -> bool:
        """Whether the broker is connected and has not returned recently. Then its name and role are unchanged."""
        if self.down.was_lost(address, trio.current_time() - UNLISTED):
            return False
        return self._remoting.connected(address) is not None

    def may_be_back(self, address: str) -> bool:
        """Whether the broker is lost but its machine is up, so that a request costs no wait."""
        return address in self._lost and address in self._refuses

    def introduced(self) -> set[str]:
        """The connected brokers that got a heartbeat. They remember this client, even if no route names them."""
        return {address for address in self._met if self._remoting.connected(address) is not None}

    def silent(self) -> list[str]:
        """Lost brokers whose machines do not even refuse a connection."""
        return [address for address in self._lost if address not in self._refuses]

    def order(self, route: TopicRoute | None, broker_name: str, wanted: int = MASTER) -> list[BrokerChoice]:
        """All brokers of the group, the best first and the lost ones last."""
        members = [] if route is None else route.members(broker_name, wanted)
        if self._names:
            members = [(member, address) for member, address in members if self.is_of(address, broker_name)]
        found = [BrokerChoice(member, address, member != wanted, len(members) == 1) for member, address in members]
        return sorted(found, key=lambda choice: choice.address in self._lost) if self._lost else found

    def is_of(self, address: str, broker_name: str) -> bool:
        """Whether the broker at `address` belongs to this group, as far as the client knows."""
        name = self._names.get(address, broker_name)
        if name != broker_name and (address, broker_name) not in self._mismatched:
            self._mismatched.add((address, broker_name))
            logger.warning(
                "a broker of group %s answers at %s, but the route lists that address for broker group %s; the client does not use the "
                "address for the latter group, and waits for a new route",
                name,
                address,
                broker_name,
            )
        return name == broker_name

    async def wait_for_change(self) -> None:
        """Wait until a broker returns or a route names a new one."""
        await self._appeared.wait()

    # --- lost and returning brokers

    def lost(self, address: str) -> None:
        """Mark a broker as lost, because it cannot be reached or is silent. This cancels its long polls, and starts to probe it."""
        if (pause := self.down.add(address, trio.current_time())) is None:
            return
        self._names.pop(address, None)
        if self._remoting.closed:
            return
        logger.info("the connection to broker %s is lost", address)
        for scope in self._held.get(address, ()):
            scope.cancel()
        self._changed()
        self._pauses[address] = trio.CancelScope()
        self._nursery.start_soon(self._probe, address, pause)

    def probe_now(self, address: str) -> None:
        """Skip the pause before the next probe, if the broker is lost. Call this when there is news that the broker is up."""
        if address in self._pauses:
            self._pauses[address].cancel()

    def broker_appeared(self) -> None:
        """Announce that a broker has returned or is new in a route. Pulls at a fallback are cancelled, and choose their broker again."""
        for scope in self._fallbacks:
            scope.cancel()
        self._appeared.notify_all()
        self._changed()

    async def _probe(self, address: str, pause: float) -> None:
        """Send heartbeats to a lost broker until it answers or is in no route, and then end its loss.

        `pause` is the wait before the first heartbeat. If a later route names a forgotten broker, it counts as a new one.
        """
        silent = 0
        told = False
        while True:
            with self._pauses[address]:
                await trio.sleep(pause)
            self._pauses[address] = trio.CancelScope()
            if not self._known(address):
                self._turns.pop(address, None)
                break
            conn = self._remoting.connected(address)
            asked = trio.current_time()
            if await self.introduce(address):
                logger.log(logging.WARNING if told else logging.INFO, "broker %s answers again", address)
                break
            if not told and not self._remoting.closed:
                told = True
                hint = "" if address in self._met else self._hint(parse_address(address))
                logger.warning("broker %s does not answer; the client keeps trying until it answers%s", address, hint)
            # A quick failure means that the machine refuses the connection. A slow one means that the machine is silent.
            (self._refuses.add if trio.current_time() - asked < QUIET else self._refuses.discard)(address)
            silent = silent + 1 if conn is not None and conn is self._remoting.connected(address) else 0
            # Two heartbeats in a row got no answer on the same connection. It is taken for half-open, so the next probe needs a new one.
            if silent == 2:
                self._remoting.abandon(address)
            pause = PROBE
        del self._pauses[address]
        self.down.remove(address, trio.current_time())
        self._refuses.discard(address)
        self.broker_appeared()

    # --- heartbeats

    def knows(self, conn: Connection, group: str) -> bool:
        """Whether the broker at the other end was told of this consumer group."""
        return group in conn.state_of(BrokerSession).introduced

    def refusal(self, group: str) -> str | None:
        """Why a broker refuses this client as a member of the group, if one has said so."""
        if self._refusal.startswith(f"group {group}:"):
            return self._refusal
        connected = filter(None, map(self._remoting.connected, sorted(self._met)))
        return next(filter(None, (conn.state_of(BrokerSession).denied.get(group) for conn in connected)), None)

    def turn(self, address: str) -> trio.Lock:
        """The lock that is held during a heartbeat or an unregister request to this broker."""
        return self._turns.setdefault(address, trio.Lock())

    async def introduce(self, address: str) -> bool:
        """Send a full heartbeat, and return whether the broker answered."""
        async with self.turn(address):
            try:
                conn = await self._remoting.connection(address, timeout=ANSWER)
            except ConnectionLost as error:
                logger.debug("heartbeat to %s: %s", address, error)
                return False
            body, groups = self._bodies.full()
            answers = await self._beat(conn, body, groups)
            # The broker has refused the whole heartbeat, perhaps because of one group. Separate heartbeats register the permitted groups.
            if answers and _lacks_a_right(conn) and len(parts := self._bodies.parts()) > 1:
                for group, part in parts.items():
                    answers = answers and await self._beat(conn, part, frozenset({group}), whole=False)
            if answers:
                self._met.add(address)
                # After a restart, a broker of another group may have this address.
                if address in self._lost:
                    with suppress(ConnectionLost, RequestTimeout):
                        await self._learn_name(conn, address)
            return answers

    async def check_name(self, address: str, broker_name: str) -> None:
        """Check that the broker at `address` belongs to this group. Raises `ConnectionLost`, `RequestTimeout`."""
        if address in self._lost:
            await self._learn_name(await self._remoting.connection(address, timeout=ANSWER), address)
        if not self.is_of(address, broker_name):
            raise ConnectionLost(f"the address {address} now belongs to another broker than {broker_name!r}", definite=True)

    async def _learn_name(self, conn: Connection, address: str) -> None:
        """Store the name of the broker behind `conn` in `_names`. If the connection does not tell it, ask for the configuration, once."""
        if name := conn.states[Dialled].broker_name:  # the user may not be allowed to read the configuration
            self._names[address] = name
        elif not conn.state_of(BrokerSession).asked_for_name:
            answer = await conn.request(RequestCode.GET_BROKER_CONFIG, {}, timeout=ANSWER)
            conn.state_of(BrokerSession).asked_for_name = True
            if name := properties_of(answer).get("brokerName", ""):
                self._names[address] = name

    async def _beat(self, conn: Connection, body: bytes, groups: frozenset[str] | None = None, *, whole: bool = True) -> bool:
        """Send one heartbeat, and return whether the broker is alive. A refusal counts as alive, and so does other traffic after a timeout.

        `groups` are the groups in `body`, or None for an empty heartbeat. `whole` says that they are all groups of the client.
        """
        heard = conn.heard
        try:
            answer = await conn.request(RequestCode.HEART_BEAT, {}, body, timeout=ANSWER)
        except RequestTimeout:
            await trio.lowlevel.checkpoint()  # if this process was paused, the connection reads its waiting bytes now
            return conn.heard != heard
        except ConnectionLost as error:
            logger.debug("heartbeat: %s", error)
            return False
        if answer.code != ResponseCode.SUCCESS:
            self._refusal = answer.remark or ""
        if (name := answer.ext.get(STORES_ONCE)) is not None:
            self.elects[name] = ELECTS in answer.ext
        _note_answer(conn, answer, groups, whole=whole)
        return True

    def suspect(self, address: str) -> None:
        """Check in the background whether the broker still answers. Call this after a request has timed out, or the broker was replaced."""
        if address not in self._lost and address not in self._checking and not self._remoting.closed:
            self._checking.add(address)
            self._nursery.start_soon(self._check, address)

    async def _check(self, address: str) -> None:
        conn = self._remoting.connected(address)
        if conn is not None and not await self._beat(conn, self._bodies.empty):
            self.lost(address)
        self._checking.discard(address)

    # --- requests that may be held

    @contextmanager
    def holding(self, choice: BrokerChoice) -> Iterator[trio.CancelScope]:
        """The scope for a long poll. It is cancelled when the broker falls silent, or when a better broker is available."""
        address = choice.address
        scope = trio.CancelScope()
        held = self._held.setdefault(address, {})
        held[scope] = None
        if choice.fallback:
            self._fallbacks[scope] = None
        if address not in self._watched:
            self._watched.add(address)
            self._nursery.start_soon(self._watch, address, QUIET_ALONE if choice.alone else QUIET)
        try:
            with scope:
                yield scope
        finally:
            del held[scope]
            self._fallbacks.pop(scope, None)

    async def _watch(self, address: str, quiet: float) -> None:
        """Check that the broker is alive while it holds long polls: send an empty heartbeat after `quiet` seconds without traffic."""
        while self._held[address]:
            conn = self._remoting.connected(address)
            heard = 0 if conn is None else conn.heard
            await trio.sleep(quiet)
            if conn is None or conn.closed or conn.heard != heard or not self._held[address]:
                continue  # a closed connection is reported separately
            if not await self._beat(conn, self._bodies.empty) and not conn.closed:
                self.lost(address)
        self._watched.discard(address)


def _note_answer(conn: Connection, answer: Command, groups: frozenset[str] | None, *, whole: bool) -> None:
    """Record in the connection's session which groups a heartbeat has introduced, or which were denied. Log a refusal.

    `whole`: the heartbeat named all groups of the client, so its result replaces the earlier ones.
    """
    session = conn.state_of(BrokerSession)
    if groups is not None:
        others = {} if whole else {group: remark for group, remark in session.denied.items() if group not in groups}
        session.denied = others | dict.fromkeys(groups if is_denied(answer.code, answer.remark) else (), answer.remark)
    if answer.code != ResponseCode.SUCCESS:
        level = logging.WARNING if is_denied(answer.code, answer.remark) and not session.refused_heartbeat else logging.INFO
        session.refused_heartbeat = True
        logger.log(
            level,
            "a heartbeat was refused: %s (code %d); the client goes on, and keeps sending heartbeats to that broker",
            answer.remark,
            answer.code,
        )
    elif groups is not None:
        session.introduced = groups if whole else groups | session.introduced


def _lacks_a_right(conn: Connection) -> bool:
    """Whether the broker has denied a group for a missing permission, and not for a failed authentication."""
    return any(remark != NOT_AUTHENTICATED for remark in conn.state_of(BrokerSession).denied.values())
