"""The AsyncAPI description of subscribers and publishers. AsyncAPI has no bindings for RocketMQ, so a channel is just its topic."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from faststream._internal.configs import BrokerConfig, PublisherSpecificationConfig, SubscriberSpecificationConfig
from faststream._internal.endpoint.publisher import PublisherSpecification
from faststream._internal.endpoint.subscriber import SubscriberSpecification
from faststream._internal.endpoint.subscriber.call_item import CallsCollection
from faststream.specification.asyncapi.utils import resolve_payloads
from faststream.specification.schema import Message, Operation, PublisherSpec, SubscriberSpec


def _operation(channel: str, payload: dict[str, Any]) -> Operation:
    return Operation(message=Message(title=f"{channel}:Message", payload=payload), bindings=None)


class SubscriberSchema(SubscriberSpecification):
    def __init__(
        self, outer: BrokerConfig, config: SubscriberSpecificationConfig, calls: CallsCollection[Any], topics: Sequence[str]
    ) -> None:
        super().__init__(outer, config, calls)
        self._topics = topics

    @property
    def channel_labels(self) -> list[str]:
        return [self._outer_config.prefix + topic for topic in self._topics]

    def get_schema(self) -> dict[str, SubscriberSpec]:
        channels = {self._channel_key(topic, split=len(self._topics) > 1): topic for topic in self.channel_labels}
        return {
            name: SubscriberSpec(self.description, _operation(name, resolve_payloads(self.get_payloads())), None, topic)
            for name, topic in channels.items()
        }


class PublisherSchema(PublisherSpecification):
    def __init__(self, outer: BrokerConfig, config: PublisherSpecificationConfig, topic: str) -> None:
        super().__init__(outer, config)
        self._topic = topic

    @property
    def topic(self) -> str:
        return self._outer_config.prefix + self._topic

    @property
    def name(self) -> str:
        return self.config.title_ or f"{self.topic}:Publisher"

    def get_schema(self) -> dict[str, PublisherSpec]:
        operation = _operation(self.name, resolve_payloads(self.get_payloads(), "Publisher"))
        return {self.name: PublisherSpec(self.config.description_, operation, None, self.topic)}
