"""`SignatureChecks`: limits the checks of new signatures, and slows down a client that guesses passwords.

The delays are those of `common/guesses.py`. A client id stands for a connection here, because a balancer may carry the calls of several
clients on one connection.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable
from typing import TypeVar

import attrs
import trio

from trmq.common.guesses import Guesses

from .schema import Code
from .status import Refused

User = TypeVar("User")

CHECKS_MAX = 256
"""Clients of one address that wait for their first check. More would delay all users at the broker."""
CLIENTS_MAX, CLIENT_ID_CHARS_MAX = 20_000, 200


@attrs.define
class _Client:
    accepted_user: str | None = None
    """The user of its latest signature, if that was valid."""
    has_failed: bool = False
    turn: trio.Lock = attrs.Factory(trio.Lock)
    """Until a signature is valid, they are checked one at a time. Else a guesser would try thousands during one delay."""


class SignatureChecks:
    def __init__(self) -> None:
        self._guesses = Guesses()
        self._clients: OrderedDict[tuple[str, str], _Client] = OrderedDict()
        """By IP address and client id, in the order of their last check."""
        self._first_checks = Counter[str]()
        """By IP address."""

    async def run(self, ip: str, client_id: str, name: str, check: Callable[[], Awaitable[User | None]]) -> User | None:
        """The result of `check`, which is None for a wrong password of the user `name`. Raises `Refused` if too many checks wait."""
        client = self._client(ip, client_id[:CLIENT_ID_CHARS_MAX])
        if client.accepted_user != name:
            async with client.turn:
                if client.accepted_user != name:  # the check before this one may have accepted the user
                    return await self._conclude(ip, client, name, await self._first_check(ip, check))
        return await self._conclude(ip, client, name, await check())

    def _client(self, ip: str, client_id: str) -> _Client:
        client = self._clients.pop((ip, client_id), None) or _Client()
        self._clients[ip, client_id] = client
        if len(self._clients) > CLIENTS_MAX:
            self._clients.popitem(last=False)
        return client

    async def _first_check(self, ip: str, check: Callable[[], Awaitable[User | None]]) -> User | None:
        if self._first_checks[ip] >= CHECKS_MAX:
            raise Refused(Code.TOO_MANY_REQUESTS, f"{CHECKS_MAX} signatures from {ip} are being checked: try again later")
        self._first_checks[ip] += 1
        try:
            if delay_s := self._guesses.delay_of_check(ip, trio.current_time()):
                await trio.sleep(delay_s)
            return await check()
        finally:
            self._first_checks[ip] -= 1
            if not self._first_checks[ip]:
                del self._first_checks[ip]

    async def _conclude(self, ip: str, client: _Client, name: str, user: User | None) -> User | None:
        """Remember the verdict, and delay a refusal."""
        if user is not None:
            client.accepted_user = name
            return user
        client.accepted_user = None
        delay_s = self._guesses.failed(ip, trio.current_time(), is_first_of_connection=not client.has_failed)
        client.has_failed = True
        await trio.sleep(delay_s)
        return None
