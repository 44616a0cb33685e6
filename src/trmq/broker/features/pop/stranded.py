"""`StrandedRetries`: brings a group's retries to the retry topic that its present members read.

A consumer that pulls reads only the group's *own* retry topic, `%RETRY%GROUP`. A gRPC consumer reads only the retry topics of its pops,
such as `%RETRY%GROUP+TOPIC` (see `retries`). So a group that changes its kind of client would never get the retries that wait for the
other kind. After each heartbeat, the master copies such messages over. The group's offset passes a message only when its copy is visible,
so a crash can repeat a message, but not lose it.

A retry that no member can get becomes a dead letter. For example, orderly pops read no retries.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from functools import partial
from typing import Protocol

import attrs
import trio

from trmq.broker.base.master_work import with_room
from trmq.broker.features.feature import BrokerServices
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.common import client_times
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord, MessageIllegal, RemoteProtocolError
from trmq.log.base.cold_reads import read_nowait
from trmq.log.base.damage import Damaged
from trmq.log.base.index_files import UNUSABLE
from trmq.message import RETRY_PREFIX, RETRY_TOPIC, StoredMessage
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import Signal, paced
from trmq.wire.names import dlq_topic, retry_topic
from trmq.wire.pop import asked_topic
from trmq.wire.retry_policy import with_reason

from .journal import record_at
from .journal_writer import JournalWriter
from .progress import Place
from .resends import Resends
from .retries import GroupRetries
from .states import PopStates

logger = logging.getLogger("trmq.broker")

NO_POP_READS_IT = (
    "its consumer group now uses only pop, and no pop at this broker can receive this retry: resend the message to its original topic"
)
GRACE_S = client_times.NEXT_HEARTBEAT_S
"""Each living member sends a heartbeat within this time."""


class PopFeature(Protocol):
    """The part of `Pops` that this module uses."""

    retries: GroupRetries
    states: PopStates
    writer: JournalWriter

    def check(self) -> None: ...


@attrs.define
class Readers:
    """What heartbeats and pops have shown of a group's members."""

    of_own: set[str] = attrs.Factory(set)
    """The ids of the clients that subscribe to the group's own retry topic. Some may have left."""
    orderly: dict[str, bool] = attrs.Factory(dict)
    """For each topic, whether its last pop was orderly. An automatic group is orderly only in FIFO topics."""
    pop_since: float | None = None
    """The Trio time of the first pop of a topic's present kind after the last heartbeat of a client in `of_own`. None if none has come."""


class StrandedRetries:
    """Learns from heartbeats and pops which retry topics a group reads, and moves the retries out of the others.

    Only a master calls `run`, which does the moving.
    """

    def __init__(self, broker: BrokerServices, pops: PopFeature, resends: Resends) -> None:
        self._broker = broker
        self._pops = pops
        self._resends = resends
        self._readers: dict[str, Readers] = {}
        self._master_since: float | None = None
        """The Trio time at which `run` began."""
        self._waiting: dict[str, None] = {}
        """The groups that `run` looks at next."""
        self._came = Signal()

    def heard(self, group: str, client_id: str, *, reads_own: bool) -> None:
        """Note a member's heartbeat, after it is registered. `reads_own` says whether it subscribes to the group's own retry topic."""
        readers = self._readers_of(group)
        online = self._broker.clients.consumers[group]
        if reads_own:
            readers.of_own.add(client_id)
            readers.pop_since = None
        else:
            readers.of_own.discard(client_id)
        # Remove the clients that have left. Not at each heartbeat, because a group may be large.
        if len(readers.of_own) > 2 * len(online.members):
            readers.of_own.intersection_update(online.client_ids)
        self._look_at(group)

    def popped(self, group: str, topic: str, *, orderly: bool) -> None:
        """Note a pop of the group. The first one after a heartbeat with `reads_own`, or the first at all, has `run` look at the group."""
        readers = self._readers.get(group) or self._readers_of(group)
        if readers.pop_since is None:
            self._look_at(group)
        if readers.pop_since is None or readers.orderly.get(topic) != orderly:
            readers.orderly[topic] = orderly
            readers.pop_since = trio.current_time()

    def forget(self, group: str) -> None:
        """Drop what is known of a group that was deleted."""
        self._readers.pop(group, None)
        self._waiting.pop(group, None)

    def _readers_of(self, group: str) -> Readers:
        """The group's entry, which is created if it is missing. A new entry may remove those of groups that are gone."""
        if (readers := self._readers.get(group)) is None:
            groups = self._broker.groups.table
            if len(self._readers) > 2 * len(groups):  # unused auto-created groups vanish without a deletion
                self._readers = {name: one for name, one in self._readers.items() if name in groups}
                self._waiting = {name: None for name in self._waiting if name in groups}  # on a slave, no task empties it
            readers = self._readers[group] = Readers()
        return readers

    def _look_at(self, group: str) -> None:
        self._waiting[group] = None
        self._came.set()

    async def run(self) -> None:
        """Move the stranded retries of the groups that `_look_at` names. Never returns. The queues take turns, one message each."""
        self._master_since = trio.current_time()
        while True:
            await self._came.wait()
            groups = self._waiting
            self._waiting = {}
            pace = Pace()
            async for group in paced(groups, pace):
                async for places in paced(self._without_reader(group), pace):
                    async for place in paced(places, pace):
                        try:
                            await with_room(partial(self._move_next, place))
                        except (CorruptRecord, Damaged, MessageIllegal, RemoteProtocolError, *UNUSABLE) as error:
                            logger.warning(
                                "the retries in %s cannot be moved now to the retry topic that the consumers of group %s read, so they "
                                "stay where they are: %s",
                                place.topic,
                                group,
                                error,
                            )

    def _without_reader(self, group: str) -> Iterator[list[Place]]:
        """The retry queues that the members do not read, topic by topic."""
        online = self._broker.clients.consumers.get(group)
        readers = self._readers.get(group)
        retries = self._pops.retries
        if online is None or readers is None or online.broadcasting or online.consume_type == "CONSUME_ACTIVELY":
            return
        only_pops = self._only_pops(group)
        reads_own = retry_topic(group) in online.subscriptions
        if only_pops:
            yield retries.own_queues(group)
        pulls = reads_own and online.is_push
        # Neither a consumer that pulls nor an orderly pop reads the retry topics of pops.
        for topic in list(online.subscriptions) if pulls or readers.orderly else ():
            if pulls or (readers.orderly.get(topic) and (only_pops or reads_own)):
                # Apache's older name `%RETRY%GROUP_TOPIC` may be the own retry topic of another group. Leave that alone.
                yield [place for place in retries.pop_queues(group, topic) if not retries.is_own_topic(place.topic)]

    def _only_pops(self, group: str) -> bool:
        """Whether the group pops, and no member reads the group's own retry topic.

        It is False during a new master's first `GRACE_S`, because that master does not know all members yet.
        """
        online = self._broker.clients.consumers.get(group)
        readers = self._readers.get(group)
        if online is None or readers is None or readers.pop_since is None or retry_topic(group) in online.subscriptions:
            return False
        if readers.of_own:
            readers.of_own.intersection_update(online.client_ids)
        return not readers.of_own and _is_past_grace(self._master_since)

    async def _move_next(self, place: Place) -> None:
        """Copy the group's next retry out of this queue, move its offset past it, and have `run` look at the group again.

        Raises `WouldBlock`, `DiskFull`, and what `run` catches.
        """
        store = self._broker.store
        offsets = self._broker.offsets
        pops = self._pops
        queue = read_nowait(store.disk, partial(store.find_queue, place.topic, place.queue_id))
        if queue is None or max(offsets.query(*place) or 0, queue.index.min_offset) >= queue.index.max_offset:
            return
        pops.check()
        progress = pops.states.progress(place, queue) or pops.states.begin(place, queue, queue.index.min_offset)
        committed = offsets.query(*place)
        offset = max(progress.floor, queue.index.min_offset)
        if progress.locked or offset >= queue.index.max_offset:  # a former member may still be at work
            return
        record = read_nowait(store.disk, partial(record_at, store, place.topic, place.queue_id, offset))
        if record is not None:
            if not self._copy(place, decode_record(record)):
                return
            await pops.writer.settle([])
        # During the wait, the topic may have been deleted or the group moved. A commit would undo that.
        is_unmoved = store.opened_queue(place[1:]) is queue and offsets.query(*place) == committed
        if is_unmoved and offsets.commit(*place, offset + 1):
            self._look_at(place.group)

    def _copy(self, place: Place, message: StoredMessage) -> bool:
        """Append a copy of a retry where the members read it, or a dead letter if none can get it.

        It appends nothing if the message's topic was purged or deleted since. Returns False if the message has to stay for now.
        """
        broker = self._broker
        group = place.group
        own = retry_topic(place.group)
        properties = broker.put_hooks.without(message.properties)
        origin = properties.get(RETRY_TOPIC, "") if place.topic == own else asked_topic(place.topic, group)
        if broker.deleted.drops_retry(origin, message.phy_offset):
            return True
        only_pops = self._only_pops(group)
        pops_read_it = only_pops and self._pops_read(group, origin)
        has_reader = not only_pops if place.topic == own else pops_read_it
        if has_reader:  # the members have changed while this task waited
            return False
        if only_pops and not pops_read_it:
            if not _is_past_grace(self._readers[group].pop_since):  # a member that starts may not have named all its topics yet
                return False
            self._bury(group, message, origin, NO_POP_READS_IT)
            return True
        copy = PutRequest.copy_of(message, own, 0, properties | {RETRY_TOPIC: origin})
        broker.topics.create(own, 1)
        try:
            broker.put(self._resends.for_pops(copy, group, origin) if only_pops else copy)
        except MessageIllegal as error:  # its properties, or the names of group and topic, are too long
            self._bury(group, message, origin, str(error))
        return True

    def _pops_read(self, group: str, origin: str) -> bool:
        """Whether the group's pops at this broker read the retries of that topic."""
        is_here = origin in self._broker.topics and not origin.startswith(RETRY_PREFIX)
        return is_here and not self._readers[group].orderly.get(origin) and not self._broker.clients.has_left(group, origin)

    def _bury(self, group: str, message: StoredMessage, origin: str, reason: str) -> None:
        """Append the message to the group's dead-letter topic, with its original topic and the reason if there is room for them."""
        broker = self._broker
        topic = dlq_topic(group)
        properties = broker.put_hooks.without(message.properties)
        with_origin = properties | {RETRY_TOPIC: origin} if origin else properties
        broker.topics.create(topic, 1)
        try:
            broker.put(PutRequest.copy_of(message, topic, 0, with_reason(with_origin, reason)))
        except MessageIllegal:  # the properties have no room for more
            broker.put(PutRequest.copy_of(message, topic, 0, properties))


def _is_past_grace(since: float | None) -> bool:
    """Whether each living member has had the time for a heartbeat since this Trio time. False for None."""
    return since is not None and trio.current_time() >= since + GRACE_S
