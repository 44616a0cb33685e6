"""Rate limits and pauses as they are stored and sent: attributes of groups and topics, and a field of a send. Only trmq knows them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from msgspec import field

from trmq.wire.headers.send import SendMessageV2

# The rate limit of a consumer group, and that of a topic. Both are in messages a second at one broker group.
CONSUME_RATE = "trmq.consume.rate"
SEND_RATE = "trmq.send.rate"

RATES = range(1, 1_000_000_001)
PAUSED_UNTIL = "trmq.state.paused.until"
"""The end of a group's pause: ms since 1970, or `UNTIL_RESUMED`. The attribute stays after that time, and then means nothing."""
UNTIL_RESUMED = (1 << 53) - 1
"""The largest number that JavaScript keeps exactly."""
PAUSE_ENDS = range(UNTIL_RESUMED + 1)

TURN_S = 0.1
"""One answer to a limited group has the messages of this time, and at least one."""
TURN_WAIT_S = 1.0
"""A request that asks not to wait for messages still waits this long for its turn. Otherwise those that wait would get all turns."""
MOVED = "trmqMoved"
"""A field of a send by `trmq cluster drain`. The message was admitted once, so a Super user's copy counts for no limit."""
SENDER = "trmqSender"
"""The user for whom a Super user sends, as a gRPC endpoint does."""


class SendForUser(SendMessageV2):
    """The header of a send with the field `SENDER`."""

    sender: str = field(name=SENDER, default="")


class GroupLimit(NamedTuple):
    """The rate limit and the pause of a consumer group. 0 stands for no limit, and for no pause."""

    rate: int = 0
    paused_until_ms: int = 0

    @classmethod
    def of(cls, attributes: Mapping[str, str]) -> GroupLimit:
        return cls(number_of(attributes, CONSUME_RATE), number_of(attributes, PAUSED_UNTIL))

    def at(self, now_ms: int) -> GroupLimit:
        """The limit that applies at `now_ms`: a pause that has ended is left out."""
        return self if self.paused_until_ms > now_ms else GroupLimit(self.rate)


NO_LIMIT = GroupLimit()


def number_of(attributes: Mapping[str, str], name: str) -> int:
    """The value of a numeric attribute, or 0 if it is missing.

    A slave copies its table unchecked, so the text may be no number. That counts as missing.
    """
    text = attributes.get(name, "")
    return int(text) if text.isdecimal() and len(text) < 20 else 0
