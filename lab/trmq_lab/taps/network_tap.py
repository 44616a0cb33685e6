"""Network tap: turns traffic between nodes into history events. It does not trust a broker's own state.

This module follows sends, pulls, routes and registrations. `ha_tap` follows replication, and `group_tap` follows consumer groups.
"""

from __future__ import annotations

import zlib
from collections import defaultdict, deque
from typing import Protocol

import attrs
import trio

from trmq.message import AUTO_CREATE_TOPIC, DELAY, RETRY_PREFIX
from trmq.sim.pipe import Pipe
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import TopicRouteData
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.frame import FrameDecoder
from trmq.wire.registration import decode_registration
from trmq_lab.taps import ha_tap
from trmq_lab.taps.disks import records_of
from trmq_lab.taps.group_tap import SENDS, GroupTap, properties_of, topic_of
from trmq_lab.taps.ha_tap import HaSession, HaTap
from trmq_specs.history import (
    NOT_ENOUGH,
    AnswerReceived,
    BrokerLinkLost,
    BrokerRegistered,
    BrokerUnregistered,
    PullAnswered,
    RouteSeen,
    SendAbandoned,
    SendAnswered,
    SendAttempted,
    SendReceived,
)

HA_PORT = 10912
PORT = 10911
NAMES_PORT = 9876
ROGUE_HOST = "stranger"
"""The host of rogue peers. The tap does not decode its requests. The name seeds its connections: a new name changes recorded runs."""
STATUS = {0: "OK", 10: "FLUSH_DISK_TIMEOUT", 11: "SLAVE_NOT_AVAILABLE", 12: "FLUSH_SLAVE_TIMEOUT"}
PULL_STATUS = {0: "FOUND", 19: "EMPTY", 20: "RETRY", 21: "MOVED"}
REGISTRATION_CODES = (RequestCode.REGISTER_BROKER, RequestCode.UNREGISTER_BROKER, RequestCode.QUERY_DATA_VERSION)


class Watched(ha_tap.Watched, Protocol):
    """The part of the cluster that this tap uses."""

    def choice_of(self, producer: str, id: str, topic: str, group: str) -> tuple[dict[str, int], frozenset[str]]: ...
    def cached_bytes(self, node: str) -> int: ...

    named: set[str]
    """Ids of messages whose caller chose the queue."""


class RogueListener(Protocol):
    """Observes the connection of a rogue peer."""

    def read(self, size: int) -> None: ...
    def answered(self, data: bytes) -> None: ...
    def ended(self, by: str) -> None: ...


@attrs.define(eq=False)
class _Direction:
    """One direction of a connection. Sent bytes are decoded once; a command counts as read with its last byte."""

    decoder: FrameDecoder = attrs.Factory(FrameDecoder)
    sent: int = 0
    read: int = 0
    under_way: deque[tuple[int, Command]] = attrs.Factory(deque)
    """(end offset, command) of each command that is sent but not yet read."""

    def put(self, data: bytes) -> list[Command]:
        """The commands that `data` completes."""
        begun = self.decoder.begun
        at = self.sent - len(begun)
        stretch = begun + data
        self.sent += len(data)
        found = self.decoder.feed(data)
        end = 0
        for command in found:
            end += 4 + int.from_bytes(stretch[end : end + 4], "big")
            self.under_way.append((at + end, command))
        return found

    def take(self, data: bytes) -> list[Command]:
        self.read += len(data)
        found = []
        while self.under_way and self.under_way[0][0] <= self.read:
            found.append(self.under_way.popleft()[1])
        return found


@attrs.define
class _Link:
    """A connection to a name server. Its name has a number, because a restarted machine uses the same ports."""

    name: str
    server: str
    is_open: bool = True


@attrs.define(eq=False)
class _Connection:
    """One connection to a remoting port, and the requests that wait for their answers."""

    ended: bool = False
    link: _Link | None = None
    open: dict[int, tuple[str, str]] = attrs.Factory(dict)
    """opaque -> (id, node) of sends that were read and not answered yet."""
    directions: dict[Pipe, _Direction] = attrs.Factory(lambda: defaultdict(_Direction))
    asked: dict[int, Command] = attrs.Factory(dict)


class NetworkTap:
    """A `Tap` of the simulated net."""

    def __init__(self, cluster: Watched) -> None:
        self.cluster = cluster
        self.sessions: dict[Pipe, HaSession] = {}
        self.connections: dict[Pipe, _Connection] = {}
        self.rogue_connections: dict[Pipe, RogueListener] = {}
        self.attempts: dict[str, int] = {}
        self.groups = GroupTap(cluster)
        self.ha = HaTap(cluster)
        self.count = 0
        self.registered: dict[tuple[str, int, str], int] = {}
        """Registered broker -> its last state version."""
        self.routes: dict[tuple[str, str], TopicRouteData] = {}
        self.earlier: dict[tuple[str, str], list[TopicRouteData]] = {}

    def opened(self, there: Pipe, back: Pipe) -> None:
        if there.ends[1][1] == HA_PORT:
            self.count += 1
            self.sessions[there] = self.sessions[back] = HaSession(self.count, there.name[1], there.name[0])
        elif there.ends[1][1] in (PORT, NAMES_PORT) and there.name[0] != ROGUE_HOST:
            connection = self.connections[there] = self.connections[back] = _Connection()
            if there.ends[1][1] == NAMES_PORT:
                connection.link = _Link(f"{there.ends[0]} #{len(self.connections) // 2}", there.name[1])

    def sent(self, pipe: Pipe, data: bytes) -> None:
        if pipe in self.sessions:
            session = self.sessions[pipe]
            if pipe.name[0] == session.slave and pipe.ends[1][1] == HA_PORT:
                self.ha.slave_sent(session, data)
            else:
                self.ha.master_sent(session, data)
        elif pipe in self.connections:
            connection = self.connections[pipe]
            for command in connection.directions[pipe].put(data):
                self._remoting(connection, pipe, command, "sent")
        if pipe in self.rogue_connections and pipe.name[1] == ROGUE_HOST:
            self.rogue_connections[pipe].answered(data)

    def read(self, pipe: Pipe, data: bytes) -> None:
        if pipe in self.sessions:
            if pipe.ends[1][1] == HA_PORT and not data:
                self.ha.closed(self.sessions[pipe], pipe.name[0])
            elif pipe.ends[1][1] == HA_PORT:
                self.ha.master_read(self.sessions[pipe], data)
        elif pipe in self.connections:
            if not data and pipe.ends[1][1] == NAMES_PORT and self._is_open_link(pipe):
                self._link_lost(pipe)
            connection = self.connections[pipe]
            for command in connection.directions[pipe].take(data):
                self._remoting(connection, pipe, command, "read")
        if pipe in self.rogue_connections and pipe.name[0] == ROGUE_HOST and data:
            self.rogue_connections[pipe].read(len(data))

    def _link_lost(self, pipe: Pipe) -> None:
        connection = self.connections.get(pipe)
        if connection is not None and connection.link is not None:
            connection.link.is_open = False
            self.cluster.note(BrokerLinkLost(connection.link.name, trio.current_time(), connection.link.server))

    def _is_open_link(self, pipe: Pipe) -> bool:
        connection = self.connections.get(pipe)
        return connection is not None and connection.link is not None and connection.link.is_open

    def ended(self, pipe: Pipe, by: str) -> None:
        if pipe in self.rogue_connections:
            self.rogue_connections[pipe].ended(by)
        name_server_notices = pipe.ends[1][1] == NAMES_PORT and (by != pipe.name[0] or not pipe.blocked)  # else when the link heals
        its_answer_failed = pipe.ends[0][1] == NAMES_PORT and self._is_open_link(pipe)  # before it had read to the end
        if name_server_notices or its_answer_failed:
            self._link_lost(pipe)
        connection = self.connections.get(pipe)
        if connection is not None and not connection.ended:
            connection.ended = True
            for id, node in connection.open.values():
                self.cluster.note(SendAbandoned(id, node, trio.current_time()))
        session = self.sessions.get(pipe)
        if session is not None and by != session.slave:
            self.ha.closed(session, by)

    # --- sends and pulls

    def _remoting(self, connection: _Connection, pipe: Pipe, command: Command, op: str) -> None:
        now = trio.current_time()
        self.groups.heard(connection, pipe, command, op)
        if not command.is_response:
            if command.code in SENDS:
                self._send(connection, pipe, command, op, now)
            elif pipe.ends[1][1] == NAMES_PORT and op == "read" and command.code in REGISTRATION_CODES:
                self._registration(pipe, command, now)
            elif command.code in (RequestCode.PULL_MESSAGE, RequestCode.GET_ROUTEINFO_BY_TOPIC) and op == "read":
                connection.asked[command.opaque] = command
            return
        request = connection.asked.get(command.opaque)
        if request is None:
            return
        if request.code in SENDS:
            node = pipe.name[0]
            id = key_of(request)
            if op == "sent":
                connection.open.pop(command.opaque, None)
                self.cluster.note(self._send_answered(node, id, command, now, DELAY in properties_of(request)))
            else:
                self.cluster.note(AnswerReceived(id, node, status_of(command), now))
        elif request.code == RequestCode.GET_ROUTEINFO_BY_TOPIC:
            self._route(pipe, request.ext["topic"], command, op, now)
        elif op == "sent":
            self._pull(pipe, request, command, now)

    def _send(self, connection: _Connection, pipe: Pipe, command: Command, op: str, now: float) -> None:
        topic = topic_of(command)
        if topic.startswith(RETRY_PREFIX):
            return  # a consumer sends the message back: see `group_tap`
        connection.asked[command.opaque] = command
        id = key_of(command)
        producer = pipe.name[0]
        node = pipe.name[1]
        if op == "read":
            wait = properties_of(command).get("WAIT") != "false"
            self.cluster.note(SendReceived(id, node, wait, now))
            if connection.ended:
                self.cluster.note(SendAbandoned(id, node, now))
            connection.open[command.opaque] = (id, node)
            return
        self.attempts[id] = self.attempts.get(id, 0) + 1
        group = self.cluster.group_of(node)
        writable, bad = self.cluster.choice_of(producer, id, topic, group)
        if group not in writable:  # the producer chose by an earlier route and then had to connect
            earlier = [read_route(data) for data in reversed(self.earlier.get((producer, topic), []))]
            writable = next((route for route in earlier if group in route), writable)
        queue = int(command.ext.get("e") or command.ext.get("queueId", "0"))
        chosen = id in self.cluster.named
        self.cluster.note(SendAttempted(id, producer, group, queue, self.attempts[id], topic, writable, bad, chosen, now))

    def _send_answered(self, node: str, id: str, command: Command, now: float, delayed: bool) -> SendAnswered:
        status = status_of(command)
        if command.code not in STATUS:
            return SendAnswered(id, node, status, at=now)
        self.ha.holdings(self.cluster.group_of(node))
        log = self.cluster.log_of(node)
        phy = int(command.ext["msgId"].split(",")[0][-16:], 16)
        end = 0 if log is None else phy + log.size_at(phy)
        offset = -1 if delayed else int(command.ext["queueOffset"])  # a delayed message gets its final offset later
        return SendAnswered(id, node, status, offset, end, now)

    def _registration(self, pipe: Pipe, command: Command, now: float) -> None:
        """Record a broker's request to a name server. A query of the data version counts as a heartbeat."""
        ext = command.ext
        link = self.connections[pipe].link
        assert link is not None
        who = (ext["brokerName"], int(ext["brokerId"]), ext["brokerAddr"])
        if command.code == RequestCode.UNREGISTER_BROKER:
            self.registered.pop(who, None)
            self.cluster.note(BrokerUnregistered(*who, now, pipe.name[1]))
        elif command.code == RequestCode.REGISTER_BROKER or who in self.registered:
            if command.code == RequestCode.REGISTER_BROKER:
                self.registered[who] = state_of(command)
            self.cluster.note(BrokerRegistered(*who, self.registered[who], link.name, at=now, server=pipe.name[1]))
            if not link.is_open:  # the broker sent this before it died
                self._link_lost(pipe)

    def _route(self, pipe: Pipe, topic: str, command: Command, op: str, now: float) -> None:
        if command.code != 0:
            if op == "sent":
                self.cluster.note(RouteSeen(topic, {}, at=now, server=pipe.name[0]))
            return
        data = decode_body(command.body, TopicRouteData)
        if op == "read":
            self.routes[pipe.name[1], topic] = data
            self.earlier.setdefault((pipe.name[1], topic), []).append(data)
            del self.earlier[pipe.name[1], topic][:-100]  # a send may wait long for its connection
            return
        brokers = {group.broker_name: dict(group.broker_addrs) for group in data.broker_datas}
        perms = {queue.broker_name for queue in data.queue_datas if queue.perm & 2}
        writable = frozenset(name for name in perms if 0 in brokers.get(name, {}))
        self.cluster.note(RouteSeen(topic, brokers, writable, now, pipe.name[0]))

    def writable(self, client: str, topic: str) -> dict[str, int]:
        """Broker name -> queues that may be written to, as the client's latest route says (of a new topic: the template's)."""
        data = self.routes.get((client, topic)) or self.routes.get((client, AUTO_CREATE_TOPIC))
        return {} if data is None else read_route(data)

    def _pull(self, pipe: Pipe, request: Command, command: Command, now: float) -> None:
        if command.code not in PULL_STATUS:
            return
        node = pipe.name[0]
        ask = request.ext
        ext = command.ext
        log = self.cluster.log_of(node)
        records = [
            (message.queue_offset, message.phy_offset, zlib.crc32(raw))
            for message, raw in (records_of(command.body) if command.code == 0 else ())
            if message is not None
        ]
        behind = 0 if log is None or not records else log.end - records[-1][1]
        self.cluster.note(
            PullAnswered(
                pipe.name[1],
                node,
                (ask["topic"], int(ask["queueId"])),
                self.cluster.group_of(node),
                int(ask["queueOffset"]),
                PULL_STATUS[command.code],
                int(ext["nextBeginOffset"]),
                int(ext["suggestWhichBrokerId"]),
                tuple(records),
                behind,
                self.cluster.cached_bytes(node),
                int(ext["minOffset"]),
                int(ext["maxOffset"]),
                now,
            )
        )


def read_route(data: TopicRouteData) -> dict[str, int]:
    masters = {group.broker_name for group in data.broker_datas if 0 in group.broker_addrs}
    return {queue.broker_name: queue.write_queue_nums for queue in data.queue_datas if queue.perm & 2 and queue.broker_name in masters}


def key_of(command: Command) -> str:
    return properties_of(command).get("UNIQ_KEY", "?")


def state_of(registration: Command) -> int:
    """The state version of a registration. If two brokers claim one id, the higher version wins."""
    body = decode_registration(registration.body, compressed=registration.ext.get("compressed") == "true", version=registration.version)
    return body.topic_config_serialize_wrapper.data_version.state_version


def status_of(command: Command) -> str:
    if command.code in STATUS:
        return STATUS[command.code]
    remark = command.remark or ""
    return NOT_ENOUGH if remark.startswith(NOT_ENOUGH) else f"REFUSED {command.code}"
