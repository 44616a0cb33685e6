"""`Trust`: the content of a trust file. OpenSSL verifies a peer only in the handshake, so open connections are checked against this."""

from __future__ import annotations

import ssl

from .der import from_pem, revoked_numbers, serial_number

REVOKED = "its certificate is revoked: give it a new one"


class Trust:
    """The authorities and revocation lists in a PEM text. Raises `ValueError` or `IndexError`."""

    def __init__(self, text: bytes) -> None:
        lists = from_pem(text, b"X509 CRL")
        self.has_revocation_lists = bool(lists)
        self._authorities = set(from_pem(text))
        # Another authority may have issued the same number. That peer only has to connect again.
        self._revoked = {number for one in lists for number in revoked_numbers(one)}

    def objection(self, connection: ssl.SSLObject) -> str | None:
        """Why a peer that an earlier file has admitted must go, or None."""
        verified = connection._sslobj.get_verified_chain()  # type: ignore[attr-defined]  # public only since Python 3.13
        if not verified:  # client certificates are optional
            return None
        chain = [ssl.PEM_cert_to_DER_cert(certificate.public_bytes()) for certificate in verified]
        if self._authorities.isdisjoint(chain):
            return "the authority of its certificate is no longer trusted: give it a new certificate"
        return REVOKED if serial_number(chain[0]) in self._revoked else None
