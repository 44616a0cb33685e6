"""The keys that set a broker group of `trmq serve --groups` apart from the first: its names, its store, its ports and its peers' ports.

They depend only on the user's keys and the group's number. So the machines agree without talking, and a further group changes no other.
"""

from __future__ import annotations

from collections.abc import Iterator

from trmq.cli.base.group_stores import log_of, store_of
from trmq.cli.start.peers import Port, Surroundings
from trmq.cluster_ops.processes.nodes import PORT_STEP, name_of
from trmq.config import BrokerConfig
from trmq.errors import ConfigError
from trmq.host import Address, address_text
from trmq.raft.group import parse_peers
from trmq.remoting import parse_address

VIP_PORT_STEP = 2
"""Apache's clients may also connect this far below a broker's listenPort, at its VIP port."""

# Placeholders for hosts in `refuse_port_conflicts`: this machine, and the outer address that its brokers announce.
HERE = ""
ANNOUNCED = "the announced address"


def group_keys(config: BrokerConfig, first_name: str, number: int) -> dict[str, object]:
    """Return the keys that the broker of group `number` gets in addition to the user's. `first_name` is the brokerName of group 1.

    Group 1 has none: it is the broker of a plain `trmq serve`.
    """
    if number == 1:
        return {}
    keys: dict[str, object] = {"brokerName": name_of(first_name, number), **ports_of(config, number)}
    keys |= {"storePathRootDir": store_of(config, number), "storePathCommitLog": log_of(config, number)}
    for key, peers in _peer_lists(config, number).items():
        keys[key] = ";".join(f"{member}-{address_text(*address)}" for member, address in peers.items())
    if config.is_machine and config.authentication_enabled:
        keys["awaitUsersOf"] = config.await_users_of or first_name
    if config.dleger_group:
        keys["dLegerGroup"] = name_of(config.dleger_group, number)
    if config.ha_master_address:
        host, port = parse_address(config.ha_master_address)
        keys["haMasterAddress"] = address_text(host, _port_of(port, number))
    return keys


def ports_of(config: BrokerConfig, number: int) -> dict[str, int]:
    """The ports of this machine's broker in group `number`, by their configuration keys."""
    first = {"listenPort": config.listen_port, "haListenPort": config.ha_listen_port, "adminListenPort": config.admin_listen_port}
    announced = {"announcedPort": config.announced_port, "announcedHaPort": config.announced_ha_port}
    first |= {key: port for key, port in announced.items() if port}
    first |= dict(filter(None, [config.metrics_listener]))
    return {key: _port_of(port, number) for key, port in first.items()}


def _port_of(first: int, number: int) -> int:
    """The port of group `number` that corresponds to the port `first` of group 1.

    A port of 0 stays 0, which takes a free one or means none.
    """
    return first and first + PORT_STEP * (number - 1)


def _peer_lists(config: BrokerConfig, number: int) -> dict[str, dict[str, Address]]:
    """The addresses of the voters and standbys of group `number`, by configuration key and member id. Empty outside Raft mode."""
    lists = {"dLeger": config.dleger_peers, "standby": config.standby_peers} if config.enable_dleger_commit_log else {}
    return {
        f"{kind}Peers": {member: (host, _port_of(port, number)) for member, (host, port) in parse_peers(text, kind).items()}
        for kind, text in lists.items()
        if text.strip()
    }


def surroundings(config: BrokerConfig, count: int) -> Surroundings:
    """List the other machines' ports that `check_surroundings` tries after a start, and the names of all `count` broker groups.

    The election ports of the other voters are always listed. Their other ports are known only in a cluster of whole machines (the key
    `machines`), where all have the same. Such a machine also reaches its own name server by its host name.
    """
    found = {host: {config.machine_namesrv_port: Port.CLIENTS} for host in config.all_hosts}
    for number in range(1, count + 1):
        own = ports_of(config, number)
        for member, (host, port) in _peer_lists(config, number).get("dLegerPeers", {}).items():
            if member != config.dleger_self_id:
                found.setdefault(host, {})[port] = Port.VOTES
                found[host] |= {own["listenPort"]: Port.CLIENTS, own["haListenPort"]: Port.SLAVES} if config.is_machine else {}
    return Surroundings(found, frozenset(name_of(config.broker_name, number) for number in range(1, count + 1)))


def refuse_port_conflicts(config: BrokerConfig, count: int, namesrv_port: int | None) -> None:
    """Raise `ConfigError` if `count` broker groups would use a port twice, or need one above 65535.

    A start would not show each conflict: a slave opens its haListenPort only when it becomes the master.
    """
    uses = [(what, (HERE, port)) for what, port in _shared_ports(config, count, namesrv_port)]
    for number in range(1, count + 1):
        for key, (host, port) in _group_ports(config, number):
            if port > 65535:
                raise ConfigError(f"group {number} would have {key}={port}, and ports end at 65535: give a lower {key} or fewer --groups")
            uses.append((f"{key} of group {number}", (host, port)))
    taken: dict[Address, str] = {}
    for what, (host, port) in uses:
        if port > 0 and (other := taken.setdefault((host, port), what)) != what:
            raise ConfigError(
                f"port {port} would be both {other} and {what}, because each group's ports are {PORT_STEP} higher than those of the "
                "previous group: choose ports that are further apart, or give fewer --groups"
            )


def _group_ports(config: BrokerConfig, number: int) -> Iterator[tuple[str, Address]]:
    """Yield each address that group `number` uses, with its name for messages. This machine's own hosts become `HERE`."""
    hosts = {"announcedPort": ANNOUNCED, "announcedHaPort": ANNOUNCED, "adminListenPort": config.admin_bind_address}
    hosts |= dict.fromkeys(("metricsPort", "metricsPromExporterPort"), config.metrics_prom_exporter_host)
    ports = ports_of(config, number)
    found = {key: (hosts.get(key, HERE), port) for key, port in ports.items()}
    found[f"the VIP port (listenPort - {VIP_PORT_STEP})"] = HERE, ports["listenPort"] - VIP_PORT_STEP
    own_hosts = {config.bind_address, "0.0.0.0", "::"}
    for key, peers in _peer_lists(config, number).items():
        found |= {f"{key} port of {member}": address for member, address in peers.items()}
        own_hosts |= {host for member, (host, _) in peers.items() if member == config.dleger_self_id}
    for key, (host, port) in found.items():
        yield key, (HERE if host in own_hosts else host, port)


def _shared_ports(config: BrokerConfig, count: int, namesrv_port: int | None) -> Iterator[tuple[str, int]]:
    """Yield the ports of the name server and the proxies, with their names for messages. The caller ignores a port of 0 or less."""
    yield "--namesrv-port", namesrv_port or 0
    yield "--grpc-port", config.grpc_server_port
    if (first := config.remoting_listen_port) <= 0:
        return
    from trmq.relay.ports import GROUP_PORTS, port_step

    yield "--remoting-port", first
    broker_ids = range(GROUP_PORTS // 2 if config.elects or config.is_slave else 1)
    for step in (port_step(number, broker_id) for number in range(count) for broker_id in broker_ids):
        for port in (first + step - VIP_PORT_STEP, first + step):
            yield f"one of the proxy's {GROUP_PORTS} ports for each group above --remoting-port", port
