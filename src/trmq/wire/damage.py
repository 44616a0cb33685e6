"""What a broker tells operators about damage in its store, and the request that gives damage up. trmq only."""

from __future__ import annotations

from msgspec import field

from trmq.wire.bodies.base import Body
from trmq.wire.headers.base import Header, Int64

DAMAGE_FIELD = "trmqDamage"
"""The key of the runtime info that has a `DamageState` as JSON."""
WAITING_GROUP = "trmqWaitingGroup"
"""A field in each refusal by a broker that waits at its start: its brokerName. The remark says what it waits for."""
WAITING_ADDRESS = "trmqWaitingAddress"
WAITING_VOTER = "trmqWaitingVoter"
"""Further fields of such a refusal: the broker's own address, and its dLegerSelfId."""
FINDINGS_MAX = 16
TEXT_MAX = 2000
PLACES_MAX = 100
QUEUES_MAX = 100


class DamagedPart(Body):
    path: str
    text: str
    is_lasting: bool = False


class DamageState(Body):
    """A broker's present findings, and its counts since its start. `findings` has at most `FINDINGS_MAX` of the `count`."""

    count: int = 0
    findings: list[DamagedPart] = field(default_factory=list)
    found: int = 0
    repaired: int = 0
    scrub_passes: int = 0
    scrubbed_bytes: int = 0
    members: list[str] = field(default_factory=list)
    """The addresses of the other members. One that waits at its start is at no name server."""


class GiveUp(Header):
    """TRMQ_GIVE_UP (31008), operator to broker: give up the damaged place that lies within the log offsets [start, end).

    Without these, the broker changes nothing, and lists the places for which it has found no copy. With `force`, it does not wait for
    members that do not answer.
    """

    start: Int64 | None = None
    end: Int64 | None = None
    force: bool | None = None


class LostPlace(Body):
    """A damaged place of the log. `queues` describes its `messages`, for at most `QUEUES_MAX` of its `queue_count` queues."""

    start: int
    end: int
    text: str
    messages: int
    queue_count: int
    queues: list[str]
    refusal: str = ""
    """Why the running broker cannot give this place up, with the remedy. Its messages are unknown then."""


class GiveUpReport(Body):
    """Body of the answer to TRMQ_GIVE_UP (31008): at most `PLACES_MAX` places, or what has become of the one that was named."""

    places: list[LostPlace] = field(default_factory=list)
    outcome: str = ""
