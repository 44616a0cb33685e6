"""`Logins`: lets users log in, slows down guesses, and keeps the logins in memory.

The browser sends the login's token in a header. A cookie would also go to every other port of the same host.
"""

from __future__ import annotations

import logging
import secrets
from collections import Counter

import attrs
import trio
from starlette.exceptions import HTTPException

from trmq.common.guesses import Guesses
from trmq.credentials import Credentials
from trmq.wire.visible_names import ALL_NAMES, VisibleNames

from .password_check import PasswordCheck, Verdict

logger = logging.getLogger("trmq.console")

LOGIN_S = 8 * 3600
LOGINS_MAX = 1000
"""A further login ends the oldest one."""
RECHECK_S = 30.0
"""Pages come from the console's memory, where no broker sees the visitor. So a login is checked again after this time."""
ATTEMPTS_MAX = 192
"""Attempts to log in that run at once, including those that wait for their refusal. Each holds up to two file descriptors."""
ADDRESS_ATTEMPTS_MAX = 128
"""The same limit for one IP address. It is lower, so a flood from one address leaves room for the others."""
RECHECKS_MAX = 16
"""Checks of existing logins that run at once. They have their own limit, so a flood of attempts cannot use it up."""


@attrs.define
class _Login:
    """One login. It keeps the password, which signs the visitor's requests and the later checks. Times are of Trio's clock."""

    user: Credentials
    ends_at: float
    recheck_at: float
    accepted_by: str | None
    """The address of the broker that has accepted the password last."""
    names: VisibleNames
    checking: trio.Lock = attrs.Factory(trio.Lock)


class Logins:
    """The logins of one console. All last equally long, so the oldest one always expires first."""

    def __init__(self, check: PasswordCheck) -> None:
        self._check = check
        self._logins: dict[str, _Login] = {}
        """By token, the oldest first."""
        self._guesses = Guesses()
        self._attempts = Counter[str]()
        """The number of running attempts, by IP address."""
        self._rechecks = trio.CapacityLimiter(RECHECKS_MAX)

    async def log_in(self, user: Credentials, ip: str) -> str:
        """Check the password of a browser at `ip`, and return the token of its new login.

        Raises `HTTPException`. Anybody can read that error, so it names no broker.
        """
        if self._attempts[ip] >= ADDRESS_ATTEMPTS_MAX or self._attempts.total() >= ATTEMPTS_MAX:
            raise HTTPException(429, "too many logins are being checked: try again in a moment")
        self._attempts[ip] += 1
        try:
            return await self._attempt(user, ip)
        finally:
            self._attempts[ip] -= 1
            if not self._attempts[ip]:
                del self._attempts[ip]

    async def _attempt(self, user: Credentials, ip: str) -> str:
        """Check the password and begin the login. `Guesses` decides how long the check and a refusal are delayed."""
        await trio.sleep(self._guesses.delay_of_check(ip, trio.current_time()))
        result = await self._check.run(user)
        if result.verdict is Verdict.REFUSED:
            await trio.sleep(self._guesses.failed(ip, trio.current_time(), is_first_of_connection=True))
            raise HTTPException(401, "the brokers do not accept this user and password")
        if result.verdict is Verdict.UNCHECKED:
            raise HTTPException(
                400,
                "the brokers accept any password from the console: remove the console's address, or request code 26, from the brokers' "
                "whitelist",
            )
        if result.verdict is Verdict.NO_ANSWER:
            raise HTTPException(503, "no broker can check the password now: try again when one is up")
        logger.info("%r has logged in", user.access_key)
        return self.begin(user, result.accepted_by, result.names)

    def begin(self, user: Credentials, accepted_by: str | None, names: VisibleNames = ALL_NAMES) -> str:
        """Add the login of a user whose password is checked. Returns its token."""
        if len(self._logins) >= LOGINS_MAX:
            self.end(next(iter(self._logins)))
        token = secrets.token_urlsafe()
        now = trio.current_time()
        self._logins[token] = _Login(user, ends_at=now + LOGIN_S, recheck_at=now + RECHECK_S, accepted_by=accepted_by, names=names)
        return token

    def end(self, token: str) -> None:
        self._logins.pop(token, None)

    def end_all_of(self, name: str) -> None:
        """End each login of this user."""
        self._logins = {token: login for token, login in self._logins.items() if login.user.access_key != name}

    def user(self, token: str) -> Credentials | None:
        """Return the user of this login, or None if it is unknown or has ended. Also removes the expired logins."""
        while (oldest := next(iter(self._logins), None)) and self._logins[oldest].ends_at <= trio.current_time():
            self.end(oldest)
        return self._logins[token].user if token in self._logins else None

    def visible_names(self, token: str) -> VisibleNames:
        """The topics and consumer groups that this login may see, as of its last check. None are shown if it has ended."""
        return self._logins[token].names if token in self._logins else VisibleNames({})

    async def rechecked_user(self, token: str) -> Credentials | None:
        """As `user`, but it first asks the brokers again if the login's last check is old."""
        if self.user(token) is None:
            return None
        login = self._logins[token]
        async with login.checking:
            # The check that held the lock may have renewed the login, or ended it.
            if token in self._logins and login.recheck_at <= trio.current_time():
                await self._recheck(token, login)
        return self.user(token)

    async def _recheck(self, token: str, login: _Login) -> None:
        """End the login if the brokers refuse it. It stays if none can tell, so that an operator can watch an outage."""
        async with self._rechecks:
            result = await self._check.run(login.user, login.accepted_by)
        login.recheck_at = trio.current_time() + RECHECK_S
        if result.verdict is Verdict.ACCEPTED:
            login.accepted_by = result.accepted_by
            login.names = result.names
        elif result.verdict is Verdict.REFUSED:
            logger.info("the login of %r has ended, because the brokers no longer accept it", login.user.access_key)
            self.end(token)
