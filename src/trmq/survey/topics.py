"""Topics, their queues and their numbers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from trmq.client import Client
from trmq.client.admin import QueueStats
from trmq.errors import TrmqError
from trmq.message import DLQ_PREFIX, REPLY_TOPIC_SUFFIX, RETRY_PREFIX
from trmq.wire.names import is_system_topic

from .topic_shares import Shares, shares_of


async def waiting_counts(mq: Client) -> Any:
    return None


SUMMED = ("queues", "messages", "bytes", "in_per_s", "bytes_in_per_s", "out_per_s")
NO_WAITING = "Pending timers and open transactions are not counted by topic"


async def topic_kinds(mq: Client) -> dict[str, bool]:
    """Each topic's name -> whether it is a system, retry or dead-letter topic."""
    named_after = {name for info in await mq.admin.cluster() for name in (info.broker_name, info.cluster)}
    return {name: name in named_after or _is_system(name) for name in await mq.admin.topics()}


def _is_system(name: str) -> bool:
    return is_system_topic(name) or name.startswith((RETRY_PREFIX, DLQ_PREFIX)) or name.endswith(REPLY_TOPIC_SUFFIX)


def queue_row(stats: QueueStats) -> dict[str, Any]:
    first, end = stats.min_offset, stats.max_offset
    return {"broker": stats.queue.broker_name, "queue": stats.queue.queue_id, "min": first, "max": end, "messages": end - first}


async def topic_rows(mq: Client, system: bool = False) -> list[dict[str, Any]]:
    """The numbers of each topic, summed over the broker groups. With `system`, also those of system, retry and dead-letter topics.

    None stands for what a broker cannot tell. The sentences in a row's `unknown` say why, and name the broker groups that are left out."""
    kinds = {name: is_system for name, is_system in (await topic_kinds(mq)).items() if system or not is_system}
    groups: dict[str, dict[int, str]] = {}
    for info in await mq.admin.cluster():
        groups.setdefault(info.broker_name, {})[info.broker_id] = info.address
    return await _rows(mq, kinds, await shares_of(mq, groups, list(kinds), in_pages=True)) if kinds else []


async def topic_row(mq: Client, name: str) -> dict[str, Any]:
    """One row of `topic_rows`. Raises `RouteNotFound` for an unknown topic."""
    route = await mq.admin.route(name)
    named_after = {one for info in await mq.admin.cluster() for one in (info.broker_name, info.cluster)}
    return (await _rows(mq, {name: name in named_after or _is_system(name)}, await shares_of(mq, route.brokers, [name], in_pages=False)))[0]


async def _rows(mq: Client, kinds: Mapping[str, bool], by_group: Sequence[Shares]) -> list[dict[str, Any]]:
    try:
        waiting, why = await waiting_counts(mq), "only a master of trmq 0.2.0 or newer counts them, for a user with Get on the cluster"
    except TrmqError as error:
        waiting, why = None, str(error)
    rows = []
    for name, is_system in kinds.items():
        shares = [group.topics[name] for group in by_group if name in group.topics]
        unknown = [group.unknown for group in by_group if group.unknown and (name in group.topics or group.is_missing)]
        unknown += [share["unknown"] for share in shares if share["unknown"]] + ([f"{NO_WAITING}: {why}."] if waiting is None else [])
        row: dict[str, Any] = {"topic": name, "system": is_system} | {key: _sum([share[key] for share in shares]) for key in SUMMED}
        row["bytes_estimated"] = row["bytes"] is not None and any(share["bytes_estimated"] for share in shares)
        names = [share["groups"] for share in shares]
        row["groups"] = sorted(set[str]().union(*names)) if names and None not in names else None
        row |= {key: None if waiting is None else waiting.get(name, {}).get(key, 0) for key in ("timers", "transactions")}
        rows.append(row | {"unknown": unknown})
    return rows


def _sum(values: Sequence[Any]) -> float | None:
    return sum(values) if values and None not in values else None
