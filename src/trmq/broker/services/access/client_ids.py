"""`ClientIds`: keeps a producer's client id for its user between two connections, so that no other user gets its replies."""

from __future__ import annotations

import hashlib
from collections import Counter, OrderedDict
from itertools import islice
from typing import NamedTuple

RESERVED_S = 300.0
"""From the client's last heartbeat."""
IDS_OF_USER_MAX = 10_000
"""Further ids are not reserved. The limit is for each user, so that nobody can push out the ids of another."""
REMOVED_AT_ONCE = 4


class Reservation(NamedTuple):
    user: str
    until: float


class ClientIds:
    """Times are seconds of a monotonic clock."""

    def __init__(self) -> None:
        self._reserved: OrderedDict[bytes, Reservation] = OrderedDict()  # the oldest first
        self._counts = Counter[str]()

    def owner(self, client_id: str, now: float) -> str | None:
        """The user for whom this client id is reserved now, or None."""
        found = self._reserved.get(_key(client_id))
        return found.user if found is not None and now < found.until else None

    def reserve(self, client_id: str, user: str, now: float) -> None:
        """Reserve the id for this user for `RESERVED_S`, unless the user has `IDS_OF_USER_MAX` others.

        A former reservation of the id ends in any case. Some expired ones are removed too.
        """
        key = _key(client_id)
        expired = [old for old, one in islice(self._reserved.items(), REMOVED_AT_ONCE) if one.until <= now]
        for old in (*expired, key):
            self._remove(old)
        if self._counts[user] < IDS_OF_USER_MAX:
            self._reserved[key] = Reservation(user, now + RESERVED_S)
            self._counts[user] += 1

    def _remove(self, key: bytes) -> None:
        if (found := self._reserved.pop(key, None)) is not None:
            self._counts[found.user] -= 1
            if not self._counts[found.user]:
                del self._counts[found.user]


def _key(client_id: str) -> bytes:
    """A digest, because an id may be long."""
    return hashlib.sha256(client_id.encode(errors="surrogatepass")).digest()
