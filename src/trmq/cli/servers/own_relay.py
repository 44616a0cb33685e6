"""The proxy for remoting clients in the process of `trmq proxy` or `trmq serve`. Without its port, its modules are not loaded."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import trio

from trmq.config import BrokerConfig
from trmq.errors import ConfigError
from trmq.host import Address, Host, address_text
from trmq.remoting import Budget, parse_address
from trmq.tls import expect_name

if TYPE_CHECKING:
    from trmq.relay import Relay

RELAY_STARTED = "The remoting proxy boot success."


def own_relay(host: Host, config: BrokerConfig, budget: Budget[Any], *, with_own_name_server: bool = False) -> Relay | None:
    """Build the proxy for remoting clients, or return None if it has no port. Raises `ConfigError`."""
    if config.remoting_listen_port < 0:
        if config.remoting_access_addr:
            raise ConfigError(
                "--advertise (remotingAccessAddr) is the external address of the port for remoting clients, but that port is not set: "
                "give --remoting-port"
            )
        return None
    from trmq.relay import Relay
    from trmq.relay.one_port import OnePortRelay

    config = config.resolved(host.name, host.local_ip())
    relay = (OnePortRelay if config.shares_remoting_port else Relay)(host, config, budget)
    if with_own_name_server:  # the certificate need not name loopback
        expect_name(relay.host, parse_address(config.namesrv_addr), config.broker_ip1.strip("[]"))
    return relay


async def drain_before_brokers(relay: Relay, config: BrokerConfig, stopping: trio.Nursery) -> None:
    """Begin the proxy's stop.

    Returns when its requests no longer need the brokers of this command. The rest of its stop runs in `stopping`.
    """
    if config.proxy_on_each_machine and config.elects:  # it follows the hand-over, and both wait for the same poll of the clients
        stopping.start_soon(relay.drain)
    else:
        await relay.drain()


def relay_line(address: Address) -> str:
    return f"{RELAY_STARTED} name server address {address_text(*address)}"


def keep_reaching(relay: Relay, announced: Callable[[], str]) -> None:
    """Let the proxy go on dialling the present address of this process's broker, when that announces another one.

    A container's mapped port works only from outside.
    """
    first = parse_address(announced())
    relay.redirect = lambda address: first if address == parse_address(announced()) else address
