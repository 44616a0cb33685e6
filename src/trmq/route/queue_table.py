"""The registry's topics: which broker group has which queues. Each change drops the topic's encoded route."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs
import msgspec

from trmq.message import READ, UNIT, UNIT_SUBSCRIPTION, WRITE
from trmq.runtime.pacing import Pace
from trmq.wire.bodies.route import QueueData, TopicList
from trmq.wire.fastjson import Steps

from .answers import Answers
from .lists import by_flags
from .values import name_bytes


@attrs.define(eq=False)
class QueueTable:
    """The queues of each topic in each broker group, with the cache of encoded routes.

    Other classes read the tables. Only the methods here write them. Invariant: `topics`, `topics_of` and `mappings` have no empty values,
    and each pair in `mappings` is also in `topics`.
    """

    topics: dict[str, dict[str, QueueData]] = attrs.field(factory=dict, init=False)
    """topic -> broker name -> queues."""
    topics_of: dict[str, set[str]] = attrs.field(factory=dict, init=False)
    """broker name -> its topics: the inverse of `topics`."""
    mappings: dict[str, dict[str, Any]] = attrs.field(factory=dict, init=False)
    """static topic -> broker name -> mapping, as the broker sent it."""
    answers: Answers = attrs.field(factory=Answers, init=False)
    names_bytes: int = attrs.field(default=0, init=False)
    """The sum of `name_bytes` over `topics`."""

    def wipe_write_perm(self, broker_name: str) -> Steps[int]:
        """Remove WRITE from every topic of a broker. Returns the number of topics."""
        return self._set_perms(broker_name, lambda perm: perm & ~WRITE)

    def add_write_perm(self, broker_name: str) -> Steps[int]:
        """Give READ and WRITE to every topic of a broker. Returns the number of topics."""
        return self._set_perms(broker_name, lambda perm: READ | WRITE)

    def _set_perms(self, broker_name: str, change: Callable[[int], int]) -> Steps[int]:
        """Apply `change` to the permission of each topic of a broker, in steps. Returns the number of topics."""
        topics = list(self.topics_of.get(broker_name, ()))
        pace = Pace()
        for topic in topics:
            if queue := self.topics.get(topic, {}).get(broker_name):  # the topic may be removed between two steps
                self.put(topic, msgspec.structs.replace(queue, perm=change(queue.perm)))
            if pace.due():
                yield
        return len(topics)

    def all_topics(self) -> TopicList:
        return TopicList(list(self.topics))

    def unit_topics(self) -> Steps[TopicList]:
        """The topics that have Apache's flag `UNIT` on their first broker."""
        return by_flags(self.topics, lambda flags: flags[0] & UNIT != 0)

    def unit_subscribed_topics(self, *, without_unit: bool = False) -> Steps[TopicList]:
        """The topics that have the flag `UNIT_SUBSCRIPTION` on their first broker.

        With `without_unit`: the topics that have this flag on any broker, and are no unit topics themselves.
        """
        if without_unit:
            return by_flags(self.topics, lambda flags: not flags[0] & UNIT and any(flag & UNIT_SUBSCRIPTION for flag in flags))
        return by_flags(self.topics, lambda flags: flags[0] & UNIT_SUBSCRIPTION != 0)

    def put(self, topic: str, queue: QueueData) -> None:
        """Set the queues of a topic in one broker group. The cached route stays if nothing changes."""
        queues = self.topics.setdefault(topic, {})
        if queue.broker_name not in queues:
            self.names_bytes += name_bytes(topic, queue.broker_name)
        if queues.get(queue.broker_name) != queue:
            queues[queue.broker_name] = queue
            self.topics_of.setdefault(queue.broker_name, set()).add(topic)
            self.answers.forget(topic)

    def drop(self, topic: str, broker_name: str) -> None:
        """Remove a topic from one broker group, with its mapping. A topic without any broker group is forgotten."""
        queues = self.topics.get(topic, {})
        if queues.pop(broker_name, None) is None:
            return
        self.names_bytes -= name_bytes(topic, broker_name)
        topics = self.topics_of[broker_name]
        topics.discard(topic)
        if not topics:
            del self.topics_of[broker_name]
        if not queues:
            del self.topics[topic]
        mappings = self.mappings.get(topic, {})
        mappings.pop(broker_name, None)
        if not mappings:
            self.mappings.pop(topic, None)
        self.answers.forget(topic)

    def drop_all(self, broker_name: str) -> None:
        """Drop all topics of a broker. This is faster than a `drop` for each, and there may be a hundred thousand."""
        gone = self.topics_of.pop(broker_name, set())
        self.names_bytes -= sum(name_bytes(topic, broker_name) for topic in gone)
        self.answers.forget_all(gone)
        for table in (self.topics, self.mappings):
            for topic in table.keys() & gone:
                table[topic].pop(broker_name, None)
                if not table[topic]:
                    del table[topic]

    def put_mapping(self, topic: str, broker_name: str, mapping: Any) -> None:
        """Set a broker group's mapping of a static topic.

        It is ignored if the group has no queues of the topic, because nothing would ever remove it.
        """
        if broker_name in self.topics.get(topic, ()):
            self.mappings.setdefault(topic, {})[broker_name] = mapping
            self.answers.forget(topic)
