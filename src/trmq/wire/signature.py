"""Signatures of requests: Apache's, and trmq's stamp that makes one valid only once.

**Apache's signature** is Base64(HMAC-SHA1(secret, text)). The text is the values of all other fields in the order of their names, and then
the body. It lacks the request's code, the names and borders of the fields, and a nonce. So an eavesdropper can send the request again, also
with another code.

**The stamp** is one more field, so Apache's brokers accept it. Its name comes first, so the signed text begins with it:

    #trmq:NONCE:NUMBER:LAYOUT

The broker chooses NONCE for one connection (TRMQ_NONCE), and NUMBER grows with each request. LAYOUT is a hash of the code, the names and
the lengths. A trmq broker demands a valid stamp whenever the signed text begins with `#trmq:`. So the stamp cannot be hidden in another
field. For a peer that gives no nonce NONCE is empty, and no trmq broker accepts that request.

Rejected: a time in the stamp. It needs equal clocks, and leaves a window for a replay at another broker or after a restart.

Source: ref:features#5.1; `AclClientRPCHook`, `DefaultAuthenticationContextBuilder`.
"""

from __future__ import annotations

import hmac
import re
from binascii import b2a_base64
from collections.abc import Mapping
from hashlib import blake2s

import attrs

from trmq.credentials import Credentials
from trmq.host import Address, Buffer, Host

from .codes import ResponseCode, is_denied
from .command import Command

ACCESS_KEY = "AccessKey"
SIGNATURE = "Signature"
STAMP = "AccessFresh"
"""The name of the stamp's field. It sorts before the names of the other fields."""
MARK = b"#trmq:"
NOT_AUTHENTICATED = "authentication failed: check the access key and the secret key"
_BAD_CREDENTIALS = (
    NOT_AUTHENTICATED,
    # Apache's ACL 2.0
    "check signature failed",
    "is not found",
    "username cannot be null",
    "is disabled",
    # Apache's ACL 1.0
    "Check signature failed",
    "No acl config for",
    "No accessKey is configured",
)
"""Parts of the remarks for credentials that a server does not accept."""

# Fields of the answer to TRMQ_NONCE.
NONCE = "nonce"
BROKER_NAME = "brokerName"

CONSOLE_LOGIN = "consoleLoginRequired"
"""A further field of the answer to TRMQ_NONCE, if the broker has the setting of this name. So a console learns it without any right."""
ACCEPTS_SENDS = "trmqAcceptsSends"
"""A further field of that answer from a broker: "true" if its role accepts sends, or else "false". So a proxy finds the master."""
PROCESS_TOKEN = "trmqProcess"
"""A further field of that answer from a whole machine's name server: a random text, by which a process recognises its own server."""
AWAITS_USERS = "trmqAwaitsUsers"
"""A field of a new broker group's runtime info, and of its answer to AUTH_GET_USER, until it has the users of the others."""
NONCE_CHARS_MAX = 100
COPIED_BYTES_MAX = 16 << 10
"""For a smaller body, one call with a copy is cheaper than a digest in two parts."""
FOR_BROKER = "trmqForBroker"
"""The broker's address, beside `ADMIN_PORT` and then in the repeated request. Behind a proxy, that port may lead to another broker."""
ADMIN_PORT = "adminPort"
"""A field of the refusal of a request that only the admin listener serves."""

# trmq's own fields of AUTH_GET_USER, with which a proxy has a client's signature checked.
# The answer has `GRPC_VALID` if the signature is right.
GRPC_TIME = "grpcDateTime"
GRPC_SIGNATURE = "grpcSignature"
GRPC_VALID = "grpcValid"

_TIME = re.compile(r"[0-9][0-9TZ:+. -]{7,40}")

QUERY_FLAG = "_UNIQUE_KEY_QUERY"
"""Clients up to 4.9.3 add this field after they have signed."""
VERSION_UNSIGNED_FLAG = 399
"""The highest version in a request for which `QUERY_FLAG` is not signed."""
VERSION_CHECKS_FLAG = 433
"""An Apache server before this version (V5_1_0) never counts `QUERY_FLAG` as signed, whatever the version of the request."""


def signed_values(fields: Mapping[str, str], version: int) -> bytes:
    """The signed text without the body."""
    unsigned = (SIGNATURE, QUERY_FLAG) if version <= VERSION_UNSIGNED_FLAG else (SIGNATURE,)
    return "".join([fields[name] for name in sorted(fields) if name not in unsigned]).encode()


def signature(secret: bytes, values: bytes, body: Buffer) -> bytes:
    """Apache's signature, in Base64, of the text `values` (from `signed_values`) followed by the body."""
    if len(body) <= COPIED_BYTES_MAX:
        return b2a_base64(hmac.digest(secret, values + body, "sha1"), newline=False)
    digest = hmac.new(secret, values, "sha1")
    digest.update(body)
    return b2a_base64(digest.digest(), newline=False)


def is_grpc_signature(secret: bytes, time: str, given: str) -> bool:
    """Whether `given` is the signature of a gRPC client, which signs only its local time (ref:grpc#2).

    `time` must look like a time. If any text were allowed, the signature of a remoting request would pass too.
    """
    return hmac.compare_digest(hmac.digest(secret, time.encode(), "sha1").hex().encode(), given.lower().encode()) and bool(
        _TIME.fullmatch(time)
    )


def stamp(nonce: str, number: int, code: int, fields: Mapping[str, str]) -> str:
    """Make the stamp for request `number` of a connection. Its hash covers the code, and the names and lengths of the other fields."""
    layout = "".join([f",{len(name)}:{name}{len(fields[name])}" for name in sorted(fields) if name not in (SIGNATURE, STAMP)])
    return f"#trmq:{nonce}:{number}:{blake2s(f'{code:d}{layout}'.encode(), digest_size=16).hexdigest()}"


def is_stamped(values: bytes, body: Buffer) -> bool:
    """Whether the signed text, `values` followed by the body, begins with `MARK`. Then the request needs a valid stamp."""
    return (values[: len(MARK)] + body[: len(MARK)]).startswith(MARK)


def new_nonce(host: Host) -> str:
    return f"{host.secret_bits(96):024x}"


@attrs.define
class Stamps:
    """A server's memory of the stamps on one connection."""

    nonce: str = ""
    number: int = 0
    """The number of the last stamp that was accepted. The next must be higher."""

    def take(self, code: int, fields: Mapping[str, str], values: bytes) -> bool:
        """Check the stamp of a request with a valid signature.

        Returns whether the request is new and unaltered; its stamp is then used up.
        """
        given = fields.get(STAMP, "")
        digits = given[:100].rpartition(":")[0].rpartition(":")[2]
        number = int(digits) if digits.isdecimal() else 0
        fresh = self.nonce and number > self.number and values.startswith(given.encode())
        if not fresh or given != stamp(self.nonce, number, code, fields):
            return False
        self.number = number
        return True


class Signer:
    """Signs the requests of one connection. They must be sent in the order in which they were signed.

    `server_version` is the version in the server's answers, or 0 if it is unknown.
    """

    __slots__ = ("_as_version", "_name", "_nonce", "_number", "_secret")

    def __init__(self, credentials: Credentials, nonce: str, server_version: int = 0) -> None:
        # The peer chooses the nonce. With a colon in it, the peer could write the rest of the stamp and a request, and get that signed.
        if len(nonce) > NONCE_CHARS_MAX or not nonce.isalnum():
            nonce = ""
        self._name = credentials.access_key
        self._secret = credentials.secret_key.encode()
        self._nonce = nonce
        self._number = 0
        is_older_apache = not nonce and 0 < server_version < VERSION_CHECKS_FLAG
        self._as_version = VERSION_UNSIGNED_FLAG if is_older_apache else VERSION_CHECKS_FLAG

    def change_password(self, password: str) -> None:
        self._secret = password.encode()

    def sign(self, code: int, fields: dict[str, str], body: Buffer) -> dict[str, str]:
        """Add the user, the stamp and the signature to `fields`, and return them."""
        self._number += 1
        fields[ACCESS_KEY] = self._name
        fields[STAMP] = stamp(self._nonce, self._number, code, fields)
        fields[SIGNATURE] = signature(self._secret, signed_values(fields, self._as_version), body).decode()
        return fields


def referral(answer: Command, dialled: Address) -> tuple[Address, dict[str, str]] | None:
    """If this answer refers its request to an admin listener, return that listener's address and further fields for the request.

    Returns None for any other answer. `dialled` is the address that gave the answer.
    """
    port = answer.ext.get(ADMIN_PORT, "")[:5] if answer.code == ResponseCode.NO_PERMISSION else ""
    if not port.isdecimal() or int(port) >= 65536:
        return None
    return (dialled[0], int(port)), {FOR_BROKER: answer.ext[FOR_BROKER]} if FOR_BROKER in answer.ext else {}


def is_unauthenticated(code: int, remark: str | None) -> bool:
    """Whether the server does not accept the credentials. The code does not tell that, because a missing right has the same one."""
    return is_denied(code, remark) and any(part in (remark or "") for part in _BAD_CREDENTIALS)
