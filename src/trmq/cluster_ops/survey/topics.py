"""Builds an operator's rows for topics and their queues, from the numbers of all broker groups."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from trmq.client import Client
from trmq.client.admin import QueueStats
from trmq.client.internals import Internals
from trmq.errors import RemoteRefused
from trmq.message import DLQ_PREFIX, REPLY_TOPIC_SUFFIX, RETRY_PREFIX
from trmq.wire.names import is_system_topic
from trmq.wire.retention import NO_RULE

from .topic_shares import Shares, shares_of
from .waiting import open_transactions, pending_timers, waiting_counts

SUMMED = ("queues", "messages", "bytes", "in_per_s", "bytes_in_per_s", "out_per_s")
WAITING = {"timers": pending_timers, "transactions": open_transactions}
NO_WAITING = (
    "Scheduled messages and transactions are not counted: a broker group does not answer, is still counting, or runs Apache RocketMQ or "
    "an older trmq."
)


async def topic_kinds(mq: Client) -> dict[str, bool]:
    """Each topic's name -> whether it is a system, retry or dead-letter topic."""
    named_after = await _named_after(mq)
    return {name: name in named_after or _is_system(name) for name in await mq.admin.topics()}


async def _named_after(mq: Client) -> set[str]:
    """The names of the topics that are named after a broker group or a cluster. Each broker has one of each kind."""
    return {name for info in await mq.admin.cluster() for name in (info.broker_name, info.cluster)}


def _is_system(name: str) -> bool:
    return is_system_topic(name) or name.startswith((RETRY_PREFIX, DLQ_PREFIX)) or name.endswith(REPLY_TOPIC_SUFFIX)


def queue_row(stats: QueueStats) -> dict[str, Any]:
    first = stats.min_offset
    end = stats.max_offset
    return {"broker": stats.queue.broker_name, "queue": stats.queue.queue_id, "min": first, "max": end, "messages": end - first}


async def topic_rows(mq: Client, system: bool = False) -> list[dict[str, Any]]:
    """The numbers of each topic, summed over the broker groups. With `system`, also those of system, retry and dead-letter topics.

    None stands for what a broker cannot tell. The sentences in a row's `unknown` say why, and name the broker groups that are left out."""
    kinds = {name: is_system for name, is_system in (await topic_kinds(mq)).items() if system or not is_system}
    if not kinds:
        return []
    groups = await Internals(mq.admin).broker_groups.running()
    by_group = await shares_of(mq, groups, list(kinds), in_pages=True)
    # A broker group that has not answered is not asked again, so that it costs only one timeout.
    waiting = None if any(group.is_missing for group in by_group) else await waiting_counts(mq)
    rows = [_row(name, is_system, by_group) for name, is_system in kinds.items()]
    for row in rows:
        if waiting is None:
            row["unknown"].append(NO_WAITING)
        else:
            row |= {kind: waiting.get(row["topic"], {}).get(kind, 0) for kind in WAITING}
    return rows


async def topic_row(mq: Client, name: str) -> dict[str, Any]:
    """One row of `topic_rows`. It needs only Get on the topic. Raises `RouteNotFound` for an unknown topic."""
    route = await mq.admin.route(name)
    by_group = await shares_of(mq, route.brokers, [name], in_pages=False)
    row = _row(name, name in await _named_after(mq) or _is_system(name), by_group)
    if not any(group.is_missing for group in by_group):
        for kind, listed in WAITING.items():
            try:
                found = await listed(mq, name, limit=0)
            except RemoteRefused as error:  # Apache's brokers may refuse a request that they do not know
                found = {"unknown": [f"The {kind} are not counted: {error}"]}
            row[kind] = None if found["unknown"] else found["total"]
            row["unknown"] += found["unknown"]
    gone = await Internals(mq.admin).broker_groups.gone(route)
    row["unknown"] += [f"The numbers do not include broker group {group}: it is down." for group in gone]
    return row


def _row(name: str, is_system: bool, by_group: Sequence[Shares]) -> dict[str, Any]:
    """Join the broker groups' shares of one topic into a row. The counts of timers and transactions are left None."""
    shares = [group.topics[name] for group in by_group if name in group.topics]
    row: dict[str, Any] = {"topic": name, "system": is_system} | {key: _sum([share[key] for share in shares]) for key in SUMMED}
    row["bytes_estimated"] = row["bytes"] is not None and any(share["bytes_estimated"] for share in shares)
    names = [share["groups"] for share in shares]
    row["groups"] = sorted(set[str]().union(*names)) if names and None not in names else None
    unknown = [group.unknown for group in by_group if name in group.topics or group.is_missing] + [share["unknown"] for share in shares]
    rules = list(dict.fromkeys(share["retention"] for share in shares))
    rule = next((rule for rule in rules if rule != NO_RULE), NO_RULE)
    row |= {"keep_hours": rule.hours, "until_read": list(rule.groups), "held": [one for share in shares for one in share["held"]]}
    if len(rules) > 1:
        unknown.append(f"Not all broker groups have this retention of {name}: set it again with `trmq topic create`.")
    return row | dict.fromkeys(WAITING) | {"unknown": list(filter(None, unknown))}


def _sum(values: Sequence[Any]) -> float | None:
    """The sum of the values, or None if there are none or one is unknown."""
    return sum(values) if values and None not in values else None
