"""Lists, counts and finds the pending timers and the open transactions. A message with a delay level counts as a timer.

As in `handlers.records`, only a Super user sees the content of a message whose transaction is open.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import trio

from trmq.broker.base.census import Found
from trmq.broker.base.turns import Work, finished
from trmq.broker.features.pop.journal import record_at
from trmq.broker.features.transactions import half
from trmq.broker.serving.reports.detours import due_ms, is_recalled, is_unfinished, with_key
from trmq.broker.serving.reports.waiting import census_of
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.broker.tables.deletion import DeletedTopics
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord, RemoteProtocolError
from trmq.log import Store
from trmq.log.base.cold_reads import loaded, read_in_steps
from trmq.log.base.damage import Damaged
from trmq.log.index.key_index import QUERY_MAX
from trmq.message import (
    HALF_TOPIC,
    KEYS,
    PRODUCER_GROUP,
    REAL_TOPIC,
    SCHEDULE_TOPIC,
    TAGS,
    TIMER_DEL_UNIQKEY,
    TIMER_TOPIC,
    UNIQ_KEY,
    StoredMessage,
    encode_host,
    message_id,
)
from trmq.remoting import Answer, Connection, HandlerSteps, Job
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import paced
from trmq.wire.bodies import encode_in_steps
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.waiting import ROWS_MAX, GetWaiting, WaitingCounts, WaitingList, WaitingRow

# How long a count and a list wait for the census. The answer then says how many records are not counted yet.
COUNT_S = 0.3
LIST_S = 3.0

FOUND_BYTES_MAX = 6 << 20
KEYS_CHARS_MAX = 1_000


def list_waiting(round_: Round, conn: Connection, command: Command) -> Answer:
    """List the first timers or open transactions of a topic. With a key, return the waiting records that have this key."""
    opened = round_.opened
    header = command.header(GetWaiting)
    opened.check_committed()
    if header.key is not None:
        return _find(opened, command, header, header.key)
    if not 0 <= header.limit <= ROWS_MAX:
        raise RemoteProtocolError(f"limit is {header.limit}: ask for 0 to {ROWS_MAX} messages", ResponseCode.INVALID_PARAMETER)
    return Job(partial(_list, round_, command, header))


def count_waiting(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with the counts of the pending timers and of the open transactions."""

    async def count() -> bytes:
        timers = await census_of(round_, "timers", COUNT_S)
        transactions = await census_of(round_, "transactions", COUNT_S)
        uncounted = timers.uncounted + transactions.uncounted
        body = WaitingCounts(await timers.counts(), await transactions.counts(), uncounted)
        return encode_response(command, ResponseCode.SUCCESS, body=await finished(encode_in_steps(body)))

    return Job(count)


async def _list(round_: Round, command: Command, header: GetWaiting) -> bytes:
    opened = round_.opened
    census = await census_of(round_, header.kind, LIST_S)
    body = WaitingList(total=census.count(header.topic), uncounted=census.uncounted)
    shows_content = header.kind == "timers" or not round_.broker.guard.limits(command)
    async for found in paced(await census.first(header.topic, header.limit) if header.limit else ()):
        with suppress(CorruptRecord, Damaged):
            if (message := await loaded(opened.store.disk, partial(_read, opened.store, found), is_patient=False)) is not None:
                body.rows.append(_row(opened.store, message, shows_content))
    await trio.lowlevel.checkpoint()
    return encode_response(command, ResponseCode.SUCCESS, body=await finished(encode_in_steps(body)))


def _read(store: Store, found: Found) -> StoredMessage | None:
    record = record_at(store, found.topic, found.queue_id, found.offset)
    return None if record is None else decode_record(record, check_crc=False)


def _row(store: Store, message: StoredMessage, shows_content: bool) -> WaitingRow:
    """Describe one waiting message for the list. Without `shows_content`, its keys and its tag are left out."""
    properties = message.properties
    own_id = message_id(encode_host(message.store_host), message.phy_offset)
    row = WaitingRow(message.born_ms, properties.get(UNIQ_KEY, own_id)[:KEYS_CHARS_MAX], own_id, message.born_ms)
    if shows_content:
        row.keys = properties.get(KEYS, "")[:KEYS_CHARS_MAX].split()
        row.tag = properties.get(TAGS, "")[:KEYS_CHARS_MAX] or None
    if message.topic == HALF_TOPIC:
        row.producer_group = properties.get(PRODUCER_GROUP, "")[:KEYS_CHARS_MAX]
        row.checks = half.checks_of(message)
    else:
        row.at_ms = due_ms(store, message)
    return row


def _find(opened: OpenStore, command: Command, header: GetWaiting, key: str) -> HandlerSteps:
    """Answer with the records that have this key and still wait. Under authorization, only a Super user gets half messages."""

    broker = opened.broker

    def waits(message: StoredMessage) -> bool:
        is_own = message.properties.get(REAL_TOPIC) == header.topic and not broker.deleted.covers(header.topic, message.phy_offset)
        return is_own and TIMER_DEL_UNIQKEY not in message.properties

    body = WaitingList(none_has_waited=opened.store.index is not None)
    room = FOUND_BYTES_MAX
    pace = Pace()
    for topic in (SCHEDULE_TOPIC, TIMER_TOPIC) if broker.guard.limits(command) else (SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC):
        for message in (yield from with_key(opened.store, broker.deleted, topic, key, waits, (header.begin_ms, header.end_ms))):
            body.none_has_waited = False
            if pace.due():
                yield
            if room <= 0 or len(body.records) >= min(header.limit, QUERY_MAX):
                break
            if is_unfinished(opened, message) and not (yield from _is_recalled(opened.store, broker.deleted, message)):
                view = yield from read_in_steps(opened.store.disk, partial(opened.store.stored, message.phy_offset), is_patient=False)
                if view is not None:
                    body.records.append(bytes(view))
                    room -= len(view)
    return encode_response(command, ResponseCode.SUCCESS, body=(yield from encode_in_steps(body)))


def _is_recalled(store: Store, deleted: DeletedTopics, message: StoredMessage) -> Work[bool]:
    """Whether the message is a timer that a recall cancels. This searches the key index."""
    if message.topic != TIMER_TOPIC:
        return False
    recalls = yield from with_key(
        store, deleted, TIMER_TOPIC, message.properties.get(UNIQ_KEY, ""), lambda one: is_recalled(message, [one])
    )
    return bool(recalls)
