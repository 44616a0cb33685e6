"""The recall handle: the text with which a producer cancels a timer message. A recall cancels the timers that were stored before it.

Source: ref:features#2.4; `RecallMessageHandle`.
"""

from __future__ import annotations

from base64 import b64decode, urlsafe_b64encode
from collections.abc import Mapping
from typing import NamedTuple

from trmq.message import TIMER_ROLL_TIMES, StoredMessage

CLOCK_AHEAD = "TRMQ_CLOCK"
"""A property of a rolled timer: by how many ms its clock is ahead of the one under which the copy was stored."""
CLOCK_STEPS = "trmqClockSteps"
"""A field of the answer to GET_TIMER_CHECK_POINT: the corrections of the group's clock, as JSON pairs of a log offset and ms."""
CLOCK_ALONE = "trmqClockAlone"
"""A field beside `CLOCK_STEPS`. It says that the corrections are those of a single broker, and delay no timer."""
FIRST_OFFSET = "TRMQ_TIMER_FIRST"
"""In the copy of a timer or recall that was rolled out of an old log file: the queue offset of the original."""
ASKED_DELAY = "TRMQ_TIMER_DELAY"
"""In the copy of a timer that names a delay: the original's TIMER_DELAY_SEC and TIMER_DELAY_MS, with a comma between them."""
MOVED_TIMERS = "trmq.state.timers.moved"
"""A topic's attribute with its `MovedTimers`."""


class MovedTimers(NamedTuple):
    """The timers of a topic that a drain has begun to move: their TIMER_OUT_MS is from `first_ms` to `last_ms`, and their first record is
    below the offset `below` of the timer queue. A recall here would not reach their copies."""

    first_ms: int
    last_ms: int
    below: int

    @classmethod
    def of(cls, attributes: Mapping[str, str]) -> MovedTimers | None:
        """Read the attribute `MOVED_TIMERS` of a topic. None if it is missing or malformed."""
        parts = attributes.get(MOVED_TIMERS, "").split(":")
        return cls(*map(int, parts)) if len(parts) == len(cls._fields) and all(one.isdecimal() and len(one) < 19 for one in parts) else None

    def encode(self) -> str:
        return ":".join(map(str, self))

    def spans(self, out_ms: int) -> bool:
        return self.first_ms <= out_ms <= self.last_ms


class RecallHandle(NamedTuple):
    """Names one timer for a recall.

    `out_ms` is the message's TIMER_OUT_MS. The text has one millisecond more, which Apache rounds down to the same slot.
    """

    topic: str
    broker_name: str
    out_ms: int
    unique_key: str

    def encode(self) -> str:
        return urlsafe_b64encode(f"v1 {self.topic} {self.broker_name} {self.out_ms + 1} {self.unique_key}".encode()).decode()

    @classmethod
    def decode(cls, text: str) -> RecallHandle | None:
        """Parse the text of a handle. None if the text is no handle."""
        try:
            version, topic, broker_name, at_ms, unique_key = b64decode(text + "==", b"-_").decode().split(" ", 4)
            return cls(topic, broker_name, int(at_ms) - 1, unique_key) if version == "v1" and unique_key else None
        except ValueError:
            return None


def clock_ahead_ms(message: StoredMessage) -> int:
    """The value of `CLOCK_AHEAD` in a rolled timer. 0 for other records, and for a missing or malformed value."""
    text = message.properties.get(CLOCK_AHEAD, "")
    return int(text) if TIMER_ROLL_TIMES in message.properties and text.removeprefix("-").isdecimal() else 0


def first_offset(message: StoredMessage) -> int | None:
    """The queue offset that a timer or recall had before its first roll. None if a rolled copy does not say it, as Apache's do not."""
    return first_offset_in(message.properties, message.queue_offset)


def first_offset_in(properties: Mapping[str, str], queue_offset: int) -> int | None:
    """`first_offset` of the record that has these properties and this queue offset."""
    if TIMER_ROLL_TIMES not in properties:
        return queue_offset
    text = properties.get(FIRST_OFFSET, "")
    return int(text) if text.isdecimal() and len(text) < 19 else None
