"""`Guesses`: decides how long a peer that tries wrong passwords has to wait. No Trio: times are plain numbers, in seconds.

A server cannot tell a guesser from a misconfigured client, and a correct client may share the address of either, as behind a proxy. So
nobody is locked out, and there are two delays:

* **A refusal is delayed**, and its connection waits with it. That never touches a correct client.
* A guesser can avoid that delay: it takes a short silence for a refusal, and opens a new connection for each guess. When an address does
  that, **each of its new connections waits before its first check**, whether its password is right or not. A misconfigured client waits
  for its refusals, so it does not fail often enough to cause this.

Rejected: a fixed number of checks for each address. With that, a guesser behind a proxy could keep all of the proxy's clients out.
"""

from __future__ import annotations

from collections import OrderedDict

import attrs

from .bucket import Bucket

REFUSALS_A_SECOND = 10
NEW_FAILURES_A_SECOND = 50
"""So many new connections of one address may fail in a second, before the others wait for their first check."""
BURST_S = 2.0
"""An address that has been quiet may use the allowance of so many seconds at once. A mistyped password is refused without a delay."""
REFUSAL_DELAY_MAX_S = 2.0
CHECK_DELAY_S = 0.5
"""Both delays together are shorter than a client's timeout. So a misconfigured client still learns why it fails."""
SUSPICION_MAX_S = 10.0
"""The delay of first checks ends at most this long after the last failure."""
ADDRESSES_MAX = 10_000


@attrs.define
class _Failures:
    """The recent failures of one address."""

    refusals: Bucket = attrs.Factory(lambda: Bucket(REFUSALS_A_SECOND, BURST_S))
    """Counts each wrong password. Its debt is the delay of the refusal."""
    of_new_connections: Bucket = attrs.Factory(lambda: Bucket(NEW_FAILURES_A_SECOND, BURST_S))
    """Counts only the first failure of each connection. While it is in debt, first checks from this address wait."""


class Guesses:
    """The recent wrong passwords of up to `ADDRESSES_MAX` addresses. Beyond that, the address with the oldest last failure is forgotten."""

    def __init__(self) -> None:
        self._failures: OrderedDict[str, _Failures] = OrderedDict()
        """By IP address, in the order of their last failure."""

    def delay_of_check(self, ip: str, now: float) -> float:
        """How long a connection must wait for the check of a user that it has not proved yet."""
        failures = self._failures.get(ip)
        is_guessing = failures is not None and failures.of_new_connections.open_at > now
        return CHECK_DELAY_S if is_guessing else 0.0

    def failed(self, ip: str, now: float, *, is_first_of_connection: bool) -> float:
        """Count a wrong password. Returns how long its refusal must wait."""
        failures = self._failures.pop(ip, None) or _Failures()
        self._failures[ip] = failures
        if len(self._failures) > ADDRESSES_MAX:
            self._failures.popitem(last=False)
        if is_first_of_connection:
            _take_one(failures.of_new_connections, now, SUSPICION_MAX_S)
        return _take_one(failures.refusals, now, REFUSAL_DELAY_MAX_S)


def _take_one(bucket: Bucket, now: float, debt_max_s: float) -> float:
    """Take one token, and return the bucket's debt in seconds. The debt is capped at `debt_max_s`."""
    bucket.take(1, now)
    bucket.open_at = min(bucket.open_at, now + debt_max_s)
    return max(0.0, bucket.open_at - now)
