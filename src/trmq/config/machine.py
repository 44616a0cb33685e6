"""`MachineConfig`: the keys that describe a cluster by its machines, and the defaults of other keys that follow from them.

A file with `machines` and `machineName` runs a whole machine. One with only `machines` is for a client, or for the proxy beside it.
"""

from __future__ import annotations

import hmac
import re

import attrs

from trmq.credentials import Credentials
from trmq.host import address_text

from . import fields as f
from .access import FIRST_USER
from .proxy import ProxyConfig

NAMESRV_PORT = 9876
PROXY_PORT = 9900
GRPC_PORT = 8081
CONSOLE_PORT = 8080
VOTE_PORT_STEP = 2
"""A voter's port is this far above listenPort, so that one range has all ports of a broker."""
GROUPS_MAX = 64
DERIVED = "derived from machines"
"""The origin of the values of `derived_keys`."""


@attrs.frozen(kw_only=True)
class MachineConfig(ProxyConfig):
    machines: str = f.hosts(
        "the cluster's machines, in the same order in all files; the defaults of all addresses are derived from this list"
    )
    machine_name: str = f.text("", "this machine's entry in `machines`; `trmq serve` then runs all servers of this machine")
    standby_machines: str = f.hosts("the machines of a standby site, which copy the log and have no vote")
    voter_ids: str = f.text(
        "", "the voter ids of the entries of `machines` and then of standbyMachines, such as n0;n2;n3; empty: n0, n1 and so on"
    )
    broker_groups: int = f.whole(
        0,
        "number of broker groups that `trmq serve` runs, as with --groups; 0: one group, inside the process of `trmq serve`",
        0,
        GROUPS_MAX,
    )
    machine_namesrv_port: int = f.whole(NAMESRV_PORT, "port of the name server on each of the `machines`", 1, 65535)
    machine_console_port: int = f.whole(CONSOLE_PORT, "port of a machine's console, on loopback; -1: none", -1, 65535)
    init_application_user: str = f.credentials(
        FIRST_USER, 'a Normal user who may send and consume, which a machine creates once: {"username":"...","password":"..."}'
    )
    init_application_groups: int = f.whole(
        0,
        "number of broker groups, counted from the first, that create initApplicationUser; each of them then sets this to 0 for itself",
        0,
        GROUPS_MAX,
    )
    access_key: str = f.text("", "the user of commands and Python clients that read this file; empty: initAuthenticationUser")
    secret_key: str = f.password("the password of the user in accessKey", key="secretKey")

    @property
    def machine_hosts(self) -> tuple[str, ...]:
        return f.parse_hosts(self.machines)

    @property
    def standby_hosts(self) -> tuple[str, ...]:
        return f.parse_hosts(self.standby_machines)

    @property
    def all_hosts(self) -> tuple[str, ...]:
        """The machines of both sites."""
        return *self.machine_hosts, *self.standby_hosts

    @property
    def voter_id_of(self) -> dict[str, str]:
        """The id that each machine's brokers have as voters or standbys, by host."""
        return dict(zip(self.all_hosts, self._listed_ids, strict=True))

    @property
    def _listed_ids(self) -> list[str]:
        return re.findall(r"[^;,\s]+", self.voter_ids) or [f"n{at}" for at in range(len(self.all_hosts))]

    @property
    def own_host(self) -> str:
        """machineName, spelled as in `machine_hosts`."""
        return f.plain_host(self.machine_name)

    @property
    def is_machine(self) -> bool:
        """Whether this configuration runs all servers of one machine."""
        return bool(self.machines and self.machine_name)

    @property
    def is_client_file(self) -> bool:
        """Whether this configuration names a cluster, but none of its machines as its own."""
        return bool(self.machines) and not self.machine_name

    @property
    def application_user(self) -> Credentials | None:
        return f.parse_credentials(self.init_application_user, FIRST_USER)

    @property
    def client_user(self) -> Credentials | None:
        """The user of commands and Python clients that read this file: that of accessKey, or else the operator."""
        return Credentials(self.access_key, self.secret_key) if self.access_key else self.first_user

    @property
    def machine_problem(self) -> str | None:
        """The error text if these keys do not fit together, else None."""
        if self.machine_name and not self.machines:
            return "machineName needs the list of all machines: add a line such as machines=mq1;mq2;mq3"
        if self.machine_name and self.own_host not in self.all_hosts:
            return f"machineName={self.machine_name!r} is not in machines={self.machines}: give one of these machines"
        if self.standby_machines and not (self.machines and set(self.machine_hosts).isdisjoint(self.standby_hosts)):
            return "standbyMachines needs the setting machines, and no machine may be in both lists: list each machine once"
        ids = self._listed_ids
        if not (len(ids) == len(set(ids)) == len(self.all_hosts) and all(re.fullmatch("n(0|[1-9][0-9]?)", one) for one in ids)):
            return f"voterIds={self.voter_ids} does not fit the {len(self.all_hosts)} machines: give each an id of its own, such as n0"
        if bool(self.access_key) != bool(self.secret_key):
            return "only one of accessKey and secretKey is set: set both, or none"
        if (user := self.application_user) is None:
            return None
        if not (self.is_machine and self.authentication_enabled):
            return "initApplicationUser needs machineName and authenticationEnabled=true: set these, or remove initApplicationUser"
        if user.access_key in {one.access_key for one in (self.first_user, self.inner_credentials) if one is not None}:
            return f"initApplicationUser has the name of the Super user {user.access_key}: give the application's user a name of its own"
        return None


def derived_metrics_token(brokers: Credentials) -> str:
    """A machine's default metricsToken. All machines have the brokers' secret, and so agree on it without a line in their files."""
    return hmac.digest(brokers.secret_key.encode(), b"metricsToken", "sha256").hex()[:40]


def derived_keys(config: MachineConfig, listen_port: int) -> dict[str, object]:
    """The defaults that follow from `machines`, by key. Every other source overrides them.

    A machine becomes a voter or a standby of group `a`, with a proxy. A client's file gets the keys of a proxy beside an application.
    """

    def peers(hosts: tuple[str, ...]) -> str:
        return ";".join(f"{config.voter_id_of[host]}-{address_text(host, listen_port + VOTE_PORT_STEP)}" for host in hosts)

    keys: dict[str, object] = {
        "namesrvAddr": ";".join(address_text(host, config.machine_namesrv_port) for host in config.all_hosts),
        "remotingListenPort": PROXY_PORT,
        "grpcServerPort": GRPC_PORT,
    }
    if config.is_client_file:
        return keys | {"bindAddress": "127.0.0.1", "proxyBesideApplication": True}
    if config.standby_hosts:
        keys["standbyPeers"] = peers(config.standby_hosts)
    if config.authentication_enabled and (secret := config.inner_credentials) is not None:
        keys["metricsToken"] = derived_metrics_token(secret)
    own = config.own_host
    # The servers listen on all addresses, not only on that of the machine's name. Debian resolves a machine's own name to 127.0.1.1, and a
    # floating address comes and goes.
    everywhere = "::" if ":" in own else "0.0.0.0"
    return keys | {
        "brokerGroups": 1,
        "brokerName": "a",
        "brokerIP1": own,
        "bindAddress": own if f.is_loopback(own) else everywhere,
        "enableDLegerCommitLog": True,
        "dLegerPeers": peers(config.machine_hosts),
        "dLegerSelfId": config.voter_id_of[own],
        "proxyOnEachMachine": True,
        "remotingTlsEndsAtProxy": config.accepts_tls,
        "metricsExporterType": "PROM",
    }
