"""Finding single messages: by id (a log offset), by key or UNIQ_KEY, and the raw units of a consume queue.

Source: ref:client#11; `QueryMessageProcessor`, `AdminBrokerProcessor#queryConsumeQueue`.
"""

from __future__ import annotations

from functools import partial
from itertools import starmap

from trmq.broker.serving.handlers.cold import waits_for_the_disk
from trmq.broker.serving.handlers.records import permitted_record
from trmq.broker.serving.reports.detours import search_waits
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.errors import RemoteProtocolError
from trmq.log.base.cold_reads import read_in_steps
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNIT
from trmq.log.index.key_search import KeySearch, KeysSearch
from trmq.remoting import Answer, Connection, HandlerSteps, Job
from trmq.wire.bodies import encode_in_steps
from trmq.wire.bodies.report import ConsumeQueueData, QueryConsumeQueueResponseBody
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.admin import QueryConsumeQueue
from trmq.wire.headers.pull import QueryMessage, QueryMessageResponse, ViewMessage, decode_key_list

UNITS_MAX = 10_000
"""Units of one QUERY_CONSUME_QUEUE answer."""
KEYS_MAX = 256
"""Keys that one QUERY_MESSAGE searches for. The answer tells the client which are left."""


@waits_for_the_disk
def view_message(round_: Round, conn: Connection, command: Command) -> Answer:
    """Return the record at a log offset, as it is stored."""
    opened = round_.opened
    header = command.header(ViewMessage)
    # A slave compares its log with this one. The record at that offset may be of any topic, also a hidden one.
    compares_logs = bool(header.checked) and not round_.broker.guard.limits(command)
    try:
        view = permitted_record(opened, conn, command, header.offset, "Get", "Sub", also_hidden=compares_logs)
    except Damaged as damaged:
        # With the usual code of an error, the slave would conclude that the logs have diverged.
        if compares_logs and damaged.is_lasting:
            raise RemoteProtocolError(f"it is damaged: {damaged}", ResponseCode.SERVICE_NOT_AVAILABLE) from None
        raise
    if view is None:
        raise RemoteProtocolError(f"can not find message by the offset, {header.offset}", ResponseCode.SYSTEM_ERROR)
    return encode_response(command, ResponseCode.SUCCESS, body=view)


def query_message(round_: Round, conn: Connection, command: Command) -> Answer:
    """Return the records with a key in a time range, newest first.

    A query by UNIQ_KEY gets the configured number, whatever it asks for. A query that needs more than one step drops its results, waits for
    a free slot, and restarts, because the results of each query may fill a frame. A query for several keys always waits for a slot.
    """
    broker = round_.broker
    opened = round_.opened
    header = command.header(QueryMessage)
    opened.check_committed()
    count = broker.config.default_query_max_num if header.unique_key_query else header.max_num
    key = header.key
    if header.index_type == "T" and not key.startswith("T#"):
        key = f"T#{key}"  # 5.4 asks for a tag by an index type of its own

    def begin(key: str, from_phy: int = 0) -> KeySearch:
        most = min(count, broker.config.max_msgs_num_batch)
        return opened.store.search(
            header.topic,
            key,
            max_count=most,
            begin_ms=header.begin_timestamp,
            end_ms=header.end_timestamp,
            from_phy=max(from_phy, broker.deleted.hidden_below(header.topic)),
        )

    def answer(search: KeySearch) -> bytes:
        fields = QueryMessageResponse(*opened.store.indexed())
        if not search.found:
            return encode_response(
                command, ResponseCode.QUERY_NOT_FOUND, fields, remark="can not find message, maybe time range not correct"
            )
        return encode_response(command, ResponseCode.SUCCESS, fields, body=b"".join(search.found))

    async def in_turn() -> bytes:
        async with broker.searches:
            search = begin(key)
            for wait in search_waits(opened.store, search):
                await wait()
            return answer(search)

    async def all_in_turn(keys: list[tuple[str, int]]) -> bytes:
        async with broker.searches:
            search = KeysSearch(starmap(begin, keys))
            for wait in search_waits(opened.store, search):
                await wait()
            fields = QueryMessageResponse(*opened.store.indexed(), trmq_keys_searched=search.searched)
            return encode_response(command, ResponseCode.SUCCESS, fields, body=b"".join(search.found))

    if header.trmq_keys is not None:
        return Job(partial(all_in_turn, decode_key_list(header.trmq_keys, KEYS_MAX)))
    quick = begin(key)
    return answer(quick) if next(search_waits(opened.store, quick), None) is None else Job(in_turn)


def query_consume_queue(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Units of a queue from `index` on, and what the group (if given) subscribes to."""
    body, remark = yield from read_in_steps(
        round_.opened.store.disk, partial(_units, round_.opened, command.header(QueryConsumeQueue)), is_patient=False
    )
    return encode_response(command, ResponseCode.SUCCESS, remark=remark, body=(yield from encode_in_steps(body)))


def _units(opened: OpenStore, header: QueryConsumeQueue) -> tuple[QueryConsumeQueueResponseBody, str | None]:
    """Build the body of the answer. Also returns a remark if `index` is outside the queue."""
    queue = None if header.topic is None or header.queue_id is None else opened.store.queue(header.topic, header.queue_id)
    if queue is None:
        raise RemoteProtocolError(f"{header.queue_id}@{header.topic} is not exist!", ResponseCode.SYSTEM_ERROR)
    body = QueryConsumeQueueResponseBody(max_queue_index=queue.max_offset, min_queue_index=queue.min_offset)
    if header.consumer_group is not None:
        known = opened.broker.clients.consumers.get(header.consumer_group)
        subscription = None if known is None else known.subscriptions.get(header.topic or "")
        if subscription is None:
            body.filter_data = f"{header.consumer_group}@{header.topic} is not online!"
        else:
            body.subscription_data = subscription.data
    index = header.index or 0
    count = min(max(header.count or 0, 0), UNITS_MAX)
    if not queue.min_offset <= index < queue.max_offset:
        return body, f"Index {index} of {header.queue_id}@{header.topic} is not exist!"
    while len(body.queue_data) < count:
        units = queue.units(index + len(body.queue_data), count - len(body.queue_data))
        if not units:
            break
        body.queue_data += [ConsumeQueueData(phy, size, tags) for phy, size, tags in UNIT.iter_unpack(units)]
    return body, None
