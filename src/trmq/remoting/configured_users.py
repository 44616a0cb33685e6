"""Access control for the servers without a table of users: name servers, controllers, and the ports of Raft.

They know only the users of their configuration, and each of these may do everything. So they need no broker to decide.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence

import trio

from trmq.credentials import Credentials
from trmq.errors import RemoteProtocolError
from trmq.host import Host
from trmq.remoting.authenticator import Authenticator, Proofs
from trmq.remoting.connection import Connection
from trmq.remoting.service import Answer, Service
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.signature import ACCESS_KEY, NONCE, NOT_AUTHENTICATED, is_stamped, signed_values

log = logging.getLogger("trmq.access")

QUIET_S = 10.0
"""After a log line, further refusals are only counted for this time."""
ONLY_STAMPED = frozenset({RequestCode.TRMQ_RAFT_MESSAGE, RequestCode.TRMQ_CHANGE_CONTROLLERS})
"""Only trmq sends these. Apache's signature alone would let an eavesdropper send them again."""


class ConfiguredUsers:
    """Checks that one of the configured `users` has signed a request.

    A name comes twice in `users` while its password changes. `advice` ends each refusal, and says who may send the request.
    """

    def __init__(self, host: Host, users: Sequence[Credentials], *, advice: str = "", needs_stamp: bool = False) -> None:
        self._authenticator = Authenticator(host, needs_stamp=needs_stamp)
        self._refusal = f"{NOT_AUTHENTICATED}; {advice}" if advice else NOT_AUTHENTICATED
        self._passwords: dict[str, list[bytes]] = {}
        for user in dict.fromkeys(users):
            self._passwords.setdefault(user.access_key, []).append(user.secret_key.encode())
        self._refused = 0
        self._quiet_until = -math.inf

    def __contains__(self, name: str) -> bool:
        return name in self._passwords

    def tell_nonce(self, conn: Connection, command: Command, further: dict[str, str] | None = None) -> bytes:
        """The answer to TRMQ_NONCE, with these `further` fields."""
        return encode_response(command, ResponseCode.SUCCESS, {NONCE: self._authenticator.nonce(conn), **(further or {})})

    def signer(self, conn: Connection, command: Command) -> Credentials | str:
        """The user who has signed the request, or the reason for the log why there is none. Raises `WouldBlock` to delay a guess."""
        return self._authenticator.slow_down_guesses(conn, command, self._identify)

    def require(self, conn: Connection, command: Command) -> None:
        """Raises `RemoteProtocolError` unless one of the users has signed the request, and `WouldBlock` like `signer`."""
        if isinstance(found := self.signer(conn, command), str):
            self._log_refusal(conn, command, found)
            raise RemoteProtocolError(self._refusal, ResponseCode.NO_PERMISSION)

    def _identify(self, conn: Connection, command: Command) -> Credentials | str:
        name = command.ext.get(ACCESS_KEY, "")
        if problem := self._authenticator.problem(conn, command, self._passwords.get(name, ())):
            return problem
        if command.code in ONLY_STAMPED and not is_stamped(signed_values(command.ext, command.version), command.body):
            return "it has no nonce"
        return Credentials(name, conn.states[Proofs].password.decode())

    def _log_refusal(self, conn: Connection, command: Command, reason: str) -> None:
        self._refused += 1
        if (now := trio.current_time()) >= self._quiet_until:
            self._quiet_until = now + QUIET_S
            text = (
                "port %d refuses a request with code %d from %s (%d refused so far). Reason: %s. Servers must sign their requests with "
                "innerClientAuthenticationCredentials"
            )
            log.warning(text, conn.local[1], command.code, conn.peer[0], self._refused, reason)


class OnlyUsers:
    """A `Service` that passes only the signed requests of `users` on to `service`. It answers TRMQ_NONCE itself, for anybody."""

    def __init__(self, service: Service, users: ConfiguredUsers) -> None:
        self._service = service
        self._users = users
        self.finish = service.finish
        self.disk_failed = service.disk_failed
        self.closed = service.closed

    def opened(self, conn: Connection) -> None:
        conn.needs_user = True
        self._service.opened(conn)

    def handle(self, conn: Connection, command: Command) -> Answer:
        if command.code == RequestCode.TRMQ_NONCE:
            return self._users.tell_nonce(conn, command)
        self._users.require(conn, command)
        return self._service.handle(conn, command)
