"""`Variants`: the different sets of subscriptions that the members of one consumer group have. Most groups have one. No Trio."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator

import attrs

from trmq.wire.bodies.client import ConsumerData

from .interest import EVERYTHING, Interest
from .subscription import Subscription

BROADCASTING = "BROADCASTING"


@attrs.define(eq=False)
class Variant:
    """The subscriptions that some members have in common, by topic. `key` tells them from those of other variants.

    `claims` has the interests that other members must respect.
    """

    key: int
    subscriptions: dict[str, Subscription]
    claims: dict[str, Interest]
    broadcasts: bool
    weight: int
    members: int = 0
    version: int = 0
    """The highest version that these members have announced."""
    fingerprint: int = 0
    """Stands for these subscriptions in a short heartbeat, or 0."""

    @classmethod
    def of(cls, data: ConsumerData, subscriptions: Collection[Subscription], language: str, weight: int) -> Variant:
        """Make the variant that a heartbeat announces. A member that broadcasts has offsets of its own, and so claims nothing."""
        broadcasts = data.message_model == BROADCASTING
        claims = {} if broadcasts else {one.topic: one.interest for one in subscriptions if not _is_placeholder(data, one, language)}
        key = hash((frozenset((one.topic, one.interest, one.topic in claims) for one in subscriptions), broadcasts))
        version = max((one.version for one in subscriptions), default=0)
        return cls(key, {one.topic: one for one in subscriptions}, claims, broadcasts, weight, version=version)


def _is_placeholder(data: ConsumerData, subscription: Subscription, language: str) -> bool:
    """Whether a subscription says nothing about the consumer's filter.

    The plain pull consumers of Java and C++ announce all tags for each topic, and name their filter in each pull. Source:
    `DefaultMQPullConsumerImpl#subscriptions`.
    """
    is_plain = data.consume_type == "CONSUME_ACTIVELY" and (not subscription.version or language == "CPP")
    return is_plain and subscription.interest == EVERYTHING


class Variants:
    """The variants that at least one member has. `weight` is the sum of their weights."""

    def __init__(self) -> None:
        self._by_key: dict[int, Variant] = {}
        self._claims: dict[str, dict[Interest, int]] = {}
        """For each topic, the number of variants that claim each interest."""
        self.weight = 0

    def __len__(self) -> int:
        return len(self._by_key)

    def __iter__(self) -> Iterator[Variant]:
        return iter(self._by_key.values())

    def __contains__(self, variant: Variant) -> bool:
        return variant.key in self._by_key

    @property
    def extra_weight(self) -> int:
        """The weight of all but the oldest variant. The group's own weight stands for that one."""
        return self.weight - next((one.weight for one in self), 0)

    def claims(self, topic: str) -> Collection[Interest]:
        return self._claims.get(topic, ())

    def has_topic(self, topic: str) -> bool:
        return topic in self._claims or any(topic in one.subscriptions for one in self)

    def join(self, announced: Variant) -> Variant:
        """Count one more member with these subscriptions. Returns the variant that it shares with its equals."""
        variant = self._by_key.setdefault(announced.key, announced)
        variant.version = max(variant.version, announced.version)
        variant.members += 1
        if variant.members == 1:
            self.weight += variant.weight
            self._count(variant.claims.items(), 1)
        return variant

    def leave(self, variant: Variant) -> None:
        variant.members -= 1
        if not variant.members:
            del self._by_key[variant.key]
            self.weight -= variant.weight
            self._count(variant.claims.items(), -1)

    def _count(self, claims: Iterable[tuple[str, Interest]], more: int) -> None:
        for topic, interest in claims:
            counts = self._claims.setdefault(topic, {})
            counts[interest] = counts.get(interest, 0) + more
            if not counts[interest]:
                del counts[interest]
            if not counts:
                del self._claims[topic]
