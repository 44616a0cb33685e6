"""Judges a server's certificate as its clients will, by a handshake in memory."""

from __future__ import annotations

import ssl
from contextlib import suppress
from typing import TYPE_CHECKING

from .problems import OTHER_NAME, UNKNOWN_AUTHORITY

if TYPE_CHECKING:
    from trmq.config.tls import TlsConfig


def lacks_name(config: TlsConfig, name: str) -> bool:
    """Whether a client that dials `name` would refuse this server's certificate, because it has other names."""
    return _objection(config, config.tls_cert_path, name) in OTHER_NAME


def has_other_authority(config: TlsConfig) -> bool:
    """Whether a server with the same tls.client.trustCertPath would refuse this one."""
    return bool(config.tls_client_trust_path) and _objection(config, config.tls_client_trust_path, None) in UNKNOWN_AUTHORITY


def _objection(config: TlsConfig, trust: str, name: str | None) -> int | None:
    """OpenSSL's code for why a client refuses this server's certificate, or None.

    The client trusts the file `trust`, and checks `name` if that is given. The result is None also for files that cannot be used, which
    `Contexts` explains.
    """
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    client.check_hostname = name is not None
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    try:
        server.load_cert_chain(config.tls_cert_path, config.tls_key_path or None, lambda: config.tls_key_password)
        client.load_verify_locations(trust)
        dialling = client.wrap_bio(to_client, to_server, server_hostname=name)
        # The client's hello, the server's answer with its certificate, and the client's check of that.
        for side in dialling, server.wrap_bio(to_server, to_client, server_side=True), dialling:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except (OSError, ValueError) as error:
        return error.verify_code if isinstance(error, ssl.SSLCertVerificationError) else None
    return None
