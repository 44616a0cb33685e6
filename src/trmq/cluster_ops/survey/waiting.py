"""Lists and counts the pending timers and the open transactions of topics. A message with a delay level counts as a timer."""

from __future__ import annotations

from typing import Any

from msgspec.structs import asdict

from trmq.client import Client
from trmq.client.admin.inquiries import Told
from trmq.errors import ConfigError, RemoteRefused
from trmq.wire.codes import is_denied
from trmq.wire.waiting import ROWS_MAX, Kind

NAMES = {"timers": "pending scheduled messages", "transactions": "open transactions"}
OF_A_TRANSACTION = "producer_group", "checks"
"""The keys of a row that only a transaction has."""


async def pending_timers(mq: Client, topic: str, limit: int = 100) -> dict[str, Any]:
    """List the `limit` timers of a topic that are due first, as {`rows`, `total`, `unknown`}.

    A row's `at_ms` is its due time. `total` is None if no broker tells it.

    Raises `RouteNotFound`, `ConfigError` for a wrong limit, and `RemoteRefused` if the user lacks Get on the topic.
    """
    return await _listed(mq, topic, "timers", limit)


async def open_transactions(mq: Client, topic: str, limit: int = 100) -> dict[str, Any]:
    """List the oldest open transactions of a topic, like `pending_timers`. `at_ms` is when the producer began the transaction."""
    return await _listed(mq, topic, "transactions", limit)


async def waiting_counts(mq: Client) -> dict[str, dict[str, int]] | None:
    """Topic -> {`timers`, `transactions`}, for the topics that have some. None unless each broker group has counted all of its own."""
    told = await mq.admin.inquiries.waiting_counts()
    if told.apache or told.failures or any(answer.uncounted for answer in told.answers.values()):
        return None
    found: dict[str, dict[str, int]] = {}
    for answer in told.answers.values():
        for kind, counts in ("timers", answer.timers), ("transactions", answer.transactions):
            for topic, count in counts.items():
                found.setdefault(topic, dict.fromkeys(NAMES, 0))[kind] += count
    return found


def gaps_of(told: Told[Any]) -> list[str]:
    """Sentences about the broker groups whose answer is missing or may be old."""
    return [
        *(f"Broker group {name} did not return its messages: {error}" for name, error in sorted(told.failures.items())),
        *(f"Broker group {name} is not available, so its messages are missing." for name in sorted(set(told.gone))),
        *(f"A slave answered for broker group {name}, and may be behind." for name in told.by_slave if name in told.answers),
    ]


async def _listed(mq: Client, topic: str, kind: Kind, limit: int) -> dict[str, Any]:
    """Ask each broker group for its first `limit` timers or transactions, and merge them by their time."""
    if not 0 <= limit <= ROWS_MAX:
        raise ConfigError(f"{limit} {NAMES[kind]} cannot be listed: give a limit from 0 to {ROWS_MAX}")
    told = await mq.admin.inquiries.waiting(topic, kind, limit)
    for error in told.failures.values():
        if isinstance(error, RemoteRefused) and is_denied(error.code, error.remark):
            raise error
    unknown = gaps_of(told)
    for name in told.apache:
        unknown.append(f"Broker group {name} runs Apache RocketMQ or an earlier trmq, and cannot list {NAMES[kind]}.")
    rows = []
    for name, answer in told.answers.items():
        if answer.uncounted:
            unknown.append(f"Broker group {name} is still counting its {NAMES[kind]}, so some may be missing: ask again.")
        for row in map(asdict, answer.rows):
            rows.append({key: value for key, value in row.items() if kind != "timers" or key not in OF_A_TRANSACTION} | {"broker": name})
    total = sum(answer.total for answer in told.answers.values()) if told.answers else None
    return {"rows": sorted(rows, key=lambda row: row["at_ms"])[:limit], "total": total, "unknown": unknown}
