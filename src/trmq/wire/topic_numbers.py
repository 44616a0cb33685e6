"""TRMQ_GET_TOPIC_NUMBERS: what one broker stores of its topics, and their rates. Only trmq has this request."""

from __future__ import annotations

from msgspec import field

from trmq.wire.bodies.base import Body
from trmq.wire.headers.base import Header


class GetTopicNumbers(Header):
    """Asks for one `topic`, or else for the page of topics whose names follow `after`."""

    after: str = ""
    topic: str | None = None


class TopicNumbers(Body):
    """What one broker stores of one topic. The rates are those of the last minute."""

    queues: int = 0
    messages: int = 0
    bytes: int = 0
    is_estimate: bool = False
    """Whether `bytes` comes from a sample of the messages."""
    unreadable_queues: int = 0
    """Damaged queues, which are left out of `messages` and `bytes`."""
    in_per_s: float = 0.0
    bytes_in_per_s: float = 0.0
    out_per_s: float = 0.0
    groups: list[str] = field(default_factory=list)
    hidden_groups: int = 0
    """The number of further groups, whose names the request's user may not see."""
    keep_hours: float | None = None
    """The topic's `reserve.time`, if it has one."""
    until_read: list[str] = field(default_factory=list)
    held_bytes: dict[str, int] = field(default_factory=dict)
    """The bytes of the log that are kept for a group that is far behind, by group. Those that are kept for
    `keep_hours` are under the empty name."""


class TopicNumbersPage(Body):
    topics: dict[str, TopicNumbers] = field(default_factory=dict)
    next_after: str = ""
    """The `after` of the next page. It is empty on the last page."""
