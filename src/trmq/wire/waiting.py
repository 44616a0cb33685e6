"""TRMQ_GET_WAITING and TRMQ_COUNT_WAITING: the messages that wait in a system topic before they reach their own."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal

from msgspec import field

from trmq.message import CHECK_MAX_TOPIC, HALF_TOPIC, REAL_TOPIC, SCHEDULE_TOPIC, TIMER_TOPIC
from trmq.wire.bodies.base import Body
from trmq.wire.headers.base import Header, Int32, Int64

Kind = Literal["timers", "transactions"]
"""`timers` includes the messages with a delay level."""
WAITING_TOPICS = (SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC, CHECK_MAX_TOPIC)
ROWS_MAX = 1_000


def real_topic_of(topic: str, properties: Mapping[str, str]) -> str:
    """The topic to which a message of `topic` goes."""
    return properties.get(REAL_TOPIC, topic) if topic in WAITING_TOPICS else topic


class GetWaiting(Header):
    """The header of TRMQ_GET_WAITING. The answer is a `WaitingList`.

    With `key`, it has the `records` of both kinds that were stored between `begin_ms` and `end_ms`. Otherwise it has `rows` of one `kind`.
    """

    topic: str
    kind: Kind = "timers"
    limit: Int32 = 100
    key: str | None = None
    begin_ms: Int64 = 0
    end_ms: Int64 = (1 << 63) - 1


class WaitingRow(Body):
    """One waiting message. `at_ms` is when a timer is due, or when a transaction began."""

    at_ms: int
    message_id: str
    offset_message_id: str
    born_ms: int
    keys: list[str] = field(default_factory=list)
    tag: str | None = None
    producer_group: str | None = None
    checks: int | None = None


class WaitingList(Body):
    """The answer to TRMQ_GET_WAITING. `uncounted` is the number of waiting messages that the broker has not read yet, so that it does not
    know their topics."""

    rows: list[WaitingRow] = field(default_factory=list)
    total: int = 0
    uncounted: int = 0
    records: list[bytes] = field(default_factory=list)
    none_has_waited: bool = False
    """No message with the key waits, or has waited. A broker of 0.2.0 never says so."""


class WaitingCounts(Body):
    """The answer to TRMQ_COUNT_WAITING: the numbers of waiting messages, by topic."""

    timers: dict[str, int] = field(default_factory=dict)
    transactions: dict[str, int] = field(default_factory=dict)
    uncounted: int = 0
