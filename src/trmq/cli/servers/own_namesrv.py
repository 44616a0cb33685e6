"""The name server that `trmq serve` runs in its own process, unless the user names one. A whole machine always has one."""

from __future__ import annotations

from pathlib import Path

import attrs
import trio

from trmq.common.store_layout import NAMESRV
from trmq.config import BrokerConfig, Loaded, load_namesrv
from trmq.errors import ConfigError
from trmq.host import Address, address_text
from trmq.real_host import RealHost
from trmq.remoting import Budget, Connection
from trmq.route import NameServer
from trmq.runtime.nursery import first_cause

from .running import say_namesrv

DEFAULT_NAMESRV_PORT = 9876


def own_name_server(loaded: Loaded[BrokerConfig], port: int | None) -> int | None:
    """Decide whether this process runs a name server. Returns its port, or None to start none.

    `port` is the value of `--namesrv-port`. Raises `ConfigError` for options that conflict.
    """
    config = loaded.config
    if config.is_machine:
        if port is not None:
            raise ConfigError(
                "all machines need the same port for their name servers: set machineNamesrvPort in all files, not --namesrv-port"
            )
        return config.machine_namesrv_port
    if config.namesrv_addr:
        if port is not None:
            raise ConfigError(
                f"--namesrv-port starts a name server here, but {config.namesrv_addr} is configured as the name server "
                f"({loaded.origins['namesrvAddr']}): remove one of the two"
            )
        return None
    if config.elects:
        raise ConfigError("this broker group elects its master, so clients need name servers that all its brokers share: give --namesrv")
    if config.broker_role != "SLAVE":
        return DEFAULT_NAMESRV_PORT if port is None else port
    if port is not None:
        raise ConfigError(
            f"--namesrv-port {port}: a slave runs no name server, and needs the name servers of its master: give --namesrv instead"
        )
    if not config.ha_master_address:
        raise ConfigError(
            "a slave (brokerRole=SLAVE) has to find its master: give --namesrv with the name servers the master registers at, "
            "or haMasterAddress=HOST:PORT of its replication port"
        )
    return None


async def start_name_server(
    nursery: trio.Nursery, config: BrokerConfig, folder: Path, port: int, budget: Budget[Connection], token: str
) -> str:
    """Start the name server and print its boot line. Returns its address for brokers on this machine. `token` is `NameWatch`'s."""
    server = _name_server(config, folder, port)
    server.budget = budget
    server.token = token
    # Otherwise one damaged file of the name server would keep the machine's brokers down.
    server.is_replaceable = config.is_machine and len(config.machine_hosts) > 1
    ip, port = await nursery.start(_run_name_server, server, "machineNamesrvPort" if config.is_machine else "--namesrv-port")
    say_namesrv((ip, port))
    return address_text({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(ip, ip), port)


async def _run_name_server(server: NameServer, port_setting: str, *, task_status: trio.TaskStatus[Address]) -> None:
    """Run the name server. Its errors must name `port_setting`, because listenPort is the broker's port."""
    try:
        await server.run(task_status=task_status)
    except (ConfigError, BaseExceptionGroup) as error:
        cause = first_cause(error) if isinstance(error, BaseExceptionGroup) else error
        if isinstance(cause, ConfigError):
            raise ConfigError(f"the name server cannot start: {str(cause).replace('listenPort', port_setting)}") from None
        raise


def _name_server(config: BrokerConfig, folder: Path, namesrv_port: int) -> NameServer:
    """A name server with the address, the TLS keys and the configured users of the broker."""
    host = RealHost(folder / NAMESRV)
    bind = config.resolved(host.name, host.local_ip()).bind_address
    # One of several name servers may be cut off while a topic is deleted. With this key, the broker's next registration deletes it there.
    catching_up = {"deleteTopicWithBrokerRegistration": True} if config.is_machine else {}
    ns_config = load_namesrv(flags={"listen_port": namesrv_port, "bind_address": bind, **catching_up})
    with_broker_keys = attrs.evolve(ns_config.config, **config.tls_values, **config.name_server_values)
    return NameServer(host, with_broker_keys, origins=ns_config.origins)
