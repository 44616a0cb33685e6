"""Fast paths for the usual half messages and timers. They skip the put hook, and append its properties to the encoded ones.

That is possible if the put hook would only add properties. The records are those of the general path (`put_hooks`), and a test compares
them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Set
from functools import partial
from typing import TypeAlias

from msgspec.structs import replace

from trmq.broker.features.timers.admission import QUEUE, checked_ms, recall_handle, slot_ms
from trmq.broker.services.stats import Event
from trmq.broker.services.write.put_hooks import Encoded
from trmq.broker.state.round import Round
from trmq.log import Put
from trmq.message import (
    MOVED_FROM,
    PRODUCER_GROUP,
    REAL_QID,
    REAL_TOPIC,
    TIMER_DEL_UNIQKEY,
    TIMER_OUT_MS,
    TIMER_ROLL_TIMES,
    TIMER_TOPIC,
    TIMERS,
    TRAN_MSG,
)
from trmq.wire.transaction import CHECK_IMMUNITY, OF_A_COPY, RELEASED, TRANSACTION_ID

OF_TIMERS = {TIMER_OUT_MS, TIMER_ROLL_TIMES, TIMER_DEL_UNIQKEY}
OF_HOOKS = OF_A_COPY | OF_TIMERS | {REAL_TOPIC, REAL_QID, TRANSACTION_ID, CHECK_IMMUNITY, *RELEASED}
"""Properties that a put hook checks, changes or removes."""


FastPath: TypeAlias = Callable[[Round, Encoded], tuple[Put, dict[str, str] | None]]
"""Appends a message whose first key is its UNIQ_KEY. Also returns more fields for the answer. Raises the errors of a put hook."""


def fast_path_for(properties: Mapping[str, str], rare: Set[str]) -> FastPath | None:
    """Choose the fast path for a half message or a timer. None means that the message must take the general path.

    `rare` names those of the properties that keep the message from being an ordinary one.
    """
    if not all(properties.values()) or not OF_HOOKS.isdisjoint(properties):
        return None
    if rare == {TRAN_MSG} and properties[TRAN_MSG] == "true" and PRODUCER_GROUP in properties:
        return partial(_half, properties[PRODUCER_GROUP])
    if MOVED_FROM in properties:  # `check_date` must see it
        return None
    return partial(_timer, {name: properties[name] for name in rare}) if rare and rare <= set(TIMERS) else None


def _half(group: str, round_: Round, message: Encoded) -> tuple[Put, None]:
    return round_.opened.transactions.begin(message, group), None


def _timer(asked: Mapping[str, str], round_: Round, message: Encoded) -> tuple[Put, dict[str, str] | None]:
    """Append a timer to the timer topic, and return its recall handle. A message that is due already goes straight to its own topic."""
    broker = round_.broker
    opened = round_.opened
    config = broker.config
    now_ms = broker.now_ms()
    opened.timers.check_date(asked, message.born_ms)
    if (due_ms := checked_ms(asked, config, now_ms)) <= now_ms:
        return opened.appender.put_encoded(message), None
    out_ms = slot_ms(due_ms, config.timer_slot_ms)
    properties = message.properties + f"{TIMER_OUT_MS}\x01{out_ms}\x02{message.real_queue}".encode()
    opened.timers.admit_size(len(message.body), len(message.topic), len(properties))
    broker.stats.note(Event.TIMER_SET, message.topic, out_ms)
    moved = replace(message, topic=TIMER_TOPIC, queue_id=QUEUE, properties=properties, decoded={**asked, TIMER_OUT_MS: str(out_ms)})
    return opened.appender.put_encoded(moved), recall_handle(message.topic, config.broker_name, out_ms, message.keys[0])
