"""How the resent copy of a dead letter names it. The client that resends, a drain, and the broker's retention all look for such copies."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from trmq.message import DEAD_LETTER_ID, DEAD_LETTER_ORIGINAL, RETRY_PREFIX
from trmq.wire.pop import RETRY_V2, real_topic


class Original(NamedTuple):
    """Identifies a dead letter, also after a drain has moved it to another broker group.

    `id` is its offset message id before any drain. `resent_to` is the topic that had its resent copy at the last move, or "".
    """

    id: str
    resent_to: str = ""

    @classmethod
    def of(cls, properties: Mapping[str, str], born_ms: int, own_id: str) -> Original:
        """Read the `Original` from a dead letter's properties. A dead letter that was never moved is its own original, with `own_id`.

        Another tool may send a moved dead letter again with all its properties. If that message becomes a dead letter too, its born time
        differs from that in the property, and the property is ignored.
        """
        born, *rest = properties.get(DEAD_LETTER_ORIGINAL, "").split(":", 2)
        return cls(*rest) if rest and born == str(born_ms) else cls(own_id)

    def encode(self, born_ms: int) -> str:
        """Return the value of the property DEAD_LETTER_ORIGINAL, which `of` reads."""
        return f"{born_ms}:{self.id}:{self.resent_to}"

    def is_resent_as(self, properties: Mapping[str, str]) -> bool:
        """Whether a message with these properties is a resent copy of this dead letter."""
        return properties.get(DEAD_LETTER_ID) == self.id


def resend_topics(group: str, origin: str) -> dict[str, str]:
    """Return the topics that may have the resent copy of a dead letter. Each maps to the topic whose route names the brokers to ask.

    The retry topic for pops may have no route yet, so it uses the route of the group's retry topic.
    """
    retries = RETRY_PREFIX + group
    return {retries: retries, real_topic(origin, group, RETRY_V2): retries, origin: origin}
