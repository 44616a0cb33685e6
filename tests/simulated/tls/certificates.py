"""Certificates that a test makes for itself."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from itertools import count
from pathlib import Path
from typing import Any

import trustme
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

from trmq import Tls

PAST = {"not_before": datetime(2020, 1, 1, tzinfo=UTC), "not_after": datetime(2021, 2, 3, 4, 5, tzinfo=UTC)}


class Authority:
    """`path` is its own certificate. It writes all files into a new `folder`."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        self._folder, self._ca, self._numbers = folder, trustme.CA(), count()
        self.path = str(folder / "ca.pem")
        self._ca.cert_pem.write_to_path(self.path)

    def issue(self, *names: str, **dates: datetime) -> tuple[str, str]:
        """The paths of a new certificate and of its key."""
        made, number = self._ca.issue_cert(*names, **dates), next(self._numbers)
        certificate, key = str(self._folder / f"{number}.pem"), str(self._folder / f"{number}.key")
        made.cert_chain_pems[0].write_to_path(certificate)
        secret = load_pem_private_key(made.private_key_pem.bytes(), None)
        Path(key).write_bytes(secret.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))  # Java reads only this form
        return certificate, key

    def revocation_list(self, *certificates: str, expired: bool = False) -> bytes:
        """A list in PEM format that revokes the certificates at these paths."""
        own, yesterday = x509.load_pem_x509_certificate(self._ca.cert_pem.bytes()), datetime.now(UTC) - timedelta(days=1)
        draft = x509.CertificateRevocationListBuilder().issuer_name(own.subject)
        draft = draft.last_update(yesterday).next_update(yesterday + timedelta(hours=1 if expired else 7 * 24))
        for path in certificates:
            number = x509.load_pem_x509_certificate(Path(path).read_bytes()).serial_number
            draft = draft.add_revoked_certificate(x509.RevokedCertificateBuilder().serial_number(number).revocation_date(yesterday).build())
        return draft.sign(load_pem_private_key(self._ca.private_key_pem.bytes(), None), SHA256()).public_bytes(Encoding.PEM)

    def client(self, **dates: datetime) -> Tls:
        certificate, key = self.issue("client.example", **dates)
        return Tls(trust=self.path, certificate=certificate, key=key)

    def server(self, *names: str, **config: Any) -> dict[str, Any]:
        """The attributes of a server that accepts only TLS."""
        certificate, key = self.issue(*names)
        own = {"tls_cert_path": certificate, "tls_key_path": key, "tls_client_trust_path": self.path}
        return {"tls_mode": "enforcing", **own, **config}

    def mutual(self, *names: str, **config: Any) -> dict[str, Any]:
        """As `server`, but it demands client certificates, and shows its own to other servers."""
        keys = self.server(*names, tls_client_auth="require", tls_trust_path=self.path)
        return keys | {"tls_client_cert_path": keys["tls_cert_path"], "tls_client_key_path": keys["tls_key_path"]} | config

    def properties(self, *names: str) -> str:
        """The path of Apache's tls.properties for servers and clients that verify each other."""
        certificate, key = self.issue(*names)
        files = {"certPath": certificate, "keyPath": key, "trustCertPath": self.path}
        checks = {"tls.server.need.client.auth": "require", "tls.server.authClient": "true", "tls.client.authServer": "true"}
        both = {f"tls.{side}.{key}": path for side in ("server", "client") for key, path in files.items()}
        file = Path(certificate).with_suffix(".properties")
        file.write_text("".join(f"{key}={value}\n" for key, value in ({"tls.test.mode.enable": "false"} | checks | both).items()))
        return str(file)
