"""Counts and logs the consumer groups whose members have different subscriptions.

Some messages of such a group wait until the members agree (`disputes`). That is normal during a rollout, and a mistake if it lasts.
"""

from __future__ import annotations

import logging

from trmq.wire.headers.pull import different_subscriptions

logger = logging.getLogger("trmq.broker")

NAMED_MAX = 10
"""The most groups that the runtime info names."""


class Conflicts:
    def __init__(self) -> None:
        self._count = 0
        self._latest: dict[str, None] = {}

    def found(self, group: str, topics: str, client_id: str) -> None:
        """Count and log that a heartbeat has shown different subscriptions in this group."""
        self._count += 1
        self._latest = dict.fromkeys([group, *self._latest][:NAMED_MAX])
        logger.warning(
            "%s; the broker found this difference in the heartbeat of client %r", different_subscriptions(group, topics), client_id
        )

    def report(self) -> dict[str, str]:
        """For the runtime info. The groups come newest first."""
        return {"subscriptionConflicts": str(self._count), "subscriptionConflictGroups": ",".join(self._latest)}
