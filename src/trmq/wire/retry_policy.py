"""A group's `groupRetryPolicy`: how long a failed message waits for its next delivery.

    {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [0, 0, 1000, 30000]}}
    {"type": "EXPONENTIAL", "exponentialRetryPolicy": {"initial": 1000, "multiplier": 2, "max": 60000}}

All times are ms. The first retry uses the third entry of `next`, as it uses the third delay level. The last entry repeats. A policy without
its inner object means the delay levels.

Source: `GroupRetryPolicy`, `CustomizedRetryPolicy`, `ExponentialRetryPolicy`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal

import msgspec

from trmq.message import DEAD_LETTER_REASON, DELAY_LEVELS_MS, FIRST_RETRY_LEVEL, PROPERTIES_BYTES_MAX, encode_properties

BY_POLICY = "byRetryPolicy"
"""trmq's own field of a send-back: its `delayLevel` is only the policy's delay, rounded for a broker that ignores policies."""
FAILURE = "trmqFailure"
"""trmq's own field of a send-back and of a change of the invisible time: the handler's error, for a dead letter."""
REASON_MAX = 500
"""The most characters of a dead letter's reason."""
UNUSED = FIRST_RETRY_LEVEL - 1
"""The number of entries at the start of `next` that come before the first retry's."""
EXPONENT_MAX = 32
"""Bounds the power in `Exponential.delay_ms`. A huge count of retries would else make a huge integer."""
GRPC_DELAY_MS_MAX = 12 * 3_600_000
"""The longest delay that `grpc_delay_ms` takes from a policy."""
Long = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class Listed(msgspec.Struct, frozen=True):
    """The policy CUSTOMIZED: a list of delays, whose last entry repeats."""

    next: Annotated[tuple[Long, ...], msgspec.Meta(min_length=1)] = DELAY_LEVELS_MS

    def delay_ms(self, reconsume_times: int) -> int:
        return self.next[min(max(0, reconsume_times) + UNUSED, len(self.next) - 1)]


class Exponential(msgspec.Struct, frozen=True):
    """The policy EXPONENTIAL: the first delay is `initial`, and each retry multiplies it by `multiplier`, up to `max`."""

    initial: Long = 5_000
    multiplier: Long = 2
    max: Long = 7_200_000

    def delay_ms(self, reconsume_times: int) -> int:
        factor: int = self.multiplier ** min(max(0, reconsume_times), EXPONENT_MAX)
        return min(self.max, self.initial * factor)


class _Policy(msgspec.Struct, rename="camel"):
    type: Literal["CUSTOMIZED", "EXPONENTIAL"] | None = "CUSTOMIZED"
    customized_retry_policy: Listed | None = None
    exponential_retry_policy: Exponential | None = None


def check_policy(policy: Mapping[str, Any]) -> str | None:
    """Why `policy` is not valid, or None if it is. The broker and the tools check a group's policy with this before it is stored."""
    try:
        msgspec.convert(policy, _Policy)
    except msgspec.ValidationError as error:
        return str(error)[:200]
    return None


def policy_delay_ms(policy: Mapping[str, Any], reconsume_times: int) -> int | None:
    """The delay of a message that was retried `reconsume_times` times.

    Returns None if the policy sets no delays, or is not valid: Apache's broker stores any policy.
    """
    try:
        found = msgspec.convert(policy, _Policy)
    except msgspec.ValidationError:
        return None
    chosen = {"CUSTOMIZED": found.customized_retry_policy, "EXPONENTIAL": found.exponential_retry_policy, None: None}[found.type]
    return None if chosen is None else chosen.delay_ms(reconsume_times)


def grpc_delay_ms(policy: Mapping[str, Any], reconsume_times: int) -> int:
    """The retry delay for a push consumer of gRPC. A group without a policy of its own uses the delay levels, from the first level on."""
    own = policy_delay_ms(policy, reconsume_times)
    return DELAY_LEVELS_MS[min(max(0, reconsume_times), len(DELAY_LEVELS_MS) - 1)] if own is None else min(own, GRPC_DELAY_MS_MAX)


def listed_policy(delays_ms: Sequence[int]) -> dict[str, Any]:
    """The policy with these delays for the first retry, the second, and so on. Without any: the delay levels."""
    listed = {"customizedRetryPolicy": {"next": [*delays_ms[:1]] * UNUSED + [*delays_ms]}} if delays_ms else {}
    return {"type": "CUSTOMIZED"} | listed


def level_for(delay_ms: int, levels_ms: Sequence[int] = DELAY_LEVELS_MS) -> int:
    """The shortest delay level that is not shorter than `delay_ms`, or else the longest.

    This rounds a policy's delay for a retry that waits in a delay level. Levels count from 1, and `levels_ms` need not be in order.
    """
    levels = sorted((ms, level) for level, ms in enumerate(levels_ms, 1))
    return next((level for ms, level in levels if ms >= delay_ms), levels[-1][1])


def as_reason(text: str) -> str:
    """The text as the value of a property: short, and without control characters."""
    return "".join(char if char.isprintable() else " " for char in text[:REASON_MAX])


def with_reason(properties: dict[str, str], text: str) -> dict[str, str]:
    """The properties of a dead letter, with the reason if there is one and they have room for it."""
    added = properties | {DEAD_LETTER_REASON: as_reason(text)}
    return added if text and len(encode_properties(added)) <= PROPERTIES_BYTES_MAX - REASON_MAX else properties
