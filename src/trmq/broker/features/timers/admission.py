"""The way into the timer queue: checks a message's time, and gives it the properties of Apache's timer records.

Source: `HookUtils#transformTimerMessage`; ref:features#2.1.
"""

from __future__ import annotations

from collections.abc import Mapping

from trmq.broker.services.write.put_hooks import PutRequest
from trmq.config import BrokerConfig
from trmq.errors import RemoteProtocolError
from trmq.log.base.timer_code import asked_ms
from trmq.message import REAL_TOPIC, RETRY_PREFIX, TIMER_DEL_UNIQKEY, TIMER_OUT_MS, TIMER_ROLL_TIMES, TIMER_TOPIC, TIMERS, UNIQ_KEY
from trmq.wire.codes import ResponseCode
from trmq.wire.recall import RecallHandle

QUEUE = 0


def slot_ms(due_ms: int, precision_ms: int) -> int:
    """The TIMER_OUT_MS of a timer: the start of the slot that ends at or after `due_ms`. Apache delivers a slot when it has ended.

    pre: precision_ms > 0
    post: __return__ < due_ms <= __return__ + precision_ms
    """
    return (due_ms - 1) // precision_ms * precision_ms


def timer_request(request: PutRequest, config: BrokerConfig, now_ms: int) -> PutRequest | None:
    """The record for the timer queue. None if the message is due, or was delivered by a timer before. Raises `RemoteProtocolError`."""
    properties = request.properties
    if TIMER_OUT_MS in properties or properties.keys().isdisjoint(TIMERS):
        return None
    try:
        due_ms = checked_ms(properties, config, now_ms)
    except RemoteProtocolError:
        if request.again:  # it was accepted before, and its producer cannot be told
            return None
        raise
    if due_ms <= now_ms:
        return None
    kept = {name: value for name, value in properties.items() if name != TIMER_ROLL_TIMES}
    return request.via(TIMER_TOPIC, QUEUE, kept | {TIMER_OUT_MS: str(slot_ms(due_ms, config.timer_slot_ms))})


def recall_field(broker_name: str, topic: str, properties: Mapping[str, str]) -> dict[str, str] | None:
    """The recall handle for the answer to a send that is stored in this topic, with these properties.

    None unless the message is a timer. A timer for a retry topic has no handle either.
    """
    if topic != TIMER_TOPIC or properties[REAL_TOPIC].startswith(RETRY_PREFIX):
        return None
    return recall_handle(properties[REAL_TOPIC], broker_name, int(properties[TIMER_OUT_MS]), properties[UNIQ_KEY])


def recall_handle(topic: str, broker_name: str, out_ms: int, unique_key: str) -> dict[str, str]:
    return {"recallHandle": RecallHandle(topic, broker_name, out_ms, unique_key).encode()}


def checked_ms(properties: Mapping[str, str], config: BrokerConfig, now_ms: int) -> int:
    """The time that a message asks for. Raises `RemoteProtocolError`."""
    if not config.timer_wheel_enable:
        complaint = "accurate timer message is not enabled, timerWheelEnable is false; set it to true, or use a delay level"
        raise RemoteProtocolError(complaint, ResponseCode.SYSTEM_ERROR)
    try:
        due_ms = asked_ms(properties, now_ms) or 0
    except ValueError:
        raise _illegal(properties, "must be a whole number") from None
    if due_ms - now_ms > (limit_ms := config.timer_max_delay_sec * 1000):
        raise _illegal(properties, f"is beyond the max delay {limit_ms}ms: send it later, or raise timerMaxDelaySec")
    if due_ms <= now_ms and TIMER_DEL_UNIQKEY in properties:
        raise _illegal(properties, f"has passed, so {TIMER_DEL_UNIQKEY} can cancel nothing")
    return due_ms


def _illegal(properties: Mapping[str, str], why: str) -> RemoteProtocolError:
    asked = ", ".join(f"{name}={properties[name][:40]}" for name in TIMERS if name in properties)
    return RemoteProtocolError(f"timer message illegal, {asked} {why}", ResponseCode.MESSAGE_ILLEGAL)
