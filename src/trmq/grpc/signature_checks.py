"""`SignatureChecks`: limits the checks of new signatures, and slows down a client that guesses passwords.

The delays are those of `common/guesses.py`. On a remoting port, the whole connection waits with each refusal. That is not possible here,
because a balancer may carry the calls of several clients on one connection. So a client whose latest signature was valid is checked at
once. Any other client has one check at a time, and needs one of the connection's `PLACES` for it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple, TypeVar
from weakref import WeakKeyDictionary, WeakValueDictionary

import attrs
import trio

from trmq.common.guesses import REFUSAL_DELAY_MAX_S, Guesses

from .http2 import Channel
from .schema import Code
from .status import Refused

User = TypeVar("User")

PLACES = 16
"""The most clients of one connection whose first signature is being checked, or whose refusal is being delayed."""
WAITING_MAX = 256
"""The most signatures that wait for their client's turn, and the most clients that wait for a place."""
ACCEPTED_MAX = 1024
"""So many accepted clients of one connection are remembered."""
AT_BROKER_MAX = 256
"""The most signatures from one address that wait for the broker. More would delay all users."""
TOO_MANY_WAIT = "too many signatures of this connection wait for their check: check the password, and try again"


class Claimant(NamedTuple):
    """A client, and the user that it claims to be."""

    client_id: str
    user_name: str


@attrs.define
class _Attempts:
    """The checks of one connection."""

    accepted: dict[Claimant, None] = attrs.Factory(dict)
    """The claimants whose latest signature was valid, in the order of their latest check."""
    turns: WeakValueDictionary[Claimant, trio.CapacityLimiter] = attrs.Factory(WeakValueDictionary)
    """A lock for each claimant that has a check under way."""
    places: trio.CapacityLimiter = attrs.Factory(lambda: trio.CapacityLimiter(PLACES))
    has_awaited_refusal: bool = False
    """Whether a refusal was delayed to its end on this connection.

    Until then each failure counts like the first of a new connection, because a guesser may fill all places and disconnect without waiting.
    """

    def accept(self, claimant: Claimant) -> None:
        self.accepted.pop(claimant, None)
        self.accepted[claimant] = None
        if len(self.accepted) > ACCEPTED_MAX:
            del self.accepted[next(iter(self.accepted))]


class SignatureChecks:
    """Decides when a signature is checked, and delays the refusals."""

    def __init__(self) -> None:
        self._guesses = Guesses()
        self._attempts: WeakKeyDictionary[Channel, _Attempts] = WeakKeyDictionary()
        self._at_broker = Counter[str]()
        """The number of running checks, by IP address."""

    async def run(self, channel: Channel, claimant: Claimant, check: Callable[[], Awaitable[User | None]]) -> User | None:
        """Run `check` when the limits allow it.

        Returns its user, or None for a wrong password. Raises `Refused` if too many checks wait.
        """
        attempts = self._attempts.setdefault(channel, _Attempts())
        ip = channel.peer[0]
        if claimant not in attempts.accepted:
            deadline = trio.current_time() + REFUSAL_DELAY_MAX_S
            async with _held(attempts.turns.setdefault(claimant, trio.CapacityLimiter(1)), deadline):
                if claimant not in attempts.accepted:  # the check before this one may have accepted it
                    async with _held(attempts.places, deadline):
                        await trio.sleep(self._guesses.delay_of_check(ip, trio.current_time()))
                        return await self._judge(ip, attempts, claimant, check)
        return await self._judge(ip, attempts, claimant, check)

    async def _judge(self, ip: str, attempts: _Attempts, claimant: Claimant, check: Callable[[], Awaitable[User | None]]) -> User | None:
        """Run the check. Then remember the claimant as accepted, or delay the refusal."""
        user = await self._ask_broker(ip, check)
        if user is not None:
            attempts.accept(claimant)
            return user
        attempts.accepted.pop(claimant, None)
        await trio.sleep(self._guesses.failed(ip, trio.current_time(), is_first_of_connection=not attempts.has_awaited_refusal))
        attempts.has_awaited_refusal = True
        return None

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


@asynccontextmanager
async def _held(limiter: trio.CapacityLimiter, deadline: float) -> AsyncIterator[None]:
    """Hold one token of `limiter`. Raises `Refused` if too many tasks wait, or if none is free by `deadline`.

    So no backlog of checks outlasts its connection, or delays a client whose password was corrected.
    """
    if limiter.statistics().tasks_waiting >= WAITING_MAX:
        raise Refused(Code.TOO_MANY_REQUESTS, TOO_MANY_WAIT)
    with trio.move_on_at(deadline) as waiting:
        await limiter.acquire()
    if waiting.cancelled_caught:
        raise Refused(Code.TOO_MANY_REQUESTS, TOO_MANY_WAIT)
    try:
        yield
    finally:
        limiter.release()
