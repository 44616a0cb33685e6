"""The handler of CONSUMER_SEND_MSG_BACK: a consumer returns a message that it failed to handle, for a retry or for the dead-letter topic.

Such a *send-back* names the message by its log offset. The broker reads that record, and stores a copy.

The copy goes to the group's retry topic with a delay level that grows with the number of tries, so it passes through the
schedule topic; after the group's maximum it goes to the dead-letter topic, and there it stays. The copy keeps body, keys,
UNIQ_KEY, flags and born data; RETRY_TOPIC names the topic the message first came from, ORIGIN_MESSAGE_ID its first record.

A group's own retry policy sets the delay, unless the consumer asks for a level. Apache's broker leaves policies to its gRPC proxy.

The answer waits for the flush and the slaves, as for a send. The consumer then commits past the message, so a lost copy would be a lost
message. After a timeout the answer is an error, as with Apache, and the client sends a copy itself or keeps the message. A SYNC_MASTER
whose slaves are away refuses the request. One that has never had a slave answers SUCCESS with a remark, unlike Apache's.

The broker also checks the message's id, because after a failover another message may have its log offset. On a mismatch it refuses the
request, and the consumer sends the message to the retry topic itself.

Go's client never sends a copy itself. So a read-only broker takes its message all the same, and a slave passes the request on to its
master. That client takes any answer for a success. So each other refusal is silent (`wire.misread`), and the client keeps the message.

Source: ref:client#6; `AbstractSendMessageProcessor#consumerSendMsgBack`. Upholds P-RTY-1.
"""

from __future__ import annotations

import logging
from typing import Literal

import trio
from msgspec.structs import replace

from trmq.broker.base.commit.pending_acks import Stored
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.serving.handlers.records import permitted_record
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.state.round import Round
from trmq.broker.tables.attributes import is_compacted
from trmq.common import client_times
from trmq.common.inner_batch import InnerBatch
from trmq.common.record import decode_record
from trmq.config import BrokerConfig
from trmq.errors import MessageIllegal, RemoteProtocolError
from trmq.log.base.cold_reads import read_nowait
from trmq.log.base.dispatch import index_keys
from trmq.message import (
    DELAY,
    FIRST_RETRY_LEVEL,
    INNER_BATCH,
    ORIGIN_MESSAGE_ID,
    RETRY_PREFIX,
    RETRY_TOPIC,
    TIMER_DELAY_MS,
    TIMER_PROPERTIES,
    UNIQ_KEY,
    UNIT_SUBSCRIPTION,
    WAIT,
    WRITE,
    StoredMessage,
    encode_host,
    message_id,
)
from trmq.remoting import Answer, Connection, HandlerSteps, Job
from trmq.replica.repeat_filter import RepeatFilter
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response, fields_of
from trmq.wire.headers.send import ConsumerSendMsgBack
from trmq.wire.misread import is_blind_send_back
from trmq.wire.names import dlq_topic, retry_topic
from trmq.wire.retry_policy import BY_POLICY, level_for, policy_delay_ms, with_reason

from .send import slow_to_index

logger = logging.getLogger("trmq.broker")

DEAD_LETTER_QUEUES = 1
PASS_ON_S = client_times.TIMEOUT_S
"""Go's client waits this long for the answer."""
PASSED_ON = "trmqPassedOn"
"""A field of a send-back that another broker of the group has got from Go's client."""
AT_ONCE_BYTES_MAX = 8 << 10
"""Other connections run before a larger record is copied. The request is small, so one read batch may have hundreds."""


def send_back(round_: Round, conn: Connection, command: Command) -> Answer:
    """Serve a send-back at a master. A large message is copied in a later step."""
    try:
        answer = _take_back(round_, conn, command, at_once=True)
    except RemoteProtocolError as error:
        # Go's client gets no answer, so its own log shows only a timeout. Log the reason here.
        if not _can_send_own_copy(round_.broker, command):
            _warn(conn, "keeps a failed message, because this broker cannot accept it for a retry", str(error))
        raise
    return _take_back_large(round_, conn, command) if answer is False else answer


def _can_send_own_copy(broker: BrokerProcess, command: Command) -> bool:
    """Whether the client can send the message to the retry topic itself after a refusal. Go's client cannot.

    `PASSED_ON` also stands for Go's client, but only from a caller to whom no policy of access control applies.
    """
    is_passed_on = PASSED_ON in command.ext and not broker.guard.limits(command)
    return not (is_blind_send_back(command) or is_passed_on)


def _warn(conn: Connection, outcome: str, cause: str) -> None:
    """Log what happens to a Go consumer's message. The connection's `RepeatFilter` leaves out repetitions."""
    if conn.state_of(RepeatFilter).is_new(outcome, trio.current_time()):
        logger.warning("a Go consumer (through %s) %s: %.300r", conn.peer[0], outcome, cause)


def _take_back_large(round_: Round, conn: Connection, command: Command) -> HandlerSteps:
    """Let other connections run first, and then serve the send-back of a large message."""
    yield
    answer = _take_back(round_, conn, command, at_once=False)
    assert answer is not False
    return answer


def _take_back(round_: Round, conn: Connection, command: Command, *, at_once: bool) -> bytes | SendBackAnswer | Literal[False] | None:
    """Check a send-back, read its message, and store the copy.

    Returns the answer. Returns False, and stores no copy, if the message is too large to be copied `at_once`.
    """
    broker = round_.broker
    opened = round_.opened
    header = command.header(ConsumerSendMsgBack)
    can_go_elsewhere = _can_send_own_copy(broker, command)
    group = _allowed_group(broker, header, needs_write=can_go_elsewhere)
    if not can_go_elsewhere and _has_expired(opened, header):
        # The message has expired while the consumer had it. Without an answer, one that always fails would hold up its queue for ever.
        _warn(conn, "drops a failed message that retention has deleted", f"{header.origin_msg_id} of group {header.group}")
        return None if command.is_oneway else encode_response(command, ResponseCode.SUCCESS)
    round_.admission.check_replicas()
    if not command.body:  # Go 2.1.0 attaches the message. After a refusal, it would keep it only in its memory.
        round_.admission.check_slave_for_retry()
        round_.admission.check_room_for_retry()
    if group.retry_queue_nums > 0:
        _create_retry_topic(broker, header, group.retry_queue_nums, needs_write=can_go_elsewhere)
    view = _record(opened, conn, command, header)
    message = decode_record(view)
    if at_once:
        if slow_to_index(index_keys(message.properties)):
            round_.admission.wait_for_index()
        if len(view) > AT_ONCE_BYTES_MAX:
            return False
    return _store_copy(round_, command, header, group, _named(message, header))


def _has_expired(opened: OpenStore, header: ConsumerSendMsgBack) -> bool:
    """Whether retention has deleted the message.

    A message that was carried forward does not count, nor does that of a compaction topic, which stays in a snapshot. Consumers get both
    with their first log offsets.
    """
    store = opened.store
    if not 0 <= header.offset < store.min_phy or is_compacted(opened.broker.topics.get(header.origin_topic or "")):
        return False
    return read_nowait(store.disk, lambda: store.record(header.offset)) is None


def pass_on(round_: Round, conn: Connection, command: Command, master: str) -> HandlerSteps:
    """Let the master take a message back. Go's orderly consumer asks only the broker that stored it, however long ago its role ended."""
    header = command.header(ConsumerSendMsgBack)
    if round_.broker.guard.limits(command):
        # The master sees only this broker's user, so the caller's right on the topic is checked here. The id keeps a master with
        # another log from taking another message.
        yield
        message = _named(decode_record(_record(round_.opened, conn, command, header)), header)
        own_id = message.properties.get(UNIQ_KEY) or message_id(encode_host(message.store_host), message.phy_offset)
        header = replace(header, origin_msg_id=own_id)
    command.body = b""  # Go 2.1.0 attaches the message

    async def ask() -> bytes:
        answer = await round_.remoting.request(master, command.code, fields_of(header) | {PASSED_ON: "true"}, timeout=PASS_ON_S)
        return encode_response(command, answer.code, remark=answer.remark)

    return Job(ask)


def _record(opened: OpenStore, conn: Connection, command: Command, header: ConsumerSendMsgBack) -> memoryview:
    """Read the record at the request's log offset. Raises `RemoteProtocolError` if there is none, or if the caller may not read it."""
    view = read_nowait(opened.store.disk, lambda: permitted_record(opened, conn, command, header.offset, "Sub", group=header.group))
    if view is None:
        raise RemoteProtocolError(f"look message by offset failed, {header.offset}", ResponseCode.SYSTEM_ERROR)
    return view


def _named(message: StoredMessage, header: ConsumerSendMsgBack) -> StoredMessage:
    """The message of this record that the request names. Raises `RemoteProtocolError` if it names another."""
    if message.sys_flag & INNER_BATCH:
        message = _one_of(InnerBatch(message), header.origin_msg_id)
    if not matches_origin(message, header.origin_msg_id, header.origin_topic):
        raise RemoteProtocolError(
            f"the message at log offset {header.offset} is not {header.origin_msg_id}, which the consumer sent back, so no retry is stored",
            ResponseCode.SYSTEM_ERROR,
        )
    return message


def _one_of(batch: InnerBatch, unique: str | None) -> StoredMessage:
    """The message of an inner batch with the id `unique`. Raises `RemoteProtocolError` unless exactly one message fits.

    The messages of an inner batch share their log offset, so only the id tells which one comes back.
    """
    found = [0] if len(batch) == 1 else batch.with_id(unique or "")
    if len(found) != 1:
        remark = (
            f"the batch at log offset {batch.stored.phy_offset} has {len(found)} messages with the id {unique} instead of exactly one, so "
            "the broker refuses this send-back and stores no retry; the message stays in its original queue"
        )
        raise RemoteProtocolError(remark, ResponseCode.SYSTEM_ERROR)
    return decode_record(batch.record(found[0]))


def _allowed_group(broker: BrokerProcess, header: ConsumerSendMsgBack, *, needs_write: bool) -> SubscriptionGroupConfig:
    """The consumer group's settings. Raises `RemoteProtocolError` if it does not exist, or with `needs_write` at a read-only broker."""
    group = broker.groups.find(header.group)
    if group is None:
        raise RemoteProtocolError(f"subscription group not exist, {header.group}", ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST)
    if needs_write and not broker.config.broker_permission & WRITE:
        raise RemoteProtocolError(f"the broker[{broker.config.broker_ip1}] sending message is forbidden", ResponseCode.NO_PERMISSION)
    return group


def _create_retry_topic(broker: BrokerProcess, header: ConsumerSendMsgBack, queues: int, *, needs_write: bool) -> None:
    """Create a missing retry topic. Raises `RemoteProtocolError` without room, or with `needs_write` if it is read-only."""
    topic = retry_topic(header.group)
    if broker.topics.full and topic not in broker.topics:
        raise RemoteProtocolError(
            f"the topic {topic} cannot be created, because the broker has reached autoCreateTopicMax: delete unused topics, or raise that "
            "setting",
            ResponseCode.SYSTEM_ERROR,
        )
    config = broker.topics.create(topic, queues, sys_flag=UNIT_SUBSCRIPTION if header.unit_mode else 0)
    if needs_write and not config.perm & WRITE:
        raise RemoteProtocolError(f"the topic[{topic}] sending message is forbidden", ResponseCode.NO_PERMISSION)


def _store_copy(
    round_: Round, command: Command, header: ConsumerSendMsgBack, group: SubscriptionGroupConfig, message: StoredMessage
) -> bytes | SendBackAnswer | None:
    """Store the message in the group's retry topic, or in its dead-letter topic."""
    broker = round_.broker
    opened = round_.opened
    properties = retried_properties(message)
    # The message's topic was deleted or purged while the consumer had it. So drop the message.
    if broker.deleted.drops_retry(properties[RETRY_TOPIC], header.offset):
        return None if command.is_oneway else encode_response(command, ResponseCode.SUCCESS)
    times_max = opened.pops.retries.retries_max(header.group, header.max_reconsume_times, command.version)
    level = next_level(header.delay_level, message.reconsume_times, times_max)
    if level is None or group.retry_queue_nums <= 0:  # Apache drops the message of a group without retry queues
        topic = dlq_topic(header.group)
        broker.topics.create(topic, DEAD_LETTER_QUEUES)
        queue_id = 0
        properties = with_reason(properties, header.trmq_failure or "")
    else:
        topic = retry_topic(header.group)
        queue_id = round_.admission.any_queue(group.retry_queue_nums)
        by_policy = not header.delay_level or BY_POLICY in command.ext
        delay_ms = policy_delay_ms(group.group_retry_policy, message.reconsume_times) if by_policy else None
        properties = properties | {DELAY: str(level)} if delay_ms is None else delayed(properties, delay_ms, broker.config)
    copy = PutRequest.copy_of(message, topic, queue_id, properties, reconsume_times=message.reconsume_times + 1)
    try:
        put = opened.appender.put(copy)
    except MessageIllegal:
        if _can_send_own_copy(broker, command):
            raise
        # The properties have no room for those of a retry. Only a dead letter with its own properties frees the queue.
        broker.topics.create(dlq_topic(header.group), DEAD_LETTER_QUEUES)
        put = opened.appender.put(
            replace(copy, topic=dlq_topic(header.group), queue_id=0, properties=opened.put_hooks.without(message.properties))
        )
    broker.stats.sent_back(header.group, properties[RETRY_TOPIC])
    answer = None if command.is_oneway else encode_response(command, ResponseCode.SUCCESS)
    return SendBackAnswer(command, answer, put.phy_offset + put.size, waits=True)


class SendBackAnswer(Stored, gc=False, eq=False):
    """The answer to a message that was given back."""

    def late(self, code: int) -> bytes | None:
        """An error after a timeout of flush or slaves. A master that may go on without a slave answers SUCCESS."""
        if self.answer is None:
            return None
        there = code == ResponseCode.SLAVE_NOT_AVAILABLE
        return encode_response(self.request, ResponseCode.SUCCESS if there else ResponseCode.SYSTEM_ERROR, remark=ResponseCode(code).name)


def next_level(asked: int, times: int, times_max: int) -> int | None:
    """The delay level for a message that was retried `times` times, or None for the dead-letter topic.

    `asked` is the consumer's wish: a level, 0 to let the broker choose, or a negative number for no retry.

    post: (__return__ is None) == (asked < 0 or times >= times_max)
    post: implies(__return__ is not None and asked > 0, __return__ == asked)
    post: implies(__return__ is not None and asked == 0, __return__ == 3 + times)
    """
    if asked < 0 or times >= times_max:
        return None
    return asked or FIRST_RETRY_LEVEL + times


def delayed(properties: dict[str, str], delay_ms: int, config: BrokerConfig) -> dict[str, str]:
    """The properties of a copy that waits for `delay_ms`. It uses a delay level if one is exact, or if timers are off."""
    level = level_for(delay_ms, config.delay_levels_ms)
    if config.delay_levels_ms[level - 1] == delay_ms or not config.timer_wheel_enable:
        return properties | {DELAY: str(level)}
    kept = {name: value for name, value in properties.items() if name not in TIMER_PROPERTIES}  # those of its last delay
    return kept | {TIMER_DELAY_MS: str(min(delay_ms, config.timer_max_delay_sec * 1000))}


def matches_origin(message: StoredMessage, origin_id: str | None, origin_topic: str | None) -> bool:
    """Whether `message` is the one that a consumer gives back.

    Clients name it by its UNIQ_KEY, or by its offset message id if it has none. `origin_topic` is the topic that it first came from.
    Some clients leave out the namespace, so only the text behind the last `%` is compared.
    """
    if origin_id and origin_id == message.properties.get(UNIQ_KEY):
        return True
    if origin_id and origin_id.upper() != message_id(encode_host(message.store_host), message.phy_offset):
        return False
    topics = (message.topic, message.properties.get(RETRY_TOPIC, message.topic))
    return not origin_topic or any(topic.rpartition("%")[2] == origin_topic.rpartition("%")[2] for topic in topics)


def retried_properties(message: StoredMessage) -> dict[str, str]:
    """The properties of the copy: the original topic and message id, and WAIT=false."""
    properties = {name: value for name, value in message.properties.items() if name != DELAY}
    if not message.topic.startswith(RETRY_PREFIX):
        properties.pop(RETRY_TOPIC, None)  # a dead letter or a forwarded message: its origin for this group is this topic
    properties.setdefault(RETRY_TOPIC, message.topic)
    properties.setdefault(ORIGIN_MESSAGE_ID, message_id(encode_host(message.store_host), message.phy_offset))
    properties[WAIT] = "false"
    return properties
