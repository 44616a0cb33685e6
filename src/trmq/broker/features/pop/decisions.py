"""What a master remembers of a pop, so that its repetitions need no checks and no lookups of queues. Plain code.

A consumer repeats one request. Its fields without the waiting time, the holder and the attempt id are its *shape*. As for pulls
(`server.pull_runs`), the `Decision` about a shape is valid until one of the *facts* changes. Refusals are not remembered.
"""

from __future__ import annotations

from msgspec import Struct

from trmq.broker.services.clients.contest import Contest
from trmq.broker.services.clients.interest import EVERYTHING, Interest
from trmq.common.message_filter import Filter
from trmq.log.consumequeue.queue_index import QueueIndex

from .progress import Place, Progress

# Each queue of a decision weighs 1, and the decision itself this much. Beyond the limit, each pop gets a new decision.
WEIGHT_MAX = 32_768
DECISION_WEIGHT = 8


class Terms(Struct, frozen=True, gc=False):
    """What a request asks for, within the broker's limits. Without `invisible_ms` it only looks."""

    count: int
    size: int
    filter: Filter | None
    leases_max: int
    """Of one group in one queue."""
    invisible_ms: int | None = None
    from_first: bool = False
    orderly: bool = False
    attempt: str = ""
    interest: Interest = EVERYTHING
    """Exactly the messages that `filter` stands for."""
    contest: Contest | None = None
    """Set if other members of the group want other messages."""


class Cursor(Struct, gc=False):
    """A queue to search, with what was last found for it. `progress` and `index` are set together."""

    place: Place
    progress: Progress | None = None
    index: QueueIndex | None = None


class Decision(Struct, kw_only=True):
    """A pop of this shape has passed all checks."""

    terms: Terms
    name: str
    """`topic@group`."""
    cursors: list[Cursor]
    """The topic's own queues that it asks for."""
    by_priority: bool
    has_retry_queues: bool
    lacks_retry_topic: bool


class Decisions(dict[object, Decision]):
    """By shape. All were made under `facts`."""

    __slots__ = ("_weight", "facts")

    def __init__(self, facts: object = None) -> None:
        self.facts = facts
        self._weight = 0

    def add(self, shape: object, decision: Decision) -> None:
        """Remember the decision for this shape, unless the remembered ones weigh `WEIGHT_MAX` already."""
        if self._weight < WEIGHT_MAX:
            self._weight += DECISION_WEIGHT + len(decision.cursors)
            self[shape] = decision
