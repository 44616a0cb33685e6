"""The broker's ports for clients: they pass each request to its handler, and `Ports` opens and closes them.

    main port     serves all requests
    VIP port      is two below the main port and serves no pulls, so that no send queues behind a slow pull
    admin port    with adminListenPort. The main port and the VIP port then refuse admin commands
    local port    for the clients in this process, such as the gRPC proxy

A `Gate` before a port checks the users, and refuses those admin commands.

Source: `BrokerController#initialize` (remotingServer, fastRemotingServer).
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from functools import partial
from types import GeneratorType

import trio

from trmq import kernel
from trmq.broker.base.commit.pending_acks import RunAnswer, SendAnswer, Stored
from trmq.broker.base.latest import Latest
from trmq.broker.services.access.policy import Policy
from trmq.broker.services.access.visibility import refusal_for
from trmq.broker.services.clients.history import ConnectionHistory
from trmq.broker.serving.switching.forwarding import FORWARDED, Forwarder
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.errors import DiskFailed, DiskFull
from trmq.host import Address
from trmq.message import encode_host
from trmq.remoting import Answer, Connection, Deferred, HandlerSteps, Job, Limits, Service, close_by_turns, serve_remoting, server_budget
from trmq.runtime.signals import paced
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.hand_over import NeedsMaster
from trmq.wire.signature import ACCEPTS_SENDS, FOR_BROKER, NONCE

from .declined import not_supported
from .gate import Gate, admin_codes
from .pull_runs import PULL_CODES, PullRuns
from .refusals import refuse_leaving
from .requests import REQUESTS
from .runs import Runs
from .send_runs import SendRuns, rare_properties

VIP_PORT_STEP = 2
_UNFINISHED = (GeneratorType, Job)


class MainPort:
    """The broker as a `remoting.Service`: passes requests to the handlers of its present role, and keeps the tables of connections.

    A port is opened within a round. After a hand-over it stays open for the next rounds, so it looks the round up for each request.
    """

    def __init__(
        self, opened: OpenStore, latest_round: Latest[Round], forwarder: Forwarder | None = None, pulls: PullRuns | None = None
    ) -> None:
        self.broker = opened.broker
        self._batcher = opened.batcher
        self._latest_round = latest_round
        self._forwarder = forwarder
        self.runs = (
            Runs(opened.broker.config, rare_properties(opened.put_hooks), SendRuns(opened, latest_round), pulls)
            if kernel.compiled
            else None
        )

    def handle(self, conn: Connection, command: Command) -> Answer:
        """Run the request's handler. Around a hand-over, a send is forwarded to the new master instead."""
        broker = self.broker
        round_ = self._latest_round.require()
        if self._forwarder is not None:
            if command.code in FORWARDED and self._forwarder.takes(conn, command):
                broker.rounds.senders[conn] = None
                self._forwarder.forward(conn, command)
                return None
            if broker.rounds.between:
                return refuse_leaving(round_, conn, command)
        handler = round_.handlers.get(command.code)
        if handler is None:
            return self._not_supported(command)
        try:
            answer = handler(round_, conn, command)
        except (NeedsMaster, DiskFull) as error:
            return _refusal(broker, conn, command, error)
        if command.code in PULL_CODES and self.runs is not None:
            self.runs.note_handled(conn, is_held=answer is None)
        return _later(broker, conn, command, answer) if type(answer) in _UNFINISHED else answer

    def role_fields(self) -> dict[str, str]:
        """Return the fields of the answer to TRMQ_NONCE that describe the broker's present role."""
        return {ACCEPTS_SENDS: "true" if self._latest_round.require().accepts_sends else "false"}

    def _not_supported(self, command: Command) -> bytes:
        """Refuse a request for which this port has no handler."""
        # Without authentication there is no nonce. The empty field still shows a proxy that this broker is not Apache's.
        fields = {NONCE: "", **self.role_fields()} if command.code == RequestCode.TRMQ_NONCE else None
        return encode_response(command, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, fields, remark=not_supported(command.code))

    def disk_failed(self, error: DiskFailed) -> None:
        """The client gets an error answer, and the broker stops."""
        self.broker.rounds.stop(error)

    def finish(self, conn: Connection, deferred: list[Deferred]) -> Iterable[bytes]:
        """Commit the records of a read batch. Returns the answers that are ready now."""
        batch: list[Stored] = deferred  # type: ignore[assignment]  # every Deferred of a broker is a Stored
        if isinstance(batch[0], (RunAnswer, SendAnswer)):
            self.broker.rounds.senders[conn] = None
        return self._batcher.add(conn, batch, self._latest_round.require().replication.policy.quorum())

    def opened(self, conn: Connection) -> None:
        """Set up a new connection: the kernel's fast paths, the born host of its messages, and its history of offsets."""
        if self.runs is not None:
            conn.decoder.cut_run = self.runs.cut
            conn.take_run = self.runs.take
        conn.born_host = encode_host(conn.peer)
        self.broker.send_origins.opened(conn)
        conn.states[ConnectionHistory] = self.broker.housekeeping.histories[conn] = ConnectionHistory()

    def closed(self, conn: Connection) -> None:
        self._latest_round.require().replication.joined.pop(conn, None)
        self.broker.rounds.senders.pop(conn, None)
        self.broker.rounds.forwarded.pop(conn, None)
        self.broker.send_origins.closed(conn)
        self.broker.housekeeping.ended(conn)


class VipPort(MainPort):
    """Like the main port, but refuses the requests that `REQUESTS` reserves for that port."""

    def handle(self, conn: Connection, command: Command) -> Answer:
        if command.code in REQUESTS and REQUESTS[command.code].port == "main":
            return self._not_supported(command)
        return super().handle(conn, command)


def _refusal(broker: BrokerProcess, conn: Connection, command: Command, error: NeedsMaster | DiskFull) -> bytes | None:
    """The answer that sends the client to the next master. Raises `error` if the disk is full, and the request cannot wait for one."""
    if isinstance(error, NeedsMaster):
        return error.answer(command)
    broker.disk_full.refused(error)
    if not broker.guard.may_do_everything(command):
        account = broker.guard.caller(command)
        policy = Policy(()) if account is None else account.policy
        error = type(error)(refusal_for(policy, conn.peer[0], broker.config.broker_cluster_name, str(error)))
    if (refusal := broker.disk_full.for_successor(command, error)) is None:
        raise error
    return refusal


def _later(broker: BrokerProcess, conn: Connection, command: Command, answer: Answer) -> Answer:
    """Wrap a handler's steps or job, so that a later `NeedsMaster` or `DiskFull` becomes the same answer as one in `MainPort.handle`."""

    def in_steps(steps: HandlerSteps) -> HandlerSteps:
        try:
            last = yield from steps
        except (NeedsMaster, DiskFull) as error:
            return _refusal(broker, conn, command, error)
        return Job(partial(as_job, last)) if isinstance(last, Job) else last

    async def as_job(job: Job) -> bytes | None:
        try:
            return await job.run()
        except (NeedsMaster, DiskFull) as error:
            return _refusal(broker, conn, command, error)

    if isinstance(answer, Job):
        return Job(partial(as_job, answer))
    return in_steps(answer) if isinstance(answer, GeneratorType) else answer


class AdminPort(MainPort):
    """The admin listener. It refuses a request that is meant for another broker: behind a proxy, a client may reach the wrong one."""

    def handle(self, conn: Connection, command: Command) -> Answer:
        if (meant := command.ext.get(FOR_BROKER, self.broker.public_address)) != self.broker.public_address:
            remark = f"this is not the admin listener of the broker at {meant[:300]}: send admin commands without a proxy in between"
            return encode_response(command, ResponseCode.NO_PERMISSION, remark=remark)
        return super().handle(conn, command)


def _guarded(port: MainPort) -> Service:
    """Put a `Gate` before the port if users must authenticate, or if admin commands are left to the admin listener."""
    config = port.broker.config
    if not config.authentication_enabled and not config.admin_listen_port:
        return port
    return Gate(port.broker, port, port.runs, elsewhere=admin_codes(config), role_fields=port.role_fields)


def _local(port: MainPort) -> Service:
    """Like `_guarded`, for the local port. It also serves admin commands, because the proxy in this process asks about users."""
    return Gate(port.broker, port, port.runs, frozenset()) if port.broker.config.authentication_enabled else port


class Ports:
    """Opens and closes all ports for clients. They run in `nursery`, which outlives the rounds."""

    def __init__(self, opened: OpenStore, latest_round: Latest[Round], nursery: trio.Nursery) -> None:
        self._broker = opened.broker
        self._opened = opened
        self._latest_round = latest_round
        self._nursery = nursery
        self._open: tuple[trio.CancelScope, trio.Event] | None = None
        """While the ports are open: the scope that closes them, and the event that is set when they have closed."""
        self._pulls = PullRuns(opened, latest_round) if kernel.compiled else None

    async def open(self) -> None:
        """Serve the role of this round, and start the listeners unless they were kept open. Raises `ConfigError` for a busy port."""
        self._broker.rounds.between = False
        if self._open is None:
            self._open = await self._nursery.start(self._run)

    async def _run(self, *, task_status: trio.TaskStatus[tuple[trio.CancelScope, trio.Event]]) -> None:
        closed = trio.Event()
        try:
            async with trio.open_nursery() as nursery:
                await _listen(self._opened, self._latest_round, nursery, self._pulls)
                task_status.started((nursery.cancel_scope, closed))
        finally:
            closed.set()

    async def close(self) -> None:
        """Close all ports. Returns when all connections and their handlers have ended."""
        if self._open is not None:
            scope, closed = self._open
            self._open = None
            scope.cancel()
            await closed.wait()

    async def keep_senders(self, *, also_consuming: bool) -> None:
        """End all handlers and holds of this role, but keep the listeners and the connections of producers, whose sends are forwarded.

        A producer may consume on the same connection, and that must end before the log is truncated or gets a new history. So a
        connection with a history of offsets is kept only with `also_consuming`.
        """
        broker = self._broker
        connections = dict(self._broker.housekeeping.histories)
        broker.rounds.between = True
        producers = broker.clients.producing(broker.rounds.senders)
        kept = {conn for conn in producers & connections.keys() if also_consuming or not connections[conn].size}
        # A connection without a `language` has sent no request yet, and stays open too.
        others = [conn for conn in connections if conn.language and conn not in kept]
        await close_by_turns(others, "this broker has handed over", logging.DEBUG)
        async for conn in paced(connections):
            await conn.interrupt()
            await broker.holds.end_all(conn)
            await conn.interrupt()  # the end of a hold may begin a job


async def _listen(opened: OpenStore, latest_round: Latest[Round], nursery: trio.Nursery, pulls: PullRuns | None) -> None:
    """Start the listener of each configured port in `nursery`. They share one budget of connections and buffers."""
    broker = opened.broker
    forwarder = None if opened.failover is None else Forwarder(opened, latest_round.require().remoting, nursery)
    config = broker.config
    limits = Limits.of(broker.config)
    ip = config.bind_address
    port = broker.address[1]
    budget = broker.budget or server_budget(broker.host, connections_max=config.connections_max, bytes_max=config.buffer_bytes_max)
    serve = partial(serve_remoting, meter=broker.stats.requests)
    bound: Address = await nursery.start(
        serve, broker.host, _guarded(MainPort(opened, latest_round, forwarder, pulls)), (ip, port), limits, budget
    )
    broker.address = bound
    if bound[1] != port:  # the system chose a free port
        opened.use_store_host(broker.store_host)
    if config.listen_port > VIP_PORT_STEP:
        await nursery.start(
            serve, broker.host, _guarded(VipPort(opened, latest_round, forwarder)), (ip, port - VIP_PORT_STEP), limits, budget
        )
    if broker.local_port is not None:
        await nursery.start(
            serve, broker.local_port.host(broker.host), _local(MainPort(opened, latest_round, forwarder, pulls)), bound, limits, budget
        )
    if config.admin_listen_port:
        admin = AdminPort(opened, latest_round, forwarder)
        address = (config.admin_bind_address or ip, config.admin_listen_port)
        gate = Gate(broker, admin, admin.runs, frozenset())
        await nursery.start(partial(serve, key="adminListenPort"), broker.host, gate, address, limits, budget)
