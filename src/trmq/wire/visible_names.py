"""TRMQ_GET_VISIBLE_NAMES: which names of topics and consumer groups a user may see. Only a broker knows the user's policies.

A console sends the request to a broker's port, as its visitor. A name server sends it to a registered broker, on that broker's own
connection, with the signature of a client's request (`SignedBy`). The answer's body is `VisibleNames`.
"""

from __future__ import annotations

from functools import cached_property

import msgspec

from trmq.message import DLQ_PREFIX, RETRY_PREFIX

from .headers.base import Header
from .names import is_system_topic

RETRY_TOPICS = f"Topic:{RETRY_PREFIX}*"
"""The only rule for topics that also covers retry topics."""
HIDDEN_GROUPS = "Some consumer groups are not listed, because your user has no permission on them."


class SignedBy(Header):
    """The header of a name server's request. The body is the text that the client has signed.

    The broker refuses with NO_PERMISSION if the signature is wrong, and with SYSTEM_BUSY while it waits for its users.
    """

    username: str
    client_signature: str
    client_ip: str


class VisibleNames(msgspec.Struct, dict=True):
    """A user's view. `rules` maps resources, such as `Topic:orders` and `Group:shop-*`, to whether their names are shown.

    The exact resource decides, or else the longest prefix. Without a rule, a name is hidden.
    """

    rules: dict[str, bool]

    @cached_property
    def _prefix_lengths(self) -> list[int]:
        return sorted({len(resource) - 1 for resource in self.rules if resource.endswith("*")}, reverse=True)

    def shows_topic(self, topic: str) -> bool:
        """Whether the user may see a topic. A retry topic follows its group, and a group's user also sees the topic of its dead letters."""
        if topic.startswith(RETRY_PREFIX):
            return self.rules.get(RETRY_TOPICS, False) or self.shows_group(topic.removeprefix(RETRY_PREFIX).partition("+")[0])
        if is_system_topic(topic) or self._shows(f"Topic:{topic}"):
            return True
        return topic.startswith(DLQ_PREFIX) and self.shows_group(topic.removeprefix(DLQ_PREFIX))

    def shows_group(self, group: str) -> bool:
        return self._shows(f"Group:{group}")

    def _shows(self, resource: str) -> bool:
        for pattern in (resource, *(resource[:length] + "*" for length in self._prefix_lengths)):
            if pattern in self.rules:
                return self.rules[pattern]
        return False


ALL_NAMES = VisibleNames({"*": True})
