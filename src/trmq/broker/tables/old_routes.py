"""Which sends a broker takes although it, or their topic, is read-only.

A producer learns of such a change at its next route poll. A refusal before that loses its one-way sends, and fails those that cannot
choose another queue. Apache's broker checks no topic's permission in a send, and its own only for an ordered topic. This one does the same
while old routes can be in use, and then refuses.

A drain takes a group out of the routes long before it is read-only, and a pause leaves its topics in them. So their refusals begin at once.

Source: `AbstractSendMessageProcessor#msgCheck`.
"""

from __future__ import annotations

from collections.abc import Callable

from trmq.common import client_times
from trmq.config import BrokerConfig
from trmq.message import SENDS_STATE, WRITE
from trmq.wire.bodies.route import TopicConfig

OLD_ROUTE_MS = round(2 * 1000 * client_times.ROUTE_POLL_S)
"""Two route polls of Apache's clients, because one may fail."""


class OldRoutes:
    """The times at which the routes lost a write permission. A slave notes them too, and a restart forgets them."""

    def __init__(self, config: BrokerConfig, clock_ms: Callable[[], int]) -> None:
        self._config = config
        self._clock_ms = clock_ms
        self._broker_ms: int | None = None
        self._topics_ms: dict[str, int] = {}

    def reconfigure(self, config: BrokerConfig) -> None:
        """Take a new configuration. If it makes a broker read-only that the routes offered for sends, note the time."""
        if config.broker_permission & WRITE or not config.announce_writable:
            self._broker_ms = None
        elif _offers_sends(self._config):
            self._broker_ms = self._clock_ms()
        self._config = config

    def note_topic(self, name: str, former: TopicConfig | None, config: TopicConfig | None) -> None:
        """Note the time if a topic loses WRITE, unless it gets a `SENDS_STATE`. None stands for a topic that does not exist."""
        if former is None or config is None or config.perm & WRITE or SENDS_STATE in config.attributes:
            self._topics_ms.pop(name, None)
        elif former.perm & WRITE:
            self._topics_ms[name] = self._clock_ms()

    def lead_to_broker(self, topic: TopicConfig | None) -> bool:
        """Whether a read-only broker takes a send to this topic. An ordered one could lose its order, and a missing one is not created."""
        return topic is not None and not topic.order and self._is_recent(self._broker_ms)

    def lead_to_topic(self, name: str) -> bool:
        """Whether a read-only topic still takes sends, because it has lost WRITE less than `OLD_ROUTE_MS` ago."""
        return self._is_recent(self._topics_ms.get(name))

    def _is_recent(self, changed_ms: int | None) -> bool:
        return changed_ms is not None and self._clock_ms() - changed_ms < OLD_ROUTE_MS


def _offers_sends(config: BrokerConfig) -> bool:
    """Whether the routes show a broker with this configuration as writable."""
    return bool(config.broker_permission & WRITE) and config.announce_writable
