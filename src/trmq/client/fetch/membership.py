"""`GroupMembership`: a consumer's place in its group, for pull and pop alike. While it has joined, heartbeats name the group."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import attrs

from trmq.client.core.heartbeats import RegisteredConsumer
from trmq.client.core.instance import Instance
from trmq.client.values.filters import Subscription
from trmq.client.values.options import FromWhere
from trmq.errors import ConfigError
from trmq.message import RETRY_PREFIX
from trmq.wire.bodies.client import ConsumerData

from .offsets import store_first


@attrs.frozen(eq=False)
class GroupMembership:
    """Enters a consumer in the client's heartbeats, and removes it. `on_route` is called when the route of a subscribed topic changes."""

    _instance: Instance
    _member: RegisteredConsumer
    _group: str
    _subscriptions: Sequence[Subscription]
    _on_route: Callable[[], None]

    @property
    def joined(self) -> bool:
        return self._instance.consumers.get(self._group) is self._member

    def refuse_second(self) -> None:
        """Raise `ConfigError` if this client is a member of the group already. Brokers know a member by its client id."""
        if self._group in self._instance.consumers:
            remedy = "let several tasks share it, or open another trmq.connect() for a second consumer"
            raise ConfigError(f"this client has a consumer of group {self._group!r} already: {remedy}")

    def join(self) -> None:
        """Become a member, and watch the routes of the subscribed topics.

        Brokers learn it from the next heartbeat. Raises `ConfigError`.
        """
        self.refuse_second()
        self._instance.consumers[self._group] = self._member
        for subscription in self._subscriptions:
            self._instance.watch(subscription.topic, self._on_route)

    def withdraw(self) -> None:
        """Take the group out of the heartbeats, and stop watching its routes.

        Do this before the group is unregistered, or the next heartbeat would bring it back.
        """
        if self.joined:
            del self._instance.consumers[self._group]
            for subscription in self._subscriptions:
                self._instance.unwatch(subscription.topic, self._on_route)

    async def mark_retry_topic(self, broker_name: str, master: str) -> None:
        """Give the group an offset in its retry topic, which may have no route yet. A resend of dead letters looks for one."""
        place = {"consumerGroup": self._group, "topic": RETRY_PREFIX + self._group, "queueId": "0", "bname": broker_name}
        await store_first(self._instance, master, place)

    def consumer_data(self, consume_type: str, from_where: FromWhere, *, broadcasting: bool = False) -> ConsumerData:
        """This member's entry in a heartbeat."""
        model = "BROADCASTING" if broadcasting else "CLUSTERING"
        subscriptions = [subscription.to_wire() for subscription in self._subscriptions]
        return ConsumerData(self._group, consume_type, model, from_where.value, subscriptions)
