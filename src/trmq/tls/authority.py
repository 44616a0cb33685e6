"""`Authority`: a cluster's own certificate authority. Its certificates pass OpenSSL's strict checks, the default from Python 3.13 on."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from typing import Self

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

AUTHORITY_DAYS = 20 * 365
SERVER_DAYS = 5 * 365
COMMON_NAME_CHARS_MAX = 64
_USAGES = "digital_signature content_commitment key_encipherment data_encipherment key_agreement key_cert_sign crl_sign"


def new_key() -> bytes:
    """Make a private key on the curve P-256, as unencrypted PEM."""
    return ec.generate_private_key(ec.SECP256R1()).private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def names_in(certificate: bytes) -> list[str]:
    """The host names and addresses for which a PEM certificate is valid. Raises `ValueError`."""
    extensions = (one.value for one in x509.load_pem_x509_certificate(certificate).extensions)
    return [str(name.value) for names in extensions if isinstance(names, x509.SubjectAlternativeName) for name in names]


class Authority:
    """A certificate authority: its key and its own certificate. It issues the certificates of servers.

    All keys and certificates are PEM. Raises `ValueError` for one that cannot be used.
    """

    def __init__(self, key: bytes, certificate: bytes) -> None:
        self.key = key
        self.certificate = certificate
        self._key = _private_key(key)
        self._certificate = x509.load_pem_x509_certificate(certificate)
        if self._certificate.public_key() != self._key.public_key():
            raise ValueError("the private key does not belong to the certificate")

    @classmethod
    def new(cls) -> Self:
        """Make an authority with a new key and a self-signed certificate."""
        pem = new_key()
        key = _private_key(pem)
        key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest
        # One application may trust several clusters, so each authority gets a name of its own.
        name = _subject(f"trmq CA {key_id[:4].hex()}")
        draft = _draft(name, name, key, AUTHORITY_DAYS).add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        draft = draft.add_extension(_usage("key_cert_sign", "crl_sign"), critical=True)
        return cls(pem, draft.sign(key, SHA256()).public_bytes(Encoding.PEM))

    def issue(self, key: bytes, names: Iterable[str]) -> bytes:
        """Issue a certificate for the server with this key, which is reached by these names or addresses.

        The server may also use it as a client certificate.
        """
        distinct = list(dict.fromkeys(names))
        draft = (
            _draft(self._certificate.subject, _subject(distinct[0]), _private_key(key), SERVER_DAYS)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_usage("digital_signature"), critical=True)
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
            .add_extension(x509.SubjectAlternativeName(map(_alternative_name, distinct)), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )
        return draft.sign(self._key, SHA256()).public_bytes(Encoding.PEM)


def _private_key(pem: bytes) -> ec.EllipticCurvePrivateKey:
    if b"ENCRYPTED" in pem or not isinstance(key := load_pem_private_key(pem, None), ec.EllipticCurvePrivateKey):
        raise ValueError("the private key is encrypted, or is not an elliptic-curve key like those that trmq creates")
    return key


def _draft(issuer: x509.Name, subject: x509.Name, key: ec.EllipticCurvePrivateKey, days: int) -> x509.CertificateBuilder:
    """Begin a certificate for `key` that is valid for `days`.

    It is valid since yesterday, because another machine's clock may be behind.
    """
    now = datetime.now(UTC)
    draft = x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
    draft = draft.not_valid_before(now - timedelta(days=1)).not_valid_after(now + timedelta(days=days))
    return draft.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)


def _subject(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:COMMON_NAME_CHARS_MAX])])


def _usage(*allowed: str) -> x509.KeyUsage:
    """The key usage extension that permits only the `allowed` usages."""
    return x509.KeyUsage(**{usage: usage in allowed for usage in _USAGES.split()}, encipher_only=False, decipher_only=False)


def _alternative_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)
