"""`Trust`: the content of a trust file. A peer is checked against it after OpenSSL has verified it, and again when the file changes.

Rejected: OpenSSL's check of revocation lists. It refuses all peers of an authority whose list is missing or has expired.
"""

from __future__ import annotations

import ssl

from .der import certificate_id, from_pem, revoked_ids, signed_part


class Trust:
    """The authorities and revocation lists in a PEM text. Raises `ValueError` or `IndexError`."""

    def __init__(self, text: bytes) -> None:
        self._authorities = {signed_part(one) for one in from_pem(text, b"(?:TRUSTED |X509 )?CERTIFICATE")}
        self._revoked = {revoked for one in from_pem(text, b"X509 CRL") for revoked in revoked_ids(one)}

    def objection(self, connection: ssl.SSLObject) -> str | None:
        """The reason to disconnect a peer that OpenSSL has verified, or None."""
        verified = connection._sslobj.get_verified_chain()  # type: ignore[attr-defined]  # public only since Python 3.13
        if not verified:  # client certificates are optional
            return None
        chain = [ssl.PEM_cert_to_DER_cert(certificate.public_bytes()) for certificate in verified]
        try:
            if self._authorities.isdisjoint(map(signed_part, chain)):
                return "the authority of its certificate is no longer trusted: give the peer a new certificate"
            if self._revoked and not self._revoked.isdisjoint(map(certificate_id, chain)):
                return "its certificate is revoked: give the peer a new certificate"
        except (ValueError, IndexError):
            return "its certificate is not encoded in DER: give the peer a new certificate"
        return None
