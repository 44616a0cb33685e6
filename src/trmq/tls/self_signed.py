"""`SelfSigned`: a certificate for a gRPC port that was given none. Most official clients use TLS by default, and verify nothing."""

from __future__ import annotations

import os
import ssl
import tempfile
from datetime import UTC, datetime, timedelta

from .contexts import SERVER_KEYS, Contexts
from .settings import Tls
from .stream import HandshakeFailed


class SelfSigned(Contexts):
    """A server's TLS context with a self-signed certificate. The first handshake makes the certificate, so a start does not wait for it."""

    def __init__(self, protocols: str, ciphers: str, alpn: str) -> None:
        super().__init__(Tls(verify=False), SERVER_KEYS, protocols, ciphers, alpn=alpn)
        self._made = False

    def current(self) -> ssl.SSLContext:
        context = super().current()
        if not self._made:
            try:
                _load(context, _key_and_certificate())
            except OSError as error:
                raise HandshakeFailed(
                    f"no certificate can be made ({error.strerror}), so the server has no self-signed one for TLS: set tls.server.certPath"
                ) from None
            self._made = True
        return context


def _load(context: ssl.SSLContext, pem: bytes) -> None:
    """Load a key and its certificate from `pem` into the context.

    OpenSSL takes only a path. On Linux, that of a file in memory is used, because a container may have no writable folder.
    """
    if hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("key"), "wb", buffering=0) as memory:
            memory.write(pem)
            context.load_cert_chain(f"/proc/self/fd/{memory.fileno()}")
    else:
        with tempfile.TemporaryDirectory() as folder, open(os.path.join(folder, "key.pem"), "wb", buffering=0) as file:
            file.write(pem)
            context.load_cert_chain(os.path.join(folder, "key.pem"))


def _key_and_certificate() -> bytes:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=trmq")
    now = datetime.now(UTC)
    draft = x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
    certificate = draft.not_valid_before(now - timedelta(days=1)).not_valid_after(now + timedelta(days=3650)).sign(key, SHA256())
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()) + certificate.public_bytes(Encoding.PEM)
