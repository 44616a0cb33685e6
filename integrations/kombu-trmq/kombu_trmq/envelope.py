"""A kombu message on RocketMQ: the JSON object that kombu's other virtual transports store too. Plain functions, without I/O."""

from __future__ import annotations

from base64 import b64decode
from bisect import bisect_right
from datetime import datetime
from typing import Any
from uuid import uuid4

from kombu.utils.json import dumps, loads

Envelope = dict[str, Any]

DELAYS_S = (1, 5, 10, 30, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 1200, 1800, 3600, 7200)
"""The delay levels 1 to 18 of a broker with the default messageDelayLevel."""


def encode(envelope: Envelope) -> bytes:
    return str(dumps(envelope)).encode()


def decode(body: bytes) -> Envelope:
    """Raises `ValueError` for a message that kombu did not write. Each delivery gets a new tag, because a message can come twice."""
    try:
        envelope: Envelope = loads(body)
        envelope["properties"]["delivery_tag"] = str(uuid4())
        envelope["properties"]["delivery_info"].setdefault("routing_key", "")
        envelope["headers"] = dict(envelope.get("headers") or {})
        _check_body(envelope["body"], envelope["properties"].get("body_encoding"))
    except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
        raise ValueError(f"it is not a message of kombu ({error!r})") from None
    return envelope


def _check_body(body: str, encoding: str | None) -> None:
    """kombu would raise this error in the worker's loop, and again after each restart."""
    if encoding == "base64":
        b64decode(body)
    elif (encoding or "utf-8").lower() != "utf-8":
        raise ValueError(f"unknown body_encoding {encoding!r}")


def keys(envelope: Envelope) -> list[str]:
    """The id of a Celery task, so that RocketMQ's tools can find its message."""
    return str(envelope["headers"].get("id") or "").split()


def delay_level(envelope: Envelope, now: float) -> int:
    """The longest delay level that ends before the task's `eta`. 0 if less than a second remains, or if the time zone is unknown."""
    try:
        eta = datetime.fromisoformat(envelope["headers"]["eta"])
    except (KeyError, TypeError, ValueError):
        return 0
    return 0 if eta.tzinfo is None else bisect_right(DELAYS_S, eta.timestamp() - now)
