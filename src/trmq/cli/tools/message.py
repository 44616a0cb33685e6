"""`trmq message`: find messages and their fate, and list pending timers and open transactions."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from typing import Any

from trmq.cli.base.bodies import Bodies
from trmq.cli.base.common import moment_ms, when
from trmq.cli.base.exit_codes import EXIT_FAILED, fail
from trmq.cli.base.options import Format, NameServer
from trmq.cli.base.output import Output, show, show_one
from trmq.cli.base.session import of_all_groups, with_client
from trmq.client import Client
from trmq.client.admin.offset_query import MessageExpired
from trmq.client.internals import Internals
from trmq.client.values.messages import Received
from trmq.cluster_ops.survey.fate import fate_at, fate_of
from trmq.cluster_ops.survey.waiting import open_transactions, pending_timers
from trmq.common.plain_text import escape_controls, printable
from trmq.errors import ConfigError, MessageIllegal, RouteNotFound
from trmq.message import HALF_TOPIC, TRACE_TOPIC, MessageQueue
from trmq.wire.waiting import WAITING_TOPICS


def get_message(
    id: str | None = None,
    *,
    topic: str | None = None,
    queue: str | None = None,
    offset: int | None = None,
    namesrv: NameServer = None,
    output: Format = Output.table,
) -> int:
    """Show one message, and its state in each consumer group. (mqadmin queryMsgById, queryMsgByUniqueKey, queryMsgByOffset)

    Example: trmq message get --topic orders --queue broker-a/3 --offset 120

    Parameters
    ----------
    id
        An offset message id, or a unique key (UNIQ_KEY) together with --topic.
    queue
        With --topic and --offset, in place of an id: BROKER/NUMBER, or only the number if one broker group has the topic.
    offset
        The message's offset in that queue.
    """
    bodies = Bodies()
    # Without an id, all three options are needed. With an id, only --topic is allowed.
    if None in (topic, queue, offset) if id is None else (queue, offset) != (None, None):
        raise ConfigError("name the message by its id, or else by --topic, --queue and --offset")

    async def work(mq: Client) -> int:
        if id is not None:
            found = await _by_id(mq, id, topic)
            if not found:
                return fail(f"topic {topic} has no message with the message id (unique key) {id}", EXIT_FAILED)
        else:
            assert topic is not None
            assert queue is not None
            assert offset is not None
            place = await _queue_named(mq, topic, queue)
            try:
                found = [await mq.admin.message_at(place, offset)]
            # The message is gone, but the groups' offsets still tell something about its fate.
            except MessageExpired as error:
                fate = await fate_at(mq, place, offset)
                if output is Output.table:
                    _show_fate(fate)
                else:
                    show_one({"fate": fate}, output)
                return fail(str(error), EXIT_FAILED)
        for message in found:
            await _show_with_fate(mq, message, bodies, output)
        return bodies.code

    return with_client(work, namesrv)


async def _by_id(mq: Client, id: str, topic: str | None) -> list[Received]:
    """Find a message: by its unique key if `topic` is given, and otherwise by its offset message id. A unique key may have copies."""
    if topic is not None:
        found = await mq.admin.message_by_unique_key(topic, id, waiting=True)
        # A timer or a half message waits in a system topic, where each roll and each check has made a copy. Show one copy of each send.
        waiting = {one.born_ms: one for one in found if one.queue.topic != topic}
        return list(waiting.values()) or found
    try:
        return [await mq.admin.message_by_id(id, listed_only=True)]
    except MessageIllegal as error:
        raise MessageIllegal(f"{error}; to look up a unique key (UNIQ_KEY), add --topic") from None


async def _queue_named(mq: Client, topic: str, text: str) -> MessageQueue:
    """Parse `--queue`: BROKER/NUMBER, or only NUMBER if one broker group has the topic. Raises `ConfigError`."""
    broker, _, number = text.rpartition("/")
    names = [broker] if broker else sorted({stats.queue.broker_name for stats in await mq.admin.topic_stats(topic)})
    if len(names) != 1 or not (number.isascii() and number.isdigit()):
        raise ConfigError(f"--queue {text} does not identify one queue of {topic}: give BROKER/NUMBER, such as {[*names, 'broker-a'][0]}/0")
    return MessageQueue(topic, names[0], int(number))


async def _show_with_fate(mq: Client, message: Received, bodies: Bodies, output: Output) -> None:
    if output is Output.table:
        show_one(fields(message, bodies, output), output)
        _show_fate(await fate_of(mq, message))
    else:
        show_one(fields(message, bodies, output) | {"fate": await fate_of(mq, message)}, output)


def _show_fate(fate: dict[str, Any]) -> None:
    """Print a message's fate: why it still waits, or else its state in each consumer group. What is unknown goes to standard error."""
    if fate["waiting"] is not None:
        print(f"\n{escape_controls(fate['waiting']['text'])}")
    elif fate["groups"]:
        show(
            [{"group": one["group"], "fate": one["state"].replace("_", " "), "detail": one["text"]} for one in fate["groups"]], Output.table
        )
    elif not fate["unknown"]:
        print(escape_controls(f"\nNo group has consumed topic {fate['topic']}."))
    _tell(fate["unknown"])


def _tell(sentences: list[str]) -> None:
    """Print sentences to standard error, behind all that was printed to standard output."""
    sys.stdout.flush()
    for sentence in sentences:
        print(escape_controls(sentence), file=sys.stderr)


def timers_message(topic: str, *, max: int = 100, namesrv: NameServer = None, output: Format = Output.table) -> int:
    """List the pending scheduled messages of a topic, including those with a delay level, sorted by delivery time.

    Parameters
    ----------
    max
        Show at most this many, up to 1000.
    """
    return _show_waiting(lambda mq: pending_timers(mq, topic, max), f"pending scheduled messages in {topic}", "due", namesrv, output)


def transactions_message(topic: str, *, max: int = 100, namesrv: NameServer = None, output: Format = Output.table) -> int:
    """The transactions of a topic that are neither committed nor rolled back.

    Parameters
    ----------
    max
        Show at most this many, up to 1000.
    """
    return _show_waiting(lambda mq: open_transactions(mq, topic, max), f"open transactions in {topic}", "began", namesrv, output)


def _show_waiting(ask: Callable[[Client], Awaitable[dict[str, Any]]], what: str, time: str, namesrv: str | None, output: Output) -> int:
    """Print the pending timers or open transactions that `ask` returns. `what` names them, and `time` is the heading of their time.

    The exit code is 1 if the list may be incomplete. So a script does not take a silent broker for an empty one.
    """

    def readable(row: dict[str, Any]) -> dict[str, Any]:
        own = {time: when(row["at_ms"]), "id": row["message_id"], "broker": row["broker"], "keys": " ".join(row["keys"])}
        return own | {name: row[name] for name in ("tag", "producer_group", "checks") if name in row}

    async def work(mq: Client) -> int:
        found = await ask(mq)
        if found["rows"] or output is not Output.table:
            show([readable(row) for row in found["rows"]] if output is Output.table else found["rows"], output)
        at_least = "at least " if found["unknown"] else ""
        total = [] if found["total"] is None else [f"{what}: {at_least}{found['total']:,}"]
        _tell(total + found["unknown"])
        return EXIT_FAILED if found["unknown"] else 0

    return with_client(work, namesrv)


def query_message(
    topic: str,
    key: str,
    *,
    since: str = "earliest",
    until: str = "latest",
    max: int = 32,
    waiting: bool = False,
    namesrv: NameServer = None,
    output: Format = Output.table,
) -> int:
    """Find the messages of a topic by message key, including scheduled messages and open transactions. (mqadmin queryMsgByKey)

    If only one message has the key, the table is followed by its state in each consumer group.
    `trmq message get` shows that state for any message.

    Parameters
    ----------
    since, until
        Range of store times: 2026-11-20T08:00:00 (local) or milliseconds since 1970.
    max
        Show at most this many messages. A broker returns at most 64.
    waiting
        With `-o json`, also print the pending scheduled messages and open transactions. A table always includes them.
    """
    begin = moment_ms(since)
    end = moment_ms(until)
    bodies = Bodies()

    async def work(mq: Client) -> int:
        try:
            end_ms = end if end >= 0 else (1 << 63) - 1
            found = await mq.admin.messages_by_key(
                topic, key, max_count=max, begin_ms=begin, end_ms=end_ms, waiting=waiting or output is Output.table
            )
        except RouteNotFound:
            # The topic may be in a broker group that is down. Then this raises, instead of saying that the topic does not exist.
            await Internals(mq.admin).broker_groups.check_complete(topic)
            return fail(f"topic {topic} does not exist", EXIT_FAILED)
        if output is not Output.table:
            show([fields(message, bodies, output) for message in found], output)
            return bodies.code
        rows = [row(message, bodies) for message in found]
        show(rows, output, empty=f"no message of {topic} has the message key {key}")
        if len(found) == 1:
            _show_fate(await fate_of(mq, found[0]))
        return bodies.code if found else EXIT_FAILED

    return with_client(of_all_groups(work, topic), namesrv)


def resume_message(id: str, *, namesrv: NameServer = None) -> int:
    """Ask the producers again about a transaction that has exceeded the maximum number of checks.

    Parameters
    ----------
    id
        The offset message id of its message in the topic TRANS_CHECK_MAX_TIME_TOPIC.
    """

    async def work(mq: Client) -> int:
        await mq.admin.resume_transaction(id)
        print("the transaction is open again")
        return 0

    return with_client(work, namesrv)


def trace_message(key: str, *, trace_topic: str = TRACE_TOPIC, namesrv: NameServer = None, output: Format = Output.table) -> int:
    """Who sent and who consumed the messages with this unique key or message key. (mqadmin queryMsgTraceById)

    Parameters
    ----------
    trace_topic
        The topic to which the clients write their message trace.
    """

    async def work(mq: Client) -> int:
        try:
            found = await mq.admin.message_trace(key, trace_topic=trace_topic)
        except RouteNotFound:
            return fail(f"topic {trace_topic} does not exist: set traceTopicEnable=true, and turn on the trace in the clients", EXIT_FAILED)
        rows: list[dict[str, Any]] = [{"kind": record.kind, **record.details} for record in found]
        if output is Output.table:
            rows = [
                {"time": when(each.time_ms), "kind": each.kind, "group": each.group, "id": each.message_id, "success": each.success}
                for each in found
            ]
        show(rows, output, empty=f"no client has traced a message with key {key}")
        return 0 if found else EXIT_FAILED

    return with_client(work, namesrv)


def fields(message: Received, bodies: Bodies, output: Output) -> dict[str, Any]:
    """The message's fields by name. Tables get readable times. The body is None if it cannot be decompressed."""
    found = message.without_body()
    found["body"] = printable(message.body) if bodies.readable(message) else None
    if output is Output.table:
        found |= {"born_ms": when(message.born_ms), "store_ms": when(message.store_ms)}
    return found


def row(message: Received, bodies: Bodies) -> dict[str, Any]:
    """A message's row in the table of `trmq message query`. A timer or a half message is not in its queue yet, so it has no offset."""
    waits = message.queue.topic in WAITING_TOPICS
    place = "open transaction" if message.queue.topic == HALF_TOPIC else "scheduled" if waits else message.queue.queue_id
    return {
        "id": message.message_id,
        "queue": f"{message.queue.broker_name}/{place}",
        "offset": None if waits else message.offset,
        "stored": when(message.store_ms),
        "body": printable(message.body)[:60] if bodies.readable(message) else None,
    }
