"""Drops the routes of the retry and dead-letter topics that a master has removed by itself. No tool deletes those at the name server."""

from __future__ import annotations

from collections.abc import Collection

from trmq.message import BENCHMARK_TOPIC, DLQ_PREFIX, RETRY_PREFIX
from trmq.runtime.pacing import Pace
from trmq.wire.fastjson import Steps

from .registry import ALWAYS_THERE, PART, Registry
from .values import BrokerMember


class UnlistedTopics:
    """The state of one connection of a trmq broker. Its whole table begins with a request that has the system topics, and ends with one
    that has fewer than `PART` topics."""

    def __init__(self) -> None:
        self._missing: set[str] = set()

    def follow(self, registry: Registry, member: BrokerMember, listed: Collection[str]) -> Steps[None]:
        """Call it after each registration."""
        name = member.broker_name
        if registry.master_address(name) != member.address:
            self._missing = set()
        elif ALWAYS_THERE in listed and BENCHMARK_TOPIC in listed:
            self._missing = set(registry.queues.topics_of.get(name, ()))
        self._missing.difference_update(listed)
        if len(listed) >= PART or not self._missing:
            return
        missing = self._missing
        self._missing = set()
        pace = Pace()
        for topic in sorted(topic for topic in missing if topic.startswith((RETRY_PREFIX, DLQ_PREFIX))):
            if registry.master_address(name) == member.address:
                registry.queues.drop(topic, name)
            if pace.due():
                yield
