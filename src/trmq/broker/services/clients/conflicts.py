"""Counts and logs the consumer groups whose members have different subscriptions.

Each queue is read by one member, with that member's topics and filters. So such a group loses messages, and Apache does not say so.
"""

from __future__ import annotations

import logging

from trmq.wire.headers.pull import different_subscriptions

logger = logging.getLogger("trmq.broker")

# The groups that the runtime info names, and the refused clients that are remembered so that each is logged once.
NAMED_MAX = 10
REFUSED_MAX = 1_000


class Conflicts:
    def __init__(self) -> None:
        self._count = 0
        self._latest: dict[str, None] = {}
        self._refusals = 0
        self._refused: dict[tuple[str, str], None] = {}

    def found(self, group: str, topics: str, client_id: str) -> None:
        """Count and log that a heartbeat has shown different subscriptions in this group."""
        self._note(group)
        logger.warning(
            "%s; the broker found this difference in the heartbeat of client %r", different_subscriptions(group, topics), client_id
        )

    def refuse(self, group: str, topics: str, client_id: str) -> str:
        """Count a refused heartbeat, and return the reason."""
        reason = (
            f"the group's other consumers subscribe to other topics or with other filters ({topics}), and strictSubscriptions=true; use "
            "their subscriptions or another group, or stop them"
        )
        self._refusals += 1
        if (group, client_id) not in self._refused:
            self._refused[group, client_id] = None
            if len(self._refused) > REFUSED_MAX:
                del self._refused[next(iter(self._refused))]
            self._note(group)
            logger.warning("client %r may not join consumer group %s: %s", client_id, group, reason)
        return reason

    def _note(self, group: str) -> None:
        """Count a conflict, and put its group first among the latest ones."""
        self._count += 1
        self._latest = dict.fromkeys([group, *self._latest][:NAMED_MAX])

    def report(self) -> dict[str, str]:
        """For the runtime info. The groups come newest first."""
        return {
            "subscriptionConflicts": str(self._count),
            "subscriptionConflictGroups": ",".join(self._latest),
            "subscriptionConflictRefusals": str(self._refusals),
        }
