"""The console's requests that search, send and resend messages, and list dead letters.

Each runs with a client of the visitor (the person at the browser), so the brokers check that person's rights.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

import trio
from msgspec import Meta, Struct

from trmq.client import Client
from trmq.client.values.forwarding import SYSTEM
from trmq.client.values.messages import Received
from trmq.cluster_ops.survey.reports import is_denial
from trmq.errors import ConfigError, CorruptRecord, MessageIllegal, RemoteRefused, RouteNotFound, TrmqError
from trmq.message import DLQ_PREFIX, TRACE_TOPIC, MessageQueue

from .browse import Browse, browse
from .fields import END_MS, PAGE, Moment, Offset, QueueId, Text, message_row
from .whereabouts import queue_named

PROPERTIES_MAX = 256
ANSWER_S = 3.0
"""A resend stops this long before the deadline of its request, so that it can still report what it has done."""


class Search(Struct):
    """A search for messages. `text` is the key or the message id. A search by "time" gives the newest messages up to `until_ms`."""

    by: Literal["time", "key", "id", "offset"]
    topic: Text = ""
    text: Text = ""
    until_ms: Moment = END_MS
    place: tuple[Text, QueueId, Offset] | None = None
    """For "offset": broker group, queue id and offset. A topic on one broker group needs no name."""


class Trace(Struct):
    """A request for a message's trace. `topic` is the topic that holds the trace records."""

    key: Text
    topic: Text = TRACE_TOPIC


class Letters(Struct):
    """A request for one page of a consumer group's dead letters."""

    group: Text
    before: list[tuple[Text, int, Offset]] | None = None
    """Broker group, queue id and offset: where the page ends in each queue. None: at the newest."""


class Letter(Struct):
    """Identifies one dead letter, and says where it is in the dead-letter topic."""

    offset_message_id: Text
    broker_name: Text
    queue_id: int
    queue_offset: Offset


class Resend(Struct):
    group: Text
    letters: Annotated[list[Letter], Meta(min_length=1, max_length=PAGE)]
    to_origin: bool = False


class Send(Struct):
    topic: Text
    body: str
    tag: Text = ""
    keys: Text = ""
    properties: Annotated[dict[str, str], Meta(max_length=PROPERTIES_MAX)] = {}


async def search(mq: Client, asked: Search) -> object:
    if asked.by == "id":
        rows = [message_row(message) for message in await _by_id(mq, asked.topic, asked.text)]
    elif not asked.topic:
        raise ConfigError("this search needs a topic")
    elif asked.by == "key":
        rows = [
            message_row(message)
            for message in await mq.admin.messages_by_key(asked.topic, asked.text, max_count=PAGE, end_ms=asked.until_ms, waiting=True)
        ]
    elif asked.by == "offset":
        rows = [message_row(await _by_offset(mq, asked))]
    else:
        rows = (await browse(mq, Browse(asked.topic, until_ms=asked.until_ms)))["messages"]
    return _newest_first(rows)


async def _by_offset(mq: Client, asked: Search) -> Received:
    if asked.place is None:
        raise ConfigError("this search needs a broker group, a queue and an offset")
    broker, queue_id, offset = asked.place
    return await mq.admin.message_at(await queue_named(mq, asked.topic, broker, queue_id), offset)


def _newest_first(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return sorted(rows, key=lambda row: (row["store_ms"], row["queue_offset"]), reverse=True)


async def _by_id(mq: Client, topic: str, message_id: str) -> list[Received]:
    """Find the messages with this id. With a topic, it is first tried as a unique key. Then it is tried as an offset message id."""
    if topic and (found := await _by_unique_key(mq, topic, message_id)):
        return found
    try:
        # An offset message id contains a broker's address, and the visitor can write any address there. So only listed brokers are asked.
        return [await mq.admin.message_by_id(message_id, listed_only=True)]
    except MessageIllegal as error:
        if topic:
            return []
        raise MessageIllegal(f"{error}; to look up a unique key (UNIQ_KEY), give its topic too") from None


async def _by_unique_key(mq: Client, topic: str, key: str) -> list[Received]:
    """Search by unique key. If the visitor lacks a right for that, search again without the delayed messages."""
    try:
        return await mq.admin.message_by_unique_key(topic, key, waiting=True)
    except RemoteRefused as error:
        if not is_denial(error):
            raise
        return await mq.admin.message_by_unique_key(topic, key, delayed=False, waiting=True)  # needs a right only on the topic


async def trace(mq: Client, asked: Trace) -> object:
    """Return the trace of a message. It is empty if the trace topic does not exist."""
    try:
        return await mq.admin.message_trace(asked.key, trace_topic=asked.topic)
    except RouteNotFound:
        return []


async def dead_letters(mq: Client, asked: Letters) -> object:
    """Return one page of a group's dead letters, newest first. Each queue gets an equal share of the page.

    `next` in the answer is the `before` of the page with older ones. A damaged record ends the page early, and is reported as `error`.
    """
    left = await _unlisted(mq, asked)
    page = {queue: left[queue][-max(1, PAGE // len(left)) :] for queue in list(left)[:PAGE]}
    left |= {queue: left[queue][: -len(part)] for queue, part in page.items()}
    rows = []
    problem = None
    try:
        async for letter in mq.admin.dead_letters_of(asked.group, offsets=page):
            rows.append(message_row(letter) | {"origin_topic": letter.origin_topic, "reason": letter.reason})
    except CorruptRecord as error:
        problem = str(error)
    older = [(queue.broker_name, queue.queue_id, part.stop) for queue, part in left.items() if part]
    return {"letters": _newest_first(rows), "next": older or None, "error": problem}


async def _unlisted(mq: Client, asked: Letters) -> dict[MessageQueue, range]:
    """Return the offsets that no earlier page has listed, for each dead-letter queue that has some."""
    topic = DLQ_PREFIX + asked.group
    try:
        stored = {one.queue: range(one.min_offset, one.max_offset) for one in await mq.admin.topic_stats(topic)}
    except RouteNotFound:
        return {}
    if asked.before is not None:
        ends = {MessageQueue(topic, broker, queue_id): end for broker, queue_id, end in asked.before}
        stored = {queue: range(part.start, min(part.stop, ends.get(queue, 0))) for queue, part in stored.items()}
    return {queue: part for queue, part in stored.items() if part}


async def resend(mq: Client, asked: Resend, dry_run: bool = False) -> object:
    """Send the chosen dead letters again, and return the outcome for each id.

    An error is raised only if no letter has an outcome yet. Otherwise the error becomes the outcome of the remaining letters.
    """
    ids = [one.offset_message_id for one in asked.letters]
    # In each queue, only the range from the first to the last chosen letter is read.
    offsets = dict[MessageQueue, range]()
    for one in sorted(asked.letters, key=lambda one: one.queue_offset):
        queue = MessageQueue(DLQ_PREFIX + asked.group, one.broker_name, one.queue_id)
        offsets[queue] = range(offsets[queue].start if queue in offsets else one.queue_offset, one.queue_offset + 1)
    letters = mq.admin.dead_letters_of(asked.group, ids=ids, offsets=offsets)
    done = dict[str, object]()
    # The outcome of each letter that the loop does not reach.
    others = {"outcome": "unknown", "detail": "the time ran out: resend it again"}
    with trio.move_on_at(trio.current_effective_deadline() - ANSWER_S):
        try:
            async for letter in letters:
                done[letter.offset_message_id] = await letters.resend(letter, to_origin=asked.to_origin, dry_run=dry_run)
            others = {"outcome": "failed", "detail": f"group {asked.group} has no such dead letter"}
        except TrmqError as error:
            if not done:
                raise
            others = {"outcome": "failed", "detail": str(error)}
    return {one: done.get(one, others) for one in ids}


async def send(mq: Client, asked: Send) -> object:
    """Send one message. No topic is created, because its name may have a typing error."""
    if reserved := sorted(SYSTEM & asked.properties.keys()):
        raise MessageIllegal(f"property {reserved[0]} is reserved for brokers and clients: give it another name")
    async with mq.producer(group="trmq-console", create_topics=False) as producer:
        body = asked.body.encode()
        sent = await producer.send(asked.topic, body, tag=asked.tag or None, keys=asked.keys.split(), properties=asked.properties)
    where = {"broker_name": sent.queue.broker_name, "queue_id": sent.queue.queue_id, "queue_offset": sent.offset}
    return {"status": sent.status.name, "message_id": sent.message_id, **where}
