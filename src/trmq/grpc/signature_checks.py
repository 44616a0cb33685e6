"""`SignatureChecks`: limits the checks of new signatures, and slows down a client that guesses passwords.

The delays are those of `common/guesses.py`. A remoting connection waits with each refusal. Here it has a few places for checks, because a
balancer may carry the calls of several clients on one connection.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from typing import TypeVar
from weakref import WeakKeyDictionary

import attrs
import trio

from trmq.common.guesses import REFUSAL_DELAY_MAX_S, Guesses

from .http2 import Channel
from .schema import Code
from .status import Refused

User = TypeVar("User")

PLACES = 16
"""Signatures of one connection that are being checked, or whose refusal is being delayed."""
WAITING_MAX = 256
"""Further signatures of one connection that wait for a place."""
AT_BROKER_MAX = 256
"""Signatures from one address that wait for the broker. More would delay all users."""


@attrs.define
class _Attempts:
    """The checks of one connection."""

    accepted_users: set[str] = attrs.Factory(set)
    """The users whose latest signature was valid."""
    has_failed: bool = False
    places: trio.CapacityLimiter = attrs.Factory(lambda: trio.CapacityLimiter(PLACES))


class SignatureChecks:
    def __init__(self) -> None:
        self._guesses = Guesses()
        self._attempts: WeakKeyDictionary[Channel, _Attempts] = WeakKeyDictionary()
        self._at_broker = Counter[str]()
        """By IP address."""

    async def run(self, channel: Channel, name: str, check: Callable[[], Awaitable[User | None]]) -> User | None:
        """The result of `check`, which is None for a wrong password of the user `name`. Raises `Refused` if too many checks wait."""
        attempts = self._attempts.setdefault(channel, _Attempts())
        ip = channel.peer[0]
        await _take_place(attempts.places)
        try:
            if name not in attempts.accepted_users and (delay_s := self._guesses.delay_of_check(ip, trio.current_time())):
                await trio.sleep(delay_s)
            user = await self._ask_broker(ip, check)
            if user is None:
                await self._delay_refusal(ip, attempts, name)
            else:
                attempts.accepted_users.add(name)
            return user
        finally:
            attempts.places.release()

    async def _ask_broker(self, ip: str, check: Callable[[], Awaitable[User | None]]) -> User | None:
        if self._at_broker[ip] >= AT_BROKER_MAX:
            raise Refused(Code.TOO_MANY_REQUESTS, f"{AT_BROKER_MAX} signatures from {ip} are being checked: try again later")
        self._at_broker[ip] += 1
        try:
            return await check()
        finally:
            self._at_broker[ip] -= 1
            if not self._at_broker[ip]:
                del self._at_broker[ip]

    async def _delay_refusal(self, ip: str, attempts: _Attempts, name: str) -> None:
        attempts.accepted_users.discard(name)
        delay_s = self._guesses.failed(ip, trio.current_time(), is_first_of_connection=not attempts.has_failed)
        attempts.has_failed = True
        await trio.sleep(delay_s)


async def _take_place(places: trio.CapacityLimiter) -> None:
    """Raises `Refused` if none becomes free soon. So no backlog outlasts its connection, or the correction of its client's password."""
    if places.statistics().tasks_waiting < WAITING_MAX:
        with trio.move_on_after(REFUSAL_DELAY_MAX_S):
            await places.acquire()
            return
    raise Refused(Code.TOO_MANY_REQUESTS, "too many signatures of this connection wait for their check: check the password, and try again")
