"""`trmq proxy`: serves gRPC and remoting clients in front of any cluster.

A proxy has the same configuration keys as a broker, so it can read a broker's file.
"""

from __future__ import annotations

import logging
import os
from argparse import Namespace
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs
import trio

from trmq.cli.base.common import text_of
from trmq.cli.start.open_ports import refuse_open_proxy
from trmq.client.core.master_check import MasterCheck
from trmq.config import BrokerConfig, Loaded, load_broker
from trmq.credentials import Credentials
from trmq.errors import ConfigError
from trmq.grpc import check_installed
from trmq.grpc.own_user import own_user
from trmq.host import Host
from trmq.metrics.proxy import ProxySource
from trmq.real_host import RealHost, give_copying_priority, raise_file_limit, use_batch_scheduling
from trmq.real_host.worker_host import WorkerHost
from trmq.remoting import Budget, server_budget
from trmq.tls import configured_host

from .garbage import settle_memory
from .monitoring import Monitoring
from .own_relay import own_relay, relay_line
from .proxy_workers import run_workers, worker_count
from .running import grpc_line, report_keys, run_until_signal
from .worker_reports import keep_reporting

if TYPE_CHECKING:
    from trmq.grpc.proxy import Proxy

logger = logging.getLogger("trmq.cli")

GRPC_PORT = 8081
READ_AGAIN_S = 2.0
"""How often `_follow_password` reads the configuration file."""


def _load(options: Namespace) -> Loaded[BrokerConfig]:
    """Load the proxy's configuration from its file, the environment and the flags. Raises `ConfigError`."""
    text, file = text_of(options.config, "broker.conf")
    if text.lstrip().startswith("{"):
        raise ConfigError(f"{file} is JSON, but the proxy reads a broker.conf: write the settings as lines, such as grpcServerPort=8081")
    return load_broker(text, file, environment=os.environ, flags=options.flags)


def proxy(options: Namespace) -> int:
    loaded = _load(options)
    if options.shared_ports is None:  # a worker's supervisor has checked
        refuse_open_proxy(loaded, no_users=options.no_users)
    return run_proxy(options, loaded)


def run_proxy(options: Namespace, loaded: Loaded[BrokerConfig]) -> int:
    """Run the proxy until a signal stops it, and return the exit code. With several workers, this process only supervises them."""
    config = proxy_settings(loaded)
    count = 1 if options.workers is None else worker_count(options.workers)
    if config.grpc_server_port >= 0:
        check_installed()
    # A worker prints no warnings about keys, because its supervisor has done so.
    if options.shared_ports is None:
        report_keys(attrs.evolve(loaded, config=config))
    if count > 1:
        return run_workers(config, options, count)
    # Set when standard input ends under `--end-with stdin`.
    orphaned = trio.Event()
    serve = partial(_serve, config, options, orphaned)
    return run_until_signal(serve, options, lambda data: None if data else orphaned.set())


async def _serve(config: BrokerConfig, options: Namespace, orphaned: trio.Event, stop: trio.Event) -> None:
    """Run the gRPC proxy, the remoting proxy (`relay`) or both, until `stop` is set. Then let their clients finish.

    With `--shared-ports`, this process is a worker. Its supervisor serves the metrics, tells systemd, and checks the masters.
    """
    is_worker = (shared_ports := options.shared_ports) is not None
    raise_file_limit()
    host = RealHost(".") if shared_ports is None else WorkerHost(shared_ports)
    config = config.resolved(host.name, host.local_ip())
    budget = server_budget(host, connections_max=config.connections_max, bytes_max=config.buffer_bytes_max)
    grpc = _grpc_server(host, config, budget)
    relay = own_relay(host, config, budget)
    has_tls_links = config.remoting_tls_ends_at_proxy or (config.proxy_beside_application and config.dials_tls)
    if grpc is None and not has_tls_links:  # else other tasks carry messages too
        give_copying_priority()

    check = MasterCheck(configured_host(host, config), config.namesrv_addresses, own_user(config))

    def problem() -> str:
        """Why the proxy is not ready, or ""."""
        # The brokers refuse the gRPC proxy, which has no user. The packaged file has a gRPC port, even where only remoting clients come.
        # Such a proxy must stay ready, or its load balancer would drop it.
        if relay is not None and grpc is not None and grpc.health.refusal and own_user(config) is None:
            return relay.problem()
        return next((found for server in (grpc, relay) if server is not None and (found := server.problem())), "")

    async with trio.open_nursery() as nursery:
        counts = ({}, {}) if grpc is None else (grpc.meter.requests, grpc.meter.refusals)
        if (monitoring := Monitoring(config)).wanted and not is_worker:
            address = config.bind_address, config.remoting_listen_port if grpc is None else config.grpc_server_port
            source = ProxySource(config.broker_cluster_name, host.name, problem, *counts, unreached=lambda: check.unreached)
            await monitoring.start(nursery, address, source)
        lines = [] if grpc is None else [grpc_line(await nursery.start(grpc.run))]
        lines += [] if relay is None else [relay_line(await nursery.start(relay.run))]
        print("\n".join(lines), flush=True)
        if grpc is not None:
            nursery.start_soon(grpc.check_own_user)
            if config.proxy_beside_application and config.client_user and options.config is not None and options.config.is_file():
                nursery.start_soon(_follow_password, grpc, None if is_worker else check, options, config.client_user)
        if not is_worker:
            monitoring.started()
            if config.namesrv_addresses:
                nursery.start_soon(check.run)
        if is_worker or (config.is_machine and options.end_with):
            nursery.start_soon(keep_reporting, problem, *counts)
        if config.batch_scheduling:
            nursery.start_soon(use_batch_scheduling)
        settle_memory()
        await stop.wait()
        is_urgent = orphaned.is_set  # after the death of a supervisor, the next one needs the ports
        # First move the remoting clients to other proxies. The gRPC clients may have no other proxy, and are served meanwhile.
        if relay is not None and not config.proxy_on_each_machine:
            await relay.send_clients_away(is_urgent)
        async with trio.open_nursery() as draining:
            if grpc is not None:
                draining.start_soon(grpc.drain)
            if relay is not None:
                await relay.drain(is_urgent)
        nursery.cancel_scope.cancel()


async def _follow_password(grpc: Proxy, check: MasterCheck | None, options: Namespace, user: Credentials) -> None:
    """Read the configuration file at intervals, and let the gRPC proxy sign with a new secretKey when the file has one.

    A restart would fail the sends of an application that has no other proxy.
    """
    logged = ""
    while True:
        await trio.sleep(READ_AGAIN_S)
        try:
            found = (await trio.to_thread.run_sync(_load, options, abandon_on_cancel=True)).config.client_user
            if found is None or found.access_key != user.access_key:
                raise ConfigError(
                    f"{options.config} has another accessKey than the running proxy, or none: restart the proxy to change its user"
                )
        except ConfigError as error:
            if logged != str(error):
                logged = str(error)
                logger.warning(
                    "the proxy takes no new secretKey from its file, so it continues to use its current password for its requests to "
                    "the cluster: %s",
                    error,
                )
            continue
        if found != user:
            user = found
            logged = ""
            await grpc.change_password(user.secret_key)
            if check is not None:
                check.change_password(user.secret_key)
            logger.info("the proxy now signs its requests with the new password of %s", user.access_key)


def _grpc_server(host: Host, config: BrokerConfig, budget: Budget[Any]) -> Proxy | None:
    """Make the gRPC proxy, or return None if it has no port. Its modules are imported only if it is needed."""
    if config.grpc_server_port < 0:
        return None
    from trmq.grpc.proxy import Proxy

    return Proxy(configured_host(host, config), config, budget=budget)


def proxy_settings(loaded: Loaded[BrokerConfig]) -> BrokerConfig:
    """Apply the defaults in which a proxy differs from a broker.

    A proxy with a Super user's credentials would lend them to everybody. So a proxy with credentials checks its clients, unless it is told
    not to. A proxy without any port serves gRPC on `GRPC_PORT`.
    """
    config = loaded.config
    origins = loaded.origins
    if origins["authenticationEnabled"] == "default":
        config = attrs.evolve(config, authentication_enabled=config.inner_credentials is not None)
    if origins["authorizationEnabled"] == "default":
        config = attrs.evolve(config, authorization_enabled=config.authentication_enabled)
    has_a_port = config.grpc_server_port >= 0 or config.remoting_listen_port >= 0
    return config if has_a_port else attrs.evolve(config, grpc_server_port=GRPC_PORT)
