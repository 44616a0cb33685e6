"""`Bindings`: the bindings that any process has declared.

A binding is the name of an empty topic. Brokers save and replicate their topics, retention leaves them, and a name server lists them for
each user of a queue. Rejected: messages, because they expire and a sender may have no right to read; and the name servers' key-value table,
because it is not replicated.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from typing import Any

from kombu.transport.virtual.exchange import STANDARD_EXCHANGE_TYPES

import trmq

from .cluster import Cluster
from .names import Binding, binding_topics, bindings_in, topic_of

logger = logging.getLogger("trmq.kombu")

REFRESH_S = 1.0
PAUSE_FACTOR = 10
"""After a failed reading, the next one waits this many times its duration. So a silent name server costs a sender little time."""
WARN_S = 60.0
NO_PERMISSION = 16
LIST_IS_OFF = "disable"
"""The remark of a name server with enableAllTopicList=false. It never lists the bindings, so a sender goes on without them."""
KINDS = {name: kind(None) for name, kind in STANDARD_EXCHANGE_TYPES.items()}
Tables = dict[tuple[str, bool], list[Any]]
"""An exchange's type and durability -> kombu's routing table. There are several if the declarations disagree."""


def is_forbidden(error: trmq.TrmqError) -> bool:
    return any(isinstance(one, trmq.RemoteRefused) and one.code == NO_PERMISSION for one in (error, error.__cause__))


class Bindings:
    """Any thread may use it."""

    def __init__(self, cluster: Cluster, prefix: str, refresh_s: float) -> None:
        self._cluster, self._prefix, self._refresh_s = cluster, prefix, refresh_s
        self._stored: set[Binding] | None = None
        self._tables: dict[str, Tables] = {}
        self._stale_at = self._paused_until = -math.inf
        self._reading = threading.Lock()
        self._warned: dict[str, float] = {}

    def add(self, binding: Binding) -> None:
        """Store the binding wherever its queue is. Raises if no broker has it and none answers, so that kombu declares it again."""
        cluster = self._cluster
        wanted = cluster.brokers(topic_of(binding.queue, self._prefix))
        for topic in binding_topics(binding, self._prefix):
            if (holders := cluster.brokers(topic)) and holders >= wanted:
                continue
            try:
                cluster.create_empty(topic)
            except trmq.TrmqError as error:
                if not holders and not isinstance(error, trmq.RemoteRefused):
                    raise
                if not holders:
                    self.warn(f"queue {binding.queue!r} misses the messages of other senders: its binding is not stored", error)
                    break
        self._stale_at = -math.inf

    def remove(self, chosen: Callable[[Binding], bool]) -> None:
        try:
            for binding in filter(chosen, bindings_in(self._cluster.topics(), self._prefix)):
                for topic in binding_topics(binding, self._prefix):
                    self._cluster.delete(topic)
        except trmq.TrmqError as error:
            self.warn("a binding stays in effect for all senders, because it cannot be removed", error)
        finally:
            self._stale_at = -math.inf

    def queues(self, exchange: str, routing_key: str, *, fresh: bool = False) -> set[str]:
        """The queues that match a message. Raises if the bindings were never read, and cannot be read now."""
        if fresh or time.monotonic() >= self._stale_at:
            with self._reading:
                now = time.monotonic()
                if (fresh or now >= self._stale_at) and now >= self._paused_until:
                    self._read(now)
        tables = self._tables.get(exchange, {}).items()
        return {queue for (kind, _), table in tables for queue in KINDS[kind].lookup(table, exchange, routing_key or "", None)}

    def kind(self, exchange: str) -> tuple[str, bool] | None:
        """The exchange's type and durability, as of the last reading. None if it has no binding."""
        return max(self._tables.get(exchange, ()), default=None)

    def _read(self, now: float) -> None:
        try:
            topics = self._cluster.topics()
        except trmq.TrmqError as error:
            if self._stored is None and not (isinstance(error, trmq.RemoteRefused) and error.remark == LIST_IS_OFF):
                raise
            self.warn("the bindings cannot be read, so queues that this sender does not know yet miss its messages", error)
            self._paused_until = now + max(self._refresh_s, PAUSE_FACTOR * (time.monotonic() - now))
            return
        if (stored := bindings_in(topics, self._prefix)) != self._stored:
            tables: dict[str, Tables] = {}
            for one in stored:
                if one.kind in KINDS:
                    entry = KINDS[one.kind].prepare_bind(one.queue, one.exchange, one.routing_key, None)
                    tables.setdefault(one.exchange, {}).setdefault((one.kind, one.durable), []).append(entry)
            self._stored, self._tables = stored, tables
        self._stale_at = now + self._refresh_s

    def warn(self, text: str, error: Exception) -> None:
        """Each text is logged once a minute."""
        if (now := time.monotonic()) >= self._warned.get(text, -math.inf) + WARN_S:
            self._warned[text] = now
            logger.warning("%s (see Routing in the README of kombu-trmq): %s", text, error)
