"""Turns the options that set a message's turn (`delay`, `deliver_at`, `priority`) into Apache's properties."""

from __future__ import annotations

import math
from collections.abc import Mapping
from datetime import datetime, timedelta

from trmq.errors import MessageIllegal
from trmq.message import TIMER_DELAY_MS, TIMER_DELIVER_MS


def with_timer(
    properties: Mapping[str, str], delay_level: int, delay: float | timedelta | None, deliver_at: datetime | float | None
) -> dict[str, str]:
    """The timer properties of a received message are dropped: with them, a broker would deliver at once."""
    if delay_level or (delay is not None and deliver_at is not None):
        raise MessageIllegal("a message has one time of delivery: give only one of delay, deliver_at and delay_level")
    kept = {name: value for name, value in properties.items() if not name.startswith("TIMER_")}
    if delay is not None:
        return kept | {TIMER_DELAY_MS: _ms("delay", delay.total_seconds() if isinstance(delay, timedelta) else delay)}
    return kept | {TIMER_DELIVER_MS: _ms("deliver_at", deliver_at.timestamp() if isinstance(deliver_at, datetime) else deliver_at)}


def _ms(option: str, seconds: object) -> str:
    """Rounded up, so that the message is never early."""
    if not isinstance(seconds, int | float) or isinstance(seconds, bool):
        raise TypeError(f"{option} must be seconds or a {'timedelta' if option == 'delay' else 'datetime'}, not {type(seconds).__name__}")
    if not abs(seconds) < 1e11:
        raise MessageIllegal(f"{option}={seconds} is out of range: give seconds, not milliseconds")
    return str(math.ceil(round(seconds * 1000, 2)))


def priority_text(priority: int, has_own_queue: bool) -> str:
    if not isinstance(priority, int) or not 0 <= priority < 1 << 31:
        raise MessageIllegal(f"priority {priority!r} must be a whole number, 0 or more")
    if has_own_queue:
        raise MessageIllegal("a broker ignores the priority of a message with a delay or a sharding_key: give only one of them")
    return f"{priority:d}"
