"""Chooses the records of tail files that must be sent again. The broker counts by these rules, and `trmq ha resend` sends by them.

A message may have several records, and several tails may have each. The record that has come furthest stands for the message:

    half message ─▶ delayed message or timer ─▶ in its topic         a rollback or a recall ends the way, and nothing is sent
    retry 1 ─▶ retry 2 ─▶ dead letter                                for each consumer group

A retry is left out if its original is in a tail, because the group gets that again. Otherwise it is sent: its consumer may have committed
past the original at the new master. Only that master knows whether it has an earlier record of a message, so it makes the last check.
"""

from __future__ import annotations

from enum import IntEnum, auto
from hashlib import blake2b
from typing import NamedTuple

from trmq import message as names
from trmq.message import StoredMessage
from trmq.wire.names import NOT_SENDABLE_TOPICS
from trmq.wire.same_message import HALF_TOPICS, content, sent_to

OF_GROUPS = names.RETRY_PREFIX, names.DLQ_PREFIX
"""The prefixes of the topics that belong to a consumer group."""


def destination(message: StoredMessage) -> tuple[str, int] | None:
    """The topic and queue id to which the record's message was sent. None for a record that the broker has made for itself."""
    topic, queue = sent_to(message)
    if not topic or topic in NOT_SENDABLE_TOPICS or topic.startswith((names.REVIVE_TOPIC_PREFIX, names.MEMBER_TOPIC_PREFIX)):
        return None
    return topic, int(queue) if queue.isdecimal() and len(queue) < 10 else 0


def is_recall(message: StoredMessage) -> bool:
    return message.topic == names.TIMER_TOPIC and names.TIMER_DEL_UNIQKEY in message.properties


def fingerprint(message: StoredMessage) -> bytes:
    """A hash that is equal for all records of one message on the way to its topic.

    The unique key is not enough: a Java program can change a `Message` and send it again.
    """
    return _digest(message, destination(message), content(message))


def is_record_of(lost: StoredMessage, stored: StoredMessage, due_ms: int) -> bool:
    """Whether the master's record `stored` is of the `lost` message. A message with a delay level is sent again as a timer for `due_ms`."""
    is_its_timer = lost.topic == names.SCHEDULE_TOPIC and stored.properties.get(names.TIMER_DELIVER_MS) == str(due_ms)
    return fingerprint(lost) == fingerprint(stored) and (is_its_timer or _delay(lost) == _delay(stored))


def _delay(message: StoredMessage) -> str:
    """The record's delay level and due time as text. It tells apart the sends of one `Message` with different delays.

    It is empty for a transactional message, which gets its level or slot only at the commit.
    """
    properties = message.properties
    return "" if names.TRAN_MSG in properties else properties.get(names.DELAY, "") + properties.get(names.TIMER_OUT_MS, "")


def _digest(message: StoredMessage, *more: object) -> bytes:
    """Hash the unique key, born time, born host and body checksum of a message, together with `more`."""
    # The messages of a batch may have no ids, and be equal in all but their place.
    key = message.properties.get(names.UNIQ_KEY) or (message.phy_offset, message.queue_offset, message.store_ms)
    return blake2b(repr((key, message.born_ms, message.born_host, message.body_crc, more)).encode(), digest_size=16).digest()


class Stage(IntEnum):
    """How far a record has come on its message's way. With equal retries, the record with the higher stage stands for the message."""

    HALF = auto()
    DECIDED = auto()
    """An op record has ended the transaction. Nothing is sent, unless a later record shows that it was a commit."""
    WAITING = auto()
    """A delayed message or a timer."""
    RECALLED = auto()
    """A recall has cancelled the timer, so nothing is sent."""
    IN_TOPIC = auto()
    DEAD = auto()
    RECALL = auto()
    """The record of a recall, which is no message. It is sent because the new master may have its timer."""


class Choice(NamedTuple):
    """The record that stands for a message so far. `number` is its position among all records that were taken."""

    retries: int
    stage: Stage
    number: int


class LostMessages:
    """Finds for each lost message the record that has come furthest.

    It takes the tails one after the other, and the records of each in log order. It numbers all records from 0. A *mark* is the bytes that
    identify one message.
    """

    def __init__(self) -> None:
        self.taken = 0
        """The number of records so far."""
        self.count = 0
        """The number of messages to send, without the recalls."""
        self.queue_counts: dict[str, int] = {}
        """Topic -> the number of queues that its messages need."""
        self._choices: dict[bytes, Choice] = {}
        """Mark -> the record that stands for this message."""
        self._originals: set[bytes] = set()
        """The digests of the messages that a tail has in their own topic. Their retries are left out."""
        self.begin_tail()

    def begin_tail(self) -> None:
        """Begin the next tail: forget the open transactions and the timers of the former one.

        Two tails may have diverged from each other. So an op record or a recall ends only what comes before it in its own tail.
        """
        self._halves: dict[bytes, bytes] = {}
        """Queue offset, in digits as an op record has it -> the mark of the open half message there."""
        self._last_half: dict[bytes, bytes] = {}
        """Mark -> the queue offset of its newest half message."""
        self._timers: dict[tuple[str, str, str], list[bytes]] = {}
        """(topic, unique key, due time) -> the marks of the timers that a recall with these values cancels."""

    def chosen(self) -> set[int]:
        """The numbers of the records to send."""
        return {one.number for one in self._choices.values() if one.stage not in (Stage.DECIDED, Stage.RECALLED)}

    def take(self, message: StoredMessage) -> None:
        """Take the next record of the present tail."""
        if message.topic == names.OP_HALF_TOPIC:
            for offset in message.body.split(b","):
                if (mark := self._halves.pop(offset, None)) is not None:
                    self._advance(mark, 0, Stage.DECIDED)
        elif (queue := destination(message)) is not None:
            topic, queue_id = queue
            self.queue_counts[topic] = max(self.queue_counts.get(topic, 0), queue_id + 1)
            if is_recall(message):
                self._take_recall(message, topic)
            elif message.topic in HALF_TOPICS:
                self._take_half(message)
            elif topic.startswith(OF_GROUPS) and names.RETRY_TOPIC in message.properties:
                self._take_retry(message, topic)
            else:
                self._take_message(message, topic)
        self.taken += 1

    def _take_message(self, message: StoredMessage, topic: str) -> None:
        """Take a message that is in its `topic`, or that waits for its time."""
        mark = fingerprint(message) + _delay(message).encode()
        properties = message.properties
        if message.topic == names.TIMER_TOPIC:
            self._timers.setdefault((topic, properties.get(names.UNIQ_KEY, ""), properties.get(names.TIMER_OUT_MS, "")), []).append(mark)
        elif message.topic == topic:
            self._originals.add(_digest(message, topic))
        self._advance(mark, 0, Stage.IN_TOPIC if message.topic == topic else Stage.WAITING)

    def _take_half(self, message: StoredMessage) -> None:
        """Take a half message, or a copy of one.

        A check or a discard stores a copy, and then an op record for the former half message. That op record is no decision, so the former
        half message is forgotten here.
        """
        mark = fingerprint(message)
        self._halves.pop(self._last_half.pop(mark, b""), None)
        if message.topic == names.HALF_TOPIC:
            self._last_half[mark] = offset = b"%d" % message.queue_offset
            self._halves[offset] = mark
        self._advance(mark, 0, Stage.HALF)

    def _take_recall(self, message: StoredMessage, topic: str) -> None:
        """Take a recall. It cancels the matching timers before it in this tail, and is sent again itself."""
        # A rolled copy of a recall is ignored. It would cancel a timer that came after the original recall.
        if names.TIMER_ROLL_TIMES not in message.properties:
            key = message.properties[names.TIMER_DEL_UNIQKEY].removeprefix(f"{topic}+")
            for mark in self._timers.pop((topic, key, message.properties.get(names.TIMER_OUT_MS, "")), ()):
                self._advance(mark, 0, Stage.RECALLED)
            self._advance(fingerprint(message) + _delay(message).encode(), 0, Stage.RECALL)

    def _take_retry(self, message: StoredMessage, topic: str) -> None:
        """Take a retry or a dead letter of one consumer group. It is left out if its original was in a tail."""
        origin = message.properties[names.RETRY_TOPIC]
        group = topic.split("%", 2)[2]
        if _digest(message, origin) not in self._originals:
            stage = Stage.DEAD if topic.startswith(names.DLQ_PREFIX) else Stage.IN_TOPIC if message.topic == topic else Stage.WAITING
            self._advance(_digest(message, origin, group), message.reconsume_times, stage)

    def _advance(self, mark: bytes, retries: int, stage: Stage) -> None:
        """Let the present record stand for the message `mark`, if it has come further than the one chosen so far.

        Keeps `count` up to date.
        """
        former = self._choices.get(mark)
        if former is None or (retries, stage) > (former.retries, former.stage):
            self._choices[mark] = Choice(retries, stage, self.taken)
            self.count += _counts(stage) - (former is not None and _counts(former.stage))


def _counts(stage: Stage) -> bool:
    """Whether a record at this stage counts as a lost message."""
    return stage not in (Stage.DECIDED, Stage.RECALLED, Stage.RECALL)
