"""Turns a message's `delay` or `deliver_at` into Apache's timer properties."""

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
