"""`ProxyConfig`: the keys of the proxies for gRPC and remoting clients. A broker has them too."""

from __future__ import annotations

import ipaddress

import attrs

from trmq.common import client_times
from trmq.errors import ConfigError

from . import fields as f
from .access import AccessConfig

SEND_TIMEOUT_MS = round(1000 * client_times.TIMEOUT_S)
SEND_TIMEOUT_MS_MAX = round(1000 * client_times.SEND_TIMEOUT_MAX_S)


@attrs.frozen(kw_only=True)
class ProxyConfig(AccessConfig):
    # --- where a proxy runs
    proxy_beside_application: bool = f.flag(
        False, "run as a sidecar proxy: it listens only on loopback, adds TLS for its clients, and must not have the brokers' secret"
    )
    proxy_on_each_machine: bool = f.flag(
        False, "a proxy runs on each broker's machine, and routes contain these proxies; clients list all of them as their name servers"
    )
    # --- gRPC
    grpc_server_port: int = f.whole(-1, "port for gRPC clients; 0 picks a free port; -1: none, or 8081 for `trmq proxy`", -1, 65535)
    grpc_auto_create_topic: bool = f.flag(False, "with autoCreateTopicEnable, each topic that a gRPC client names is created")
    max_delay_time_mills: int = f.whole(
        86_400_000, "longest delay in ms of a message that is sent over gRPC, 0 for any; timerMaxDelaySec applies too", 0, f.LONG_MAX
    )
    min_invisible_time_mills_for_recv: int = f.whole(10_000, "shortest invisible time in ms in a gRPC client's receive", 1)
    # --- the proxy for remoting clients
    remoting_listen_port: int = f.whole(-1, "port of the proxy that remoting clients use as their name server; -1: none", -1, 65535)
    remoting_access_addr: str = f.text("", "host or host:port at which clients reach remotingListenPort; empty: the port's own address")
    remoting_shares_port: bool = f.flag(
        False,
        "remotingListenPort also serves the master of the first broker group, and gRPC too if authorizationEnabled is false; no effect "
        "with a certificate, the PROXY protocol or proxyOnEachMachine",
    )
    remoting_tls_ends_at_proxy: bool = f.flag(
        False, "the proxy terminates TLS, so that TLS connections of remoting clients survive the failure of a master too"
    )
    client_send_timeout_ms: int = f.whole(
        SEND_TIMEOUT_MS,
        "the shortest send timeout of your producers in ms, up to 30,000; the proxy holds a send for almost this long while it waits for "
        "a new master",
        SEND_TIMEOUT_MS,
        SEND_TIMEOUT_MS_MAX,
    )
    send_proxy_protocol: bool = f.flag(
        False, "pass each client's address to the brokers with the PROXY protocol; the brokers need proxyProtocolTrustedAddresses"
    )
    proxy_protocol_trusted_addresses: str = f.networks(
        "addresses and networks of proxies and load balancers that may pass on a client's address with the PROXY protocol"
    )

    def check_place(self, *, is_on_loopback: bool) -> None:
        """Raise `ConfigError` if a proxy's keys do not fit the place where it runs: on each broker's machine, or beside an application.

        `is_on_loopback` says whether the proxy listens only on loopback.
        """
        if self.proxy_on_each_machine and self.remoting_access_addr:
            raise ConfigError(
                "with proxyOnEachMachine, routes contain the brokers' machines, so they cannot contain the address of "
                "--advertise (remotingAccessAddr): remove either proxyOnEachMachine or --advertise"
            )
        if not self.proxy_beside_application:
            return
        # Each of these settings serves clients on other machines, which would then act with the application's user and certificate.
        for_others = {
            "--bind (bindAddress)": not is_on_loopback,
            "--advertise (remotingAccessAddr)": self.remoting_access_addr,
            "proxyProtocolTrustedAddresses": self.proxy_protocol_trusted_addresses,
            "proxyOnEachMachine": self.proxy_on_each_machine,
        }
        if key := next((key for key, is_given in for_others.items() if is_given), None):
            problem = "a sidecar proxy (proxyBesideApplication) lets its clients use its TLS and its user, so it must serve only loopback"
            raise ConfigError(f"{problem}: leave out {key}, and run a sidecar proxy on each application's machine")
        if self.inner_credentials is not None:
            problem = "a sidecar proxy (proxyBesideApplication) must not have the brokers' secret"
            raise ConfigError(f"{problem}: remove innerClientAuthenticationCredentials, and set the application's accessKey and secretKey")

    @property
    def shares_remoting_port(self) -> bool:
        """Whether remotingSharesPort is set and can take effect.

        The shared port reads no frames inside TLS, and does not pass a client's address on. So it is off with a certificate or the PROXY
        protocol. It is also off with proxyOnEachMachine.
        """
        needs_own_ports = self.accepts_tls or self.send_proxy_protocol or self.proxy_protocol_trusted_addresses
        return self.remoting_shares_port and not (needs_own_ports or self.proxy_on_each_machine)

    @property
    def proxy_protocol_trusted(self) -> tuple[ipaddress.IPv4Network | ipaddress.IPv6Network, ...]:
        return f.parse_networks(self.proxy_protocol_trusted_addresses)

    @property
    def client_send_timeout_s(self) -> float:
        return self.client_send_timeout_ms / 1000
