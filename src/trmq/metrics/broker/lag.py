"""How far each consumer group is behind in each topic, whether it is online or not.

lag = in flight (given to a consumer, not finished) + ready (waits for a consumer)
"""

from __future__ import annotations

from collections.abc import Generator
from functools import partial
from typing import NamedTuple, TypeAlias

from trmq.broker.pop.progress import Place
from trmq.broker.state import BrokerState
from trmq.log import Store
from trmq.message import RETRY_PREFIX
from trmq.metrics.family import WORD, Family, Points
from trmq.remoting import Wait
from trmq.wire.names import is_system_group, is_system_topic

from .storage import age_ms, read_number

LABELS = "topic consumer_group is_retry is_system"
LAG = Family("gauge", "rocketmq_consumer_lag_messages", "Messages that the group has not finished", LABELS)
LAG_AGE = Family("gauge", "rocketmq_consumer_lag_latency_milliseconds", "The age of the oldest unfinished message", LABELS)
IN_FLIGHT = Family("gauge", "rocketmq_consumer_inflight_messages", "Unfinished messages that a consumer has", LABELS)
READY = Family("gauge", "rocketmq_consumer_ready_messages", "Messages that wait for a consumer", LABELS)
READY_AGE = Family("gauge", "rocketmq_consumer_queueing_latency_milliseconds", "The age of the oldest message never fetched", LABELS)
READS_MAX = 2500
"""The queues that one scrape reads for ages. Each may open a file. Further groups repeat their last ages, and come first next time."""
Places: TypeAlias = tuple[tuple[int, int, int], ...]
"""Messages of one topic, each as its queue's id, its `Queue.number` and its offset."""


class Oldest(NamedTuple):
    """The oldest of some messages, and the age that was last reported for it."""

    places: Places
    stored_ms: int | None
    age_ms: int


class Lag:
    """One for each round. A group that stands still costs no reads."""

    def __init__(self, broker: BrokerState) -> None:
        self._broker = broker
        self._oldest: dict[tuple[str, Family], Oldest] = {}
        self._first = self._reads = 0

    def points(self) -> Points:
        broker, keys = self._broker, list(self._broker.offsets.table)
        self._reads = 0
        for number in range(self._first, self._first + len(keys)):
            topic, _, group = (key := keys[number % len(keys)]).rpartition("@")
            if self._reads < READS_MAX:
                self._first = (number + 1) % len(keys)
            left = broker.clients.has_left(group, topic) and not topic.startswith(RETRY_PREFIX)  # a pop needs no subscription to retries
            if (config := broker.topics.get(topic)) is not None and not left:
                yield from self._of_group(key, group, topic, config.read_queue_nums)
            yield None
        for known in list(self._oldest):
            if known[0] not in broker.offsets.table:
                self._oldest.pop(known, None)
            yield None

    def _of_group(self, key: str, group: str, topic: str, queues: int) -> Points:
        broker = self._broker
        committed, pulled = broker.offsets.table.get(key, {}), broker.offsets.pulled.get(key, {})
        in_flight = ready = 0
        unfinished, unfetched = [], []
        for queue_id in range(queues):
            yield None
            if (queue := broker.store.find_queue(topic, queue_id)) is None:
                continue
            done, end = max(queue.index.min_offset, committed.get(queue_id, 0)), queue.index.max_offset
            if done >= end:
                continue
            given = min(end, max(done, pulled.get(queue_id, 0)))
            held, due = given - done, 0
            if broker.pops.table and (popped := broker.pops.table.get(Place(group, topic, queue_id))) and popped.floor == done:
                given, held, due = min(end, popped.next), len(popped.leases) - len(popped.due), len(popped.due)
            in_flight, ready = in_flight + held, ready + due + end - given
            unfinished.append((queue_id, queue.number, done))
            if given < end:
                unfetched.append((queue_id, queue.number, given))
        labels = topic, group, WORD[topic.startswith(RETRY_PREFIX)], WORD[is_system_topic(topic) or is_system_group(group)]
        yield LAG, labels, in_flight + ready
        yield IN_FLIGHT, labels, in_flight
        yield READY, labels, ready
        may_read = self._reads < READS_MAX
        for family, places in (LAG_AGE, tuple(unfinished)), (READY_AGE, tuple(unfetched)):
            oldest = self._oldest.get((key, family))
            if oldest is not None and oldest.places == places:
                oldest = Oldest(oldest.places, oldest.stored_ms, age_ms(broker, oldest.stored_ms))
            elif may_read or not places:
                oldest = yield from self._read(topic, places)
            if oldest is not None:
                self._oldest[key, family] = oldest
                yield family, labels, oldest.age_ms

    def _read(self, topic: str, places: Places) -> Generator[Wait | None, None, Oldest]:
        broker, found = self._broker, []
        self._reads += len(places)
        for queue_id, _, offset in places:
            if (phy := (yield from read_number(broker, partial(_phy, broker.store, topic, queue_id, offset)))) is not None:
                found.append(phy)
            yield None
        stored_ms = (yield from read_number(broker, partial(broker.store.time_at, min(found)))) if found else None
        return Oldest(places, stored_ms, age_ms(broker, stored_ms))


def _phy(store: Store, topic: str, queue_id: int, offset: int) -> int | None:
    """It looks the queue up again, because its topic may be deleted while a read waits."""
    unit = None if (index := store.queue(topic, queue_id)) is None else index.unit(offset)
    return None if unit is None else unit[0]
