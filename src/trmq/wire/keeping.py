"""TRMQ_KEEP_LEASES: what a gRPC endpoint tells a broker about a push consumer. `broker.services.clients.holders` explains the steps."""

from __future__ import annotations

from msgspec import field

from trmq.wire.bodies.base import Body
from trmq.wire.headers.base import Header, Int32, Int64

# How long a client counts as alive after its last call: as a rule, and at most.
ALIVE_MS = 30_000
ALIVE_MS_MAX = 300_000

KEPT_MS_MAX = 3 * 3_600_000
"""A lease ends this long after its pop, also if its holder lives. The limit is that of Apache's proxy."""
HOLDS_NOTHING = "trmqHoldsNothing"
"""A field of the answer: this holder has no lease that the broker keeps, or that can still be confirmed."""


class KeepLeases(Header):
    """The header of TRMQ_KEEP_LEASES, whose body is a `KeptBody`.

    `holder` is the `trmq_holder` of the client's pops. It counts as alive for `alive_ms` from now.
    """

    consumer_group: str
    holder: Int64
    alive_ms: Int32
    stops: bool | None = None
    """The broker ends the held pops of this connection: the endpoint is stopping, or nobody waits for one of them any more."""


class Lent(Body):
    """Messages of one pop in one queue, or in one lite topic. `topic` is the one that stores them."""

    topic: str
    queue_id: Int32
    pop_ms: Int64
    offsets: list[Int64]
    lite_topic: str | None = None


class KeptBody(Body):
    """The body of TRMQ_KEEP_LEASES: what the endpoint has learned about the client's messages."""

    arrived: list[Lent] = field(default_factory=list)
    """The client has these messages."""
    lost: list[Lent] = field(default_factory=list)
    """These were reported as arrived, but the client has asked for them again."""
    denied: list[str] = field(default_factory=list)
    """The client may no longer read these topics, so it gives their messages back."""
    leaves: bool = False
    """The client has ended, and gives all its messages back."""
