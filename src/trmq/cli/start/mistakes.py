"""Finds mistakes in a broker's certificate and host names, with which the broker would start but serve nobody."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import attrs
import trio

from trmq.config import BrokerConfig, Loaded
from trmq.config.fields import is_loopback, peer_entries
from trmq.errors import ConfigError
from trmq.host import Host
from trmq.real_host import RealHost
from trmq.remoting.lookup import fixed_ip, ips_of


def with_certificate_checked(loaded: Loaded[BrokerConfig]) -> Loaded[BrokerConfig]:
    """Check that the broker's certificate names each host that the broker announces. On a whole machine, check its CA too.

    Raises `ConfigError` for a machine that its peers would refuse. For other brokers, the result gets only a warning, because Java's client
    checks no name.
    """
    if not loaded.config.accepts_tls:
        return loaded
    from trmq.tls.own_certificate import has_other_authority, lacks_name

    host = RealHost(".")
    config = loaded.config.resolved(host.name, host.local_ip())
    peers_verify = config.is_machine and config.dials_tls and config.tls_auth_server
    if peers_verify and has_other_authority(config):
        raise ConfigError(
            f"the CA in {config.tls_client_trust_path} has not signed {config.tls_cert_path}, so the servers would refuse each other: "
            "take both files from one `trmq cluster init`"
        )
    announced = dict.fromkeys(name.strip("[]") for name in (config.broker_ip1, config.broker_ip2, config.own_host) if name)
    if not (config.tls_check_hostname and (lacking := [name for name in announced if lacks_name(config, name)])):
        return loaded
    problem = (
        f"the certificate in {config.tls_cert_path} does not contain {' or '.join(lacking)}, which this broker announces as its address"
    )
    if peers_verify:
        raise ConfigError(f"{problem}: use this machine's own directory, or run `trmq cluster renew --extra-name {lacking[0]}`")
    warning = (
        f"{problem}, so clients that check names refuse the certificate: add a subject alternative name, or set brokerIP1 to a name that "
        "the certificate contains"
    )
    return attrs.evolve(loaded, warnings=(*loaded.warnings, warning))


def _named_hosts(config: BrokerConfig) -> list[str]:
    """The hosts in the configuration, each once: the broker's own, the voters, the name servers and the controllers."""
    voters = [address for _, address in peer_entries(config.dleger_peers)]
    others = [address.rpartition(":")[0] for address in (*voters, *config.namesrv_addresses, *config.controller_addresses)]
    return [host for host in dict.fromkeys([config.bind_address, config.broker_ip1, *others]) if host not in ("", "0.0.0.0", "::")]


async def name_warnings(host: Host, config: BrokerConfig) -> list[str]:
    """Look up all hosts of the configuration in parallel, and return their `loopback_warnings`."""
    ips: dict[str, list[str]] = {name: [] for name in _named_hosts(config)}

    async def look_up(name: str) -> None:
        ips[name] = await ips_of(host, name)

    async with trio.open_nursery() as nursery:
        for name in ips:
            nursery.start_soon(look_up, name)
    return list(loopback_warnings(config, ips))


def loopback_warnings(config: BrokerConfig, ips: Mapping[str, Sequence[str]]) -> Iterator[str]:
    """Yield a warning for each host name that resolves only to loopback. `ips` has the addresses of each host in the configuration.

    Debian and Ubuntu cause this mistake: they write `127.0.1.1 NAME` into /etc/hosts.
    """
    on_loopback = [name for name, found in ips.items() if found and all(map(is_loopback, found))]
    is_cluster_on_one_computer = len(on_loopback) == len(ips) > 1
    for name in () if is_cluster_on_one_computer else on_loopback:
        # The user has written `localhost` or a loopback address, and so means it.
        if fixed_ip(name) is not None:
            continue
        if name == config.bind_address:
            effect = "this broker listens only on loopback, and no other machine can reach it"
        elif name == config.broker_ip1:
            effect = "offset message ids contain the loopback address, and Apache's tools cannot find messages by these ids"
        else:
            effect = "this broker uses a loopback address for its own machine"
        yield (
            f"the host name {name} resolves to loopback ({ips[name][0]}), so {effect}: map the name to the machine's network address in "
            "/etc/hosts"
        )
