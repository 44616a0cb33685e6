"""Refuses to start a server that other machines could use without a user, unless the operator has asked for that.

The operator asks with `--no-users`, or by setting authenticationEnabled to false. Neither switches a protection off that another setting
has switched on. Apache's scripts do not make these checks, because Apache's servers are open.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

import trio

from trmq.config import BrokerConfig, ControllerConfig, Loaded, NamesrvConfig
from trmq.config.fields import is_loopback, peer_entries
from trmq.config.metrics import MetricsConfig
from trmq.errors import ConfigError
from trmq.real_host import RealHost
from trmq.remoting.lookup import fixed_ip, ips_of

SWITCH = "authenticationEnabled"
OPERATOR = {"initAuthenticationUser": '{"username":"root","password":"..."}'}
SERVERS = {"innerClientAuthenticationCredentials": '{"accessKey":"brokers","secretKey":"..."}'}
OF_BROKER = {SWITCH: "true", "authorizationEnabled": "true", **OPERATOR, **SERVERS}
AS_BROKERS = "with the values that the brokers have"


def refuse_open_broker(loaded: Loaded[BrokerConfig], *, no_users: bool) -> None:
    """Raise `ConfigError` for an open broker. Its name server and its proxies listen on the same address."""
    config = loaded.config
    if no_users or config.checks_users or _declines(loaded):
        return
    hosts = [_bound_host(config), *_metrics_hosts(config)]
    if config.admin_listen_port:
        hosts.append(config.admin_bind_address)
    if config.enable_dleger_commit_log:
        hosts.append(_own_host(f"{config.dleger_peers};{config.standby_peers}", config.dleger_self_id))
    remedy = f"{_settings(loaded, OF_BROKER, 'TRMQ_')}, with passwords of your own (`trmq cluster init` does that for a new cluster)"
    _refuse(loaded, hosts, "broker", "read and delete all messages", remedy, "TRMQ_")


def refuse_open_name_server(loaded: Loaded[NamesrvConfig], *, no_users: bool) -> None:
    """Raise `ConfigError` for an open name server, or for an open controller in its process."""
    config = loaded.config
    if not (no_users or config.cluster_authentication_enabled or _declines(loaded, "clusterAuthenticationEnabled")):
        remedy = f"{_settings(loaded, OPERATOR | SERVERS, 'TRMQ_NAMESRV_')}, {AS_BROKERS}"
        hosts = [config.bind_address, *_metrics_hosts(config)]
        _refuse(loaded, hosts, "name server", "stop or redirect all sends", remedy, "TRMQ_NAMESRV_")
    if config.enable_controller_in_namesrv:
        refuse_open_controller(loaded, no_users=no_users)


def refuse_open_controller(loaded: Loaded[NamesrvConfig] | Loaded[ControllerConfig], *, no_users: bool) -> None:
    """Raise `ConfigError` for an open controller."""
    config = loaded.config
    if no_users or config.checks_users or _declines(loaded, "clusterAuthenticationEnabled"):
        return
    host = config.controller_bind_address or _own_host(config.controller_peers, config.controller_self_id)
    remedy = f"{_settings(loaded, OPERATOR | SERVERS, 'TRMQ_NAMESRV_')}, {AS_BROKERS}"
    _refuse(loaded, [host], "controller", "change the masters", remedy, "TRMQ_NAMESRV_")


def refuse_open_proxy(loaded: Loaded[BrokerConfig], *, no_users: bool) -> None:
    """Raise `ConfigError` for a proxy whose configuration shows no users. It could open a broker that listens only on loopback.

    A proxy beside an application has that application's user, and serves only clients that know a password too.
    """
    config = loaded.config
    if no_users or config.inner_credentials or config.client_user or _declines(loaded):
        return
    remedy = f"{_settings(loaded, SERVERS, 'TRMQ_')}, with the value that the brokers have, or give -c an application's trmq.conf"
    _refuse(loaded, [_bound_host(config)], "proxy", "use brokers that have no users", remedy, "TRMQ_")


def open_console_error(host: str) -> ConfigError:
    return ConfigError(
        f"this console would listen on {host} without users, so anybody who can connect could read all messages: give it a user of the "
        "brokers with -c, or in TRMQ_ACCESS_KEY and TRMQ_SECRET_KEY; or accept the risk with --no-users"
    )


def is_beyond_loopback(host: str) -> bool:
    """Whether other machines may reach a port on this host. A name is looked up, and one without an address counts as reachable."""
    if (ip := fixed_ip(host)) is not None:
        return not is_loopback(ip)
    ips = trio.run(ips_of, RealHost("."), host)
    return not (ips and all(map(is_loopback, ips)))


def _declines(loaded: Loaded[Any], *further_keys: str) -> bool:
    """Whether the operator has switched users off by name. The server is known to check none."""
    is_off = not loaded.config.authentication_enabled and loaded.origins[SWITCH] != "default"
    return is_off or any(loaded.origins[key] != "default" for key in further_keys)


def _refuse(loaded: Loaded[Any], hosts: Iterable[str], server: str, harm: str, remedy: str, prefix: str) -> None:
    """Raise `ConfigError` if one of the hosts is not loopback. An empty one is a port without an address of its own."""
    for host in hosts:
        if host and is_beyond_loopback(host):
            raise ConfigError(
                f"this {server} would listen on {host} without users, so anybody who can connect could {harm}: set {remedy}; "
                f"or accept the risk with --no-users, or with {_settings(loaded, {SWITCH: 'false'}, prefix)}"
            )


def _settings(loaded: Loaded[Any], values: dict[str, str], prefix: str) -> str:
    """Spell settings for a file. If a variable has given the address, as in the image, spell them as variables with this prefix."""
    if any(loaded.origins.get(key, "").startswith("environment") for key in ("bindAddress", "controllerBindAddress")):
        values = {prefix + re.sub("(?=[A-Z])", "_", key).upper(): value for key, value in values.items()}
    return " and ".join(f"{key}={value}" for key, value in values.items())


def _bound_host(config: BrokerConfig) -> str:
    return config.resolved(host_name="", ip="").bind_address


def _metrics_hosts(config: MetricsConfig) -> list[str]:
    """The metrics port's own address, unless a token guards that port, or the operator has opened it by name."""
    is_open = config.metrics_listener is not None and config.metrics_token_required and not config.metrics_token
    return [config.metrics_prom_exporter_host] if is_open else []


def _own_host(peers: str, own_id: str) -> str:
    """The host of this server's entry in a list of Raft members, or "" if it has none."""
    return dict(peer_entries(peers)).get(own_id, "").rpartition(":")[0]
