"""`Authenticator`: checks the signatures of requests, for every kind of server. `wire/signature.py` describes them.

The caller knows the users: a broker has a table of them, and the other servers have those of their configuration.

Upholds P-ACC-1.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

import attrs
import trio

from trmq.common.guesses import Guesses
from trmq.errors import RemoteProtocolError
from trmq.host import Buffer, Host, WouldBlock
from trmq.remoting.connection import Connection
from trmq.wire.codes import ResponseCode
from trmq.wire.command import FIELDS_MAX, Command
from trmq.wire.signature import ACCESS_KEY, NOT_AUTHENTICATED, SIGNATURE, Stamps, is_stamped, new_nonce, signature, signed_values

User = TypeVar("User")

CHECKED = "".join(("checked", " by the server"))  # an object that no decoder returns
"""Replaces a valid signature. So a request that had to wait is not taken for a replay, and one that is relayed to a consumer does not give
the signature away."""
NOT_SIGNED = "it is not signed"
UNKNOWN_USER = "its user is unknown"
NOT_CHECKED = f"this request was not checked, because for the previous one {NOT_AUTHENTICATED}"


@attrs.define
class Proofs(Stamps):
    """What one connection has proved, and where its current request stands."""

    signers: set[tuple[str, bytes]] = attrs.field(factory=set, repr=False)
    """Each user and password that has signed a request."""
    password: bytes = attrs.field(default=b"", repr=False)
    """The one that has signed the latest valid request."""
    users: set[str] = attrs.Factory(set)
    """The users whose latest request was accepted."""
    failures: int = 0
    """The signed requests that have failed to authenticate."""
    delayed: Command | None = None
    """The request that waits, for its check or for its refusal."""
    delayed_refusal: str | None = None
    """The reason for refusing it. None while it waits for its check."""
    delayed_read: int = -1
    """The `Connection.heard` of the latest read in which a refusal had to wait."""


class Authenticator:
    """Checks signatures, and delays clients that guess passwords. With `needs_stamp`, it refuses signatures that can be replayed."""

    def __init__(self, host: Host, *, needs_stamp: bool = False) -> None:
        self._host = host
        self._needs_stamp = needs_stamp
        self._guesses = Guesses()

    def nonce(self, conn: Connection) -> str:
        """Return the connection's nonce. The first call chooses it."""
        proofs = conn.state_of(Proofs)
        if not proofs.nonce:
            proofs.nonce = new_nonce(self._host)
        return proofs.nonce

    def problem(self, conn: Connection, command: Command, passwords: Sequence[bytes]) -> str | None:
        """Check the request's signature against its user's passwords. Returns None if it is valid, or else the reason for the log.

        An unknown user has no passwords. A valid signature is replaced by `CHECKED`, so a second call gives the same result.
        """
        fields = command.ext
        given = fields.get(SIGNATURE, "")
        if given is CHECKED:
            return None if passwords else UNKNOWN_USER
        if not given or len(fields) > FIELDS_MAX:
            return NOT_SIGNED
        values = signed_values(fields, command.version)
        password = matching_password(given, values, command.body, passwords)
        if not passwords:  # the reason has no name, because that may be a password in the wrong place
            return UNKNOWN_USER
        name = fields.get(ACCESS_KEY, "")
        if password is None:
            return f"the signature of {name} is wrong"
        proofs = conn.state_of(Proofs)
        proofs.signers.add((name, password))
        proofs.password = password
        if is_stamped(values, command.body):
            if not proofs.take(command.code, fields, values):
                return f"it is a replayed or altered request of {name}"
        elif self._needs_stamp:
            return "it has no nonce (signatureNonceRequired)"
        fields[SIGNATURE] = CHECKED
        return None

    def slow_down_guesses(self, conn: Connection, command: Command, identify: Callable[[Connection, Command], User | str]) -> User | str:
        """Call `identify`, with delays for a client that may be guessing. Returns the request's user, or the reason why it has none.

        `common/guesses.py` explains the delays.

        Raises `WouldBlock` for a delay. The reader then handles the same request again, and no other one of its connection before. Raises
        `RemoteProtocolError` for the later requests of the same read, unless their user is proved.
        """
        proofs = conn.state_of(Proofs)
        has_waited = proofs.delayed is command
        proofs.delayed = None
        # The request was checked before its delay, and only its refusal has waited.
        if has_waited and proofs.delayed_refusal is not None:
            proofs.delayed_read = conn.heard
            return proofs.delayed_refusal
        if not command.ext.get(SIGNATURE):  # it guesses nothing
            return identify(conn, command)
        name = command.ext.get(ACCESS_KEY, "")
        is_new_user = name not in proofs.users
        if is_new_user and proofs.delayed_read == conn.heard:
            # A busy client with a wrong password sends faster than it is refused. If each of its requests waited, those with the corrected
            # password would wait for minutes. Closing the connection would make a proxy doubt its master.
            raise RemoteProtocolError(NOT_CHECKED, ResponseCode.SYSTEM_BUSY)
        if is_new_user and not has_waited:
            _delay(conn, command, self._guesses.delay_of_check(conn.peer[0], trio.current_time()), refusal=None)
        found = identify(conn, command)
        if isinstance(found, str):
            delay_s = self._guesses.failed(conn.peer[0], trio.current_time(), is_first_of_connection=not proofs.failures)
            proofs.users.discard(name)
            proofs.failures += 1
            _delay(conn, command, delay_s, refusal=found)
        elif is_new_user:
            proofs.users.add(name)
            conn.keep_place()
        return found


def _delay(conn: Connection, command: Command, delay_s: float, *, refusal: str | None) -> None:
    """Make the request wait for `delay_s`, by raising `WouldBlock`. It does nothing if the delay is zero.

    `refusal` is the result that the request gets afterwards. None lets it be checked then.
    """
    if delay_s:
        proofs = conn.states[Proofs]
        proofs.delayed = command
        proofs.delayed_refusal = refusal
        raise WouldBlock(partial(conn.hold_back, delay_s))


def checked_user(command: Command) -> str | None:
    """The name of the user whose signature was found valid. None if the server has not checked one."""
    return command.ext.get(ACCESS_KEY) if command.ext.get(SIGNATURE) is CHECKED else None


def matching_password(given: str, values: bytes, body: Buffer, passwords: Sequence[bytes]) -> bytes | None:
    """Return the password that gives the signature `given`, or None.

    A refusal always takes two digests. So its time does not tell whether the user exists, or is changing its password.
    """
    candidates = passwords if len(passwords) > 1 else [*(passwords or [b""])] * 2
    for password in candidates:
        if hmac.compare_digest(given.encode(), signature(password, values, body)) and passwords:
            return password
    return None
