"""`trmq topic`: create, list, show, purge, delete."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from trmq.cli.base.common import when
from trmq.cli.base.exit_codes import fail
from trmq.cli.base.options import Format, NameServer
from trmq.cli.base.output import Output, show, show_one
from trmq.cli.base.session import of_all_groups, with_client
from trmq.client import Client
from trmq.client.admin.admin import NEW_TOPIC_QUEUES
from trmq.client.internals import Internals
from trmq.client.topic_retention import set_rule
from trmq.cluster_ops.survey.topics import queue_row, topic_row, topic_rows
from trmq.common.plain_text import amount, escape_controls
from trmq.errors import ConfigError, RouteNotFound

from .limits import limit_topic as limit_topic
from .limits import send_limit_for_people
from .topic_retention import masters_with, refuse_to_hide, retention_attributes, retention_for_people, tell_retention

UNKNOWN = "?"
SORT_KEYS = {"messages": "messages", "bytes": "bytes", "in": "in_per_s", "bytes-in": "bytes_in_per_s", "out": "out_per_s"}
"""The key in a topic's row for each word of `--sort`."""


def list_topic(
    *,
    all: bool = False,
    sort: Literal["name", "messages", "bytes", "in", "bytes-in", "out"] = "name",
    namesrv: NameServer = None,
    output: Format = Output.table,
) -> int:
    """List the topics with their messages, bytes, rates, consumer groups, scheduled messages and open transactions.

    (mqadmin topicList, statsAll)

    Rates are those of the last minute. A size with ~ is an estimate.

    Example: trmq topic list --all --sort bytes

    Parameters
    ----------
    all
        Also system, retry and dead-letter topics.
    sort
        The column to sort by, the largest number first. `in`, `bytes-in` and `out` are the rates.
    """

    async def work(mq: Client) -> None:
        rows = await topic_rows(mq, all)
        if sort in SORT_KEYS:
            rows.sort(key=lambda row: -(row[SORT_KEYS[sort]] or 0))
        if output is not Output.table:
            show(rows, output)
        else:
            counted = [_for_people(row) | {"groups": UNKNOWN if row["groups"] is None else len(row["groups"])} for row in rows]
            show(counted, output, empty="no topics (yet); --all shows system topics")
            _say_unknown(rows)

    return with_client(of_all_groups(work), namesrv)


def _for_people(row: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a topic's row for a table. A value that is not known becomes `UNKNOWN`, and an estimated size begins with ~."""
    shown = {
        "topic": row["topic"],
        "queues": row["queues"],
        "messages": row["messages"],
        "bytes": None if row["bytes"] is None else "~" * row["bytes_estimated"] + amount(row["bytes"]),
        "in/s": None if row["in_per_s"] is None else round(row["in_per_s"], 1),
        "bytes in/s": None if row["bytes_in_per_s"] is None else amount(row["bytes_in_per_s"]),
        "out/s": None if row["out_per_s"] is None else round(row["out_per_s"], 1),
        "groups": None if row["groups"] is None else ", ".join(row["groups"]) or "none",
        "scheduled (pending)": row["timers"],
        "open transactions": row["transactions"],
    }
    return {name: UNKNOWN if value is None else value for name, value in shown.items()}


def _say_unknown(rows: Sequence[Mapping[str, Any]]) -> None:
    """Print to standard error why values of these rows are unknown, each reason once."""
    for sentence in dict.fromkeys(sentence for row in rows for sentence in row["unknown"]):
        print(escape_controls(sentence), file=sys.stderr)


def create_topic(
    topic: str,
    *,
    queues: int | None = None,
    perm: int | None = None,
    order: bool | None = None,
    priority: bool = False,
    type: Literal["normal", "fifo", "delay", "transaction", "lite", "priority", "mixed"] | None = None,
    keep: str | None = None,
    until_read: str | None = None,
    cluster: str | None = None,
    broker: str | None = None,
    yes: bool = False,
    namesrv: NameServer = None,
) -> int:
    """Create a topic, or change one that exists. (mqadmin updateTopic)

    Removing queues or shortening --keep hides messages from consumers, so it needs --yes.

    Example: trmq topic create orders --queues 16 --keep 7d --until-read billing

    Parameters
    ----------
    topic
        Letters, digits and %|-_, at most 127 characters.
    queues
        Queues on each broker. [default: unchanged; new topic: 8]
    perm
        2 write, 4 read, 6 both. [default: unchanged; new topic: 6]
    order
        Mark it as an order topic; --order=false removes the mark. [default: unchanged; new topic: False]
    priority
        Make it a priority topic. Each queue is one priority.
    type
        The kind of message that gRPC clients may send (message.type). [default: unchanged; new topic: any but lite]
    keep
        How long messages stay: 30m, 12h, 7d, or "default" for the broker's fileReservedTime. A shorter time frees no disk space.
        [default: unchanged]
    until_read
        Keep each message until these consumer groups have read it: names with commas, or "" for none. [default: unchanged]
    cluster
        Only on this cluster's brokers.
    broker
        Only on the broker at this address (host:port).
    yes
        Do it even if it hides messages.
    """
    if priority and type not in (None, "priority"):
        raise ConfigError(f"a topic has one type: give --priority or --type {type}")
    retention = retention_attributes(keep, until_read)

    async def work(mq: Client) -> None:
        # `before` is the topic's largest number of queues on a broker, or 0 for a new topic.
        before, messages = await mq.admin.hidden(topic, queues, cluster=cluster, broker=broker)
        if messages and not yes:
            raise ConfigError(
                f"topic {topic} exists with {before} queues on a broker; with {queues} queues, consumers would not see {messages:,} of "
                f"its messages: add --yes to do it, or --queues {before}"
            )
        if retention and before and not yes:
            await refuse_to_hide(mq, topic, retention, [broker] if broker else await masters_with(mq, topic, cluster))
        kind = {"message.type": (type or "priority").upper()} if type or priority else {}
        changes_only_retention = retention and before and not (broker or kind) and (queues, perm, order) == (None, None, None)
        if changes_only_retention:
            addresses = await masters_with(mq, topic, cluster)
            await set_rule(mq.admin, topic, retention, addresses)
        else:
            addresses = [broker] if broker else list((await Internals(mq.admin).every_master(cluster)).values())
            await mq.admin.create_topic(
                topic, queues=queues, perm=perm, order=order, attributes=kind | retention, shrink=True, cluster=cluster, broker=broker
            )
        if before and queues is None:
            print(f"topic {topic} is set, and keeps its queues")
        else:
            done = f"changed from {before} to" if before else "created with"
            where = f"the broker at {broker}" if broker else "each broker"
            print(f"topic {topic} {done} {queues or NEW_TOPIC_QUEUES} queues on {where}")
        if retention:
            await tell_retention(mq, topic, retention, addresses)

    return with_client(work, namesrv)


def show_topic(topic: str, *, totals: bool = False, namesrv: NameServer = None, output: Format = Output.table) -> int:
    """A topic's statistics and consumer groups, and each queue's offsets and newest message. (mqadmin topicStatus, topicRoute)

    Example: trmq topic show orders --totals -o json

    Parameters
    ----------
    topic
        The topic's name.
    totals
        Only the statistics of the whole topic. Without it, JSON has only the queues.
    """

    async def work(mq: Client) -> None:
        stats = [] if totals else await mq.admin.topic_stats(topic)
        if output is Output.table:
            row = await topic_row(mq, topic)
            if row["messages"] is None and stats:  # a user who may only consume or change the topic sees its queues
                row |= {"queues": len(stats), "messages": sum(one.max_offset - one.min_offset for one in stats)}
            show_one(_for_people(row) | retention_for_people(row) | await send_limit_for_people(mq, topic), output)
            _say_unknown([row])
        elif totals:
            show_one(await topic_row(mq, topic), output)
        if not totals:
            show([queue_row(one) | {"newest": when(one.last_update_ms)} for one in stats], output)

    return with_client(of_all_groups(work, topic), namesrv)


def purge_topic(topic: str, *, yes: bool = False, cluster: str | None = None, namesrv: NameServer = None) -> int:
    """Hide all messages that a topic has now; needs --yes.

    The topic, its settings and its consumer groups stay. Scheduled messages and open transactions are still delivered later.
    A purge frees no disk space and erases no bytes.

    Example: trmq topic purge orders --yes
    """

    async def work(mq: Client) -> int | None:
        if topic not in await mq.admin.topics():
            await Internals(mq.admin).check_absent(topic, cluster)
            return fail(f"topic {topic} does not exist")
        if not yes:
            raise ConfigError(f"purging topic {topic} loses its messages; add --yes to do it")
        messages = await mq.admin.purge_topic(topic, cluster=cluster)
        print(f"topic {topic} purged: {messages:,} messages are hidden, and their files stay until they expire")
        return None

    return with_client(work, namesrv)


def delete_topic(topic: str, *, yes: bool = False, cluster: str | None = None, namesrv: NameServer = None) -> int:
    """Delete a topic and its messages; needs --yes. (mqadmin deleteTopic)"""

    async def work(mq: Client) -> int | None:
        try:
            await Internals(mq.admin).route_to_change(topic, cluster)  # it asks all name servers: one may have missed an earlier deletion
        except RouteNotFound:
            return fail(f"topic {topic} does not exist")
        if not yes:
            raise ConfigError(f"deleting topic {topic} loses its messages; add --yes to do it")
        await mq.admin.delete_topic(topic, cluster=cluster)
        print(f"topic {topic} deleted")
        return None

    return with_client(work, namesrv)
