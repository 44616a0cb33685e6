"""The time of a retention, for `trmq topic create` and for the file of definitions."""

from __future__ import annotations

import math
from contextlib import suppress

from trmq.client import Client
from trmq.client.topic_retention import Age
from trmq.errors import RemoteRefused

SECONDS = {"d": 86_400, "h": 3600, "m": 60, "s": 1}


def time_text(hours: float) -> str:
    """Format hours as --keep takes them, such as "3d" or "90m"."""
    seconds = max(1, round(hours * 3600))
    return next(f"{seconds // size}{unit}" for unit, size in SECONDS.items() if not seconds % size)


def age_text(age: Age) -> str:
    """The age of the messages that a rule loses, to follow "messages"."""
    return f"older than {time_text(age.hours)}" if age.is_known else "perhaps older than the broker's retention time"


async def reserved_hours(mq: Client, address: str) -> float:
    """The broker's time, which applies to a topic without one of its own. It is infinite if the broker does not tell it."""
    with suppress(RemoteRefused, KeyError, ValueError):  # this user may not ask
        return float((await mq.admin.broker_config(address))["fileReservedTime"])
    return math.inf
