"""Feeds: each waits for the messages of one source in its own thread, so that one thread of kombu can wait for all of them.

A feed holds at most one message. It rings the transport's `Bell` when it has one.
"""

from __future__ import annotations

import logging
import os
import random
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from typing import Any, ClassVar

import trmq
import trmq.sync

from . import envelope as envelopes
from .cluster import Cluster
from .envelope import Envelope

logger = logging.getLogger("trmq.kombu")

Item = tuple[Envelope, "trmq.sync.Delivery | None"]
READ_WAIT_S, READ_AGAIN_S = 15.0, 1.0
PASS_PAUSE_S, PASS_AGAIN_S = 0.02, 0.25
"""The pause after a message was passed on, and after none was. The first limits the copies between two workers that both stop."""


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
        self._bells, self._close_source = {bell}, close_source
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
            for bell in list(self._bells):
                bell.ring()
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

    def leave(self, bell: Bell) -> None:
        """The connection with this bell needs the feed no more."""
        self.close()

    def close(self) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self._close_source()


class QueueFeed(Feed):
    """This connection's share of a queue. Messages without a decision go back to the group when it closes."""

    def __init__(self, bell: Bell, cluster: Cluster, topic: str) -> None:
        self._cluster, self._consumer = cluster, cluster.consumer(topic)
        self._topic = topic
        self._passing: threading.Thread | None = None
        self._keep = threading.Event()
        super().__init__(bell, self._consumer.close)

    def _items(self) -> Iterator[Item]:
        return self._cluster.due(self._consumer)

    def start(self) -> None:
        self._stop_passing()
        super().start()

    def pass_on(self) -> None:
        """Move the waiting messages to the other members until `start` or `close`. A member cannot give up only some of its queues."""
        if self._passing is None:
            self._keep.clear()
            self._passing = threading.Thread(target=self._pass_all, name="trmq passing", daemon=True)
            self._passing.start()

    def _pass_all(self) -> None:
        passed = False
        while not self._keep.wait(PASS_PAUSE_S if passed else PASS_AGAIN_S):
            passed = False
            with suppress(trmq.TrmqError):
                passed = self._pass_one()

    def _pass_one(self) -> bool:
        mine = self._consumer.queues
        others = [queue for queue in self._cluster.queues(self._topic) if queue not in mine]
        envelope, delivery = (self.take() if others else None) or ({}, None)
        if delivery is None:
            return False
        if delivery.queue in mine and self._cluster.move_to_end(delivery, envelope, random.choice(others)):
            return True
        delivery.put_back()
        return False

    def _stop_passing(self) -> None:
        if (thread := self._passing) is not None:
            self._keep.set()
            thread.join()
            self._passing = None

    def close(self) -> None:
        self._stop_passing()
        super().close()


class SharedFeed(QueueFeed):
    """A temporary queue, for all connections of this process. It has a client of its own, because any of them may close first.

    Celery's `rpc://` polls its replies on one connection, and waits for them on another. As two members, each would see only half.
    """

    _open: ClassVar[list[tuple[object, SharedFeed]]] = []
    """Each feed with its key. A key has options, which cannot be hashed."""
    _lock = threading.RLock()

    @classmethod
    def forget_all(cls) -> None:
        cls._open, cls._lock = [], threading.RLock()

    @classmethod
    def join(cls, bell: Bell, namesrv: list[str], options: dict[str, Any], topic: str) -> SharedFeed:
        """Only connections with the same credentials and settings share a feed. A failed feed is replaced."""
        key = (topic, sorted(namesrv), dict(options.get("connect", {})), dict(options.get("consumer", {})))
        with cls._lock:
            for feed in (feed for its_key, feed in cls._open if its_key == key):
                if not isinstance(feed._next, Exception):
                    feed._bells.add(bell)
                    return feed
                try:
                    feed.close()  # or it would keep its share of the queue
                except Exception as error:
                    logger.warning("the failed consumer of topic %s did not close cleanly: %s", topic, error)
            with ExitStack() as stack:
                feed = cls(bell, stack.enter_context(closing(Cluster(namesrv, options))), topic)
                stack.pop_all()
            cls._open.append((key, feed))
            return feed

    def start(self) -> None:
        with self._lock:
            super().start()

    def pass_on(self) -> None:
        """The other connections take the messages themselves."""

    def leave(self, bell: Bell) -> None:
        with self._lock:
            self._bells.discard(bell)
            if not self._bells:
                SharedFeed._open = [(key, feed) for key, feed in self._open if feed is not self]
                with closing(self._cluster):
                    self.close()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=SharedFeed.forget_all)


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
