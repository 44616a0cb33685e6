"""`StrandedRetries`: brings a group's retries to the retry topic that its present members read.

A consumer that pulls reads only the group's own retry topic, and a gRPC consumer only those of its pops (`retries`). So a group that
changes its kind of client would never get what waits in the other. After each heartbeat, the master copies such messages over. The group's
offset passes a message only when its copy is visible, so a crash can repeat a message, but not lose it.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Protocol

from trmq.broker.base.master_work import with_room
from trmq.broker.feature import BrokerServices
from trmq.broker.write.put_hooks import PutRequest
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord, MessageIllegal, RemoteProtocolError
from trmq.log import Queue
from trmq.log.base.cold_reads import read_nowait
from trmq.log.base.index_files import UNUSABLE
from trmq.message import RETRY_PREFIX, RETRY_TOPIC, StoredMessage
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import Signal, paced
from trmq.wire.names import dlq_topic, retry_topic
from trmq.wire.pop import asked_topic
from trmq.wire.retry_policy import with_reason

from .journal import Span, record_at
from .progress import Place, Progress
from .resends import Resends
from .retries import GroupRetries

logger = logging.getLogger("trmq.broker")

NO_POP_READS_IT = "its group only pops now, and no pop at this broker can get this retry: resend it to its original topic"


class PopState(Protocol):
    """The part of `Pops` that this module uses."""

    retries: GroupRetries

    def check(self) -> None: ...
    def progress(self, place: Place, queue: Queue) -> Progress | None: ...
    def begin(self, place: Place, queue: Queue, start: int) -> Progress: ...
    async def settle(self, spans: list[Span]) -> None: ...


class StrandedRetries:
    def __init__(self, broker: BrokerServices, pops: PopState, resends: Resends) -> None:
        self._broker, self._pops, self._resends = broker, pops, resends
        self._popping: set[str] = set()
        self._reader_of_own: dict[str, str] = {}
        """Group -> the last client that subscribed to its own retry topic. While both kinds of clients run, that topic has a reader."""
        self._waiting: dict[str, None] = {}
        self._came = Signal()

    def look_at(self, group: str) -> None:
        self._waiting[group] = None
        self._came.set()

    def popped(self, group: str) -> None:
        """The group has sent a pop that reads retries."""
        if group not in self._popping:
            self._popping.add(group)
            self.look_at(group)

    def forget(self, group: str) -> None:
        """The group is deleted."""
        self._popping.discard(group)
        self._reader_of_own.pop(group, None)

    async def run(self) -> None:
        """Never returns. The queues take turns, one message each."""
        while True:
            await self._came.wait()
            groups, self._waiting, pace = self._waiting, {}, Pace()
            async for group in paced(groups, pace):
                async for places in paced(self._without_reader(group), pace):
                    async for place in paced(places, pace):
                        try:
                            await with_room(partial(self._move_next, place))
                        except (CorruptRecord, MessageIllegal, RemoteProtocolError, *UNUSABLE) as error:
                            logger.warning("the retries in %s cannot be brought to the members of %s now: %s", place.topic, group, error)

    def _without_reader(self, group: str) -> Iterator[list[Place]]:
        """The retry queues that the members do not read, topic by topic."""
        online, retries, own = self._broker.clients.consumers.get(group), self._pops.retries, retry_topic(group)
        if online is None or online.broadcasting or online.consume_type == "CONSUME_ACTIVELY":
            return
        if own in online.subscriptions and online.announcer is not None and online.announcer in online.members:
            self._reader_of_own[group] = online.members[online.announcer].client_id
        reads_own = own in online.subscriptions or (group in self._reader_of_own and self._reader_of_own[group] in online.client_ids)
        if not reads_own and group in self._popping:
            yield retries.own_queues(group)
        elif own in online.subscriptions and online.consume_type == "CONSUME_PASSIVELY":
            for topic in list(online.subscriptions):
                yield [place for place in retries.pop_queues(group, topic) if not retries.is_own_topic(place.topic)]

    async def _move_next(self, place: Place) -> None:
        """Raises `WouldBlock`, `DiskFull`, and what `run` catches."""
        store, offsets, pops = self._broker.store, self._broker.offsets, self._pops
        queue = read_nowait(store.disk, partial(store.find_queue, place.topic, place.queue_id))
        if queue is None or max(offsets.query(*place) or 0, queue.index.min_offset) >= queue.index.max_offset:
            return
        pops.check()
        progress = pops.progress(place, queue) or pops.begin(place, queue, queue.index.min_offset)
        committed, offset = offsets.query(*place), max(progress.floor, queue.index.min_offset)
        if progress.locked or offset >= queue.index.max_offset:  # a former member may still be at work
            return
        record = read_nowait(store.disk, partial(record_at, store, place.topic, place.queue_id, offset))
        if record is not None and (copy := self._copy(place, decode_record(record))) is not None:
            self._broker.put(copy)
            await pops.settle([])
        is_unmoved = store.opened_queue(place[1:]) is queue and offsets.query(*place) == committed
        if is_unmoved and offsets.commit(*place, offset + 1):
            self.look_at(place.group)

    def _copy(self, place: Place, message: StoredMessage) -> PutRequest | None:
        """None if the message's topic was purged or deleted since."""
        broker, group, own = self._broker, place.group, retry_topic(place.group)
        properties = broker.put_hooks.without(message.properties)
        origin = properties.get(RETRY_TOPIC, "") if place.topic == own else asked_topic(place.topic, group)
        if broker.deleted.drops_retry(origin, message.phy_offset):
            return None
        if place.topic != own:
            broker.topics.create(own, 1)
            return PutRequest.copy_of(message, own, 0, properties | {RETRY_TOPIC: origin})
        if origin in broker.topics and not origin.startswith(RETRY_PREFIX):
            with suppress(MessageIllegal):  # the names of group and topic are too long for one retry topic
                return self._resends.for_pops(PutRequest.copy_of(message, own, 0, properties), group, origin)
        broker.topics.create(dlq_topic(group), 1)
        return PutRequest.copy_of(message, dlq_topic(group), 0, with_reason(properties, NO_POP_READS_IT))
