"""`Refusals`: the log of connections that are refused at their first bytes. Such a peer usually tries again at once."""

from __future__ import annotations

import logging
import re

import trio

log = logging.getLogger("trmq.tls")

LOG_EVERY_S = 60.0


class Refusals:
    """Counts refused connections, and logs each reason at most once in `LOG_EVERY_S`.

    Each reason is remembered for good. So no reason may have text from the peer.
    """

    def __init__(self) -> None:
        self.count = 0
        self._logged_at: dict[str, float] = {}

    def add(self, ip: str, port: int, reason: str) -> None:
        self.count += 1
        now = trio.current_time()
        if now - self._logged_at.get(reason, now - LOG_EVERY_S) >= LOG_EVERY_S:
            self._logged_at[reason] = now
            log.warning("a connection from %s to port %d has failed (%d so far), because %s", ip, port, self.count, _of_peer(reason))


def _of_peer(reason: str) -> str:
    """Name the peer as the subject of a reason. After "a connection ... has failed", an "it" would read as the connection."""
    return re.sub(r"^its ", "the peer's ", re.sub(r"^it ", "the peer ", reason))
