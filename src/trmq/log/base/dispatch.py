"""Decides which indexes get a record, and under which keys. Append, recovery, slaves, queries and `trmq store check` share these rules.

Keys, in the order Apache writes them to its index: UNIQ_KEY, each token of KEYS split on one space, and `T#<TAGS>`.
A message that trmq has stored in a lite topic has two more, which Apache does not write (`lite_keys`).
The tags code is `String.hashCode` of TAGS, except in the schedule topic and the timer topic, where a unit carries the time of delivery.
Source: `IndexService#buildIndex`, `CommitLog#checkMessageAndReturnSize`; ref:store#1.1, #3.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache
from typing import TYPE_CHECKING

from trmq import kernel
from trmq.log.base.timer_code import timer_code
from trmq.message import (
    DELAY,
    HOSTS_V6,
    INNER_BATCH,
    KEY_SEPARATOR,
    KEYS,
    LITE_OFFSET,
    LITE_SINCE,
    LITE_TOPIC,
    SCHEDULE_TOPIC,
    TAGS,
    TIMER_TOPIC,
    TRANSACTION_PREPARED,
    TRANSACTION_ROLLBACK,
    UNIQ_KEY,
    decode_properties,
    tags_code,
)

if TYPE_CHECKING:
    from trmq._kernel import Walker

UNQUEUED = frozenset({TRANSACTION_PREPARED, TRANSACTION_ROLLBACK})
"""The transaction types of records that consumers never get. They have no queue unit, and queue offset 0."""
UNINDEXED = frozenset({TRANSACTION_ROLLBACK})
"""The transaction types of records that the key index leaves out."""
UNCOMMON = TRANSACTION_PREPARED | HOSTS_V6 | INNER_BATCH
"""The sysFlag bits of records that need the general path: they have no unit (a rollback has that bit too), a longer head, or many units."""
INNER_MARK = 0x40
"""The first byte of `INNER_TAGS`."""
INNER_TAGS = INNER_MARK << 56
"""The tags code in the units of an inner batch. No hash begins with its first byte."""
TIMED_TOPICS = frozenset({SCHEDULE_TOPIC, TIMER_TOPIC})
"""Topics whose queue units hold the time of delivery instead of a tags code. `unit_tags` computes it."""

TAGS_KEY_PREFIX = "T#"


def index_keys(properties: Mapping[str, str]) -> list[str]:
    """The keys a message is indexed under, without the topic."""
    keys = []
    unique = properties.get(UNIQ_KEY)
    if unique:
        keys.append(unique)
    text = properties.get(KEYS)
    if text:
        keys += filter(None, text.split(KEY_SEPARATOR))
    tags = properties.get(TAGS)
    if tags:
        keys.append(TAGS_KEY_PREFIX + tags)
    if LITE_SINCE in properties:
        keys += lite_keys(properties.get(LITE_TOPIC, ""), properties.get(LITE_OFFSET, ""))
    return keys


def lite_keys(name: str, offset: str) -> tuple[str, str]:
    """The key of all messages of a lite topic, and that of one message."""
    return f"L#{name}", f"L#{name}${offset}"


def level_of(asked: int, count: int) -> int:
    """Limit a requested delay level to the `count` levels. 0 means no delay.

    pre: count >= 0
    post: implies(asked <= 0, __return__ == 0)
    post: implies(1 <= asked <= count, __return__ == asked)
    post: implies(asked > count, __return__ == count)
    """
    return max(0, min(asked, count))


def delivery_ms(properties: Mapping[str, str], store_ms: int, levels_ms: Sequence[int]) -> int | None:
    """When a record of the schedule topic is due (ms since the epoch), None without a usable DELAY. Levels count from 1;
    one above the last is taken as the last."""
    try:
        level = level_of(int(properties.get(DELAY, "0")), len(levels_ms))
    except ValueError:
        return None
    return store_ms + levels_ms[level - 1] if level else None


def unit_tags(topic: str, properties: Mapping[str, str], store_ms: int, levels_ms: Sequence[int]) -> int:
    """The 8-byte tags code of the record's queue unit."""
    if topic in TIMED_TOPICS:
        due = timer_code(properties, store_ms) if topic == TIMER_TOPIC else delivery_ms(properties, store_ms, levels_ms)
        if due is not None:
            return due
    return tags_code(properties.get(TAGS))


def tags_and_keys(topic: str, properties: bytes, store_ms: int, levels_ms: Sequence[int]) -> tuple[int, Sequence[str]]:
    """`unit_tags` and `index_keys` of a stored record."""
    pairs = decode_properties(properties)
    return unit_tags(topic, pairs, store_ms, levels_ms), index_keys(pairs)


@cache
def walker() -> Walker:
    """The kernel's reader of stored records. It leaves out those of delay levels and of lite topics."""
    return kernel.native.Walker([SCHEDULE_TOPIC.encode()], [LITE_SINCE.encode()])
