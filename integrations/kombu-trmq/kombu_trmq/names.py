"""RocketMQ's names for kombu's queues and exchanges."""

from __future__ import annotations

import hashlib
import re

LENGTH_MAX = 100
"""Some releases of Apache RocketMQ allow only 120 characters in a group's name."""
_ILLEGAL = re.compile(r"[^A-Za-z0-9_-]")


def topic_of(queue: str, prefix: str = "kombu") -> str:
    """The topic, and also the consumer group, of a queue. `prefix` is the path of the broker URL, if it has one.

    A name that RocketMQ would refuse is repaired. It then ends with a hash, so that "a.b" and "a_b" stay two queues.

    >>> topic_of("celery"), topic_of("mail.urgent")
    ('kombu-celery', 'kombu-mail_urgent-ec6f1690d694')
    """
    return _legal(prefix, "-", queue)


def exchange_topic_of(exchange: str, prefix: str) -> str:
    return _legal(prefix, "|", exchange)


def _legal(prefix: str, separator: str, name: str) -> str:
    safe = _ILLEGAL.sub("_", prefix.replace("-", "_")) + separator + _ILLEGAL.sub("_", name)
    if safe == prefix + separator + name and len(safe) <= LENGTH_MAX:
        return safe
    digest = hashlib.sha256(repr((prefix, separator, name)).encode()).hexdigest()[:12]
    return f"{safe[: LENGTH_MAX - 13]}-{digest}"
