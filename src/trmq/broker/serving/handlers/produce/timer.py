"""RECALL_MESSAGE, and the requests about timers that Apache's slaves and tools send.

Source: ref:features#2.3, #2.4; `RecallMessageProcessor`, `AdminBrokerProcessor#getTimerCheckPoint`, `#switchTimerEngine`.
"""

from __future__ import annotations

import msgspec

from trmq.broker.base.commit.pending_acks import AckAnswer
from trmq.broker.features.dedup.recent_keys import key_hash
from trmq.broker.features.timers.admission import QUEUE
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.round import Round
from trmq.errors import RemoteProtocolError
from trmq.message import MSG_REGION, TAGS, TIMER_DEL_UNIQKEY, TIMER_DELIVER_MS, TIMER_OUT_MS, TIMER_TOPIC, UNIQ_KEY
from trmq.remoting import Answer, Connection
from trmq.wire.bodies.route import DataVersion
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command, encode_response
from trmq.wire.headers.send import RecallMessage
from trmq.wire.names import check_topic
from trmq.wire.recall import CLOCK_ALONE, CLOCK_STEPS, RecallHandle

from .moved_timers import check_recall

RECALL_TAG = "_RECALL_TAG_"
ENGINE_FIELD = "E_T"
WHEEL_ENGINE = "F"
HANDLE_CHARS_MAX = 4096
RECALL_SHARE = 2
"""Recalls may fill the timer queue to this many times timerPendingMax. So a broker that takes no more timers still takes a recall for
each."""


class RecallAnswer(AckAnswer, gc=False, eq=False):
    """The answer to a recall, which waits for the flush and the slaves.

    If that wait times out, the answer is an error, as for a message that is sent back. Apache answers SUCCESS although a failover may undo
    the recall.
    """

    late_remark = "the recall is stored, but a crash may undo it ({}): recall the message again"


def recall(round_: Round, conn: Connection, command: Command) -> Answer:
    """Store a record that cancels the timer when it is due. SUCCESS does not say that there is such a timer."""
    broker = round_.broker
    opened = round_.opened
    handle = _checked_handle(opened, command.header(RecallMessage))
    check_recall(opened.store_service.store, broker.topics.get(handle.topic), command, handle)
    round_.admission.check_replicas()
    key = f"{handle.topic}+{handle.unique_key}" if broker.config.append_topic_for_timer_delete_key else handle.unique_key
    properties = {TAGS: RECALL_TAG, TIMER_DEL_UNIQKEY: key, UNIQ_KEY: handle.unique_key}
    properties |= {TIMER_DELIVER_MS: str(handle.out_ms + 1), TIMER_OUT_MS: str(handle.out_ms)}
    request = PutRequest(handle.topic, 0, b"0", {}, born_host=conn.born_host).via(TIMER_TOPIC, QUEUE, properties)
    opened.timers.admit(request, 0, RECALL_SHARE)
    put = opened.appender.put(request)
    if opened.duplicates is not None:  # else a new send of the message would get the answer of the cancelled timer
        opened.duplicates.window.remove(key_hash((handle.topic, handle.unique_key)))
    fields = {"msgId": handle.unique_key, MSG_REGION: broker.config.region_id}
    answer = None if command.is_oneway else encode_response(command, ResponseCode.SUCCESS, fields)
    return RecallAnswer(command, answer, put.phy_offset + put.size, waits=True)


def _checked_handle(opened: OpenStore, header: RecallMessage) -> RecallHandle:
    """Decode the request's handle. Raises `RemoteProtocolError` if this broker cannot recall that timer now."""
    broker = opened.broker
    config = broker.config
    if not config.recall_message_enable:
        raise _failed("operation is forbidden: set recallMessageEnable=true", ResponseCode.NO_PERMISSION)
    if not broker.writable and not config.allow_recall_when_broker_not_writeable:
        raise _failed("broker service not available: brokerPermission lacks write", ResponseCode.SERVICE_NOT_AVAILABLE)
    handle = RecallHandle.decode(header.recall_handle) if len(header.recall_handle) <= HANDLE_CHARS_MAX else None
    may_wait = handle is not None and handle.topic == header.topic and check_topic(header.topic) is None
    if header.topic not in broker.topics and not may_wait:  # a crash can lose the entry of a topic whose messages all wait
        raise _failed(f"the topic[{header.topic[:255]}] not exist", ResponseCode.TOPIC_NOT_EXIST)
    if handle is None or not handle.unique_key.isprintable():
        raise RemoteProtocolError("recall handle is invalid: use the recallHandle of the send's answer", ResponseCode.ILLEGAL_OPERATION)
    if handle.topic != header.topic:
        raise _failed(f"topic not match: the recallHandle is for topic {handle.topic}")
    if handle.broker_name != config.broker_name:
        raise _failed(f"broker service not available: send the recallHandle to {handle.broker_name}")
    if not 0 < opened.timers.time_left_ms(handle) < config.timer_max_delay_sec * 1000 + 1:
        raise _failed("timestamp invalid: the message is due within a second, was delivered, or is beyond timerMaxDelaySec")
    return handle


def _failed(why: str, code: int = ResponseCode.ILLEGAL_OPERATION) -> RemoteProtocolError:
    return RemoteProtocolError(f"recall failed, {why}", code)


def checkpoint(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with the timers' checkpoint, a queue offset and a time, and with the corrections of the clock.

    An Apache slave builds its timer wheel up to this queue offset. After a promotion it delivers from this time on.
    """
    opened = round_.opened
    found = opened.timers.checkpoint()
    if found is None:
        raise RemoteProtocolError(
            "only a master that has loaded its scheduled messages has a timer checkpoint: ask the master again", ResponseCode.SYSTEM_ERROR
        )
    corrections = opened.store_service.clock.corrections  # not an outage in doubt: the target's clock judges a moved timer's date
    fields = {CLOCK_STEPS: msgspec.json.encode(corrections.steps).decode()} if corrections.steps else None
    if fields and corrections.alone:
        fields[CLOCK_ALONE] = "true"
    return encode_response(command, ResponseCode.SUCCESS, fields, body=found.encode())


def metrics(round_: Round, conn: Connection, command: Command) -> Answer:
    """Answer with empty timer metrics, because trmq does not count the timers of each topic."""
    return encode_response(command, ResponseCode.SUCCESS, body=msgspec.json.encode({"dataVersion": DataVersion(), "timingCount": {}}))


def switch_engine(round_: Round, conn: Connection, command: Command) -> Answer:
    """Accept a switch to the timer wheel, which changes nothing. Refuse any other engine."""
    if not round_.broker.config.timer_wheel_enable:
        raise RemoteProtocolError("broker timerWheelEnable is false", ResponseCode.INVALID_PARAMETER)
    if command.ext.get(ENGINE_FIELD) != WHEEL_ENGINE:
        complaint = f"param error, {ENGINE_FIELD} must be {WHEEL_ENGINE}: trmq has one timer engine, without RocksDB"
        raise RemoteProtocolError(complaint, ResponseCode.INVALID_PARAMETER)
    return encode_response(command, ResponseCode.SUCCESS, remark="switch timer engine success")
