"""`GroupRefusals`: the last request of each consumer group that access control has refused. No Trio: times are plain numbers."""

from __future__ import annotations

from collections import OrderedDict

from trmq.common import client_times
from trmq.wire.names import GROUP_LENGTH_MAX

GROUPS_MAX = 2_000
"""Anybody can name a group. At the limit, the oldest refusal is forgotten."""
RECENT_S = 3 * client_times.HEARTBEAT_S
"""A refused consumer tries again within 30 s."""


class GroupRefusals:
    def __init__(self) -> None:
        self._last: OrderedDict[str, tuple[float, str]] = OrderedDict()

    def note(self, group: str, reason: str, now: float) -> None:
        """Keep this as the group's last refusal. Beyond `GROUPS_MAX` groups, drop the oldest. Ignore an empty or too long name."""
        if 0 < len(group) <= GROUP_LENGTH_MAX:
            self._last.pop(group, None)
            self._last[group] = now, reason
            if len(self._last) > GROUPS_MAX:
                self._last.popitem(last=False)

    def recent(self, group: str, now: float) -> str:
        """The reason, or nothing."""
        found = self._last.get(group)
        return found[1] if found is not None and now < found[0] + RECENT_S else ""
