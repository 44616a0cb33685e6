"""`Cluster`: one trmq client, and what the transport asks of RocketMQ."""

from __future__ import annotations

import logging
import math
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import Any

import trmq
import trmq.sync

from . import envelope as envelopes
from .envelope import Envelope

logger = logging.getLogger("trmq.kombu")

QUEUES = 8
"""Per topic and broker. Each belongs to one worker, so further workers get no tasks."""
UNCONFIRMED = (trmq.SendStatus.FLUSH_DISK_TIMEOUT, trmq.SendStatus.FLUSH_SLAVE_TIMEOUT)
UNSURE_MAX = 1000


class Cluster:
    """Any thread may use it. `options` are kombu's transport options."""

    def __init__(self, namesrv: list[str], options: dict[str, Any]) -> None:
        self._options = options
        self._known: set[str] = set()
        self._unsure: deque[tuple[str, float]] = deque(maxlen=UNSURE_MAX)
        """The last messages whose copy has an unknown outcome: the first id, and the time."""
        with ExitStack() as stack:
            self._mq = stack.enter_context(trmq.sync.connect(namesrv, **options.get("connect", {})))
            if not self._mq.admin.cluster():
                raise trmq.ConnectionLost(f"no broker is registered at the name server {';'.join(namesrv)}: start one")
            self._producer = self._mq.producer(**{"group": "kombu", **options.get("producer", {})})
            stack.pop_all()

    def close(self) -> None:
        self._mq.close()

    def exists(self, topic: str) -> bool:
        if topic not in self._known:
            with suppress(trmq.RouteNotFound):
                self._mq.admin.route(topic)
                self._known.add(topic)
        return topic in self._known

    def create(self, topic: str, queues: int | None = None) -> None:
        """Create the topic on all brokers, unless it exists. A send would create it on only one, and a consumer would notice that late."""
        if not self.exists(topic):
            self._mq.admin.create_topic(topic, queues=queues or self._options.get("queues", QUEUES))
            self._known.add(topic)

    def topics(self) -> list[str]:
        """The topics of this client's namespace that a name server lists for its user."""
        if not (topics := self._mq.admin.topics()):  # each broker has some of its own
            raise trmq.ConnectionLost("no broker is registered at the name server")
        namespace = self._options.get("connect", {}).get("namespace", "")
        return [short for own, _, short in (topic.rpartition("%") for topic in topics) if own == namespace]

    def brokers(self, topic: str) -> set[str]:
        """The broker groups that have the topic."""
        with suppress(trmq.RouteNotFound):
            return set(self._mq.admin.route(topic).brokers)
        return set()

    def create_empty(self, topic: str) -> None:
        """Create a topic of which only the name matters, on all brokers."""
        self._mq.admin.create_topic(topic, queues=1)

    def delete(self, topic: str) -> None:
        with suppress(trmq.RouteNotFound):
            self._mq.admin.delete_topic(topic)

    def queues(self, topic: str) -> tuple[trmq.MessageQueue, ...]:
        return self._producer.queues(topic)

    def send(self, topic: str, envelope: Envelope, queue: trmq.MessageQueue | None = None) -> None:
        """A task with an `eta` waits in the broker. In a worker it would hold back its queue's offset for all that time.

        Raises `RequestTimeout` if the broker's disk or slave did not confirm the message. kombu may then send it again.
        """
        self.create(topic)
        level = envelopes.delay_level(envelope, time.time())
        sent = self._producer.send(topic, envelopes.encode(envelope), keys=envelopes.keys(envelope), delay_level=level, queue=queue)
        if sent.status in UNCONFIRMED:
            raise trmq.RequestTimeout(f"a message of topic {topic} got {sent.status.name}, so a crash may lose it: send it again")

    def broadcast(self, topic: str, envelope: Envelope) -> None:
        self.create(topic, queues=1)
        self._producer.send(topic, envelopes.encode(envelope))

    def size(self, topic: str) -> int:
        """The messages after the group's committed offsets."""
        if not self.exists(topic):
            return 0
        done = {progress.queue: progress.consumer_offset for progress in self._mq.admin.progress(topic, topic)}
        return sum(max(0, one.max_offset - max(one.min_offset, done.get(one.queue, 0))) for one in self._mq.admin.topic_stats(topic))

    def purge(self, topic: str) -> int:
        """Move the group to the end."""
        if size := self.size(topic):
            self._mq.admin.create_group(topic)
            self._mq.admin.reset_offset(topic, topic, to_ms=-1)
        return size

    def consumer(self, topic: str) -> trmq.sync.Consumer:
        self.create(topic)
        return self._mq.consumer(topic, group=topic, from_where="first", **self._options.get("consumer", {}))

    def due(self, consumer: trmq.sync.Consumer) -> Iterator[tuple[Envelope, trmq.sync.Delivery]]:
        """The consumer's messages. A task whose `eta` is still ahead goes back for its next delay."""
        for delivery in consumer:
            try:
                envelope = envelopes.decode(delivery.body)
            except (ValueError, trmq.MessageIllegal) as error:
                logger.error("%r becomes a dead letter: %s", delivery, error)
                delivery.nack(delay_level=-1)
                continue
            if not (envelopes.delay_level(envelope, time.time()) and self.move_to_end(delivery, envelope)):
                yield envelope, delivery

    def move_to_end(
        self, delivery: trmq.sync.Delivery, envelope: Envelope, queue: trmq.MessageQueue | None = None, *, pause: float = math.inf
    ) -> bool:
        """Store a copy, and then ack the message. Returns False if no copy was confirmed; the message is then still undecided.

        After an unknown outcome, the message and its copies are not moved for `pause` seconds. Each try could run the task once more.
        """
        first_id = envelope["properties"].setdefault("trmq_first_id", delivery.offset_message_id)
        if any(its_id == first_id and time.monotonic() - since < pause for its_id, since in self._unsure.copy()):
            return False
        try:
            self.send(delivery.topic, envelope, queue)
        except trmq.TrmqError as error:
            logger.warning("%r stays with this consumer, because no broker confirmed its copy: %s", delivery, error)
            if not error.definite:
                self._unsure.append((first_id, time.monotonic()))
            return False
        delivery.ack()
        return True

    def reader(self, topic: str) -> trmq.sync.Reader:
        """A reader of what is sent from now on."""
        self.create(topic, queues=1)
        with ExitStack() as stack:
            reader = stack.enter_context(self._mq.reader(topic))
            reader.seek_to_end()
            stack.pop_all()
        return reader
