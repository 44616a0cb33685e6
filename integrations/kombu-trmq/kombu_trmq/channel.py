"""`Channel`: kombu's queues and exchanges on RocketMQ's topics.

A queue is a topic with one consumer group. The brokers keep its bindings (`bindings.py`). That is too slow and too lasting for the
temporary queues of Celery's remote control and events. So each *open* exchange (fanout, topic, or not durable) has a topic too, and a
temporary queue that is bound to it is a *listener*: it reads that topic and picks its messages.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple

from kombu.transport import virtual

import trmq.sync

from . import envelope as envelopes
from .bindings import is_forbidden
from .cluster import logger
from .envelope import Envelope
from .feed import ExchangeFeed, Feed
from .names import Binding, exchange_topic_of, topic_of
from .session import Session

TRANSIENT = 1
NOT_AUTHENTICATED = "authentication failed"
CLOSED = "direct", True
"""The one kind of exchange that is not open."""
GET_WAIT_S = 0.5
"""`basic_get` waits this long, because only a consumer that has pulled knows whether its queue is empty."""
REQUEUE_PAUSE_S = 60.0
"""After a copy with an unknown outcome, a requeue only puts the message back. That must end, because it holds up the queue."""


class Subscription(NamedTuple):
    queue: str
    no_ack: bool
    callback: Callable[[Any], object]


class Unacked(NamedTuple):
    queue: str
    delivery: trmq.sync.Delivery


class Channel(virtual.Channel):
    """One thread takes the messages. Any thread may ack them, cancel a consumer, or close the channel.

    The session's lock guards the subscriptions and the feeds. It is taken before the channel's lock, which guards the decisions.

    Kombu expects all of AMQP's methods in one class.
    """

    def __init__(self, connection: Any, **options: Any) -> None:
        super().__init__(connection, **options)
        self.forget()

    def forget(self) -> None:
        """Have no consumers and no messages. In a forked child they are the parent's."""
        self._subscriptions: OrderedDict[str, Subscription] = OrderedDict()
        self._polled: set[str] = set()
        """The queues of `basic_get`. Their feeds stay open until the channel closes."""
        self._unacked: dict[str, Unacked] = {}
        self._lock = threading.RLock()

    @property
    def _session(self) -> Session:
        session: Session = self.connection.session
        return session

    def _topic(self, queue: str) -> str:
        return topic_of(queue, self._session.prefix)

    # --- queues and bindings

    def _kind(self, exchange: str) -> tuple[str, bool]:
        """An exchange's type, and whether it is durable. Another process may have declared it."""
        if (declared := self.state.exchanges.get(exchange)) is not None:
            return declared["type"], bool(declared["durable"])
        return self._session.bindings.kind(exchange) or CLOSED

    def _is_open(self, exchange: str) -> bool:
        return self._kind(exchange) != CLOSED

    def _new_queue(self, queue: str, auto_delete: bool = False, exclusive: bool = False, **options: Any) -> None:
        if auto_delete or exclusive:
            self._session.temporary.add(queue)  # it needs no topic if it becomes a listener
        elif queue not in self._session.temporary:
            self._session.cluster.create(self._topic(queue))

    def queue_bind(self, queue: str, exchange: str = "", routing_key: str = "", arguments: Any = None, **options: Any) -> None:
        """A listener gets the messages from this moment on, also if its consumer starts later."""
        super().queue_bind(queue, exchange, routing_key, arguments, **options)
        session, exchange = self._session, exchange or "amq.direct"
        if queue not in session.temporary:  # a stored binding would outlive its connection
            session.bindings.add(Binding(exchange, *self._kind(exchange), queue, routing_key or ""))
        elif self._is_open(exchange) and exchange not in session.listeners.get(queue, ()):
            wanted = partial(_routes_to, self.typeof(exchange), self.get_table(exchange), exchange, queue)
            feed = ExchangeFeed(session.bell, session.cluster, exchange_topic_of(exchange, session.prefix), wanted)
            session.listeners.setdefault(queue, {})[exchange] = feed

    def queue_unbind(self, queue: str, exchange: str = "", routing_key: str = "", arguments: Any = None, **options: Any) -> None:
        super().queue_unbind(queue, exchange, routing_key, arguments, **options)
        if queue not in self._session.temporary:
            self._session.bindings.remove(lambda one: (one.queue, one.exchange, one.routing_key) == (queue, exchange, routing_key or ""))

    def exchange_delete(self, exchange: str, if_unused: bool = False, nowait: bool = False) -> None:
        super().exchange_delete(exchange, if_unused, nowait)
        self._session.bindings.remove(lambda one: one.exchange == exchange)

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **options: Any) -> None:
        """The topic stays, because other processes may use it. Its messages are purged."""
        if if_empty and self._count(queue):
            return
        self._purge(queue)
        for exchange, routing_key, arguments in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, exchange, routing_key, arguments)
        self.state.queue_bindings_delete(queue)
        if queue not in self._session.temporary:
            self._session.bindings.remove(lambda one: one.queue == queue)
        self._session.temporary.discard(queue)
        with self._session.lock:  # `deliver_one` must not take from a closed feed
            for feed in self._session.listeners.pop(queue, {}).values():
                feed.close()

    def _has_queue(self, queue: str, **options: Any) -> bool:
        return queue in self._session.temporary or self._session.cluster.exists(self._topic(queue))

    def _size(self, queue: str) -> int:
        """For the answer to a declaration, which must work with Pub or Sub alone."""
        try:
            return self._count(queue)
        except trmq.RemoteRefused as error:
            if not is_forbidden(error) or NOT_AUTHENTICATED in str(error):
                raise
            logger.warning("the size of queue %s is reported as 0: %s", queue, error)
            return 0

    def _count(self, queue: str) -> int:
        return 0 if queue in self._session.listeners else self._session.cluster.size(self._topic(queue))

    def _purge(self, queue: str) -> int:
        return 0 if queue in self._session.listeners else self._session.cluster.purge(self._topic(queue))

    # --- sending

    def basic_publish(self, message: Envelope, exchange: str, routing_key: str, **options: Any) -> None:
        self._inplace_augment_message(message, exchange, routing_key)
        session = self._session
        queues, others = self._routes(exchange, routing_key, message)
        if self._is_open(exchange):
            session.cluster.broadcast(exchange_topic_of(exchange, session.prefix), message)
        for queue in queues:
            if queue not in session.listeners:
                session.cluster.send(self._topic(queue), message)
        refusals = [error for queue in others if (error := self._send_if_allowed(queue, message)) is not None]
        if not queues and len(refusals) == len(others) > 0 and self._needs_queue(exchange, message):
            raise refusals[0]

    def _routes(self, exchange: str, routing_key: str, message: Envelope) -> tuple[Collection[str], Collection[str]]:
        """The queues that this connection has bound to the message, and those that only others have."""
        if not exchange:
            return self._lookup(exchange, routing_key), ()
        bindings, table = self._session.bindings, self.state.exchanges.get(exchange, {}).get("table", ())
        own, stored = self.typeof(exchange).lookup(table, exchange, routing_key, None), bindings.queues(exchange, routing_key)
        if not own and not stored and self._needs_queue(exchange, message):
            stored = bindings.queues(exchange, routing_key, fresh=True)
        if own or stored:
            return own, sorted(stored - own)
        if not (default := self._lookup(exchange, routing_key)) and self._needs_queue(exchange, message):
            remedy = "declare one in a worker or in the sender (see Routing in the README of kombu-trmq)"
            raise trmq.ConfigError(f"this connection knows no queue for exchange {exchange!r} and routing key {routing_key!r}: {remedy}")
        return default, ()

    def _send_if_allowed(self, queue: str, message: Envelope) -> trmq.TrmqError | None:
        """Another process has bound the queue. That must not break a sender whose rights cover only its own queues."""
        try:
            self._session.cluster.send(self._topic(queue), message)
        except trmq.TrmqError as error:
            if not is_forbidden(error):
                raise
            self._session.bindings.warn(f"queue {queue!r} misses the messages of this sender, which may not send to it", error)
            return error
        return None

    def _needs_queue(self, exchange: str, message: Envelope) -> bool:
        """False if the message may be meant only for listeners, of which a sender knows nothing. Celery's events are transient."""
        if not self._is_open(exchange):
            return True
        kind, durable = self._kind(exchange)
        return bool(durable and kind != "fanout" and message["properties"].get("delivery_mode") != TRANSIENT)

    # --- receiving

    def _feeds(self, queue: str) -> list[Feed]:
        """The running feeds of a queue."""
        session = self._session
        with session.lock:
            if queue not in session.listeners and queue not in session.consumers:
                session.join(queue, self._topic(queue))
            feeds = session.feeds(queue)
            for feed in feeds:
                feed.start()
        return feeds

    def basic_consume(self, queue: str, no_ack: bool, callback: Callable[[Any], object], consumer_tag: str, **options: Any) -> None:
        with self._session.lock:  # another thread's ack must not close the feed in between
            self._feeds(queue)
            self._subscriptions[consumer_tag] = Subscription(queue, no_ack, callback)
        self._session.bell.ring()

    def basic_cancel(self, consumer_tag: str) -> None:
        if consumer_tag in self._subscriptions:  # a closed channel has none, and no session
            session = self._session
            with session.lock:
                if (subscription := self._subscriptions.pop(consumer_tag, None)) is not None:
                    session.release(subscription.queue)

    def basic_get(self, queue: str, no_ack: bool = False, **options: Any) -> Any:
        self._polled.add(queue)
        for feed in self._feeds(queue):
            if (item := feed.take(GET_WAIT_S)) is not None:
                return self._accept(queue, no_ack, *item)
        return None

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        self.qos.prefetch_count = prefetch_count
        self._session.bell.ring()

    def deliver_one(self, session: Session) -> bool:
        """Call one consumer with a message that has arrived, if the prefetch limit allows it. The queues take turns."""
        with session.lock:  # nobody may leave the group between taking a message and holding it
            taken = self._take_one(session)
        if taken is not None:
            subscription, message = taken
            subscription.callback(message)
        return taken is not None

    def _take_one(self, session: Session) -> tuple[Subscription, Any] | None:
        limit = self.qos.prefetch_count
        for tag, subscription in list(self._subscriptions.items()):
            if limit and len(self._unacked) >= limit and not subscription.no_ack:
                continue
            for feed in session.feeds(subscription.queue):
                if (item := feed.take()) is not None:
                    self._subscriptions.move_to_end(tag)  # never absent: an ack reads the table without the lock
                    return subscription, self._accept(subscription.queue, subscription.no_ack, *item)
        return None

    def _accept(self, queue: str, no_ack: bool, envelope: Envelope, delivery: trmq.sync.Delivery | None) -> Any:
        message = self.Message(envelope, channel=self)
        if delivery is not None and no_ack:
            delivery.ack()
        elif delivery is not None:
            with self._lock:
                self._unacked[message.delivery_tag] = Unacked(queue, delivery)
        return message

    # --- decisions

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        with self._lock:
            tags = list(self._unacked) if multiple and delivery_tag in self._unacked else [delivery_tag]
        for tag in tags[: tags.index(delivery_tag) + 1]:
            self._settle(tag, lambda delivery: delivery.ack())

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Without `requeue` the message becomes a dead letter."""
        self._settle(delivery_tag, self._requeue if requeue else lambda delivery: delivery.nack(delay_level=-1))

    def basic_recover(self, requeue: bool = False) -> None:
        """Requeue all unacked messages. After a failed send the others are put back at once, or each would wait for its own timeout."""
        stored = True
        for tag in list(self._unacked):
            stored = self._settle(tag, self._requeue if stored else lambda delivery: delivery.put_back()) is True

    def _requeue(self, delivery: trmq.sync.Delivery) -> bool:
        """The message goes to the end of its queue. At its old place it would hold back the offset, and later tasks would run twice."""
        envelope = envelopes.decode(delivery.body)
        envelope["redelivered"] = envelope["properties"]["delivery_info"]["redelivered"] = True
        if not (stored := self._session.cluster.move_to_end(delivery, envelope, pause=REQUEUE_PAUSE_S)):
            delivery.put_back()
        return stored

    def _settle(self, tag: str, decide: Callable[[trmq.sync.Delivery], object]) -> object:
        with self._lock:
            if (unacked := self._unacked.get(tag)) is None:
                return None
            session = self._session  # without this message, another thread can close the channel
            result = decide(unacked.delivery)
            del self._unacked[tag]
        session.bell.ring()
        session.release(unacked.queue)
        return result

    # --- the end

    def takes(self, queue: str) -> bool:
        return queue in self._polled or any(one.queue == queue for one in list(self._subscriptions.values()))

    def holds(self, queue: str) -> bool:
        return any(one.queue == queue for one in list(self._unacked.values()))

    def close(self) -> None:
        if not self.closed and self.connection is not None and self.connection.owns_session:
            session = self._session
            with session.lock:  # a message that was taken after the requeue would never be decided
                self.basic_recover()
                queues = self._polled | {one.queue for one in self._subscriptions.values()}
                self._polled, self._subscriptions = set(), OrderedDict()
                for queue in queues:
                    session.release(queue)
        super().close()


def _routes_to(kind: Any, table: list[Any], exchange: str, queue: str, routing_key: str) -> bool:
    return queue in kind.lookup(table, exchange, routing_key, None)
