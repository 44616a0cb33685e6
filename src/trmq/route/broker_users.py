"""`BrokerUsers`: lets a name server serve the users of applications, whose passwords and policies only the brokers have.

The name server passes a request's signature to a registered broker, on that broker's own connection. So it needs no way to dial a broker.
Each broker group has its own users, and one group's acceptance is enough.

A signature counts even if it was made for another connection, unless signatureNonceRequired is set. A proxy passes signatures on, and
these requests only read names or report on a master.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import NamedTuple

import attrs
import trio

from trmq.common.guesses import Guesses
from trmq.config import NamesrvConfig
from trmq.errors import RemoteProtocolError, TrmqError
from trmq.host import WouldBlock
from trmq.remoting import Connection, Job
from trmq.remoting.authenticator import Proofs, matching_password
from trmq.wire.bodies import decode_body
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import FIELDS_MAX, Command
from trmq.wire.headers.route import RegisterBroker
from trmq.wire.signature import ACCESS_KEY, NOT_AUTHENTICATED, SIGNATURE, signed_values
from trmq.wire.visible_names import ALL_NAMES, SignedBy, VisibleNames

ASK_S = 1.0
SILENT_FOR_S = 30.0
"""A broker that has not answered is asked last for this long."""
CHECKS_MAX = 8
"""So many requests are checked and answered at a time."""
REQUEST_CHARS_MAX = 4096
NEEDS_USER = f"{NOT_AUTHENTICATED}; a name server serves this request only to a user of the brokers"
NO_BROKER = "name server not ready: no registered broker can check your user; try again, or sign as the operator (initAuthenticationUser)"
"""trmq's client knows the first words, and asks the next name server."""


@attrs.define
class _Broker:
    """A broker that has said whether it checks users."""

    group: str
    broker_id: int
    checks_users: bool
    silent_until: float = -math.inf


@attrs.define
class _Client:
    """The state of a client's connection. Its requests are checked one at a time, so the delay of a refusal slows down its guesses."""

    turn: trio.Lock = attrs.Factory(trio.Lock)
    has_failed: bool = False
    proved: str | None = None
    """The user whose latest request was accepted."""


class _Claim(NamedTuple):
    """A request's signature, and the text that it covers."""

    header: SignedBy
    text: bytes


class BrokerUsers:
    """Checks signatures with the help of the brokers. The users of the name server's configuration need no broker."""

    def __init__(self, config: NamesrvConfig) -> None:
        self._configured = config.configured_users
        self._needs_stamp = config.signature_nonce_required
        self._jobs_max = config.requests_in_flight_max
        self._brokers: dict[Connection, _Broker] = {}
        self._guesses = Guesses()
        self._places = trio.CapacityLimiter(CHECKS_MAX)

    def registered(self, conn: Connection, header: RegisterBroker) -> None:
        if header.trmq_checks_users is not None and not conn.closed:
            self._brokers[conn] = _Broker(header.broker_name, header.broker_id, header.trmq_checks_users)

    def forget(self, conn: Connection) -> None:
        self._brokers.pop(conn, None)

    def job(self, conn: Connection, command: Command, serve: Callable[[VisibleNames], Awaitable[bytes]]) -> Job:
        """Return the job that checks the request's user, and then calls `serve` with that user's view.

        Raises `RemoteProtocolError` for a request without a signature, and `WouldBlock` while the connection has too many jobs.
        """
        if len(conn.jobs) >= self._jobs_max:
            raise WouldBlock(partial(conn.jobs.fewer_than, self._jobs_max))
        # The brokers have no users, so they tell all names to everybody.
        if self._brokers and not any(broker.checks_users for broker in self._brokers.values()):
            return Job(partial(self._serve_anybody, serve))
        return Job(partial(self._serve_user, conn, self._claim(conn, command), serve))

    def _claim(self, conn: Connection, command: Command) -> _Claim:
        """Read the request's signature. Raises `RemoteProtocolError` if it has none that could be valid."""
        fields = command.ext
        if not fields.get(SIGNATURE) or len(fields) > FIELDS_MAX or sum(map(len, fields.values())) + len(command.body) > REQUEST_CHARS_MAX:
            raise RemoteProtocolError(NEEDS_USER, ResponseCode.NO_PERMISSION)
        values = signed_values(fields, command.version)
        if self._needs_stamp and not conn.state_of(Proofs).take(command.code, fields, values):
            raise RemoteProtocolError(NEEDS_USER, ResponseCode.NO_PERMISSION)
        return _Claim(SignedBy(fields.get(ACCESS_KEY, ""), fields[SIGNATURE], conn.peer[0]), values + command.body)

    async def _serve_anybody(self, serve: Callable[[VisibleNames], Awaitable[bytes]]) -> bytes:
        async with self._places:
            return await serve(ALL_NAMES)

    async def _serve_user(self, conn: Connection, claim: _Claim, serve: Callable[[VisibleNames], Awaitable[bytes]]) -> bytes:
        """Check the claim, with the delays of `Guesses`, and serve its user. Raises `RemoteProtocolError`."""
        client = conn.state_of(_Client)
        ip = conn.peer[0]
        async with client.turn:
            if client.proved != claim.header.username:
                await trio.sleep(self._guesses.delay_of_check(ip, trio.current_time()))
            async with self._places:
                if (names := await self._view(claim)) is not None:
                    client.proved = claim.header.username
                    conn.keep_place()
                    return await serve(names)
            delay_s = self._guesses.failed(ip, trio.current_time(), is_first_of_connection=not client.has_failed)
            client.proved = None
            client.has_failed = True
            await trio.sleep(delay_s)
        raise RemoteProtocolError(NEEDS_USER, ResponseCode.NO_PERMISSION)

    async def _view(self, claim: _Claim) -> VisibleNames | None:
        """The view of the user who has signed, or None for a wrong signature. Raises `RemoteProtocolError` if no broker can tell."""
        if passwords := [user.secret_key.encode() for user in self._configured if user.access_key == claim.header.username]:
            return None if matching_password(claim.header.client_signature, claim.text, b"", passwords) is None else ALL_NAMES
        refusing: set[str] = set()
        for conn, broker in self._in_order():
            # No other broker of a group that has refused is asked: a slave that lags could still accept a former password.
            if broker.group in refusing:
                continue
            try:
                answer = await conn.request(RequestCode.TRMQ_GET_VISIBLE_NAMES, claim.header, claim.text, timeout=ASK_S)
            except TrmqError:
                broker.silent_until = trio.current_time() + SILENT_FOR_S
                continue
            if answer.code == ResponseCode.SUCCESS:
                return decode_body(answer.body, VisibleNames)
            if answer.code == ResponseCode.NO_PERMISSION:
                refusing.add(broker.group)
        if not refusing:
            raise RemoteProtocolError(NO_BROKER, ResponseCode.SYSTEM_ERROR)
        return None

    def _in_order(self) -> Iterable[tuple[Connection, _Broker]]:
        """The brokers that check users: the masters first, and the silent ones last."""
        now = trio.current_time()
        checking = [(conn, broker) for conn, broker in self._brokers.items() if broker.checks_users]
        return sorted(checking, key=lambda one: (now < one[1].silent_until, one[1].broker_id))
