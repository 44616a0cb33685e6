"""`Session`: what the channels of one connection share in one process."""

from __future__ import annotations

import os
import threading
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any, Protocol

from .bindings import REFRESH_S, Bindings
from .cluster import Cluster
from .feed import Bell, Feed, QueueFeed, SharedFeed


class QueueUser(Protocol):
    """The part of a channel that its session uses."""

    def takes(self, queue: str) -> bool: ...
    def holds(self, queue: str) -> bool: ...


class Session:
    def __init__(self, namesrv: list[str], prefix: str, options: dict[str, Any], channels: Sequence[QueueUser]) -> None:
        self.process_id, self.prefix = os.getpid(), prefix
        self._namesrv, self._options = namesrv, options
        self._channels = channels
        """The transport's own list."""
        self.cluster = Cluster(namesrv, options)
        self.bindings = Bindings(self.cluster, prefix, options.get("bindings_refresh", REFRESH_S))
        self.bell = Bell()
        self.lock = threading.RLock()
        self.temporary: set[str] = set()
        """The queues that were declared with `auto_delete` or `exclusive`."""
        self.listeners: dict[str, dict[str, Feed]] = {}
        """Queue -> exchange -> feed."""
        self.consumers: dict[str, QueueFeed] = {}
        """Queue -> feed. A client can be only one member of a group, so its channels share the feed."""

    def feeds(self, queue: str) -> list[Feed]:
        feed = self.consumers.get(queue)
        return [*self.listeners.get(queue, {}).values(), *([feed] if feed else [])]

    def join(self, queue: str, topic: str) -> None:
        if queue in self.temporary:
            self.consumers[queue] = SharedFeed.join(self.bell, self._namesrv, self._options, topic)
        else:
            self.consumers[queue] = QueueFeed(self.bell, self.cluster, topic)

    def _is_taken(self, queue: str) -> bool:
        return any(channel.takes(queue) for channel in list(self._channels))

    def release(self, queue: str) -> None:
        """A cancelled consumer stays in its group until its messages are decided. Otherwise a stopping worker's tasks would run twice."""
        if self._is_taken(queue):  # the usual ack must not wait for the lock, which is held during network calls
            return
        with self.lock:
            if self._is_taken(queue):
                return
            if any(channel.holds(queue) for channel in list(self._channels)):
                self.pass_on(queue)
            else:
                self.leave(queue)

    def pass_on(self, queue: str) -> None:
        with self.lock:
            if (feed := self.consumers.get(queue)) is not None:
                feed.pass_on()

    def leave(self, queue: str) -> None:
        """Commit, and let the other members have this connection's share of the queue."""
        with self.lock:
            if (feed := self.consumers.pop(queue, None)) is not None:
                feed.leave(self.bell)

    def close(self) -> None:
        with self.lock, ExitStack() as stack:
            stack.callback(self.consumers.clear)  # a late ack finds nothing to leave
            stack.callback(self.bell.close)
            stack.callback(self.cluster.close)
            for queue in self.listeners.keys() | self.consumers.keys():
                for feed in self.feeds(queue):
                    stack.callback(feed.leave, self.bell)
