"""The properties of half messages, which brokers and producers share. Source: ref:features#1."""

from __future__ import annotations

from collections.abc import Mapping

from trmq.message import DELAY, TIMERS

TRANSACTION_ID = "__transactionId__"
CHECK_TIMES = "TRANSACTION_CHECK_TIMES"
CHECK_IMMUNITY = "CHECK_IMMUNITY_TIME_IN_SECONDS"
"""The producer's own time before the first check."""
WAIT_LEFT_MS = "TRMQ_CHECK_AFTER_MS"
"""In a copy: the rest of the time before the first check."""
AWAY_MS = "TRMQ_NO_PRODUCER_MS"
"""Only in copies that trmq 0.5.0 or earlier has stored."""
FIRST_HALF = "TRMQ_FIRST_HALF"
"""In a copy: the queue offset, the log offset and the store time of the transaction's first half message, with commas between them."""
OF_A_COPY = frozenset({CHECK_TIMES, AWAY_MS, WAIT_LEFT_MS, FIRST_HALF, "TRAN_PREPARED_QUEUE_OFFSET"})
"""A half message with one of these properties is a *copy*: a broker has stored it again while its transaction was open. Only Apache's
broker writes the last property."""
HELD = {name: f"TRMQ_HELD_{name}" for name in (DELAY, *TIMERS)}
"""A half message has its delay under another name until the commit. Apache's broker would lose it otherwise (ref:features#T2)."""
RELEASED = {held: name for name, held in HELD.items()}
UNDECIDED_FIELD = "trmqUndecidedTransaction"
"""A key of GET_BROKER_RUNTIME_INFO: the warning about a transaction that has been open for long."""


def renamed(properties: Mapping[str, str], names: Mapping[str, str]) -> dict[str, str]:
    """A copy of the properties, with `HELD` or `RELEASED` applied."""
    if names.keys().isdisjoint(properties):
        return dict(properties)
    return {names.get(name, name): value for name, value in properties.items()}
