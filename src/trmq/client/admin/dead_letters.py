"""`DeadLetters`: reads a group's dead-letter topic, and sends its messages again.

A resent dead letter stays until retention meets it. The copy that `resend` makes keeps the UNIQ_KEY, and names the dead letter in
the property DEAD_LETTER_ID. So the key index, or else `ResentCopies`, tells whether a dead letter was resent, and an interrupted run can be
repeated. A dead letter that a drain has moved is known by the id of its `Original`, so the two count as one.

The copy goes to the group's retry topic, because other groups have handled the message. If the group only pops, the broker moves the copy
on (`pop_resend`). Neither works for a group that consumes in order, or for a `LiteConsumer`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from functools import partial
from typing import NamedTuple, Protocol, Self

import attrs
import trio

from trmq import message as names
from trmq.client.core.broker_groups import GroupAddresses
from trmq.client.core.calls import PassedOver
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import ask_together
from trmq.client.fetch.pull_source import plain_pull, read_at
from trmq.client.send.sender import Sender
from trmq.client.values.messages import Message, Received, SendStatus, StoredInRetryTopic
from trmq.client.values.retry import BROKER_ADDS
from trmq.errors import CorruptRecord, MessageIllegal, RemoteRefused, RouteNotFound, SendFailed, TrmqError
from trmq.message import DLQ_PREFIX, RETRY_PREFIX, MessageQueue, encode_properties
from trmq.wire.codes import RequestCode, ResponseCode, usual_code
from trmq.wire.dead_letter import Original, resend_topics
from trmq.wire.fate import FOR_POPS
from trmq.wire.names import INNER_PRODUCER_GROUP
from trmq.wire.pop import RETRY_V2, real_topic

from .resend_locks import ResendLocks
from .resent_copies import ResentCopies
from .results import QueueStats
from .shared_lookups import Lookups, SharedLookups
from .shared_query import SharedQuery

PAGE = 32
LOCKED_MAX = 128
"""The dead letters that share one request for their locks, one look at the routes, and one query by key in each topic."""
PARTS_AT_ONCE = 2
"""How many such parts are resent at once. The client then works on one while the broker works on the other."""
LETTERS_AT_ONCE = 24
"""The resends in flight in each part. All together must stay below a broker's `requestsInFlightMax`, which is 64 by default."""
PLANNED_MAX = 8 * LOCKED_MAX
"""The dead letters that are checked together for whether they may be resent in any order."""
NOT_INDEXED = (
    "cannot check whether it was resent before: the broker has no key index (messageIndexEnable), "
    "and refuses to read a topic that may contain the earlier copy"
)
UNREADABLE = ResponseCode.NO_PERMISSION, ResponseCode.INVALID_PARAMETER
"""The codes with which a broker refuses to read a queue.

INVALID_PARAMETER is for a queue beyond `readQueueNums`. So the queues with high ids are read last.
"""
NOT_RESENT = frozenset(
    {names.DELAY, names.REAL_TOPIC, names.REAL_QID, names.TRAN_MSG, names.POP_CK, names.WAIT, names.DEAD_LETTER_REASON}
    | {names.RETRY_TOPIC, names.RECONSUME_TIME, names.MAX_RECONSUME_TIMES, names.MOVED_FROM, names.DEAD_LETTER_ORIGINAL}
    | names.TIMER_PROPERTIES
)
"""The properties that a copy does not get. They are from earlier deliveries, and would delay the copy or make it a dead letter at once."""


class _EarlierCopy(NamedTuple):
    """The topic in which a search has found a copy of a dead letter. `doubt` says why it may have missed one."""

    topic: str | None = None
    doubt: str = ""


def _original(letter: Received) -> Original:
    return Original.of(letter.properties, letter.born_ms, letter.offset_message_id)


class DeadLetter(Received):
    """A message that its group gave up. `offset_message_id` names this dead letter, and `message_id` names the message."""

    __slots__ = ()

    @property
    def origin_topic(self) -> str | None:
        """The topic from which the group got the message. None if a producer sent it to the dead-letter topic."""
        return self.properties.get(names.RETRY_TOPIC)

    @property
    def reason(self) -> str | None:
        """The error of the handler's last try, the `reason` of its nack, or why a typed consumer refused the message."""
        return self.properties.get(names.DEAD_LETTER_REASON)


class Outcome(StrEnum):
    """The result of a resend. After `UNKNOWN`, the copy may be stored: repeat the call, which finds a stored copy."""

    RESENT = "resent"
    WOULD_RESEND = "would resend"
    ALREADY_RESENT = "already resent"
    FAILED = "failed"
    UNKNOWN = "unknown"


@attrs.frozen
class Resent:
    """What `resend` did with one dead letter. `topic` is where the copy goes. `detail` is the reason of a failure, or a warning."""

    outcome: Outcome
    topic: str | None
    detail: str = ""


@attrs.frozen(kw_only=True)
class _How:
    """The options of `resend`."""

    to_origin: bool
    again: bool
    dry_run: bool


@attrs.frozen
class Selection:
    """Which dead letters to return. The times are store times, and inclusive."""

    ids: Collection[str]
    topic: str | None
    since_ms: int
    until_ms: int
    offsets: Mapping[MessageQueue, range] | None

    def part_of(self, stats: QueueStats) -> range:
        """Return the offsets to read in this queue: the wanted ones that the queue still has."""
        wanted = range(stats.max_offset) if self.offsets is None else self.offsets.get(stats.queue, range(0))
        return range(max(wanted.start, stats.min_offset), min(wanted.stop, stats.max_offset))

    def takes(self, letter: DeadLetter) -> bool:
        named = not self.ids or letter.message_id in self.ids or letter.offset_message_id in self.ids
        return named and self.topic in (None, letter.origin_topic) and self.since_ms <= letter.store_ms <= self.until_ms


class Queries(Lookups, Protocol):
    """The part of `Admin` that `DeadLetters` uses."""

    async def _dead_letter_queues(self, group: str) -> list[QueueStats]: ...
    async def _queue_stats(self, topic: str, groups: Mapping[str, GroupAddresses]) -> list[QueueStats]: ...
    async def _way_for_pops(self, group: str, letter: DeadLetter, origin: str) -> bool: ...
    async def _retry_obstacle(self, group: str) -> str | None: ...


class DeadLetters:
    """The dead letters that a group had at the first step of the iteration: broker by broker, oldest first. See `Admin.dead_letters_of`.

    Damaged records are passed over. The iteration then ends with `CorruptRecord`, after all other dead letters.

    >>> async def main():
    ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
    ...         await producer.send("orders", b"o-17")
    ...         async with mq.consumer("orders", group="billing", from_where="first") as consumer:
    ...             await (await anext(consumer)).nack(delay_level=-1)
    ...         letters = mq.admin.dead_letters_of("billing")
    ...         async for letter in letters:
    ...             print(letter.origin_topic, letter.body)
    ...             for dry_run in (True, False, False):
    ...                 print((await letters.resend(letter, dry_run=dry_run)).outcome)
    ...             print(*(resent.outcome for resent in await letters.resend_many([letter], again=True)))
    >>> trio.run(main)
    orders b'o-17'
    would resend
    resent
    already resent
    resent
    """

    def __init__(self, instance: Instance, admin: Queries, group: str, selection: Selection) -> None:
        self._instance = instance
        self._admin = admin
        self._group = group
        self._selection = selection
        self._sender = Sender(instance, INNER_PRODUCER_GROUP, retries=0, create_topics=False)  # a second try could store a second copy
        self._unread: deque[tuple[MessageQueue, int, int]] | None = None
        """For each queue that is not read to its end: the queue, the next offset and the end. None before the first step."""
        self._page: deque[DeadLetter] = deque()
        self._damaged: list[tuple[MessageQueue, int]] = []
        self._copies = ResentCopies(instance)
        self._learning = trio.Lock()
        """Held while a resend finds out what the others can use too: the copies in a queue, or how the group consumes.

        A resend does not take it for what is known, because it lets the tasks pass only one by one.
        """
        self._retry_topic_works = False
        """A check has shown that the group gets the messages of its retry topic."""
        self._for_pops: set[tuple[str, str]] = set()
        """The topics that the group is known to pop, each with a broker group."""
        self._done: dict[tuple[str, bool], tuple[str, Resent]] = {}
        """By the original's id and `dry_run`: the id of the dead letter that was resent, and the result."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> DeadLetter:
        if self._unread is None:
            queues = await self._admin._dead_letter_queues(self._group)
            self._unread = deque((one.queue, part.start, part.stop) for one in queues if (part := self._selection.part_of(one)))
        while not self._page and self._unread:
            queue, offset, end = self._unread[0]
            offset = await self._read(queue, offset, min(end, offset + PAGE), end)
            self._unread[0] = queue, offset, end
            if offset >= end:
                self._unread.popleft()
        if self._page:
            return self._page.popleft()
        if self._damaged:
            queue, offset = self._damaged[0]
            where = f"the first has offset {offset} on broker {queue.broker_name}; run `trmq store check` there"
            raise CorruptRecord(f"{len(self._damaged)} damaged dead letter(s) of group {self._group} could not be read: {where}")
        raise StopAsyncIteration

    async def _read(self, queue: MessageQueue, offset: int, page_end: int, end: int) -> int:
        """Add the selected dead letters from `offset` up to `page_end` to the page, and note damaged ones. Returns the next offset.

        `end` is where the reading of this queue ends.
        """
        try:
            letters = await read_at(self._instance, queue, DeadLetter, offset, page_end - offset)
        except PassedOver as passed:
            if passed.next_offset <= offset:
                raise
            return passed.next_offset
        except RemoteRefused as error:
            if error.code != ResponseCode.PULL_OFFSET_MOVED:
                raise
            first = await self._instance.ask_queue_offset(queue, RequestCode.GET_MIN_OFFSET, **plain_pull(queue, offset, 1))
            # Retention has deleted these messages: go on at the first that is left. Or else the topic was deleted: skip the queue.
            return first if first > offset else end
        # The answer had no intact record. Perhaps only a later record is damaged, so read the first one alone.
        if not letters and page_end > offset + 1:
            return await self._read(queue, offset, offset + 1, end)
        following = letters[-1].offset + 1 if letters else page_end
        intact = {letter.offset for letter in letters}
        self._damaged += [(queue, one) for one in range(offset, following) if one not in intact]
        self._page.extend(filter(self._selection.takes, letters))
        return following

    async def resend(self, letter: DeadLetter, *, to_origin: bool = False, again: bool = False, dry_run: bool = False) -> Resent:
        """Have the group get the message again, with all its retries. A failure is returned, not raised.

        `to_origin`: send it to its original topic, where every group gets it. `again`: send it even if it was resent before. `dry_run`:
        make all checks, and send nothing.
        """
        (resent,) = await self.resend_many([letter], to_origin=to_origin, again=again, dry_run=dry_run)
        return resent

    async def resend_many(
        self, letters: Sequence[DeadLetter], *, to_origin: bool = False, again: bool = False, dry_run: bool = False
    ) -> list[Resent]:
        """Do what `resend` does for each of these, and return the results in their order. This is much faster than one call for each.

        Up to 48 are resent at once, so their copies can change places. With `to_origin`, those of one sharding key keep their order.
        """
        how = _How(to_origin=to_origin, again=again, dry_run=dry_run)
        results = list[Resent]()
        while len(results) < len(letters):
            some = _independent(letters[len(results) : len(results) + PLANNED_MAX], how)
            parts = [some[first : first + LOCKED_MAX] for first in range(0, len(some), LOCKED_MAX)]
            for of_part in await ask_together(parts, partial(self._resend_together, how=how), at_once=PARTS_AT_ONCE):
                results += of_part
        return results

    async def _resend_together(self, letters: Sequence[DeadLetter], how: _How) -> list[Resent]:
        """Resend dead letters of one queue in any order, under their locks.

        After an unknown outcome or a cancellation, a copy may still reach the key index. Then its lock stays until it expires.
        """
        locks = ResendLocks(self._instance, letters[0].queue)
        if not (how.again or how.dry_run):
            await locks.take(letters)
        # The routes are read after the locks, so they have each broker to which another run has sent a copy.
        lookups = SharedLookups(self._admin, _query_for_copies(letters))

        async def resend(number: int) -> Resent:
            letter = letters[number]
            key = _original(letter).id, how.dry_run
            done_id, done = self._done.get(key, ("", None))
            # While a drained broker group still runs, the iteration gives a dead letter twice: there, and where the drain has moved it.
            # Only the first is resent.
            if done and done_id != letter.offset_message_id:
                return done if done.outcome is Outcome.UNKNOWN else Resent(Outcome.ALREADY_RESENT, done.topic)
            resent = await self._resend(letter, how, lookups, lambda: not how.dry_run and (how.again or locks.covers(letter)))
            # Another run has the lock, or the search was so long that another may get it. That run may send, so the search is repeated.
            if resent.outcome is Outcome.WOULD_RESEND and not how.dry_run:
                await locks.wait_for(letter)
                resent = await self._resend(letter, how, SharedLookups(self._admin), partial(locks.covers, letter))
                if resent.outcome is Outcome.WOULD_RESEND:
                    resent = Resent(Outcome.FAILED, resent.topic, "another run may be resending it: repeat the command")
            if resent.outcome in (Outcome.RESENT, Outcome.WOULD_RESEND, Outcome.UNKNOWN):
                self._done[key] = letter.offset_message_id, resent
            return resent

        results = await ask_together(range(len(letters)), resend, at_once=LETTERS_AT_ONCE)
        await locks.give_back([letter for letter, resent in zip(letters, results, strict=True) if resent.outcome is not Outcome.UNKNOWN])
        return results

    async def _resend(self, letter: DeadLetter, how: _How, lookups: SharedLookups, may_send: Callable[[], bool]) -> Resent:
        """Look for an earlier copy, choose the topic and the queue, and send the copy. A failure is returned, not raised.

        `may_send` is asked after all checks. If it says no, the outcome is WOULD_RESEND.
        """
        if letter.origin_topic is None:
            return Resent(Outcome.FAILED, None, f"it has no property {names.RETRY_TOPIC}, so its original topic is unknown")
        topic = letter.origin_topic if how.to_origin else RETRY_PREFIX + self._group
        try:
            earlier = _EarlierCopy() if how.again else await self._earlier_copy(letter, letter.origin_topic, lookups)
            if earlier.topic is not None:
                return Resent(Outcome.ALREADY_RESENT, earlier.topic)
            for_pops = not how.to_origin and await self._is_for_pops(letter, letter.origin_topic)
            copy = _copy(letter, letter.origin_topic, topic, self._instance.new_key() if how.again else None, for_pops=for_pops)
            # The copy is the only evidence of the resend, and it would be lost when that broker group is retired.
            if for_pops and await self._is_drained(letter):
                problem = f"{letter.queue.broker_name} is being drained, or has no master"
                return Resent(Outcome.FAILED, None, f"{problem}: resend the copy in another broker group, or wait for the master")
            if for_pops:
                topic = real_topic(letter.origin_topic, self._group, RETRY_V2)
            elif (obstacle := await self._obstacle(topic)) is not None:
                return Resent(Outcome.FAILED, topic, obstacle)
            queue = MessageQueue(copy.topic, letter.queue.broker_name, 0) if for_pops else None  # the group pops the topic there
            queue = queue or await self._queue_beside(letter, topic)
            if not may_send():
                return Resent(Outcome.WOULD_RESEND, topic, earlier.doubt)
            resent = await self._send(copy, topic, queue, lookups)
            return attrs.evolve(resent, detail=resent.detail or earlier.doubt)
        except TrmqError as error:
            return _failure(topic, error)

    async def _earlier_copy(self, letter: DeadLetter, origin: str, lookups: SharedLookups) -> _EarlierCopy:
        """Search for a copy that an earlier resend of this dead letter has stored."""
        if (original := _original(letter)).resent_to:
            return _EarlierCopy(original.resent_to)
        after = letter if _precedes_its_copies(letter) else None
        for topic, route_of in resend_topics(self._group, origin).items():
            with suppress(RouteNotFound):
                if await lookups.has(
                    letter.message_id, lambda one: original.is_resent_as(one.properties), topic, await lookups.route(route_of), after=after
                ):
                    return _EarlierCopy(topic)
        try:
            route = await lookups.route(letter.queue.topic)
        except RouteNotFound:
            return _EarlierCopy()
        indexed = await lookups.with_key(letter.message_id, route)
        # The key index does not even have the dead letter itself. So the searches above prove nothing.
        if not indexed and letter.properties.get(names.UNIQ_KEY):
            async with self._learning:
                return await self._copy_without_index(letter, origin, lookups)
        # The copy may be gone with a drained broker group. But the drain has left a second dead letter, which names the copy's topic.
        for other in map(_original, indexed):
            if other.id == original.id and other.resent_to:
                return _EarlierCopy(other.resent_to)
        return _EarlierCopy()

    async def _copy_without_index(self, letter: DeadLetter, origin: str, lookups: SharedLookups) -> _EarlierCopy:
        """Search for an earlier copy by reading the topics that may have it. If a broker refuses that, the result has a `doubt`."""
        doubt = ""
        for topic, route_of in resend_topics(self._group, origin).items():
            try:
                brokers = (await lookups.route(route_of)).brokers
            except RouteNotFound:
                continue
            try:
                for stats in sorted(await self._admin._queue_stats(topic, brokers), key=lambda stats: stats.queue.queue_id):
                    if await self._copies.has_copy(stats, _original(letter).id, letter.store_ms):
                        return _EarlierCopy(topic)
            except RemoteRefused as error:
                if usual_code(error.code, error.remark) not in UNREADABLE:
                    raise
                doubt = NOT_INDEXED
        return _EarlierCopy(doubt=doubt)

    async def _is_drained(self, letter: DeadLetter) -> bool:
        """Whether the dead-letter topic has writable queues, but none in this dead letter's broker group."""
        homes = {queue.broker_name for queue in (await self._instance.route(letter.queue.topic)).publish}
        return bool(homes) and letter.queue.broker_name not in homes

    async def _queue_beside(self, letter: DeadLetter, topic: str) -> MessageQueue | None:
        """Choose a queue of `topic` in the dead letter's own broker group. None leaves the choice to the sender.

        The copy is the only evidence of the resend. Another broker group could be retired with the copy, while the dead letter stays.
        """
        # In its original topic, the message's sharding key or lite topic must choose the queue.
        if letter.origin_topic == topic and (letter.lite_topic or letter.sharding_key):
            return None
        queues = [queue for queue in (await self._instance.route(topic)).publish if queue.broker_name == letter.queue.broker_name]
        return queues[letter.offset % len(queues)] if queues else None

    async def _is_for_pops(self, letter: DeadLetter, origin: str) -> bool:
        """Whether the group only pops `origin`, so that the copy must go to its retry topic for pops.

        Raises `ConfigError` if the group pops, but cannot get a copy.
        """
        place = origin, letter.queue.broker_name

        def is_unknown() -> bool:
            return place not in self._for_pops and not self._retry_topic_works

        if is_unknown():
            async with self._learning:
                with suppress(RouteNotFound):  # `origin` was deleted, but the group may still read its retry topic
                    if is_unknown() and await self._admin._way_for_pops(self._group, letter, origin):
                        self._for_pops.add(place)
        return place in self._for_pops

    async def _obstacle(self, topic: str) -> str | None:
        """Say why a copy that is sent to `topic` would not reach the group, or return None."""
        if topic == RETRY_PREFIX + self._group and not self._retry_topic_works:
            async with self._learning:
                if not self._retry_topic_works and (obstacle := await self._admin._retry_obstacle(self._group)) is not None:
                    return obstacle
                self._retry_topic_works = True
        return None if (await self._instance.route(topic)).publish else f"topic {topic} has no writable queue now"

    async def _send(self, copy: Message, topic: str, queue: MessageQueue | None, lookups: SharedLookups) -> Resent:
        """Send the copy, and check that it has not become a dead letter at once.

        A copy for a retry topic is read back for that, unless the broker's answer rules it out.
        """
        sent = await self._sender.send(copy, queue=queue)
        if sent.status in (SendStatus.FLUSH_DISK_TIMEOUT, SendStatus.FLUSH_SLAVE_TIMEOUT):
            return Resent(Outcome.UNKNOWN, topic, f"the copy is stored, but may still be lost: {sent.status.name}")
        if topic.startswith(RETRY_PREFIX) and not isinstance(sent, StoredInRetryTopic):
            try:
                stored = await lookups.message_by_id(sent.offset_message_id)
            except TrmqError as error:
                return Resent(Outcome.UNKNOWN, topic, f"the copy is stored, but could not be read: {error}")
            if stored.queue.topic.startswith(DLQ_PREFIX):
                return Resent(
                    Outcome.FAILED,
                    topic,
                    "the copy is a dead letter too, because the group holds queue locks (it consumes in order): stop its consumers, "
                    "or resend to the original topic",
                )
        return Resent(Outcome.RESENT, topic)


def _independent(letters: Sequence[DeadLetter], how: _How) -> Sequence[DeadLetter]:
    """The first of these dead letters that may be resent at the same time: they are of one queue, and none must follow another."""
    seen = set[tuple[str, str]]()
    for count, letter in enumerate(letters):
        marks = {("original", _original(letter).id)}
        if how.to_origin and (key := letter.lite_topic or letter.sharding_key):
            marks.add(("key", key))
        if letter.queue != letters[0].queue or not seen.isdisjoint(marks):
            return letters[:count]
        seen |= marks
    return letters


def _precedes_its_copies(letter: DeadLetter) -> bool:
    """Whether each copy in the dead letter's broker group is later in the log. A drain may have moved a dead letter behind its copy."""
    return _original(letter).id == letter.offset_message_id


def _query_for_copies(letters: Sequence[DeadLetter]) -> SharedQuery:
    """The search for the copies of these dead letters of one queue. It leaves out the earlier deliveries of their messages."""
    starts: dict[str, int] = {}
    for letter in letters:
        start = letter.phy_offset if _precedes_its_copies(letter) else 0
        # A message that was resent and has failed again has two dead letters, with the same key.
        starts[letter.message_id] = min(start, starts.get(letter.message_id, start))
    return SharedQuery(starts, letters[0].queue.broker_name)


def _failure(topic: str, error: TrmqError) -> Resent:
    return Resent(Outcome.UNKNOWN if isinstance(error, SendFailed) and error.unknown else Outcome.FAILED, topic, str(error))


def _copy(letter: DeadLetter, origin: str, topic: str, again_key: str | None, *, for_pops: bool) -> Message:
    """Make the message that resends a dead letter to `topic`. Raises `MessageIllegal` if its properties are too large.

    `again_key` makes the copy differ from earlier ones. Otherwise a broker's window for duplicates would drop it.
    """
    properties = {name: value for name, value in letter.properties.items() if name not in NOT_RESENT}
    properties |= {names.UNIQ_KEY: letter.message_id, names.DEAD_LETTER_ID: _original(letter).id, names.WAIT: "true"}
    if again_key is not None:
        properties[names.DEAD_LETTER_AGAIN] = again_key
    if topic != origin:
        properties[names.RETRY_TOPIC] = origin
    if for_pops:
        properties[FOR_POPS] = "true"
    encoded = encode_properties(properties)
    if len(encoded) > names.PROPERTIES_BYTES_MAX - BROKER_ADDS:
        raise MessageIllegal(
            f"the dead letter is not resent, because its properties would have {len(encoded)} bytes, which is too many: export it, and "
            "send it with fewer properties"
        )
    key = letter.lite_topic or letter.sharding_key
    lite = bool(letter.lite_topic)
    return Message(
        topic, letter.body, unique_key=letter.message_id, properties=encoded.decode(), sharding_key=key, flag=letter.flag, lite=lite
    )
