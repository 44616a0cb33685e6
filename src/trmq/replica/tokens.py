"""The tokens that a master has issued, and that no slave has shown at the HA port yet.

Any peer on the client port can ask for a token, so unused tokens must not block a slave. At the limit, the IP address with the most tokens
loses its oldest one.
"""

from __future__ import annotations

from typing import Generic, TypeVar

from trmq.common.crowding import oldest_of_busiest_ip

T = TypeVar("T")
TOKEN_LIFE_S = 30.0


class Tokens(Generic[T]):
    """The unused tokens, at most one for each slave. Each is valid once, for `TOKEN_LIFE_S`.

    `T` identifies a slave. `now` is in seconds of a monotonic clock.
    """

    def __init__(self) -> None:
        self._out: dict[int, tuple[float, T, str]] = {}
        """token -> its expiry time, its slave, and the ip that asked for it."""

    def give(self, token: int, slave: T, ip: str, now: float, room: int) -> None:
        """Add a token, which replaces the slave's previous one. At most `room` tokens remain."""
        assert room >= 1
        out = {known: (until, one, asker) for known, (until, one, asker) in self._out.items() if until > now and one != slave}
        while len(out) >= room:
            askers = {known: asker for known, (_, _, asker) in out.items()}
            del out[oldest_of_busiest_ip(askers)]
        self._out = out | {token: (now + TOKEN_LIFE_S, slave, ip)}

    def take(self, token: int, now: float) -> T | None:
        """Use up a token and return its slave. None if the token is unknown or has expired."""
        found = self._out.pop(token, None)
        return None if found is None or found[0] < now else found[1]

    def expected(self, now: float) -> set[T]:
        """The slaves that have a valid, unused token."""
        return {slave for until, slave, _ in self._out.values() if until > now}

    def askers(self, now: float) -> set[str]:
        """The IP addresses that have asked for a token that is still valid and unused."""
        return {ip for until, _, ip in self._out.values() if until > now}
