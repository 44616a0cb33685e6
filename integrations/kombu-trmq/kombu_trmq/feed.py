"""Feeds: each waits for the messages of one source in its own thread, so that one thread of kombu can wait for all of them.

A feed holds at most one message. It rings the transport's `Bell` when it has one.
"""

from __future__ import annotations

import logging
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress

import trmq
import trmq.sync

from . import envelope as envelopes
from .cluster import Cluster
from .envelope import Envelope

logger = logging.getLogger("trmq.kombu")

Item = tuple[Envelope, "trmq.sync.Delivery | None"]
READ_WAIT_S, READ_AGAIN_S = 15.0, 1.0


class Bell:
    """A wake-up call that Celery's event loop can wait for too."""

    def __init__(self) -> None:
        self.socket, self._other = socket.socketpair()
        self._other.setblocking(False)

    def ring(self) -> None:
        with suppress(OSError):  # it rings already, or it is closed
            self._other.send(b"!")

    def wait(self, timeout: float | None) -> None:
        self.socket.settimeout(timeout)
        with suppress(TimeoutError, BlockingIOError):
            self.socket.recv(4096)

    def close(self) -> None:
        self.socket.close()
        self._other.close()


class Feed:
    def __init__(self, bell: Bell, close_source: Callable[[], None]) -> None:
        self._bell, self._close_source = bell, close_source
        self._changed = threading.Condition()
        self._next: Item | Exception | None = None
        self._started = self._closed = False

    def _items(self) -> Iterator[Item]:
        raise NotImplementedError

    def start(self) -> None:
        if not self._started:
            self._started = True
            threading.Thread(target=self._run, name="trmq feed", daemon=True).start()

    def _run(self) -> None:
        try:
            for item in self._items():
                if not self._offer(item):
                    return
            self._offer(trmq.ConnectionLost("the client has closed; connect again"))
        except Exception as error:
            self._offer(error)

    def _offer(self, item: Item | Exception) -> bool:
        """Wait until the item is taken. Returns False if the feed is closed."""
        with self._changed:
            self._next = item
            self._changed.notify_all()
            self._bell.ring()
            self._changed.wait_for(lambda: self._next is None or self._closed)
            return not self._closed

    def take(self, timeout: float = 0.0) -> Item | None:
        """The next message, or None. Raises the error that has ended the source."""
        with self._changed:
            self._changed.wait_for(lambda: self._next is not None, timeout)
            if isinstance(item := self._next, Exception):
                raise item
            if item is not None:
                self._next = None
                self._changed.notify_all()
            return item

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._close_source()


class QueueFeed(Feed):
    """This connection's share of a queue. Messages without a decision go back to the group when it closes."""

    def __init__(self, bell: Bell, cluster: Cluster, topic: str) -> None:
        self._cluster, self._consumer = cluster, cluster.consumer(topic)
        super().__init__(bell, self._consumer.close)

    def _items(self) -> Iterator[Item]:
        return self._cluster.due(self._consumer)


class ExchangeFeed(Feed):
    """All messages of an exchange from now on whose routing key is `wanted`."""

    def __init__(self, bell: Bell, cluster: Cluster, topic: str, wanted: Callable[[str], bool]) -> None:
        self._reader, self._wanted = cluster.reader(topic), wanted
        super().__init__(bell, self._reader.close)

    def _items(self) -> Iterator[Item]:
        while not self._closed:
            for message in self._read():
                try:
                    envelope = envelopes.decode(message.body)
                except (ValueError, trmq.MessageIllegal) as error:
                    logger.error("%r is skipped: %s", message, error)
                    continue
                if self._wanted(envelope["properties"]["delivery_info"]["routing_key"]):
                    yield envelope, None

    def _read(self) -> list[trmq.Received]:
        """A broker that is down is no reason to close kombu's connection: the client reconnects by itself."""
        try:
            return self._reader.getmany(timeout=READ_WAIT_S)
        except trmq.TrmqError as error:
            logger.debug("topic %s cannot be read now: %s", self._reader.topic, error)
            with self._changed:
                self._changed.wait_for(lambda: self._closed, READ_AGAIN_S)
            return []
