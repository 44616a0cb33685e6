"""`SendBuffer`: decides which buffered messages go into one request, and when. It has no clock and no I/O; `Outbox` drives it.

Messages wait in *lanes*: one for each queue, and one for the messages of a topic that may go to any queue. A request takes the first
messages of one lane.

**Order.** A sharding key is in one request at a time, and so is a queue that the application named. When a topic's queues change, the
waiting messages are sorted into lanes again. So a key moves to its new queue only after its earlier request has ended.

**Without a route** the queue of a key is unknown. Then one message is sent ahead alone, and its send looks for the route.

**Limits.** A message counts from its admission until its request ends. Messages that do not fit wait outside, in order.

**A broker's rate limit.** Refused messages return to the head of their lane, which pauses. Then the lane has one request at a time, with
one message at first and twice as many after each request that the limit does not refuse. The batches start small because a broker accepts
a batch of any size, and then refuses all producers until its rate has made up for that batch.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import Enum
from math import inf
from typing import Generic, TypeVar

import attrs

from trmq.client.values.messages import Message
from trmq.client.values.retry import shard
from trmq.errors import ConfigError
from trmq.message import PRIORITY, TRAN_MSG, WAIT, MessageQueue, java_hash
from trmq.wire.batch import FIXED_SIZE

BATCH_BYTES = 256 << 10
BATCH_BYTES_MAX = 1 << 20
BATCH_MESSAGES_MAX = 1000
BUFFER_MESSAGES = 10_000
BUFFER_BYTES = 32 << 20
SLOWED_S = 10.0
"""A lane returns to full speed when no rate limit has refused it for this time."""
DETOUR = re.compile(f"\x02(TIMER_\\w+|{TRAN_MSG}|{PRIORITY})\x01")
"""Finds the properties that brokers refuse or ignore in a batch."""
NO_WAIT = f"\x02{WAIT}\x01false\x02"
"""The encoded property of a message that is sent with `wait=False`."""


class Unnamed(Enum):
    """The lanes that belong to no queue."""

    ANY_QUEUE = "any queue"
    NO_ROUTE = "no route"


@attrs.frozen
class BufferLimits:
    """The arguments of `Client.producer` with these names. Raises `ConfigError` for a value that cannot work."""

    linger: float | None = None
    max_batch_size: int = BATCH_BYTES
    buffer_messages: int = BUFFER_MESSAGES
    buffer_bytes: int = BUFFER_BYTES
    compress_over: int | None = None

    def __attrs_post_init__(self) -> None:
        if self.linger is not None and not 0 <= self.linger < inf:
            raise ConfigError(f"linger={self.linger}: give the seconds that a message waits for others, such as 0.005")
        if not 0 < self.max_batch_size <= BATCH_BYTES_MAX:
            raise ConfigError(f"max_batch_size={self.max_batch_size}: give 1 to {BATCH_BYTES_MAX} bytes")
        if self.buffer_messages < 1 or self.buffer_bytes < 1:
            raise ConfigError(f"buffer_messages={self.buffer_messages}, buffer_bytes={self.buffer_bytes}: both must be at least 1")

    def can_batch(self, message: Message) -> bool:
        """Whether the message may be sent in a batch.

        A batch is not compressed. It holds no message that is delayed, transactional, or has a priority or a lite topic, and none for a
        retry or dead-letter topic.
        """
        if message.delayed or message.lite or message.topic[0] == "%" or DETOUR.search(message.properties):
            return False
        return len(message.body) <= (self.max_batch_size if self.compress_over is None else self.compress_over)


class Entry:
    """A message in the buffer. `queue`: the application has named it. `alone`: it needs a request of its own."""

    __slots__ = ("alone", "lane", "message", "number", "order", "queue", "since", "size")

    def __init__(self, message: Message, queue: MessageQueue | None, *, alone: bool) -> None:
        self.message = message
        self.queue = queue
        self.alone = alone
        self.size = FIXED_SIZE + len(message.body) + len(message.properties)
        """The size of the message in a batch."""
        self.order = queue if message.sharding_key is None else message.sharding_key
        """Entries of a topic with the same value keep their order, unless it is None."""
        self.number = 0
        """Its place in the order in which the entries were added, from 1."""
        self.since = 0.0
        """When it was added. Its linger time begins then."""
        self.lane: _Lane | None = None
        """The lane in which it waits. None while it is outside or in a request."""


E = TypeVar("E", bound=Entry)
Place = MessageQueue | Unnamed
QueuesOf = Callable[[str], Sequence[MessageQueue]]


@attrs.define(eq=False)
class _Lane:
    """The waiting entries of one topic for one place, oldest first.

    `size` is their sum, and `requests` counts the lane's running requests.
    """

    place: Place
    entries: OrderedDict[Entry, None] = attrs.Factory(OrderedDict)
    size: int = 0
    requests: int = 0
    hurry_to: int = 0
    """Entries up to this number do not linger."""


@attrs.define(eq=False)
class _Topic:
    """The lanes of one topic. `queues` and `homes` are the values by which its entries were sorted into the lanes."""

    queues: Sequence[MessageQueue]
    homes: Sequence[MessageQueue]
    lanes: dict[Place, _Lane] = attrs.Factory(dict)
    in_flight: set[object] = attrs.Factory(set)
    """The `order` of each entry that is in a request."""


@attrs.define
class _Slowed:
    """The state of a lane that a rate limit has refused: when it may send again, and the most messages for its next request."""

    resume_at: float
    batch_max: int = 1


@attrs.frozen
class Request(Generic[E]):
    """Messages that are sent together. `newest` is the number of the buffer's last message when the request was made."""

    entries: list[E]
    place: Place
    newest: int


class SendBuffer(Generic[E]):
    """The buffered messages of one producer, in lanes.

    Each unfinished entry is in `outside` or in `inside`, and both keep the order of the numbers. An entry in `inside` is in one lane or in
    one request. `size` is the sum of the sizes in `inside`.

    `queues(topic)` returns the writable queues that are known now. `admitted(entry)` is called for an entry that waited outside.
    `homes(topic)` returns the queues for lite topics, if they are known. They include those of broker groups that are down.
    """

    def __init__(self, limits: BufferLimits, queues: QueuesOf, homes: QueuesOf, admitted: Callable[[E], None]) -> None:
        self.limits = limits
        self.inside: OrderedDict[E, None] = OrderedDict()
        self.outside: OrderedDict[E, None] = OrderedDict()
        self.size = 0
        self.newest = 0
        self.next_at = inf
        """When to call `take` again, because a lane's linger time or pause ends. Each `take` sets it."""
        self._linger = limits.linger or 0.0
        self._queues = queues
        self._homes = homes
        self._admitted = admitted
        self._topics: dict[str, _Topic] = {}
        self._slowed: dict[tuple[str, Place], _Slowed] = {}
        """The lanes that a rate limit has refused, by topic and place. An entry stays when its lane is empty and removed."""
        self._hurry_to = 0
        """Entries up to this number do not linger, in any lane."""

    def add(self, entry: E, now: float, *, hurry: bool = False) -> bool:
        """Admit the entry, or let it wait outside. Returns whether `take` has to look again. With `hurry` it does not linger."""
        self.newest = entry.number = self.newest + 1
        entry.since = now
        if self.outside or not self._fits(entry):
            self.outside[entry] = None
            return len(self.outside) == 1
        lane = self._admit(entry)
        if hurry:
            lane.hurry_to = entry.number
        return hurry or entry.alone or len(lane.entries) == 1 or self._is_full(lane) or len(self.inside) == self.limits.buffer_messages

    def hurry(self) -> int:
        """End the linger time of all present messages. Returns the number of the last one, for `holds`."""
        self._hurry_to = self.newest
        return self.newest

    def holds(self, number: int) -> bool:
        """Whether a message up to this number is unfinished."""
        oldest = next(iter(self.inside or self.outside), None)
        return oldest is not None and oldest.number <= number

    @property
    def is_slowed(self) -> bool:
        """Whether a rate limit has refused a request lately. The buffer may then stay full for minutes."""
        return bool(self._slowed)

    def has_topic(self, name: str) -> bool:
        return name in self._topics or any(entry.message.topic == name for entry in self.outside)

    def withdraw(self, entry: E) -> bool:
        """Remove an entry that is in no request yet, and say whether that was so."""
        if entry in self.outside:
            del self.outside[entry]
        elif entry.lane is not None:
            _leave_lane(entry, entry.lane)
            self._release(entry)
        else:
            return False
        self._admit_waiting()
        return True

    def take(self, now: float) -> Iterator[Request[E]]:
        """The requests that may start now. Call `ended` for each."""
        self.next_at = inf
        if self._slowed:
            self._slowed = {lane: slowed for lane, slowed in self._slowed.items() if now < slowed.resume_at + SLOWED_S}
        for name, topic in list(self._topics.items()):
            # The topic's queues have changed, so a waiting sharding key may belong to another lane.
            if (current := (self._queues(name), self._homes(name))) != (topic.queues, topic.homes):
                topic.queues, topic.homes = current
                self._sort_again(topic)
            for lane in list(topic.lanes.values()):
                slowed = self._slowed.get((name, lane.place)) if self._slowed else None
                most = BATCH_MESSAGES_MAX if slowed is None else slowed.batch_max
                while lane.entries and self._may_start(lane, slowed, now) and (entries := self._cut(topic, lane, most)):
                    lane.requests += 1
                    yield Request(entries, lane.place, self.newest)
                if not lane.entries and not lane.requests:
                    del topic.lanes[lane.place]
            if not topic.lanes:
                del self._topics[name]

    def ended(self, request: Request[E], *, again_alone: bool = False) -> None:
        """Finish a request, and free the room of its messages. With `again_alone` they stay, and each gets a request of its own."""
        topic = self._close(request)
        if self._slowed and (slowed := self._slowed.get((request.entries[0].message.topic, request.place))) is not None:
            slowed.batch_max = min(BATCH_MESSAGES_MAX, max(slowed.batch_max, 2 * len(request.entries)))
        if again_alone:
            for entry in request.entries:
                entry.alone = True
            self._sort_again(topic, request.entries)
            return
        for entry in request.entries:
            self._release(entry)
        self._admit_waiting()

    def limited(self, request: Request[E], staying: Sequence[E], resume_at: float) -> None:
        """Finish a request that a rate limit has refused, and pause its lane until `resume_at`. Call this in place of `ended`.

        The messages in `staying` return to their lane, in their order. The request's other messages are finished.
        """
        topic = self._close(request)
        self._slowed[request.entries[0].message.topic, request.place] = _Slowed(resume_at)
        first = next(iter(topic.lanes[request.place].entries), None)
        if staying and first is not None and first.number < staying[0].number:  # an earlier request of the lane has returned already
            self._sort_again(topic, staying)
        else:
            for entry in reversed(staying):
                _join_lane(topic, entry).entries.move_to_end(entry, last=False)
        for entry in request.entries:
            if entry.lane is None:
                self._release(entry)
        self._admit_waiting()

    def _close(self, request: Request[E]) -> _Topic:
        """Stop counting the request as running, so that its keys and its queue may be sent again. Returns its topic."""
        topic = self._topics[request.entries[0].message.topic]
        topic.lanes[request.place].requests -= 1
        topic.in_flight.difference_update([entry.order for entry in request.entries])
        return topic

    def stranded(self, request: Request[E]) -> list[E]:
        """The entries that have waited for this failed request to find their route. Empty if a route is known.

        Entries that were added after the request began are left out.
        """
        name = request.entries[0].message.topic
        if request.place is not Unnamed.NO_ROUTE or self._queues(name):
            return []
        lane = self._topics[name].lanes[request.place]
        return [entry for entry in self.inside if entry.lane is lane and entry.number <= request.newest]

    def _fits(self, entry: E) -> bool:
        """Whether the buffer has room for the entry. An empty buffer takes a message of any size."""
        return not self.inside or (len(self.inside) < self.limits.buffer_messages and self.size + entry.size <= self.limits.buffer_bytes)

    def _admit(self, entry: E) -> _Lane:
        self.inside[entry] = None
        self.size += entry.size
        name = entry.message.topic
        if (topic := self._topics.get(name)) is None:
            topic = self._topics[name] = _Topic(self._queues(name), self._homes(name))
        return _join_lane(topic, entry)

    def _admit_waiting(self) -> None:
        while self.outside and self._fits(entry := next(iter(self.outside))):
            del self.outside[entry]
            self._admit(entry)
            self._admitted(entry)

    def _release(self, entry: E) -> None:
        del self.inside[entry]
        self.size -= entry.size

    def _sort_again(self, topic: _Topic, returned: Iterable[E] = ()) -> None:
        """Sort the topic's waiting entries, and the `returned` ones, into lanes again, in the order of their numbers."""
        waiting: list[Entry] = [*returned]
        for lane in topic.lanes.values():
            waiting += lane.entries
            # An entry that must not linger may move to another lane.
            self._hurry_to = max(self._hurry_to, lane.hurry_to)
            lane.entries = OrderedDict()
            lane.size = 0
        for entry in sorted(waiting, key=lambda entry: entry.number):
            _join_lane(topic, entry)

    def _is_full(self, lane: _Lane) -> bool:
        return lane.size >= self.limits.max_batch_size or len(lane.entries) >= BATCH_MESSAGES_MAX

    def _may_start(self, lane: _Lane, slowed: _Slowed | None, now: float) -> bool:
        """Whether the lane is due and no rate limit holds it back. A slowed lane has one request at a time."""
        if slowed is not None and now < slowed.resume_at:
            self.next_at = min(self.next_at, slowed.resume_at)
            return False
        return (slowed is None or not lane.requests) and self._is_due(lane, now)

    def _is_due(self, lane: _Lane, now: float) -> bool:
        """Whether the lane has to stop lingering: it is hurried, full or without a route, the buffer is full, or its time is over.

        If not, `next_at` is lowered to the end of its linger time.
        """
        first = next(iter(lane.entries))
        if first.number <= max(self._hurry_to, lane.hurry_to) or lane.place is Unnamed.NO_ROUTE or self._is_full(lane):
            return True
        if self.outside or len(self.inside) >= self.limits.buffer_messages or now >= first.since + self._linger:
            return True
        self.next_at = min(self.next_at, first.since + self._linger)
        return False

    def _cut(self, topic: _Topic, lane: _Lane, most: int) -> list[E]:
        """Remove and return up to `most` entries from the head of the lane, for one request.

        [] if they must wait for an earlier request.
        """
        first = next(iter(lane.entries))
        unrouted = lane.place is Unnamed.NO_ROUTE
        if lane.requests and (unrouted or not (first.alone or lane.place is Unnamed.ANY_QUEUE)):
            return []  # otherwise keys in flight would cut the lane into ever smaller batches
        waits = NO_WAIT not in first.message.properties
        room = self.limits.max_batch_size
        found: list[E] = []
        for entry in lane.entries:
            room -= entry.size
            # The batch ends before an entry whose key or queue is in a request, that must go alone, that does not fit, or that has another
            # `wait` option than the first entry.
            if entry.order in topic.in_flight or (found and (entry.alone or room < 0 or waits == (NO_WAIT in entry.message.properties))):
                break
            found.append(entry)  # type: ignore[arg-type]  # lanes hold only entries of this buffer
            if entry.alone or unrouted or len(found) == most:
                break
        for entry in found:
            _leave_lane(entry, lane)
            if entry.order is not None:
                topic.in_flight.add(entry.order)
        return found


def _join_lane(topic: _Topic, entry: Entry) -> _Lane:
    """Append the entry to its lane, and return that lane. The named queue chooses the lane, or else the sharding key does."""
    place: Place | None = entry.queue
    if place is None:
        key = entry.message.sharding_key
        lite = entry.message.lite
        queues = topic.homes if lite and topic.homes else topic.queues
        place = Unnamed.ANY_QUEUE if key is None else shard(queues, java_hash(key), lite=lite) if topic.queues else Unnamed.NO_ROUTE
    if (lane := topic.lanes.get(place)) is None:
        lane = topic.lanes[place] = _Lane(place)
    lane.entries[entry] = None
    lane.size += entry.size
    entry.lane = lane
    if entry.alone:
        lane.hurry_to = max(lane.hurry_to, entry.number)
    return lane


def _leave_lane(entry: Entry, lane: _Lane) -> None:
    del lane.entries[entry]
    lane.size -= entry.size
    entry.lane = None
