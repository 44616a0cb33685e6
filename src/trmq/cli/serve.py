"""`trmq serve`: runs a broker, and a name server unless the user names one.

It reads Apache's configuration files unchanged. It also prints Apache's "boot success" lines, so existing scripts work.
"""

from __future__ import annotations

import os
import sys
from argparse import Namespace
from functools import partial
from pathlib import Path

import attrs
import trio

from trmq import kernel
from trmq.broker.service import Broker
from trmq.config import BrokerConfig, Loaded, load_broker, load_namesrv
from trmq.errors import ConfigError
from trmq.host import Address
from trmq.nursery import first_cause
from trmq.real_host import RealHost, raise_file_limit
from trmq.remoting import parse_address, server_budget
from trmq.route import NameServer
from trmq.tls import expect_name

from .common import DEFAULT_STORE, folder_of, text_of
from .garbage import collect_old, expect_objects, settle_memory
from .running import address_text, list_unneeded, run_until_signal, say_namesrv

DEFAULT_NAMESRV_PORT = 9876
REGISTERED_S = 2.0
"""How long "boot success" waits for the first answer of a name server."""


def serve(options: Namespace) -> int:
    loaded = load_broker(*text_of(options.config, "broker.conf"), environment=os.environ, flags=options.flags)
    return run_until_signal(partial(_serve, loaded, own_name_server(loaded, options.namesrv_port)), options)


def own_name_server(loaded: Loaded[BrokerConfig], port: int | None) -> int | None:
    """The port of the name server in this process, or None to start none. Raises `ConfigError` for options that conflict."""
    config = loaded.config
    if config.namesrv_addr:
        if port is not None:
            raise ConfigError(
                f"--namesrv-port starts a name server here, but {config.namesrv_addr} is named "
                f"({loaded.origins['namesrvAddr']}): leave one of the two out"
            )
        return None
    if config.elects:
        raise ConfigError("clients find an elected master through name servers that all its brokers share: give --namesrv")
    if config.broker_role != "SLAVE":
        return DEFAULT_NAMESRV_PORT if port is None else port
    if port is not None:
        raise ConfigError(f"--namesrv-port {port}: a slave runs no name server, it needs its master's: give --namesrv instead")
    if not config.ha_master_address:
        raise ConfigError(
            "a slave (brokerRole=SLAVE) has to find its master: give --namesrv with the name servers the master registers at, "
            "or haMasterAddress=HOST:PORT of its replication port"
        )
    return None


async def _run_name_server(server: NameServer, *, task_status: trio.TaskStatus[Address]) -> None:
    """Run the name server. Its errors must name --namesrv-port, because listenPort is the broker's port."""
    try:
        await server.run(task_status=task_status)
    except (ConfigError, BaseExceptionGroup) as error:
        cause = first_cause(error) if isinstance(error, BaseExceptionGroup) else error
        if isinstance(cause, ConfigError):
            raise ConfigError(f"the name server cannot start: {str(cause).replace('listenPort', '--namesrv-port')}") from None
        raise


async def _end_with(stop: trio.Event, scope: trio.CancelScope) -> None:
    await stop.wait()
    scope.cancel()


async def _serve(loaded: Loaded[BrokerConfig], namesrv_port: int | None, stop: trio.Event) -> None:
    """Run the servers. The name server stops last, so that the broker can unregister."""
    list_unneeded(loaded.unneeded)
    raise_file_limit()
    expect_objects()
    folder = folder_of(Path(loaded.config.store_path_root_dir or DEFAULT_STORE))
    config = attrs.evolve(loaded.config, store_path_root_dir=str(folder))
    budget = server_budget(RealHost(folder), connections_max=config.connections_max, bytes_max=config.buffer_bytes_max)
    async with trio.open_nursery() as outer:
        if namesrv_port is not None:
            server = _name_server(config, folder, namesrv_port)
            server.budget = budget
            ip, port = await outer.start(_run_name_server, server)
            say_namesrv((ip, port))
            config = attrs.evolve(config, namesrv_addr=address_text({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(ip, ip), port))
        broker = Broker(RealHost(folder), config, loaded.origins)
        broker.budget = budget
        if namesrv_port is not None:  # the certificate need not name loopback
            expect_name(broker.host, parse_address(config.namesrv_addr), broker.config.broker_ip1)
        async with trio.open_nursery() as inner:
            inner.start_soon(_end_with, stop, inner.cancel_scope)
            _, port = await inner.start(broker.run)
            with trio.move_on_after(REGISTERED_S):  # a first send needs the route
                await broker.registration.answered.wait()
            _say_broker(broker.config, port, folder)
            settle_memory()
            broker.rounds.began.clear()  # the first round has no garbage before it
            outer.start_soon(collect_old, broker.rounds.began, lambda: broker.is_slave)
        outer.cancel_scope.cancel()


def _name_server(config: BrokerConfig, folder: Path, namesrv_port: int) -> NameServer:
    """A name server with the address and the TLS keys of the broker."""
    host = RealHost(folder / "namesrv")
    bind = config.resolved(host.name, host.local_ip()).bind_address
    ns_config = load_namesrv(flags={"listen_port": namesrv_port, "bind_address": bind})
    return NameServer(host, attrs.evolve(ns_config.config, **config.tls_values), origins=ns_config.origins)


def _say_broker(config: BrokerConfig, port: int, folder: Path) -> None:
    address = address_text(config.broker_ip1, port)
    print(
        f"The broker[{config.broker_name}, {address}] boot success. "
        f"serializeType=JSON and name server is {config.namesrv_addr}, store {folder}, "
        f"role {config.broker_role}, id {config.broker_id}, {kernel.describe()}",
        flush=True,
    )
    if sys.stdout.isatty():
        print(f"Clients connect to {config.namesrv_addr}. Stop with Ctrl-C.", flush=True)
