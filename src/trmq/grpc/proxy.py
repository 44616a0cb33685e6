"""`Proxy`: the server of the gRPC port. It builds the endpoint's parts, accepts connections, and drains them at a stop.

It runs in a broker's process or in one of its own. `service` serves the calls.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from trmq.client.core.instance import Instance
from trmq.client.core.route_table import POLL_NAME_SERVER
from trmq.config import BrokerConfig
from trmq.config.fields import is_loopback
from trmq.errors import ConfigError, TrmqError
from trmq.host import Address, Host, close_and_take
from trmq.remoting import Budget, parse_address, server_budget
from trmq.remoting.local import LocalPort
from trmq.remoting.server import Admission
from trmq.runtime.pacing import step_clock
from trmq.runtime.signals import Broadcast, paced
from trmq.tls import grpc_host

from .access import Access
from .flow import BugHandler, Tasks, log_bug
from .health import ASK_AGAIN_S, Health
from .http2 import Channel, Method
from .meter import Meter
from .own_user import own_user
from .service import Service
from .session import Shared
from .topics import Topics

log = logging.getLogger("trmq.grpc")

NOTICE_S = 1.0
"""At a stop: how long a peer may take to confirm the first GOAWAY."""
DRAIN_S = 8.0
"""At a stop: how long the begun calls may take to end."""
HAND_OVER_S = 1.0
"""At a stop: the least time that is left for passing the last leases to the brokers."""


class Port(trio.abc.Listener[trio.abc.Stream]):
    """A listener that, when it closes, gives `serve` the connections that still wait to be accepted.

    Closing would otherwise reset them. nginx opens a connection for each call, so a reset would fail a call.
    """

    def __init__(self, below: trio.abc.Listener[trio.abc.Stream], serve: Callable[[trio.abc.Stream], None]) -> None:
        self._below = below
        self._serve = serve

    async def accept(self) -> trio.abc.Stream:
        return await self._below.accept()

    async def aclose(self) -> None:
        for stream in close_and_take(self._below):
            self._serve(stream)
        await self._below.aclose()


class Proxy:
    """One gRPC endpoint. Raises `ConfigError` for a configuration that it cannot serve.

    `host` connects to the other servers. If a broker runs in the same process, it is reached through `local`, and shares its `budget`.
    `on_bug` gets each exception that escapes a flow. A search for bugs raises it there, which ends the endpoint.

    `service` and `health` exist after `run` has started.
    """

    service: Service
    health: Health

    def __init__(
        self,
        host: Host,
        config: BrokerConfig,
        local: LocalPort | None = None,
        budget: Budget[Any] | None = None,
        *,
        on_bug: BugHandler = log_bug,
    ) -> None:
        if not config.namesrv_addr:
            raise ConfigError("the gRPC port finds the brokers through their name servers: give --namesrv")
        if config.signature_nonce_required:
            raise ConfigError(
                "signatureNonceRequired=true would refuse all gRPC clients, because the signature of a gRPC client has no nonce: "
                "leave out signatureNonceRequired, or the gRPC port"
            )
        config.check_place(is_on_loopback=is_loopback(config.bind_address))
        self._host = host
        self._config = config
        self._local = local
        self._on_bug = on_bug
        self._port_host = grpc_host(host, config)
        self._budget: Budget[Any] = budget or server_budget(host, connections_max=config.connections_max, bytes_max=config.buffer_bytes_max)
        self.meter = Meter()
        self._accepting = trio.CancelScope()
        self._stop = trio.Event()
        self._port_closed = trio.Event()
        self._channels: set[Channel] = set()
        self._channel_ended = Broadcast()

    async def run(self, *, task_status: trio.TaskStatus[Address] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled. Raises `ConfigError` for a busy port."""
        config = self._config
        local = self._local
        step_clock.set(self._host.step_clock)
        listeners = list(await self._port_host.listen((config.bind_address, config.grpc_server_port), key="grpcServerPort"))
        address = self._port_host.bound(listeners[0])
        async with trio.open_nursery() as nursery:
            name_servers = [parse_address(one) for one in config.namesrv_addr.split(";") if one.strip()]
            instance = Instance(self._host_for(address), name_servers, nursery)
            tasks = Tasks(nursery)
            instance.remoting.credentials = own_user(config)
            topics = Topics(instance, tasks, create=config.grpc_auto_create_topic)
            access = Access(config, instance, tasks, None if local is None else local.address)
            shared = Shared(config, instance, tasks, topics, access, host_for=self._host_for, on_bug=self._on_bug, meter=self.meter)
            self._shared = shared
            self.service = Service(shared, max(1, self._budget.connections_max // 2))
            self.health = Health(instance, self._stop)
            nursery.start_soon(instance.run)
            nursery.start_soon(shared.ticker.run)
            nursery.start_soon(self.health.watch_name_servers)
            nursery.start_soon(self._accept, listeners, Admission(self._port_host, self._budget, address[1]), nursery)
            task_status.started(address)
            while True:
                await trio.sleep(POLL_NAME_SERVER)
                topics.forget_unused()
                shared.forget_old_groups()

    async def check_own_user(self) -> None:
        """Ask until a broker accepts the proxy's own user. While the brokers refuse it, the proxy is not ready.

        It does not give up: the cluster may start later, or get the user later.
        """
        while True:
            with suppress(TrmqError):
                before = self.health.refusal
                self.health.refusal = await self._shared.access.own_problem()
                if not self.health.refusal:
                    return
                if not before:
                    log.error("the gRPC port can serve no client, because %s", self.health.refusal)
            await trio.sleep(ASK_AGAIN_S)

    async def change_password(self, password: str) -> None:
        """Use a new password for the proxy's own user. No connection ends."""
        self._shared.instance.remoting.change_password(password)
        async for session in paced(list(self.service.sessions.values())):
            session.links.change_password(password)

    def problem(self) -> str:
        """Why a proxy that has started is not ready, or ""."""
        return self.health.problem()

    async def drain(self) -> None:
        """Stop in order. Call this before `run` is cancelled.

        The port closes, and clients are told to send new calls elsewhere. Calls that only wait are ended, and begun ones get their
        responses. Then each session passes its leases to the brokers.
        """
        self._accepting.cancel()
        self._stop.set()
        deadline = trio.current_time() + DRAIN_S
        with trio.move_on_at(deadline):
            await self._port_closed.wait()
            while self._channels:
                await self._channel_ended.wait()
        if unanswered := sum(len(channel.calls) for channel in self._channels):
            sentence = "the stop cuts off %d gRPC calls that have not ended in %g s: a client that repeats such a send may store it twice"
            log.warning(sentence, unanswered, DRAIN_S)
        with trio.move_on_at(deadline + HAND_OVER_S):
            async with trio.open_nursery() as nursery:
                async for session in paced(list(self.service.sessions.values())):
                    nursery.start_soon(session.hand_over)

    def _host_for(self, client: Address) -> Host:
        """Return the host through which the connections to brokers are opened for this client."""
        return self._host if self._local is None else self._local.host(self._host, client)

    async def _accept(self, listeners: list[trio.abc.Listener[Any]], admission: Admission, nursery: trio.Nursery) -> None:
        """Accept connections until `drain`. They run in `nursery`, so they outlive this task."""
        serve = partial(self._serve, admission, self.service.methods | self.health.methods)
        ports = [Port(listener, partial(nursery.start_soon, serve)) for listener in listeners]
        with self._accepting:
            await trio.serve_listeners(serve, ports, handler_nursery=nursery)
        # Let the tasks of the last connections add their channels. Otherwise `drain` would not wait for them.
        await trio.lowlevel.checkpoint()
        self._port_closed.set()

    async def _serve(self, admission: Admission, methods: dict[bytes, Method], stream: trio.abc.Stream) -> None:
        try:
            if (channel := admission.admit(stream, partial(Channel, self._port_host, methods, self._budget))) is not None:
                await self._run_channel(channel)
        finally:
            await trio.aclose_forcefully(stream)

    async def _run_channel(self, channel: Channel) -> None:
        self._channels.add(channel)
        channel.needs_user = self._shared.access.authenticates
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._drain_at_stop, channel)
                await channel.run(self._config.server_channel_max_idle_time_seconds)
                nursery.cancel_scope.cancel()
        finally:
            self._channels.remove(channel)
            self._channel_ended.notify_all()

    async def _drain_at_stop(self, channel: Channel) -> None:
        """When the proxy stops, announce that on this connection. Then refuse its new calls, and end those that only wait."""
        await self._stop.wait()
        confirmed = trio.Event()
        channel.announce_stop(confirmed.set)
        with trio.move_on_after(NOTICE_S):
            await confirmed.wait()
        channel.refuse_new_calls()
        for call in channel.calls:
            self.service.end_if_held(call)
