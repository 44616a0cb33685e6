"""Decides whether two sends or records are the same message. A wrong "yes" loses a message, and a wrong "no" only stores it twice.

All three uses compare `content`. They differ in what else must be equal:

                                 asks for                   delay            born time and queue
    the window                   `is_record_of_send`        as it was asked  may differ: a producer's retry has its own
    a proxy's repeat (`repeat`)  the same, with `same_try`  as it was asked  are equal
    the resend                   `lost_messages`            by its due time  are equal, and so is the born host

A Java program may send one `Message` again, under the same UNIQ_KEY. If it has changed anything, that is a new message for all three. If
not, the window takes it for a retry, and the other two for a new message. That is on purpose, and `same_try` is this difference.

A feature that adds, changes or removes a property must list it in `CHANGED_ON_THE_WAY`. One that copies records must extend `is_copy`.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from contextlib import suppress
from typing import Protocol

from trmq import message as names
from trmq.message import DELAY, HALF_TOPIC, SCHEDULE_TOPIC, TIMER_OUT_MS, TIMER_TOPIC, TRANSACTION_MASK, StoredMessage
from trmq.wire.recall import ASKED_DELAY, CLOCK_AHEAD, FIRST_OFFSET
from trmq.wire.transaction import OF_A_COPY, RELEASED, TRANSACTION_ID, renamed

HALF_TOPICS = HALF_TOPIC, names.CHECK_MAX_TOPIC
DELAY_TOPICS = SCHEDULE_TOPIC, TIMER_TOPIC
WAITING_TOPICS = HALF_TOPICS + DELAY_TOPICS
"""The system topics in which a message waits before it reaches its own topic."""
CHANGED_ON_THE_WAY = frozenset(
    {names.MSG_REGION, names.TRACE_ON, names.CLUSTER, names.WAIT, names.POP_CK}
    | {names.REAL_TOPIC, names.REAL_QID, names.INNER_NUM, names.INNER_BASE, names.LITE_QUEUE, names.LITE_OFFSET, names.LITE_SINCE}
    | {*names.TIMER_PROPERTIES.difference(names.TIMERS), FIRST_OFFSET, CLOCK_AHEAD, ASKED_DELAY}
    | {TRANSACTION_ID, *OF_A_COPY}
)
"""The properties that brokers and clients add, change or remove. They say nothing about which message it is."""
DELAYS = frozenset({DELAY, *names.TIMERS, *RELEASED})
"""The properties by which a producer asks for a delay."""
_NOT_CONTENT = CHANGED_ON_THE_WAY | DELAYS


class Message(Protocol):
    """A record, or a send that has not passed the put hooks."""

    @property
    def topic(self) -> str: ...
    @property
    def queue_id(self) -> int: ...
    @property
    def body(self) -> object: ...
    @property
    def properties(self) -> Mapping[str, str]: ...
    @property
    def flag(self) -> int: ...
    @property
    def sys_flag(self) -> int: ...
    @property
    def born_ms(self) -> int | None: ...
    @property
    def reconsume_times(self) -> int: ...


def content(message: Message, without: Container[str] = ()) -> tuple[object, ...]:
    """The flags and properties that a send shares with all records of its message, apart from the delay and the properties `without`."""
    properties = sorted(pair for pair in message.properties.items() if pair[0] not in _NOT_CONTENT and pair[0] not in without)
    return message.flag, message.sys_flag & (names.COMPRESSED | names.INNER_BATCH), message.reconsume_times, properties


def sent_to(stored: StoredMessage) -> tuple[str, str]:
    """The topic and the queue id that the producer named. A record that waits in a system topic has them in its properties."""
    if stored.topic in WAITING_TOPICS:
        return stored.properties.get(names.REAL_TOPIC, ""), stored.properties.get(names.REAL_QID, "")
    return stored.topic, str(stored.queue_id)


def is_copy(stored: StoredMessage) -> bool:
    """Whether the broker has made this record from one that waited: a copy of a half message, a rolled timer, or a committed message."""
    properties = stored.properties
    if stored.topic in HALF_TOPICS:
        return stored.topic != HALF_TOPIC or not OF_A_COPY.isdisjoint(properties)
    is_rolled = stored.topic == TIMER_TOPIC and names.TIMER_ROLL_TIMES in properties
    is_committed = stored.sys_flag & TRANSACTION_MASK == names.TRANSACTION_COMMIT and TRANSACTION_ID in properties
    return is_rolled or is_committed or stored.prepared_offset != 0


def is_record_of_send(stored: StoredMessage, sent: Message, last_level: int, *, same_try: bool) -> bool:
    """Whether `stored` is the record that a broker has made of `sent`. `last_level` is the number of its delay levels.

    With `same_try`, `sent` is the request as it came, and the record must be of that very request. Without, it may be of an earlier try.
    No put hook is asked: it might refuse now what it has accepted before."""
    topic, queue = sent_to(stored)
    # The properties that the broker may have added or removed. The comparison leaves them out.
    by_broker = set[str]()
    if same_try:
        broker_chose_queue = sent.queue_id < 0 or names.PRIORITY in stored.properties
        if stored.born_ms != sent.born_ms or not (broker_chose_queue or queue == str(sent.queue_id)):
            return False
        if names.UNIQ_KEY not in sent.properties:
            by_broker.add(names.UNIQ_KEY)
        if names.PRIORITY not in stored.properties:  # a delayed or ordered message loses it
            by_broker.add(names.PRIORITY)
    delay = _asked_delay(sent, last_level)
    return (
        (topic, stored.body) == (sent.topic, sent.body)
        and content(stored, by_broker) == content(sent, by_broker)
        and _asked_delay(stored, last_level) == delay
        and _is_first_stage(stored, sent, has_level=isinstance(delay, int))
    )


def with_start_time(properties: Mapping[str, str]) -> Mapping[str, str]:
    """The properties with a TIMER_DELIVER_MS for their START_DELIVER_TIME, unless they ask for a timer in another way."""
    if names.START_DELIVER_TIME in properties and properties.keys().isdisjoint(names.TIMERS):
        return {**properties, names.TIMER_DELIVER_MS: properties[names.START_DELIVER_TIME]}
    return properties


def _asked_delay(message: Message, last_level: int) -> int | dict[str, str]:
    """The delay that the producer asked for: a level up to `last_level`, or else the properties that ask for a time.

    A level wins over a timer.
    """
    asked = {name: value for name, value in with_start_time(message.properties).items() if name in DELAYS}
    # A half message has its delay under other names until the commit.
    if names.TRAN_MSG in message.properties:
        asked = renamed(asked, RELEASED)
    with suppress(ValueError):
        if (level := int(asked.get(DELAY, 0))) > 0:
            return min(level, last_level)
    return asked


def _is_first_stage(stored: StoredMessage, sent: Message, *, has_level: bool) -> bool:
    """Whether `stored` is the kind of record that the broker would first make of `sent`.

    A later record of one send, such as a delivered timer, must not stand for a second, equal send.
    """
    if is_copy(stored):
        return False
    if stored.topic == HALF_TOPIC:
        return True
    if (stored.sys_flag ^ sent.sys_flag) & TRANSACTION_MASK or has_level != (stored.topic == SCHEDULE_TOPIC):
        return False
    # A consumer may send on a message that a timer has delivered. That send has TIMER_OUT_MS, and does not wait again.
    if stored.topic == TIMER_TOPIC:
        return TIMER_OUT_MS not in sent.properties
    added = stored.properties.keys() - sent.properties.keys()
    was_delivered = not has_level and not added.isdisjoint((names.REAL_TOPIC, TIMER_OUT_MS))
    return not was_delivered
