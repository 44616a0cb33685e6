"""Drops the routes of the retry and dead-letter topics that a master has removed by itself. No tool deletes those at the name server."""

from __future__ import annotations

from collections.abc import Collection

from trmq.message import BENCHMARK_TOPIC, DLQ_PREFIX, RETRY_PREFIX
from trmq.runtime.pacing import Pace
from trmq.wire.fastjson import Steps

from .registry import ALWAYS_THERE, PART, Registry
from .values import BrokerMember


class UnlistedTopics:
    """Finds the topics that a master no longer lists. Each connection of a trmq broker has one instance.

    Such a broker may send its whole table in several requests. The first has the system topics, and the last has fewer than `PART` topics.
    """

    def __init__(self) -> None:
        self._missing: set[str] = set()
        """While a whole table arrives: the group's topics in the registry that the table has not listed so far."""

    def follow(self, registry: Registry, member: BrokerMember, listed: Collection[str]) -> Steps[None]:
        """Note the topics `listed` in one registration. At the end of a whole table, drop the missing retry and dead-letter topics.

        Call it after each registration.
        """
        name = member.broker_name
        if registry.master_address(name) != member.address:
            self._missing = set()
        # A whole table begins.
        elif ALWAYS_THERE in listed and BENCHMARK_TOPIC in listed:
            self._missing = set(registry.queues.topics_of.get(name, ()))
        self._missing.difference_update(listed)
        if len(listed) >= PART or not self._missing:
            return
        missing = self._missing
        self._missing = set()
        pace = Pace()
        for topic in sorted(topic for topic in missing if topic.startswith((RETRY_PREFIX, DLQ_PREFIX))):
            # The group may have got another master between two steps.
            if registry.master_address(name) == member.address:
                registry.queues.drop(topic, name)
            if pace.due():
                yield
