"""The roster: the durable list of broker groups. It lies in the name servers' key-value store, which Apache's name servers have too.

The keys are the names of the groups. trmq's name server adds each group that registers, a trmq master writes the details of its own, and
only `trmq ha retire` removes one.
"""

from __future__ import annotations

import msgspec

ROSTER = "TRMQ_BROKER_GROUPS"
DRAINED = "TRMQ_DRAINED"
"""The namespace of the groups whose drain has finished, and that have not been opened since."""


class RosterEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """What others need to know of a broker group while all its brokers are down."""

    cluster: str = ""
    topics: dict[str, int] | None = None
    """Each topic with the number of its queues that take sends. None if they are unknown."""
    unfinished: bool = False
    """The master has last seen messages that an application still has to get."""

    def encode(self) -> str:
        return msgspec.json.encode(self, order="sorted").decode()

    @classmethod
    def decode(cls, text: str) -> RosterEntry:
        """A value that an operator has written by hand is the name of the cluster."""
        try:
            return msgspec.json.decode(text, type=cls)
        except (msgspec.DecodeError, RecursionError):
            return cls(text)
