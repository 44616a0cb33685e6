"""`TlsConfig`: the keys for TLS, which all servers and the command line share.

Apache takes them from the JVM's properties and from `tls.config.file`. Its defaults verify nothing, and trmq's verify everything.

Source: ref:features#5.3; `TlsSystemConfig`, `TlsHelper`.
"""

from __future__ import annotations

from typing import Any

import attrs

from . import fields as f

MODES = ("disabled", "permissive", "enforcing")


@attrs.frozen(kw_only=True)
class TlsConfig:
    tls_config_file: str = f.text("", "file with more `tls.` settings, such as Apache's tls.properties", key="tls.config.file")
    tls_mode: str = f.choice(
        "permissive",
        MODES,
        "enforcing: only TLS, except at the metrics port and for replication with haTrustedAddresses; permissive: plain connections, and "
        "TLS if a certificate is set (the gRPC port otherwise makes a self-signed one); disabled: no TLS",
        key="tls.server.mode",
    )
    tls_cert_path: str = f.text("", "PEM file with the server's certificate, and then its chain", key="tls.server.certPath")
    tls_key_path: str = f.text(
        "", "PEM file with the server's private key; empty: the private key is in certPath", key="tls.server.keyPath"
    )
    tls_key_password: str = f.password("password of the server's private key", key="tls.server.keyPassword")
    tls_client_auth: str = f.choice(
        "none", ("none", "optional", "require"), "whether a TLS client must show a certificate", key="tls.server.need.client.auth"
    )
    tls_auth_client: bool = f.flag(False, "not needed: trmq verifies each client certificate", key="tls.server.authClient")
    tls_trust_path: str = f.text(
        "", "PEM file with the certificate authorities that sign client certificates", key="tls.server.trustCertPath"
    )
    tls_enable: bool = f.flag(
        attrs.Factory(lambda self: self.tls_mode == "enforcing", takes_self=True),
        "use TLS for connections to other servers; default: true if tls.server.mode is enforcing",
        key="tls.enable",
    )
    use_tls: bool = f.flag(False, "true has the effect of tls.enable=true", key="useTLS")
    tls_client_trust_path: str = f.text(
        "",
        "PEM file with the certificate authorities that sign the other servers' certificates; empty: the system's",
        key="tls.client.trustCertPath",
    )
    tls_auth_server: bool = f.flag(True, "verify the certificates of other servers (Apache's default: false)", key="tls.client.authServer")
    tls_check_hostname: bool = f.flag(
        True, "another server's certificate must contain the address by which that server is reached", key="tls.client.checkHostname"
    )
    tls_client_cert_path: str = f.text("", "PEM file with the certificate to show to other servers", key="tls.client.certPath")
    tls_client_key_path: str = f.text(
        "", "PEM file with the private key of tls.client.certPath; empty: the private key is in certPath", key="tls.client.keyPath"
    )
    tls_client_key_password: str = f.password("password of the private key in tls.client.keyPath", key="tls.client.keyPassword")
    tls_protocols: str = f.several("TLSv1.2,TLSv1.3", r"TLSv1\.[23]", "TLSv1.2, TLSv1.3 or both", "versions of TLS", key="tls.protocols")
    tls_ciphers: str = f.text("", "cipher suites of TLS 1.2, by Java's or OpenSSL's names; empty: Python's choice", key="tls.ciphers")

    @property
    def tls_values(self) -> dict[str, Any]:
        """The values of all TLS keys by attribute, for the configuration of another server in the same process."""
        return {name: getattr(self, name) for name in attrs.fields_dict(TlsConfig)}

    @property
    def accepts_tls(self) -> bool:
        """Whether this server's ports take TLS connections."""
        return self.tls_mode != "disabled" and bool(self.tls_cert_path)

    @property
    def dials_tls(self) -> bool:
        """Whether the connections that this process opens use TLS."""
        return self.tls_enable or self.use_tls

    @property
    def tls_problem(self) -> str | None:
        """The error text if a server's keys promise a protection that they do not give, else None."""
        if self.tls_mode == "disabled":
            return None
        asks = f"tls.server.need.client.auth={self.tls_client_auth}"
        if not self.tls_cert_path:
            # There is no certificate. Name the first setting that needs one, if there is any.
            needing = {"tls.server.mode=enforcing": self.tls_mode == "enforcing", "tls.server.keyPath": self.tls_key_path}
            key = next((key for key, given in (needing | {asks: self.tls_client_auth != "none"}).items() if given), None)
            return key and f"{key} needs a certificate: set tls.server.certPath"
        if self.tls_client_auth != "none" and not self.tls_trust_path:
            return f"{asks} needs the certificate authority that signs the clients' certificates: set tls.server.trustCertPath"
        if self.tls_client_auth == "none" and self.tls_auth_client:
            return f"tls.server.authClient=true checks no client while {asks}: change the latter to require"
        return None

    @property
    def tls_warnings(self) -> list[str]:
        """Sentences about settings that are allowed, but leave a peer unchecked."""
        warnings = []
        if self.accepts_tls and self.tls_mode == "permissive" and self.tls_client_auth == "require":
            warnings.append("a client without TLS needs no certificate: set tls.server.mode=enforcing to refuse such clients")
        if self.dials_tls and not self.tls_auth_server:
            warnings.append("tls.client.authServer=false: anyone on the network can pose as another server")
        return warnings
