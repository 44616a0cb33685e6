"""OpenSSL's errors as sentences that say what to do."""

from __future__ import annotations

import ssl

from .contexts import Names

EXPIRED = 10
NOT_YET_VALID = 9
OTHER_NAME = (62, 64)
UNKNOWN_AUTHORITY = (2, 18, 19, 20, 21)
"""Values of `X509_V_ERR`."""
NO_TLS = "it does not answer the TLS handshake: give it tls.server.certPath, or connect without TLS"
NO_AGREEMENT = ("UNSUPPORTED_PROTOCOL", "NO_SHARED_CIPHER", "ALERT_PROTOCOL_VERSION", "VERSION_TOO_LOW", "NO_SUITABLE_SIGNATURE_ALGORITHM")


def explain(error: ssl.SSLError, names: Names, server_name: str | None) -> str:
    """Word an error of TLS for a log line or an exception. In the sentence, "it" is the peer.

    `names` has the names of this side's settings. `server_name` is the name that a client has dialled, and None on the server's side.
    """
    if isinstance(error, ssl.SSLCertVerificationError):
        return _unverified(error, names, server_name)
    reason = error.reason or "UNKNOWN"
    words = reason.lower().replace("_", " ")
    if reason == "PEER_DID_NOT_RETURN_A_CERTIFICATE":
        return "it showed no certificate, and tls.server.need.client.auth is require: give the peer a client certificate"
    if reason.endswith("ALERT_CERTIFICATE_REQUIRED"):
        return f"it demands a client certificate: set {names.certificate}"
    if reason.endswith("ALERT_CERTIFICATE_EXPIRED"):
        return f"it says that the certificate in {names.certificate} has expired: renew that certificate"
    if "ALERT" in reason and ("CERTIFICATE" in reason or reason.endswith("UNKNOWN_CA")):
        return (
            f"it rejects this side's certificate in {names.certificate} ({words}): check which certificate authorities and names the peer "
            "accepts"
        )
    if reason.endswith(NO_AGREEMENT):
        return f"it has no version or cipher of TLS in common with this side ({words}): check tls.protocols and tls.ciphers"
    if reason.endswith("ALERT_HANDSHAKE_FAILURE"):
        return f"it refuses the TLS handshake: check tls.protocols, tls.ciphers and {names.certificate}"
    if reason == "WRONG_VERSION_NUMBER" and server_name is not None:
        return NO_TLS
    return f"its TLS data is invalid ({words})"


def _unverified(error: ssl.SSLCertVerificationError, names: Names, server_name: str | None) -> str:
    """Word the reason why this side refuses the peer's certificate."""
    if error.verify_code == EXPIRED:
        return "its certificate has expired: renew it"
    if error.verify_code == NOT_YET_VALID:
        return "its certificate is not valid yet: check the clocks"
    if error.verify_code in OTHER_NAME and not names.check_hostname:
        return (
            f"its certificate is not valid for the name {server_name}: give that machine its own directory, with its own certificate, and "
            "check to which address this name resolves"
        )
    if error.verify_code in OTHER_NAME:
        return (
            f"its certificate is not valid for the name {server_name}: add that name as a subject alternative name, or switch "
            f"{names.check_hostname} off"
        )
    if error.verify_code in UNKNOWN_AUTHORITY:
        return f"its certificate is not signed by a trusted authority: add its certificate authority to {names.trust}"
    return f"its certificate is invalid ({error.verify_message}): replace it"
