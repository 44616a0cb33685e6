"""The steps of a change of a topic's retention, for `trmq topic create` and the console. This is no public API."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from trmq.errors import ConfigError, RemoteRefused
from trmq.wire.retention import BROKERS_TIME, GROUP_SEPARATOR, HOUR_MS, RESERVE_TIME, UNTIL_READ, RetentionRule, check_retention

from .admin.admin import Admin
from .internals import Internals

NO_OWN_TIME = 0
"""As `keep_s`: the broker's time is to apply."""


class Age(NamedTuple):
    """The age from which a rule may lose a message. Unless it `is_known`, every message may be too old."""

    hours: float
    is_known: bool = True


class Loss(NamedTuple):
    """A topic has this many `messages` that are older than the `age` which its new `rule` gives them."""

    messages: int
    age: Age
    rule: RetentionRule


def rule_attributes(keep_s: int | None, until_read: str | None) -> dict[str, str]:
    """Convert a time, and names of consumer groups with commas between them, into topic attributes. None gives no attribute.

    Raises `ConfigError` for wrong names.
    """
    attributes = {}
    if keep_s == NO_OWN_TIME:
        attributes[RESERVE_TIME] = BROKERS_TIME
    elif keep_s is not None:
        attributes[RESERVE_TIME] = f"{keep_s / 3600:.7f}".rstrip("0").rstrip(".")
    if until_read is not None:
        attributes[UNTIL_READ] = GROUP_SEPARATOR.join(filter(None, map(str.strip, until_read.split(","))))
    if (complaint := check_retention(attributes)) is not None:
        raise ConfigError(complaint.replace(f"separated by {GROUP_SEPARATOR}", "separated by commas"))
    return attributes


async def attributes_at(admin: Admin, topic: str, addresses: Sequence[str]) -> dict[str, Mapping[str, str]]:
    """The topic's attributes at each of these masters, by address. They are empty where the topic does not exist."""
    configs = {address: await Internals(admin).topic_config(address, topic) for address in addresses}
    return {address: {} if config is None else config.attributes for address, config in configs.items()}


def age_at_risk(old: RetentionRule, new: RetentionRule, brokers_hours: float) -> Age | None:
    """The age from which `new` may lose a message that `old` keeps, or None if it loses none.

    `brokers_hours` is infinite if it is unknown. The worst case then counts: the topic leaves an endless time, or falls back to 0.
    """
    is_stricter = new.is_stricter(old, brokers_hours)
    if new.hours is None and math.isinf(brokers_hours):
        return Age(0.0, is_known=False) if is_stricter or old.hours is not None else None
    return Age(new.hours_or(brokers_hours)) if is_stricter else None


async def loss_by(
    admin: Admin, topic: str, wanted: Mapping[str, str], addresses: Sequence[str], brokers_hours: Callable[[str], Awaitable[float]]
) -> Loss | None:
    """What the `wanted` attributes would lose. None unless they are stricter at one of these masters, and messages are too old for them.

    `brokers_hours` gives the time of the broker at an address.
    """
    stricter = []
    for address, known in (await attributes_at(admin, topic, addresses)).items():
        new = RetentionRule.of({**known, **wanted})
        if (age := age_at_risk(RetentionRule.of(known), new, await brokers_hours(address))) is not None:
            stricter.append((age, new))
    if not stricter:
        return None
    internals = Internals(admin)
    age, new = min(stricter, key=lambda one: one[0])
    queues = await admin.topic_stats(topic)
    messages = await internals.count_before(queues, internals.wall_ms() - round(age.hours * HOUR_MS))
    return Loss(messages, age, new) if messages else None


async def set_rule(admin: Admin, topic: str, wanted: Mapping[str, str], addresses: Sequence[str]) -> None:
    """Give the `wanted` attributes to the masters that have the topic.

    No other master is told, because new queues in other broker groups would move the sharding keys.
    """
    for address in addresses:
        await admin.create_topic(topic, broker=address, attributes=wanted)


async def applied_rule(admin: Admin, topic: str, wanted: Mapping[str, str], addresses: Sequence[str]) -> RetentionRule:
    """The rule that the masters have after a change. Raises `ConfigError` if one has ignored it, as Apache's do before version 5."""
    found = await attributes_at(admin, topic, addresses)
    if lacking := [address for address, known in found.items() if not wanted.items() <= known.items()]:
        raise ConfigError(
            f"{', '.join(lacking)} ignored the retention of topic {topic}: only trmq's brokers support a retention for each topic"
        )
    return RetentionRule.of(next(iter(found.values())))


async def absent_groups(admin: Admin, groups: Sequence[str]) -> list[str]:
    """Those of the consumer groups that do not exist. A rule that names one keeps all messages."""
    absent = []
    for group in groups:
        with suppress(RemoteRefused):  # this user may not ask
            if await admin.group(group) is None:
                absent.append(group)
    return absent
