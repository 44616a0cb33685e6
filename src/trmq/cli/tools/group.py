"""`trmq group`: create, list, show (lag), reset and clone offsets, delete.

`limit`, `pause` and `resume` are in `limits.py`. They are imported here, because the command tree looks for them in this module.
"""

from __future__ import annotations

from typing import Any

from trmq.cli.base.common import moment_ms, when
from trmq.cli.base.exit_codes import fail
from trmq.cli.base.options import Change, Format, NameServer
from trmq.cli.base.output import Output, as_json, show
from trmq.cli.base.session import of_all_groups, unless_denied, with_client
from trmq.client import Client
from trmq.client.internals import Internals
from trmq.cluster_ops.survey.causes import duration
from trmq.cluster_ops.survey.groups import group_rows, group_view
from trmq.common.plain_text import escape_controls
from trmq.errors import ConfigError

from .limits import limit_group as limit_group
from .limits import pause_group as pause_group
from .limits import resume_group as resume_group


def list_group(*, all: bool = False, namesrv: NameServer = None, output: Format = Output.table) -> int:
    """List consumer groups with their consumers, lag, dead letters and findings. `--all` includes system groups.
    (mqadmin consumerProgress)"""

    async def work(mq: Client) -> None:
        rows = await group_rows(mq, unless_denied, system=all)
        if output is Output.table:
            rows = [_for_people(row) | {"finding": ", ".join(_causes(row["findings"]))} for row in rows]
        show(rows, output, empty="no groups (yet); --all shows system groups")

    return with_client(of_all_groups(work), namesrv)


def _for_people(row: dict[str, Any]) -> dict[str, Any]:
    """Convert a row for a table: its age in words, readable headings, and no `stuck` or `findings`, which are printed separately."""
    headings = {"age_ms": "oldest", "retries": "max retries"}
    shown = {headings.get(key, key): value for key, value in row.items() if key not in ("stuck", "findings")}
    return shown | {"oldest": None if row["age_ms"] is None else duration(row["age_ms"])}


def _causes(findings: list[dict[str, Any]]) -> list[str]:
    """The cause of each finding in a few words, without duplicates."""
    return list(dict.fromkeys(("STUCK: " if one["stuck"] else "") + one["cause"].replace("_", " ") for one in findings))


def create_group(
    group: str,
    *,
    retries: int | None = None,
    retry_delays: str | None = None,
    broadcast: Change = None,
    enabled: Change = None,
    orderly: Change = None,
    lite_topics_of: str | None = None,
    cluster: str | None = None,
    namesrv: NameServer = None,
) -> int:
    """Create a consumer group, or change one that exists. (mqadmin updateSubGroup)

    Settings that you do not give keep their values.

    Parameters
    ----------
    retries
        Redeliveries before a message goes to the dead letters (retryMaxTimes). [new group: 16]
    retry_delays
        Seconds before the first retry, the second, and so on: 1,10,60. The last one repeats. [new group: levels]
    broadcast
        Whether broadcasting is allowed. [new group: True]
    enabled
        Whether the group may consume at all. [new group: True]
    orderly
        Whether gRPC consumers get each message group in order (consumeMessageOrderly). [new group: in FIFO topics]
    lite_topics_of
        The group consumes the lite topics of this topic (lite.bind.topic). Implies --orderly.
    """
    in_order = True if lite_topics_of and orderly is None else orderly
    delays = None if retry_delays is None else _seconds(retry_delays)

    async def work(mq: Client) -> None:
        settings: dict[str, object] = {"retryMaxTimes": retries, "consumeBroadcastEnable": broadcast, "consumeEnable": enabled}
        settings |= {"consumeMessageOrderly": in_order, "attributes": {"+lite.bind.topic": lite_topics_of} if lite_topics_of else None}
        given = {name: value for name, value in settings.items() if value is not None}
        # The command must fail while a master is down. `create_group` alone may only warn then, so that applications can start.
        await Internals(mq.admin).every_master(cluster)
        await mq.admin.create_group(group, cluster=cluster, retry_delays=delays, **given)

    return with_client(work, namesrv)


def _seconds(text: str) -> list[float]:
    """Parse `--retry-delays`. The word `levels` gives an empty list, which means the broker's delay levels. Raises `ConfigError`."""
    try:
        return [] if text == "levels" else [float(part) for part in text.split(",")]
    except ValueError:
        raise ConfigError(f"--retry-delays {text}: give seconds with commas between them, such as 1,10,60, or the word levels") from None


def show_group(
    group: str, *, topic: str | None = None, why: bool = False, namesrv: NameServer = None, output: Format = Output.table
) -> int:
    """Lag and owner of each queue, the consumers, and why the group does not keep up. (mqadmin consumerProgress -g, consumerConnection)

    The lag is the messages that the group still has to finish. "oldest" (in JSON: age_ms) is the age of the oldest of them.
    "consumed up to" (in JSON: last_consumed) is the time at which the last consumed message was stored.

    Parameters
    ----------
    why
        Only the findings. With `-o json`: one object that has the findings, the members and the queues.
    """

    async def work(mq: Client) -> int | None:
        if await mq.admin.group(group) is None:
            return fail(f"group {group} does not exist")
        view = await group_view(mq, group, topic)
        if output is not Output.table and why:
            print(as_json(view))
        elif output is not Output.table:
            show([_queue_row(row, "last_consumed") for row in view["queues"]], output)
        else:
            if not why:
                _show_tables(group, view)
            _show_findings(view, even_none=why)
        return None

    return with_client(of_all_groups(work, topic), namesrv)


def _queue_row(row: dict[str, Any], last: str) -> dict[str, Any]:
    """The row of a queue, with `last_ms` replaced by a readable time under the key `last`."""
    return {key: value for key, value in row.items() if key != "last_ms"} | {last: when(row["last_ms"])}


def _show_tables(group: str, view: dict[str, Any]) -> None:
    rows = [_for_people(_queue_row(row, "consumed_up_to")) for row in view["queues"]]
    show(rows, Output.table, empty=f"group {group} has not consumed anything")
    show(view["members"], Output.table, empty="no consumer is online")
    if view["waiting_retries"]:
        print(f"retries that are not due yet: {view['waiting_retries']}, so the lag is {view['lag']}")
    if view["dead_letters"]:
        print(f"dead letters: {view['dead_letters']} (trmq dlq list {group})")


def _show_findings(view: dict[str, Any], *, even_none: bool) -> None:
    """Print each finding with its remedy, and then what is unknown. With `even_none`, also say that there is no finding."""
    for finding in view["findings"]:
        print(f"{'STUCK' if finding['stuck'] else 'note'}: {escape_controls(finding['text'])}\n  {escape_controls(finding['remedy'])}")
    if even_none and not view["findings"]:
        print(f"no problem found; the lag is {view['lag']}")
    for sentence in view["unknown"]:
        print(f"unknown: {escape_controls(sentence)}")


def reset_group(group: str, topic: str, to: str, *, yes: bool = False, namesrv: NameServer = None, output: Format = Output.table) -> int:
    """Reset the consumer group's offsets in a topic; needs --yes. (mqadmin resetOffsetByTime)

    Example: trmq group reset billing orders 2026-11-20T08:00:00 --yes

    Parameters
    ----------
    to
        earliest, latest, a time as 2026-11-20T08:00:00 (local) or milliseconds since 1970.
    """
    ms = moment_ms(to)

    async def work(mq: Client) -> int | None:
        if await mq.admin.group(group) is None:
            return fail(f"group {group} does not exist")
        if topic not in await mq.admin.topics():
            await Internals(mq.admin).check_absent(topic)
            return fail(f"topic {topic} does not exist")
        if not yes:
            raise ConfigError(f"resetting {group} on {topic} makes the group skip or repeat messages; add --yes to do it")
        moved = await mq.admin.reset_offset(group, topic, to_ms=ms)
        show([{"broker": q.broker_name, "queue": q.queue_id, "offset": offset} for q, offset in sorted(moved.items())], output)
        return None

    return with_client(work, namesrv)


def clone_group(
    source: str, target: str, topic: str, *, yes: bool = False, namesrv: NameServer = None, output: Format = Output.table
) -> int:
    """Give the group TARGET the offsets that SOURCE has in a topic; needs --yes. (mqadmin cloneGroupOffset)"""
    if not yes:
        raise ConfigError(f"moving {target} on {topic} makes the group skip or repeat messages; add --yes to do it")

    async def work(mq: Client) -> None:
        moved = await mq.admin.clone_offsets(source, target, topic)
        show([{"broker": q.broker_name, "queue": q.queue_id, "offset": offset} for q, offset in sorted(moved.items())], output)

    return with_client(work, namesrv)


def delete_group(group: str, *, topic: str | None = None, yes: bool = False, cluster: str | None = None, namesrv: NameServer = None) -> int:
    """Delete a group, its offsets, retry and dead-letter topics; needs --yes. (mqadmin deleteSubGroup)

    Parameters
    ----------
    topic
        Delete only the group's offsets in this topic, so that its messages are no longer kept for the group.
    """

    async def leave(mq: Client, topic: str) -> int | None:
        if not yes:
            raise ConfigError(f"group {group} loses its place in topic {topic}, and the messages that it has not read; add --yes to do it")
        if not await mq.admin.end_subscription(group, topic, cluster=cluster):
            return fail(f"group {group} has not subscribed to topic {topic}")
        print(f"topic {topic} no longer keeps messages for group {group}")
        return None

    async def work(mq: Client) -> int | None:
        if topic is not None:
            return await leave(mq, topic)
        if await mq.admin.group(group) is None:
            return fail(f"group {group} does not exist")
        if not yes:
            raise ConfigError(f"deleting group {group} loses its offsets and dead letters; add --yes to do it")
        await mq.admin.delete_group(group, cluster=cluster)
        print(f"group {group} deleted")
        return None

    return with_client(work, namesrv)
