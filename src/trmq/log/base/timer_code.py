"""The *timer code*: a timer's time of delivery, kept in the tag code of its unit. So the timer queue is also the index of all timers.

    code = due_ms << 2 | kind

Apache writes the hash of the tag there, and does not use it. Such a code has 32 bits, and the record must be read instead.
"""

from __future__ import annotations

from collections.abc import Mapping

from trmq.message import TIMER_DEL_UNIQKEY, TIMER_DELAY_MS, TIMER_DELAY_SEC, TIMER_DELIVER_MS, TIMER_OUT_MS, TIMER_ROLL_TIMES

KIND_BITS = 2
KIND_MASK = (1 << KIND_BITS) - 1

# The kinds. A recall cancels an earlier timer. A rolled timer is the copy of an earlier one, and replaces it.
TIMER = 0
RECALL = 1
ROLLED = 2

CODE_MIN = 1 << 31
"""A lower code is a tag's hash, which Apache's broker has written."""
DUE_MS_MAX = 1 << 50
CODE_MAX = DUE_MS_MAX << KIND_BITS | KIND_MASK
"""A higher code is damaged. Its record must be read too."""
SLOT_MS_MAX = 1000
"""Every timer is due at most this long after its TIMER_OUT_MS, whatever timerPrecisionMs was."""


def asked_ms(properties: Mapping[str, str], now_ms: int) -> int | None:
    """The time that a message asks for, None if it has no timer property. Raises `ValueError`."""
    if TIMER_DELAY_SEC in properties:
        return now_ms + int(properties[TIMER_DELAY_SEC]) * 1000
    if TIMER_DELAY_MS in properties:
        return now_ms + int(properties[TIMER_DELAY_MS])
    return int(properties[TIMER_DELIVER_MS]) if TIMER_DELIVER_MS in properties else None


def names_a_date(properties: Mapping[str, str]) -> bool:
    """False for a timer that names a delay."""
    return TIMER_DELAY_SEC not in properties and TIMER_DELAY_MS not in properties


def timer_code(properties: Mapping[str, str], store_ms: int) -> int | None:
    """The code of a record in the timer topic, None if it is no timer."""
    try:
        out_ms = int(properties[TIMER_OUT_MS])
        asked = asked_ms(properties, store_ms)
    except (KeyError, ValueError):
        return None
    # The timer is due at the time that it asks for, but after TIMER_OUT_MS and at most one slot later. The upper limit matters for a rolled
    # copy: it may still have the whole delay, which would count again from the copy's store time.
    latest = out_ms + SLOT_MS_MAX
    due_ms = latest if asked is None or asked > latest else asked if asked > out_ms else out_ms + 1
    kind = RECALL if TIMER_DEL_UNIQKEY in properties else ROLLED if TIMER_ROLL_TIMES in properties else TIMER
    # The time is clamped, so that the code is taken neither for a tag's hash nor for a damaged one.
    return (CODE_MIN if due_ms < CODE_MIN else DUE_MS_MAX if due_ms > DUE_MS_MAX else due_ms) << KIND_BITS | kind
