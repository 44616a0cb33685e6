"""`trmq consume`: prints messages, one per line."""

from __future__ import annotations

import os
import select
import stat
import sys
from contextlib import suppress
from typing import Any

import trio

from trmq.cli.base.bodies import Bodies
from trmq.cli.base.common import moment_ms
from trmq.cli.base.options import Format, NameServer
from trmq.cli.base.output import Output, as_json, reader_left
from trmq.cli.base.progress import hide_progress, note_progress
from trmq.cli.base.session import with_client
from trmq.client import Client, Consumer, FromWhere, Reader, SimpleConsumer, Sql
from trmq.client.core.unsupported import OnlyApacheProxy
from trmq.common.plain_text import escape_controls, printable
from trmq.errors import ConfigError, RemoteRefused, RouteNotFound, TrmqError
from trmq.wire.retention import TRIAL_GROUP_PREFIX

GROUP_CHARS_MAX = 120
"""The longest group name that every broker accepts."""
FORMER_GROUP = "trmq_consume"
"""The default group of earlier releases, for all topics."""


def consume(
    topic: str,
    *,
    group: str | None = None,
    filter: str = "*",
    sql: str | None = None,
    from_: str | None = None,
    count: int | None = None,
    timeout: float | None = None,
    broadcasting: bool = False,
    orderly: bool = False,
    pop: bool = False,
    peek: bool = False,
    namesrv: NameServer = None,
    output: Format = Output.table,
) -> int:
    """Print messages as they arrive, one per line, until Ctrl-C. Each message is acknowledged after it is printed.

    A message whose body cannot be decompressed is reported and becomes a dead letter of the group (exit code 7).

    Example: trmq consume orders --group audit --from first -o jsonl | jq .body

    Parameters
    ----------
    group
        Consumer group. Its members share the messages, and need the same topic and filter. Default: trmq_consume_TOPIC,
        which starts from the offsets of the group trmq_consume, if there are any.
        The default group is kept for the next call, and raises no alert.
    filter
        Tags, as "paid || refunded".
    sql
        An SQL92 filter on the properties, as "region = 'eu' AND cents > 1000". The brokers need enablePropertyFilter=true.
    from_
        Where a group without offsets starts: first, last (default), or a time as 2026-11-20T08:00:00 (local) or milliseconds since 1970.
    count
        Stop after this many messages.
    timeout
        Stop after this many seconds without a message (exit code 0).
    broadcasting
        Receive every message, independently of the other members.
    orderly
        Consume each queue in order, under a broker lock.
    pop
        Take single messages from all queues, as a simple consumer does. Use it for a group that pops, or a priority topic.
    peek
        Read from the beginning, or --from, without being a member of any group; nothing is acknowledged. Stops at the end.
    """
    if count is not None and count < 1:
        raise ConfigError(f"--count {count}: give at least 1")
    if sql is not None:
        if filter != "*":
            raise ConfigError("--filter and --sql exclude each other: name the tags in --sql, as TAGS IN ('paid', 'refunded')")
        filter = Sql(sql)

    where, since_ms = beginning(from_ or ("first" if peek else "last"))
    # Each topic has its own default group. In a shared group, a member with another topic would be given queues that it does not read.
    name = f"{TRIAL_GROUP_PREFIX}{topic}"[:GROUP_CHARS_MAX] if group is None else group
    bodies = Bodies()

    async def work(mq: Client) -> int:
        if not peek:  # a consumer has no end to work towards
            hide_progress()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(until_output_closes, nursery.cancel_scope)
            await (read(mq) if peek else take(mq))
            nursery.cancel_scope.cancel()
        return bodies.code

    async def take(mq: Client) -> None:
        """Consume as a group member. A message that could not be printed is not acknowledged, so the group gets it again."""
        if await shows_its_brokers(mq) and group is None and not broadcasting:
            await inherit_offsets(mq, name, topic)
        if pop:
            if broadcasting or since_ms is not None:
                raise ConfigError("--pop cannot be combined with --broadcasting, or with a time in --from")
            async with mq.simple_consumer(topic, group=name, filter=filter, from_where=where, orderly=orderly) as popping:
                await put_arriving(popping, count, timeout, bodies, output)
            return
        async with mq.consumer(
            topic, group=name, filter=filter, from_where=where, from_ms=since_ms, broadcasting=broadcasting, orderly=orderly
        ) as consumer:
            await put_arriving(consumer, count, timeout, bodies, output)

    async def read(mq: Client) -> None:
        """Print the messages for `--peek`, without a consumer group."""
        async with mq.reader(topic, filter=filter) as reader:
            if since_ms is not None:
                await reader.seek_to_time(since_ms)
            elif where is FromWhere.LAST:
                await reader.seek_to_end()
            await put_all(reader, count, bodies, output)

    return with_client(work, namesrv)


async def shows_its_brokers(mq: Client) -> bool:
    """Whether the cluster lists its brokers, which Apache's proxy does not.

    Raises if the cluster is unreachable. So the command fails, where a consumer would wait for the cluster.
    """
    try:
        await mq.admin.cluster()
    except OnlyApacheProxy:
        return False
    return True


async def inherit_offsets(mq: Client, group: str, topic: str) -> None:
    """Give a default group without offsets those of `FORMER_GROUP`, so that no message is skipped or comes again.

    Consuming needs neither these rights nor every broker, so a failure is only reported."""
    admin = mq.admin
    former = None
    try:
        with suppress(RemoteRefused):  # the usual answer to a user with rights on its own group
            former = await admin.group(FORMER_GROUP)
        if former is None:
            return
        if await admin.group(group) is None:
            await admin.create_group(group)
        # The default group has its own offsets already.
        elif any(one.queue.topic == topic for one in await admin.progress(group)):
            return
        # The former group may have no offsets in this topic.
        with suppress(ConfigError, RouteNotFound):
            await admin.clone_offsets(FORMER_GROUP, group, topic)
            print(f"group {group} continues from the offsets of group {FORMER_GROUP}; give --peek to read all messages", file=sys.stderr)
    except TrmqError as error:
        problem = f"offsets that an earlier release may have left in group {FORMER_GROUP} are not used ({error})"
        print(escape_controls(f"{problem}: to continue from these offsets, give --group {FORMER_GROUP}"), file=sys.stderr)


async def put_arriving(
    consumer: Consumer | SimpleConsumer, left: int | None, timeout: float | None, bodies: Bodies, output: Output
) -> None:
    """Print and acknowledge at most `left` messages. Stops after `timeout` seconds without a message."""
    while left is None or left > 0:
        message = None
        with trio.move_on_after(float("inf") if timeout is None else timeout):
            message = await consumer.__anext__()
        if message is None:
            return
        # No retry could decompress this body. Level -1 makes the message a dead letter at once.
        if not bodies.readable(message):
            await message.nack(delay_level=-1)
            continue
        put(message, output)
        await message.ack()
        left = None if left is None else left - 1


async def put_all(reader: Reader, left: int | None, bodies: Bodies, output: Output) -> None:
    """Print messages up to the end of the topic, but at most `left`."""
    read = 0
    while left != 0 and (messages := await reader.getmany(32 if left is None else min(32, left))):
        read += len(messages)
        note_progress(f"{read:,} messages read")
        for message in filter(bodies.readable, messages):
            put(message, output)
            left = None if left is None else left - 1


def put(message: Any, output: Output) -> None:
    """Print the whole message, or raise `OSError`. With PYTHONUNBUFFERED a write may be short, and `print` would drop the rest."""
    line = message.body
    if output is not Output.table:
        line = as_json(message.as_dict() | {"body": printable(line)}).encode()
    elif sys.stdout.isatty():  # a pipe gets the body unchanged
        line = escape_controls(printable(line)).encode()
    left = line + b"\n"
    while left:
        taken = sys.stdout.buffer.write(left)
        if not taken:
            raise BlockingIOError("cannot print a message, because standard output is full and non-blocking: redirect it to a file")
        left = left[taken:]
    sys.stdout.buffer.flush()


def beginning(text: str) -> tuple[FromWhere, int | None]:
    """Convert `--from` into the arguments of `Client.consumer`."""
    ms = moment_ms({"first": "earliest", "last": "latest"}.get(text, text))
    if ms <= 0:
        return (FromWhere.FIRST if ms == 0 else FromWhere.LAST), None
    return FromWhere.TIMESTAMP, ms


async def until_output_closes(scope: trio.CancelScope) -> None:
    """Cancel `scope` when the reader of standard output closes the pipe. On Windows only the next write notices that."""
    if hasattr(select, "poll") and stat.S_ISFIFO(os.fstat(sys.stdout.fileno()).st_mode):
        await trio.to_thread.run_sync(reader_left, abandon_on_cancel=True)
        scope.cancel()
