"""Wraps a host in the layers that the settings ask for: the PROXY protocol, and TLS above it.

Each function raises `ConfigError` for settings that cannot work.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from typing import TYPE_CHECKING

from trmq.errors import ConfigError
from trmq.host import Address, Host

from .proxied import ProxiedHost
from .settings import Tls

if TYPE_CHECKING:
    from trmq.config.tls import TlsConfig

    from .contexts import Contexts

log = logging.getLogger("trmq.tls")


def client_host(host: Host, tls: Tls | bool) -> Host:
    """The host for `trmq.connect`: with TLS for its connections, if the argument `tls` asks for that."""
    if not tls:
        return host
    if not isinstance(tls, Tls | bool):
        raise ConfigError(f"tls={tls!r}: give True, or trmq.Tls(trust=...)")
    from .contexts import ARGUMENTS, Contexts
    from .layer import TlsHost

    return TlsHost(host, Contexts(Tls() if tls is True else tls, ARGUMENTS))


def configured_host(host: Host, config: TlsConfig) -> Host:
    """The host for a client that is configured by the TLS settings of a server. Only the connections that it opens get TLS."""
    if not config.dials_tls:
        return host
    from .layer import TlsHost

    return TlsHost(host, _dialling(config))


def server_host(host: Host, config: TlsConfig, plain_slaves: Collection[str] = ()) -> Host:
    """The host for a server, with the layers for its ports and its own connections.

    The ips in `plain_slaves` need no TLS at the HA port.
    """
    if config.tls_problem is not None:
        raise ConfigError(config.tls_problem)
    for warning in config.tls_warnings:
        log.warning("%s", warning)
    host = _proxied(host, config)
    if not config.accepts_tls:
        return configured_host(host, config)
    from .accepting import Acceptor
    from .layer import TlsHost

    acceptor = Acceptor(host, _accepting(config), enforcing=config.tls_mode == "enforcing")
    return TlsHost(host, _dialling(config) if config.dials_tls else None, acceptor, plain_slaves)


def grpc_host(host: Host, config: TlsConfig) -> Host:
    """The host for the gRPC port.

    Unless TLS is disabled, it takes TLS also if the server has no certificate: then with a self-signed one.
    """
    host = _proxied(without_tls(host), config)
    if config.tls_problem is not None:
        raise ConfigError(config.tls_problem)
    if config.tls_mode == "disabled":
        return host
    from .accepting import Acceptor
    from .layer import TlsHost
    from .self_signed import SelfSigned

    contexts = _accepting(config, "h2") if config.accepts_tls else SelfSigned(config.tls_protocols, config.tls_ciphers, "h2")
    return TlsHost(host, None, Acceptor(host, contexts, enforcing=config.tls_mode == "enforcing"))


def metrics_host(host: Host, config: TlsConfig) -> Host:
    """The host for the metrics port. With a certificate, it takes TLS. It always takes plain connections too, which probes need."""
    if not config.accepts_tls or config.tls_problem is not None:
        return host
    from .accepting import Acceptor
    from .layer import TlsHost

    return TlsHost(host, None, Acceptor(host, _accepting(config), enforcing=False))


def _proxied(host: Host, config: TlsConfig) -> Host:
    """Add the layer for the PROXY protocol, if the settings trust any address."""
    trusted = getattr(config, "proxy_protocol_trusted", ())  # name servers and controllers have no such key
    return ProxiedHost(host, trusted) if trusted else host


def _accepting(config: TlsConfig, alpn: str = "") -> Contexts:
    """The TLS contexts for a server's ports. `alpn` is the application protocol to offer, such as "h2"."""
    from .contexts import SERVER_KEYS, Contexts

    asks = config.tls_client_auth != "none"
    trust = config.tls_trust_path if asks else None
    own = Tls(trust=trust, certificate=config.tls_cert_path, key=config.tls_key_path, key_password=config.tls_key_password, verify=asks)
    return Contexts(own, SERVER_KEYS, config.tls_protocols, config.tls_ciphers, optional=config.tls_client_auth == "optional", alpn=alpn)


def without_tls(host: Host) -> Host:
    """The host below all layers. The layers can use its streams too."""
    while hasattr(host, "below"):
        host = host.below
    return host


def expect_name(host: Host, address: Address, name: str) -> None:
    """Make the host check the certificate of the server at `address` against `name`, and not against the address."""
    getattr(host, "server_names", {})[address] = name


def _dialling(config: TlsConfig) -> Contexts:
    """The TLS contexts for the connections that a server opens."""
    from .contexts import CLIENT_KEYS, Contexts

    tls = Tls(
        trust=config.tls_client_trust_path,
        certificate=config.tls_client_cert_path,
        key=config.tls_client_key_path,
        key_password=config.tls_client_key_password,
        check_hostname=config.tls_check_hostname,
        verify=config.tls_auth_server,
    )
    # `trmq cluster init` writes the right names into each certificate. So on its machines, another name is no reason to stop the check.
    names = CLIENT_KEYS._replace(check_hostname="") if getattr(config, "machines", "") else CLIENT_KEYS
    return Contexts(tls, names, config.tls_protocols, config.tls_ciphers)
