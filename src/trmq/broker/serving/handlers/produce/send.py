"""The handlers of a producer's sends: one message (request codes 10, 310), or a batch (320, or any of them with `batch`).

This is the reference implementation of a send, and the hot path of a broker without the Rust kernel. The kernel's path (`send_runs`) must
give the same bytes, and leaves all unusual sends to this file.

**A handler only appends to memory, and never waits.** It returns a `SendAnswer`. The port writes the records of one socket read together,
and sends the answers after that. If the message's WAIT property is not "false", its answer also waits for the flush and the slaves that
the configuration asks for. A handler that cannot go on raises `WouldBlock` before it has stored anything, and is run again later. A large
batch is a generator: other connections run at each `yield`, so the broker's tables may change there.

A send takes one of four paths:

    _send            an ordinary message: its properties stay encoded. Usual timers and half messages too, with a `FastPath`
    _send_general    a message whose properties are decoded and changed: delay levels, retries, priorities, lite topics
    _batch_in_steps  a batch, as one record for each message
    _inner_in_steps  a batch for a batch topic, as one record for all its messages (an *inner batch*)

A *put hook* moves a message that must wait into a system topic: a delayed message, a timer, or the *half message* that begins a
transaction. A consumer group's failed messages come back through its retry topic, and end in its dead-letter topic.

A message is stored as it was sent, plus MSG_REGION, TRACE_ON, CLUSTER and, if it has none, a UNIQ_KEY (its id); POP_CK is removed.

With duplicateWindowKeys, sends are idempotent. The *window* maps the hash of each recent topic and UNIQ_KEY to the log offset (`phy`) of
its record. A producer that has missed an answer sends again; it gets the place of the first copy, and nothing is stored (`repeats`).
A send that a proxy repeats has a mark, and needs no window for that (`marked`). Both compare by `wire.same_message`.

Source: ref:protocol#7, #8, #11.2, ref:client#6; `AbstractSendMessageProcessor#msgCheck`,
`SendMessageProcessor#sendMessage`.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import msgspec

from trmq.broker.base.commit.pending_acks import RetryCopyAnswer, SendAnswer
from trmq.broker.features.compaction.writer import check_fits_a_snapshot
from trmq.broker.features.dedup.recent_keys import has_window, key_hash
from trmq.broker.features.dedup.stored_sends import Copies, answer_fields
from trmq.broker.services.write.put_hooks import Encoded, PutHooks, PutRequest
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.broker.tables.attributes import BATCH_QUEUES, QUEUE_TYPE, is_compacted
from trmq.common.inner_batch import COUNT_MAX, FLAGS
from trmq.common.record import FIXED_SIZE
from trmq.errors import RemoteProtocolError
from trmq.host import Buffer
from trmq.log.base.dispatch import index_keys
from trmq.log.batch import Batch, BatchPart
from trmq.log.commitlog.limits import SHORT_BYTES, check_message
from trmq.message import (
    COMPRESSED,
    DELAY,
    DLQ_PREFIX,
    INNER_BASE,
    INNER_BATCH,
    INNER_NUM,
    KEY_SEPARATOR,
    KEYS,
    KEYS_MAX,
    LITE_QUEUE,
    LITE_SINCE,
    LITE_TOPIC,
    MULTI_TAGS,
    POP_CK,
    PRIORITY,
    PRODUCER_GROUP,
    PROPERTIES_BYTES_MAX,
    RETRY_PREFIX,
    SHARDING_KEY,
    TAGS,
    TIMER_DEL_UNIQKEY,
    TIMERS,
    TRANSACTION_MASK,
    UNIQ_KEY,
    WAIT,
    WRITE,
    decode_properties,
    encode_properties,
    tags_code,
)
from trmq.remoting import Answer, Connection, HandlerSteps
from trmq.wire.batch import PARTS_MAX, batch_parts
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import FLAG_ONEWAY, RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.send import SendMessage, SendMessageV2
from trmq.wire.limits import SEND_RATE
from trmq.wire.names import INNER_PRODUCER_GROUP
from trmq.wire.recall import MOVED_TIMERS
from trmq.wire.repeat import MARKS

from .fast_paths import FastPath, fast_path_for
from .marked import MarkedSend, as_overtaken
from .moved_timers import check_sent_recall
from .repeats import BatchSearch, repeated
from .static_send import send_logical

NOT_COMMON = frozenset({UNIQ_KEY, KEYS, TAGS})
"""These properties of a batch are not copied to its messages, which have their own. Java gives the batch a UNIQ_KEY too.

Nor are the *rare* ones (`PutHooks.rare`): those that the broker must check, change or remove, such as a delay or a priority."""
SEND_BATCH_MESSAGE = int(RequestCode.SEND_BATCH_MESSAGE)

# The number of messages of a batch, and of bytes of their properties, that one step prepares.
PARTS_A_STEP = 1_000
PROPERTY_BYTES_A_STEP = 64 << 10

BATCH_KEYS_MAX = 40_000
"""Keys of all messages of a batch. Each takes a microsecond or two when the message is indexed; without a limit a batch of 4 MB could have
two million."""

# The key index keeps up with messages that have at most this many keys and key characters.
FEW_KEYS = 8
FEW_KEY_CHARS = 512


def send_message(round_: Round, conn: Connection, command: Command) -> Answer:
    return _send(round_, conn, command, command.header(SendMessage))


def send_message_v2(round_: Round, conn: Connection, command: Command) -> Answer:
    """Serve a send whose header has the short field names."""
    try:
        header: SendMessage = command.header(SendMessageV2)
    except RemoteProtocolError:
        if "b" in command.ext or "topic" not in command.ext:
            raise
        # This header has one-letter names ("b" is the topic), but some clients send the long names of code 10 under the new codes.
        header = command.header(SendMessage)
    return _send(round_, conn, command, header)


def slow_to_index(keys: Sequence[str], unique: str = "") -> bool:
    """Whether a message has so many or so long keys that its send must wait while the key index lags."""
    return len(keys) > FEW_KEYS or len(unique) + sum(map(len, keys)) > FEW_KEY_CHARS


class PropertySummary(msgspec.Struct, frozen=True, gc=False):
    """The facts about a message's properties that a send needs."""

    needs_general_path: bool
    """It has a property that the broker must check, change or remove, and there is no `fast_path` for it."""
    fast_path: FastPath | None
    """Stores a usual half message or timer in its system topic, without decoding the properties."""
    forbidden_in_batch: bool
    unique: str
    """Its UNIQ_KEY, or ""."""
    tags_code: int
    keys: tuple[str, ...]
    """The keys for the key index, without `unique`."""
    keyless: bool
    """KEYS is missing or blank."""
    slow_to_index: bool
    waits: bool
    """The answer waits for flush and slaves."""


def _pairs(text: str) -> dict[str, str]:
    """Parse the properties, including those with an empty name or value. The last of two equal names wins."""
    found = {}
    for pair in text.split("\x02"):
        name, mark, value = pair.partition("\x01")
        if mark:
            found[name] = value
    return found


def _summarise(text: str, hooks: PutHooks) -> PropertySummary:
    """Summarise a message's encoded properties. Raises `RemoteProtocolError` if they are too long, or have too many keys."""
    if len(text) > PROPERTIES_BYTES_MAX:
        raise too_long(text.encode())
    pairs = _pairs(text)
    unique = pairs.pop(UNIQ_KEY, "")
    tags = pairs.get(TAGS)
    if pairs.get(KEYS, "").count(KEY_SEPARATOR) >= KEYS_MAX:
        raise RemoteProtocolError(f"a message may have {KEYS_MAX} keys at most", ResponseCode.MESSAGE_ILLEGAL)
    keys = tuple(index_keys(pairs))
    # Only the general path removes a property with an empty name.
    rare = not hooks.rare.isdisjoint(pairs) or "" in pairs
    fast_path = fast_path_for(pairs, hooks.rare.intersection(pairs)) if rare and "" not in pairs else None
    return PropertySummary(
        needs_general_path=rare and fast_path is None,
        fast_path=fast_path,
        forbidden_in_batch=not hooks.alone.isdisjoint(pairs),
        unique=unique,
        tags_code=tags_code(tags) if tags else 0,
        keys=keys,
        keyless=not pairs.get(KEYS, "").strip(),
        slow_to_index=slow_to_index(keys, unique),
        waits=pairs.get(WAIT) != "false",
    )


def _send(round_: Round, conn: Connection, command: Command, header: SendMessage, physical: bool = False) -> Answer:
    """Check a send and choose its path. An ordinary message is appended here, with its properties still encoded.

    The queue id of a static topic is logical. `send_logical` maps it, and calls this again with `physical`.
    """
    broker = round_.broker
    opened = round_.opened
    topic = header.topic
    if conn in broker.send_origins.overtaken and not physical:
        command = as_overtaken(broker.send_origins, conn, command)
    if topic in broker.topics.mappings and not physical:
        return _send_static(round_, conn, command, header)
    if command.remark and command.remark.startswith(MARKS):
        return _send_marked(round_, conn, command, header)
    config = broker.topics.table.get(topic)
    if config is None or not config.perm & WRITE or not broker.writable or topic in opened.not_sendable:
        config = round_.admission.topic_for(header)
    queue_id = header.queue_id
    if queue_id >= config.write_queue_nums and queue_id >= config.read_queue_nums:
        raise _no_such_queue(topic, config, queue_id)
    if queue_id < 0:
        queue_id = round_.admission.any_queue(config.write_queue_nums)
    if SEND_RATE in config.attributes or broker.users.send_rates:
        broker.send_limits.admit(command, topic, is_batch=header.batch or command.code == SEND_BATCH_MESSAGE)
    if header.batch or command.code == SEND_BATCH_MESSAGE:
        return _send_batch(round_, conn, command, header, config, queue_id)
    body = command.body
    if not body:
        raise RemoteProtocolError("the message has no body: send at least one byte", ResponseCode.MESSAGE_ILLEGAL)
    text = header.properties or ""
    summary = _summarise(text, opened.put_hooks)
    if config.attributes and is_compacted(config):
        _check_compacted(opened, topic, summary, len(body) + len(text.encode()))
    if summary.slow_to_index:
        round_.admission.wait_for_index()
    # Retry and dead-letter topics begin with "%". A retried message keeps TRAN_MSG, and the fast path would make it a half message again.
    if topic[0] == "%" or summary.needs_general_path or header.sys_flag & INNER_BATCH or (summary.fast_path and header.reconsume_times):
        return _send_general(round_, conn, command, header, config, queue_id, _pairs(text))
    if round_.replication.policy.gated and summary.waits:
        round_.admission.check_replicas()
    if text and text[-1] != "\x02":
        text += "\x02"
    if not (unique := summary.unique):
        unique = broker.unique_key()
        text += f"{UNIQ_KEY}\x01{unique}\x02"
    stored = text.encode() + broker.properties_suffix
    if len(stored) > PROPERTIES_BYTES_MAX:
        raise too_long(stored)
    sys_flag = header.sys_flag | MULTI_TAGS if config.topic_filter_type == "MULTI_TAG" else header.sys_flag
    store = opened.store
    duplicates = opened.duplicates
    # One call looks the key up and enters it, with the log offset that the record will most likely get.
    if duplicates is not None and not duplicates.window.add(hashed := key_hash((topic, unique)), phy := store.log.next_phy):
        request = _as_sent(header, body, decode_properties(stored), header.flag)
        if (first_copy := repeated(round_.stored_sends, duplicates, command, request, hashed)) is not None:
            return first_copy
        # No retry: another message has the same hash, or the first copy is gone. Dropping this one would lose it.
        duplicates.window.add(hashed, phy)
    born_ms = header.born_timestamp
    born_host = conn.born_host
    retries = header.reconsume_times or 0
    keys = unique, *summary.keys
    try:
        if summary.fast_path is None:
            put = store.append(topic, queue_id, body, stored, header.flag, sys_flag, born_ms, born_host, retries, summary.tags_code, keys)
            more = None
            broker.stats.put(topic, 1, put.size)
        else:
            message = Encoded(topic, queue_id, body, stored, header.flag, sys_flag, born_ms, born_host, retries, summary.tags_code, keys)
            put, more = summary.fast_path(round_, message)
    except Exception:
        # Nothing was stored, so the window's entry would point at the record of the next sender.
        if duplicates is not None:
            duplicates.misplaced(hashed, phy, None)
        raise
    # The record did not fit the segment, and begins the next one. With the wrong offset, a retry would not find it and be stored again.
    if duplicates is not None and put.phy_offset != phy:
        duplicates.misplaced(hashed, phy, put.phy_offset)
    message_id = opened.message_id_prefix + put.phy_offset.to_bytes(8).hex().upper()
    queue_offset = put.queue_offset
    end = put.phy_offset + put.size
    answer = None if command.flag & FLAG_ONEWAY else broker.send_ok(command, 0, message_id, queue_id, queue_offset, unique, more=more)
    return SendAnswer(command, answer, end, summary.waits, message_id, queue_id, queue_offset, unique, broker.send_ok, more)


def _send_static(round_: Round, conn: Connection, command: Command, header: SendMessage) -> Answer:
    send = partial(_send, round_, conn, command, physical=True)
    return send_logical(round_.broker.topics, round_.broker.routes, round_.opened.put_hooks, round_.broker.host.random.choice, header, send)


def _send_marked(round_: Round, conn: Connection, command: Command, header: SendMessage) -> Answer:
    """Serve a send with a mark: look for its first copies, and store only the messages that have none.

    The search comes before the rate limits and the topic's permission, because a first copy has passed them.
    """
    broker = round_.broker
    if len(text := header.properties or "") > PROPERTIES_BYTES_MAX:
        raise too_long(text.encode())
    marked = MarkedSend(
        sends=round_.stored_sends, index=round_.first_copies, connections=broker.send_origins, conn=conn, command=command, header=header
    )
    store = partial(_send, round_, conn, physical=True)
    producers = ((one.conn, one.client_id) for one in broker.clients.producers.get(header.producer_group, {}).values())
    return _begun(marked.steps(_messages_of(round_.opened, command, header), store, round_.admission.check_replicas, producers))


def _messages_of(opened: OpenStore, command: Command, header: SendMessage) -> Iterator[PutRequest]:
    """The content of each record that this send stores, without what the broker adds."""
    properties = decode_properties(header.properties or "")
    config = opened.broker.topics.get(header.topic)
    if not header.batch and command.code != SEND_BATCH_MESSAGE:
        yield _as_sent(header, command.body, properties, header.flag)
    elif config is not None and config.attributes.get(QUEUE_TYPE) == BATCH_QUEUES and _can_be_inner(opened.put_hooks, header):
        kept = {name: value for name, value in properties.items() if name not in opened.put_hooks.rare}
        yield _as_sent(header, command.body, kept, header.flag, FLAGS)
    else:
        yield from _parts_of(command, header, _common_properties(opened, header)[0])


def _parts_of(command: Command, header: SendMessage, common: bytes) -> Iterator[PutRequest]:
    """The messages of a batch, each with the properties `common`."""
    of_all = decode_properties(common)
    for flag, body, own in batch_parts(command.body, PARTS_MAX):
        yield _as_sent(header, body, decode_properties(own) | of_all, flag)


def _as_sent(header: SendMessage, body: Buffer, properties: Mapping[str, str], flag: int, more_flags: int = 0) -> PutRequest:
    """One message of the send, in the form in which it is compared with a stored record."""
    sys_flag = header.sys_flag | more_flags
    retries = header.reconsume_times or 0
    return PutRequest(header.topic, header.queue_id, body, properties, flag, sys_flag, header.born_timestamp, reconsume_times=retries)


def _no_such_queue(topic: str, config: TopicConfig, queue_id: int) -> RemoteProtocolError:
    """The refusal of a queue id that is beyond both the write queues and the read queues.

    As in Apache, a queue that is only read still takes sends: a producer's route may be older than a change of the topic.
    """
    count = max(config.write_queue_nums, config.read_queue_nums)
    return RemoteProtocolError(f"request queueId[{queue_id}] is illegal, topic {topic} has {count} queues", ResponseCode.INVALID_PARAMETER)


def _check_compacted(opened: OpenStore, topic: str, summary: PropertySummary, size: int) -> None:
    """Refuse a message for a compacted topic if it is too large for a snapshot, or has no key.

    Such a topic keeps the newest message of each key.
    """
    check_fits_a_snapshot(topic, size + len(opened.broker.properties_suffix), opened.store.log.segment_size)
    if summary.keyless:
        complaint = f"Required message key is missing: topic {topic} has cleanup.policy=COMPACTION, so set KEYS"
        raise RemoteProtocolError(complaint, ResponseCode.MESSAGE_ILLEGAL)


def too_long(stored: bytes) -> RemoteProtocolError:
    return RemoteProtocolError(
        f"the message's properties have {len(stored)} bytes (including the broker's own), at most {PROPERTIES_BYTES_MAX} can be stored",
        ResponseCode.MESSAGE_ILLEGAL,
    )


def _send_general(
    round_: Round, conn: Connection, command: Command, header: SendMessage, config: TopicConfig, queue_id: int, properties: dict[str, str]
) -> Answer:
    """The slow path, for any single message. It changes the decoded properties, passes the put hooks, and encodes them again."""
    broker = round_.broker
    topic = header.topic
    if header.sys_flag & INNER_BATCH or INNER_NUM in properties:
        raise _forged_inner_batch()
    # A consumer may send on a message as it has received it. Its pop receipt and its place in a lite topic belong to the former copy.
    properties = {name: value for name, value in properties.items() if name and value and name not in (POP_CK, LITE_SINCE)}
    # The consumer commits past a message once its copy is answered. So a copy waits, although it inherits WAIT=false from an earlier retry.
    is_retry_copy = topic.startswith(RETRY_PREFIX) and header.producer_group == INNER_PRODUCER_GROUP
    if is_retry_copy:
        properties.pop(WAIT, None)
        round_.admission.check_slave_for_retry()
        round_.admission.check_room_for_retry()
    if topic.startswith(RETRY_PREFIX) and not header.reconsume_times:
        round_.admission.check_room_for_resend()
    if properties.get(WAIT) != "false":
        round_.admission.check_replicas()
    if PRIORITY in properties:
        queue_id = by_priority(properties, config, queue_id)
    if topic.startswith(RETRY_PREFIX):
        topic, queue_id = dead_letter(round_, command, header, topic, queue_id, properties)
    if not properties.get(UNIQ_KEY):
        properties[UNIQ_KEY] = broker.unique_key()
    properties.update(broker.own_properties)
    sys_flag = header.sys_flag | (MULTI_TAGS if config.topic_filter_type == "MULTI_TAG" else 0)
    request = PutRequest(
        topic, queue_id, command.body, properties, header.flag, sys_flag, header.born_timestamp, conn.born_host, header.reconsume_times or 0
    )
    if TIMER_DEL_UNIQKEY in properties and MOVED_TIMERS in config.attributes:
        check_sent_recall(round_.opened.store, config, broker.config, command, request)
    return _store_request(round_, command, request, RetryCopyAnswer if is_retry_copy else SendAnswer)


def _store_request(round_: Round, command: Command, request: PutRequest, kind: type[SendAnswer] = SendAnswer) -> SendAnswer:
    """Append a message with decoded properties. A producer's retry is not stored, and gets the answer of its first copy."""
    broker = round_.broker
    opened = round_.opened
    topic = request.topic
    queue_id = request.queue_id
    properties = request.properties
    duplicates = opened.duplicates if has_window(topic) else None
    hashed = key_hash((topic, properties[UNIQ_KEY]))
    if duplicates is not None and (first_copy := repeated(round_.stored_sends, duplicates, command, request, hashed)) is not None:
        return first_copy
    lite = _is_lite(broker, topic, properties)
    moved = request if lite else opened.put_hooks.apply(request)
    put = opened.lite.append(request) if lite else opened.appender.put_as_it_is(moved)
    if duplicates is not None:
        duplicates.window.add(hashed, put.phy_offset)
    message_id = f"{opened.message_id_prefix}{put.phy_offset:016X}"
    unique = properties[UNIQ_KEY]
    waits = properties.get(WAIT) != "false"
    more = answer_fields(broker.config.broker_name, moved.topic, moved.properties)
    answer = None if command.is_oneway else broker.send_ok(command, 0, message_id, queue_id, put.queue_offset, unique, more=more)
    return kind(command, answer, put.phy_offset + put.size, waits, message_id, queue_id, put.queue_offset, unique, broker.send_ok, more)


def _forged_inner_batch() -> RemoteProtocolError:
    """The refusal of a send that has the flag or the count of an inner batch.

    These marks say how many queue offsets a record takes. The broker sets them only on a body that it has checked and counted.
    """
    complaint = f"only the broker sets {INNER_NUM} and the sysFlag 0x80: leave them out, and send a batch to a batch topic"
    return RemoteProtocolError(complaint, ResponseCode.MESSAGE_ILLEGAL)


def _is_lite(broker: BrokerProcess, topic: str, properties: Mapping[str, str]) -> bool:
    """Whether the message goes to a lite topic. A retried or dead message keeps its properties, but is in no lite topic.

    With enableLmq, raises `RemoteProtocolError` if the message asks for a *light message queue* instead. That is a further queue, named in
    LITE_QUEUE, in which Apache's broker lists the message. trmq has those only as lite topics.
    """
    # Without enableLmq, Apache's broker ignores the property too. With it, the sender expects a delivery that would not happen.
    # The broker itself sets LITE_QUEUE on each message of a lite topic, so a copy of such a message may have both properties.
    if LITE_QUEUE in properties and LITE_TOPIC not in properties and broker.config.enable_lmq:
        complaint = f"light message queues ({LITE_QUEUE}) are not supported: use a lite topic ({LITE_TOPIC})"
        raise RemoteProtocolError(complaint, ResponseCode.MESSAGE_ILLEGAL)
    return LITE_TOPIC in properties and not topic.startswith((RETRY_PREFIX, DLQ_PREFIX))


def _send_batch(round_: Round, conn: Connection, command: Command, header: SendMessage, config: TopicConfig, queue_id: int) -> Answer:
    """Store several messages in one queue, all or nothing: as consecutive records, or as one inner batch.

    Very many messages are prepared in steps.
    """
    if header.sys_flag & INNER_BATCH:
        raise _forged_inner_batch()
    inner = config.attributes.get(QUEUE_TYPE) == BATCH_QUEUES and _can_be_inner(round_.opened.put_hooks, header)
    return _begun((_inner_in_steps if inner else _batch_in_steps)(round_, conn, command, header, config, queue_id))


def _begun(steps: HandlerSteps) -> Answer:
    """Run the first step at once. Returns the answer if there is no other step, and else the generator.

    Most sends need only the first step. They are answered without a turn of the event loop.
    """
    try:
        next(steps)
    except StopIteration as end:
        stored: Answer = end.value
        return stored
    return steps


def _not_in_a_batch(properties: bytes) -> RemoteProtocolError:
    """The refusal of a batch in which a message has these properties."""
    complaint = "a batch cannot contain delayed or transactional messages, or those of a lite topic; send them one by one"
    return (
        _forged_inner_batch()
        if INNER_NUM in decode_properties(properties)
        else RemoteProtocolError(complaint, ResponseCode.MESSAGE_ILLEGAL)
    )


def _check_part(properties: bytes) -> None:
    """Refuse a message of a batch whose properties would not fit a record of its own, as a retry or a dead letter.

    In that record, a byte that is not UTF-8 takes three. A message that can never become a dead letter would hold back its consumer
    group's offset for ever.
    """
    check_message(0, 0, encode_properties(decode_properties(properties)))


def _can_be_inner(hooks: PutHooks, header: SendMessage) -> bool:
    """Whether a batch may be stored as one record.

    The batch needs an id of its own, and flags that mean the same for the record as for its messages.
    """
    return (
        header.topic[0] != "%"
        and not header.sys_flag & (COMPRESSED | TRANSACTION_MASK)
        and bool(_summarise(header.properties or "", hooks).unique)
    )


def _inner_in_steps(
    round_: Round, conn: Connection, command: Command, header: SendMessage, config: TopicConfig, queue_id: int
) -> HandlerSteps:
    """Store a batch as one record (`trmq.common.inner_batch`). Only the batch's own keys are indexed."""
    broker = round_.broker
    opened = round_.opened
    topic = header.topic
    text = header.properties or ""
    count = step_bytes = 0
    for count, (_, _, encoded) in enumerate(batch_parts(command.body, COUNT_MAX), 1):
        if _summarise(encoded.decode("utf-8", "replace"), opened.put_hooks).forbidden_in_batch:
            raise _not_in_a_batch(encoded)
        if len(encoded) > SHORT_BYTES:
            _check_part(encoded)
        step_bytes += len(encoded)
        if not count % PARTS_A_STEP or step_bytes > PROPERTY_BYTES_A_STEP:
            step_bytes = 0
            yield
    summary = _summarise(text, opened.put_hooks)
    if summary.slow_to_index:
        round_.admission.wait_for_index()
    if summary.waits:
        round_.admission.check_replicas()
    # An operator has deleted the topic between two steps. The batch would create its queue again, and outlive the deletion.
    if topic not in broker.topics:
        raise RemoteProtocolError(f"topic[{topic}] was deleted meanwhile", ResponseCode.TOPIC_NOT_EXIST)
    properties = {name: value for name, value in decode_properties(text).items() if name not in opened.put_hooks.rare}
    properties.update(broker.own_properties)
    properties |= {INNER_NUM: str(count), INNER_BASE: str(opened.store.open_queue_nowait(topic, queue_id).next_offset)}
    sys_flag = header.sys_flag | FLAGS | (MULTI_TAGS if config.topic_filter_type == "MULTI_TAG" else 0)
    request = PutRequest(
        topic, queue_id, command.body, properties, header.flag, sys_flag, header.born_timestamp, conn.born_host, header.reconsume_times or 0
    )
    stored = _store_request(round_, command, request)
    broker.send_limits.count_batch(command, topic, count)
    return stored


def _batch_in_steps(
    round_: Round, conn: Connection, command: Command, header: SendMessage, config: TopicConfig, queue_id: int
) -> HandlerSteps:
    """Check and encode the messages of a batch, a part in each step. Nothing is appended before all have passed."""
    opened = round_.opened
    topic = header.topic
    if topic.startswith(RETRY_PREFIX):
        raise RemoteProtocolError("a batch cannot be sent to a retry topic", ResponseCode.MESSAGE_ILLEGAL)
    common, waits = _common_properties(opened, header)
    if waits:
        round_.admission.check_replicas()
    sys_flag = header.sys_flag | (MULTI_TAGS if config.topic_filter_type == "MULTI_TAG" else 0)
    born_host = conn.born_host
    batch = Batch(opened.store.config, topic, queue_id, sys_flag, header.born_timestamp, born_host, header.reconsume_times or 0)
    parts: list[BatchPart] = []
    parts_max = opened.store.config.batch_bytes_max // (FIXED_SIZE + len(common))
    key_count = step_bytes = 0
    for flag, body, properties in batch_parts(command.body, parts_max):
        summary = _summarise(properties.decode("utf-8", "replace"), opened.put_hooks)
        if config.attributes and is_compacted(config):
            _check_compacted(opened, topic, summary, len(body) + len(properties) + len(common))
        if summary.forbidden_in_batch:
            raise _not_in_a_batch(properties)
        stored = properties + common if not properties or properties[-1] == 2 else properties + b"\x02" + common
        # Shorter properties fit a copy even if each byte grows to three.
        if len(stored) > PROPERTIES_BYTES_MAX // 3:
            if len(stored) > PROPERTIES_BYTES_MAX:
                raise too_long(stored)
            _check_part(stored)
        parts.append((flag, body, stored, summary.tags_code, (summary.unique, *summary.keys) if summary.unique else summary.keys))
        key_count += len(summary.keys)
        if key_count > BATCH_KEYS_MAX:
            raise RemoteProtocolError(
                f"the messages of a batch may have at most {BATCH_KEYS_MAX} keys together; send it in parts", ResponseCode.MESSAGE_ILLEGAL
            )
        step_bytes += len(properties)
        if len(parts) == PARTS_A_STEP or step_bytes > PROPERTY_BYTES_A_STEP:
            batch.add(parts)
            parts.clear()
            step_bytes = 0
            yield
    # The key index must keep up, or its backlog grows without limit. A small batch waits for it with `WouldBlock`, and is prepared again.
    # A large one is too costly to repeat, so it indexes the keys of earlier batches itself.
    is_large = len(batch) > 0 or key_count + len(parts) >= PARTS_A_STEP
    batch.add(parts)
    if not is_large and (key_count > FEW_KEYS or step_bytes > len(parts) * FEW_KEY_CHARS):
        round_.admission.wait_for_index()
    while is_large and opened.store.put_keys():
        yield
    return (yield from _store_batch(round_, command, header, batch, common, waits))


def _store_batch(round_: Round, command: Command, header: SendMessage, batch: Batch, common: bytes, waits: bool) -> HandlerSteps:
    """Append a prepared batch, without the messages that an earlier try of its producer has stored."""
    broker = round_.broker
    opened = round_.opened
    topic = batch.topic
    copies = Copies()
    hashed = None
    if (duplicates := opened.duplicates) is not None and has_window(topic) and (unique := _first_key(command)):
        hashed = key_hash((topic, unique))
        search = BatchSearch(round_.stored_sends, duplicates, opened.store, broker.topics, broker.deleted, opened.failover)
        copies = yield from search.copies(partial(_parts_of, command, header, common), hashed, header.queue_id)
        # An earlier try has stored the batch. If a failover has left only its first messages, the others follow them in the same queue.
        if copies.first is not None:
            if copies.missing is None:
                return round_.stored_sends.answer(command, copies, is_batch=True, waits=waits)
            batch.continue_in(copies.first.queue_id, len(copies.ids))
            hashed = key_hash((topic, copies.missing.properties[UNIQ_KEY]))
        duplicates.window.remove(hashed)
    # An operator has deleted the topic between two steps. The batch would create its queue again, and outlive the deletion.
    if topic not in broker.topics:
        raise RemoteProtocolError(f"topic[{topic}] was deleted meanwhile", ResponseCode.TOPIC_NOT_EXIST)
    put = opened.store.append_prepared(batch)
    if duplicates is not None and hashed is not None:
        duplicates.window.add(hashed, put.phy_offset)
    broker.stats.put(topic, len(batch), put.size)
    broker.send_limits.count_batch(command, topic, len(batch))
    prefix = opened.message_id_prefix
    # The ids of all messages, with commas between. Each is the prefix and the log offset in hex.
    offsets = struct.pack(f">{len(batch)}Q", *batch.offsets)
    message_id = prefix + offsets.hex(",", 8).upper().replace(",", "," + prefix)
    queue_id = batch.queue_id
    queue_offset = put.queue_offset
    answer = None if command.is_oneway else broker.send_ok(command, 0, message_id, queue_id, queue_offset)
    end = put.phy_offset + put.size
    return copies.complete(SendAnswer(command, answer, end, waits, message_id, queue_id, queue_offset, "", broker.send_ok))


def _first_key(command: Command) -> str:
    """The UNIQ_KEY of a batch's first message, or "". The window has the batch under this key."""
    _, _, properties = next(batch_parts(command.body, PARTS_MAX))
    return decode_properties(properties).get(UNIQ_KEY, "")


def _common_properties(opened: OpenStore, header: SendMessage) -> tuple[bytes, bool]:
    """The properties that each record of a batch gets from the request and the broker, and whether the answer waits."""
    text = header.properties or ""
    if len(text) > PROPERTIES_BYTES_MAX:
        raise too_long(text.encode())
    rare = opened.put_hooks.rare
    kept = {name: value for name, value in decode_properties(text).items() if name not in NOT_COMMON and name not in rare}
    # Apache's proxy adds PRODUCER_GROUP, and gives a batch the properties of its first message. The other messages must not get those.
    # WAIT goes with them, so the answer to such a batch always waits.
    if PRODUCER_GROUP in kept:
        kept = {}
    return encode_properties(kept) + opened.broker.properties_suffix, kept.get(WAIT) != "false"


def by_priority(properties: dict[str, str], config: TopicConfig, queue_id: int) -> int:
    """The queue id for a message with PRIORITY: the priority itself, at most that of the last write queue.

    An invalid priority leaves `queue_id` as it is. So does a delayed or ordered message, and its priority is removed from `properties`.
    In Apache, a transactional message loses its priority too.
    """
    text = properties[PRIORITY]
    if not text.isdecimal() or len(text) > 10:
        return queue_id
    if SHARDING_KEY in properties or not properties.keys().isdisjoint((DELAY, *TIMERS)):
        del properties[PRIORITY]
        return queue_id
    return min(int(text), max(0, config.write_queue_nums - 1))


def dead_letter(
    round_: Round, command: Command, header: SendMessage, topic: str, queue_id: int, properties: dict[str, str]
) -> tuple[str, int]:
    """The queue for a message sent to a retry topic: unchanged, or the dead-letter queue after too many retries.

    For a dead letter, it also creates the dead-letter topic if that is missing, and removes DELAY from `properties`.

    A group that holds queue locks consumes in order. A later retry would break that order, so its failed messages go straight to the
    dead-letter topic.
    Source: `SendMessageProcessor#handleRetryAndDLQ`.
    """
    broker = round_.broker
    group = topic[len(RETRY_PREFIX) :]
    if broker.groups.find(group) is None:
        raise RemoteProtocolError(f"subscription group not exist, {group}", ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
    # The limit in the request wins over that of the group, unless the client's version is old.
    times_max = round_.opened.pops.retries.retries_max(group, header.max_reconsume_times, command.version)
    # The count already includes the retry that this send asks for.
    times = header.reconsume_times or 0
    # Java 4's orderly consumer gives up with the limit itself, and may not have renewed its lock at this new master yet.
    is_orderly = round_.locks.any_held(group, broker.clock_ms(), also_inherited=times == times_max)
    if times <= times_max and not is_orderly:
        return topic, queue_id
    dead = DLQ_PREFIX + group
    broker.topics.create(dead, 1)
    # The consumer has asked for the delay of another retry. A dead letter is stored at once.
    properties.pop(DELAY, None)
    return dead, 0
