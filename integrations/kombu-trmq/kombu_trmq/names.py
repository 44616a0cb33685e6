"""RocketMQ's names for kombu's queues, exchanges and bindings."""

from __future__ import annotations

import hashlib
import re
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import unquote

LENGTH_MAX = 100
"""Some releases of Apache RocketMQ allow only 120 characters in a group's name."""
_ILLEGAL = re.compile(r"[^A-Za-z0-9_-]")
_ESCAPED = re.compile(rb"[^A-Za-z0-9-]")


def topic_of(queue: str, prefix: str = "kombu") -> str:
    """The topic, and also the consumer group, of a queue. `prefix` is the path of the broker URL, if it has one.

    A name that RocketMQ would refuse is repaired. It then ends with a hash, so that "a.b" and "a_b" stay two queues.

    >>> topic_of("celery"), topic_of("mail.urgent")
    ('kombu-celery', 'kombu-mail_urgent-ec6f1690d694')
    """
    return _legal(prefix, "-", queue)


def exchange_topic_of(exchange: str, prefix: str) -> str:
    return _legal(prefix, "|", exchange)


class Binding(NamedTuple):
    exchange: str
    kind: str
    """The exchange's type."""
    durable: bool
    """Whether the exchange is."""
    queue: str
    routing_key: str


def binding_topics(binding: Binding, prefix: str) -> list[str]:
    """The names of the empty topics that stand for a binding. Only a long binding needs several.

    >>> binding_topics(Binding("tasks", "topic", True, "audit", "feed.#"), "kombu")
    ['kombu||170e51976e7d|0|tasks|topic|1|audit|feed_2e_23']
    """
    fields = binding.exchange, binding.kind, str(int(binding.durable)), binding.queue, binding.routing_key
    text = "|".join(_ESCAPED.sub(lambda found: b"_%02x" % found[0][0], field.encode()).decode() for field in fields)
    head = _bindings_head(prefix) + hashlib.sha256(f"{prefix}|{text}".encode()).hexdigest()[:12]
    size = LENGTH_MAX - len(head) - len("|999|")
    return [f"{head}|{number}|{text[at : at + size]}" for number, at in enumerate(range(0, len(text), size))]


def bindings_in(topics: Iterable[str], prefix: str) -> set[Binding]:
    """The bindings of which all topics are there."""
    head, found = _bindings_head(prefix), set()
    parts: defaultdict[str, dict[int, str]] = defaultdict(dict)
    for topic in topics:
        if topic.startswith(head):
            with suppress(ValueError):
                digest, number, text = topic.removeprefix(head).split("|", 2)
                parts[digest][int(number)] = text
    for digest, texts in parts.items():
        with suppress(ValueError):
            fields = "".join(texts[number] for number in sorted(texts)).split("|")
            exchange, kind, durable, queue, key = (unquote(field.replace("_", "%")) for field in fields)
            binding = Binding(exchange, kind, durable == "1", queue, key)
            if binding_topics(binding, prefix)[0].startswith(head + digest):
                found.add(binding)
    return found


def _bindings_head(prefix: str) -> str:
    return _ILLEGAL.sub("_", prefix.replace("-", "_"))[:30] + "||"


def _legal(prefix: str, separator: str, name: str) -> str:
    safe = _ILLEGAL.sub("_", prefix.replace("-", "_")) + separator + _ILLEGAL.sub("_", name)
    if safe == prefix + separator + name and len(safe) <= LENGTH_MAX:
        return safe
    digest = hashlib.sha256(repr((prefix, separator, name)).encode()).hexdigest()[:12]
    return f"{safe[: LENGTH_MAX - 13]}-{digest}"
