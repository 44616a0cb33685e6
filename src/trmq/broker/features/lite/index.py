"""`LiteIndex`: finds the messages of lite topics and the groups' positions in them, and appends new positions.

A lite topic is a small ordered stream inside a *parent topic*, with offsets of its own. It has no consume queue. So each lookup asks for
the newest record with one of these keys, from a cache or from the key index:

    topic            key                 record
    parent topic     L#name              the lite topic's last message, its *head*
    parent topic     L#name$offset       one message
    parent topic     L#name,phy          the last message below a log offset; only the cache has this key
    position topic   group$parent$name   the first offset that the group has not finished

A lite topic that has expired begins again at offset 0. Each message says in LITE_SINCE where in the log its lite topic began. Older
positions do not count.

The key index has only dispatched records. The others are *unsettled* here: they count for the next append, but consumers do not get them.
A method that reads raises `WouldBlock` if it needs the disk or a long search. It has changed nothing then: wait, and call it again.
"""

from __future__ import annotations

import re
from collections import OrderedDict, deque
from collections.abc import Callable, Container, Generator, Iterator
from contextlib import suppress
from functools import partial
from typing import TypeAlias

import msgspec
import trio

from trmq.broker.tables.deletion import GROUP, DeletedTopics
from trmq.common.record import decode_record
from trmq.errors import CorruptRecord
from trmq.host import NotInMemory, WouldBlock
from trmq.log import Put, Store
from trmq.log.base.cold_reads import read_in_steps, read_nowait
from trmq.log.base.damage import Damaged
from trmq.log.base.dispatch import lite_keys
from trmq.message import KEYS, LITE_OFFSET, LITE_SINCE, LITE_TOPIC, encode_properties
from trmq.remoting.service import Wait

POSITION_QUEUE = 98
"""The queue of Apache's revive topic that has the positions. Neither Apache's broker nor a client uses it."""
ACKED = "TRMQ_ACKED"
"""A property of a position: the later offsets that are finished too. Earlier releases ignore it, and deliver those again."""
CACHED_MAX = 50_000
SKIPS_A_STEP = 256
"""The candidates that a search passes over in one step, without reading their records."""
RETRY_S = 3.0
"""The pause before a damaged lite topic is read again. The record may have been repaired or given up."""
Key: TypeAlias = tuple[str, str]
"""Topic and key."""
_BELOW = re.compile(r"(.*),([0-9]{1,19})")
"""The key of the last message below a log offset. No name of a lite topic has a comma."""


class Entry(msgspec.Struct, frozen=True, gc=False):
    """Where a message or a position is in the log. `offset` is a message's offset in its lite topic, or the value of a position."""

    offset: int
    phy: int
    size: int
    store_ms: int
    since: int = 0
    """Of a message: its LITE_SINCE, the log offset at which its lite topic began."""
    acked: tuple[int, ...] = ()
    """Of a position: the later offsets that are finished too."""
    is_given_up: bool = False
    """Of a head: the message at `offset` was given up. The other fields are those of the last message that is left."""


def first_unfinished(offset: int, acked: Container[int]) -> int:
    while offset in acked:
        offset += 1
    return offset


class Damage(msgspec.Struct, frozen=True, gc=False):
    """The result of a search that has met a damaged record at the Trio time `at`. `text` is the error for requests."""

    text: str
    at: float


class Unsettled(msgspec.Struct, frozen=True, gc=False):
    """A record that is appended but not yet dispatched. The first of its `keys` is that of the head or of the position."""

    keys: tuple[Key, ...]
    entry: Entry
    arrival: tuple[str, int, str] | None = None
    """Topic, queue id and lite topic of a message."""
    moved: tuple[str, str, str] | None = None
    """Group, topic and lite topic of a position."""


class _Search:
    """One search in the key index for the newest record with a key. After `steps`, `found` has the result, or None if there is none.

    `found` is `Damage` if the damage of a record lasts: an older message would repeat an offset, and an older position would undo acks. A
    record that was given up is passed over, but a head still counts it.
    """

    def __init__(self, store: Store, key: Key) -> None:
        self.found: Entry | Damage | None = None
        self._store = store
        self._is_position = not key[1].startswith("L#")
        self._key = key
        self._below: int | None = None
        """Only the records below this log offset count."""
        if not self._is_position and (match := _BELOW.fullmatch(key[1])) is not None:
            self._key = key[0], match[1]
            self._below = int(match[2])
        self._given_up = 0
        """How many of the candidates were given up."""

    def steps(self) -> Generator[Wait | None, None, None]:
        """Run the search. Yields None for a pause, or a function whose result the caller must await."""
        try:
            yield from self._steps()
        except (CorruptRecord, Damaged) as error:
            text = f"a record of a lite topic cannot be read ({error}): run `trmq store check`"
            self.found = Damage(text, trio.current_time())

    def _steps(self) -> Generator[Wait | None, None, None]:
        """Read the candidates of the key index, the newest first, until one has the key."""
        store = self._store
        disk = self._store.disk
        assert store.index is not None
        candidates = store.index.candidates(*self._key, 0, 1 << 62)
        collisions = 0
        skips = 0
        while True:
            phy = yield from read_in_steps(disk, partial(next, candidates, -1))
            if isinstance(phy, NotInMemory):
                yield partial(phy.load, disk)
            elif phy is None:
                yield None
            # There are no more candidates (-1), or the others have expired.
            elif phy < store.min_phy:
                return
            elif self._below is not None and phy >= self._below:
                skips += 1
                if skips % SKIPS_A_STEP == 0:
                    yield None
            else:
                try:
                    self.found = yield from read_in_steps(disk, partial(self._read, phy), is_patient=False)
                except CorruptRecord as error:
                    if not self._is_position:
                        raise CorruptRecord(f"at log offset {phy}, {error}") from error
                if self.found is not None:
                    return
                # Many records may have the same hash. Pause, so that they do not hold up the event loop.
                if (collisions := collisions + 1) > 2:
                    yield None

    def _read(self, phy: int) -> Entry | None:
        """The entry for the record at `phy`. None if it has expired, was given up, or has another key with the same hash."""
        view = self._store.stored(phy)
        topic, key = self._key
        if view is None:
            self._given_up += 1
            return None
        record = decode_record(view, check_crc=False)
        own = record.properties
        with suppress(KeyError, ValueError):
            if record.topic == topic and LITE_SINCE in own and key in lite_keys(own.get(LITE_TOPIC, ""), own.get(LITE_OFFSET, "")):
                entry = Entry(int(own[LITE_OFFSET]), phy, record.size, record.store_ms, int(own[LITE_SINCE]))
                # The last messages were given up. A group may have finished them, and would skip new messages with the same offsets.
                if self._given_up and self._below is None and key == lite_keys(own.get(LITE_TOPIC, ""), "")[0]:
                    return msgspec.structs.replace(entry, offset=entry.offset + self._given_up, is_given_up=True)
                return entry
            if record.topic == topic and self._is_position and record.queue_id == POSITION_QUEUE and own.get(KEYS) == key:
                return Entry(int(record.body), phy, record.size, record.store_ms, acked=tuple(map(int, own.get(ACKED, "").split())))
        return None


class LiteIndex:
    """Looks up heads, messages and positions. Each round of a master has a new one. `kept_since` is that of `LiteTopics`.

    The cache never gets stale, because each new record passes through `unsettled`, and `settle` then puts it into the cache.
    """

    def __init__(self, store: Store, deleted: DeletedTopics, position_topic: str, kept_since: Callable[[str, int], int]) -> None:
        self.unsettled: deque[Unsettled] = deque()
        """In the order of the log."""
        self._store = store
        self._deleted = deleted
        self._position_topic = position_topic
        self._kept_since = kept_since
        self._newest: dict[Key, Entry] = {}  # of the unsettled records
        self._cache: OrderedDict[Key, Entry | Damage | None] = OrderedDict()  # of the dispatched records; None: there is no such record
        self._searches: dict[Key, _Search] = {}
        """The long searches that run in tasks. `settle` removes one when a newer record has its key, so that its result is ignored."""

    # --- reading

    def head(self, topic: str, name: str, *, unsettled: bool = False) -> Entry | None:
        """The last message of a lite topic. None if it has none, or has expired. With `unsettled`, undispatched messages count too."""
        key = topic, lite_keys(name, "")[0]
        found = (self._newest.get(key) if unsettled else None) or self._find(key)
        if found is None or not self._is_kept(topic, found):
            return None
        return None if self._store.corrected(found.phy, found.store_ms) < self._kept_since(topic, found.phy) else found

    def message(self, topic: str, name: str, head: Entry, offset: int) -> Entry | None:
        """The message at this offset of the lite topic whose last message is `head`. None if the log does not have it."""
        if offset >= head.offset:
            return head if offset == head.offset and not head.is_given_up else None
        return self._kept_message(topic, head, lite_keys(name, str(offset))[1])

    def _kept_message(self, topic: str, head: Entry, key: str) -> Entry | None:
        """The newest message with this key, if it is in the log and belongs to the lite topic of `head`."""
        found = self._find((topic, key))
        # A message with another `since` is from before the lite topic expired and began again.
        return found if found is not None and found.since == head.since and self._is_kept(topic, found) else None

    def first(self, topic: str, name: str, head: Entry, start: int = 0, ms: int = 0) -> int:
        """The first offset from `start` on whose message is still in the log, and was stored at or after `ms`. The end if there is none."""
        return self._first(topic, name, head, start, lambda message: message.store_ms >= ms)

    def _first(self, topic: str, name: str, head: Entry, start: int, is_wanted: Callable[[Entry], bool]) -> int:
        """Like `first`, for any condition that all messages after a wanted one fulfil too."""
        high = head.offset + 1  # the end, or a wanted message
        below = head.phy + 1  # the messages before `high` lie below this log offset
        while True:
            # A binary search. It tries `start` first, so it needs only one lookup if that is the answer.
            low = start
            middle = start
            while low < high:
                found = self.message(topic, name, head, middle)
                if found is None or not is_wanted(found):
                    low = middle + 1
                else:
                    high = middle
                    below = found.phy
                middle = (low + high) // 2
            if high <= start or self.message(topic, name, head, high - 1) is not None:
                return high
            # The search has taken that missing message for an expired one. If it was given up, earlier ones may be left.
            earlier = self._kept_message(topic, head, f"{lite_keys(name, '')[0]},{below}")
            if earlier is None or earlier.offset < start or not is_wanted(earlier):
                return high
            high = earlier.offset
            below = earlier.phy

    def position(self, group: str, topic: str, name: str, head: Entry) -> int | None:
        """The first offset that the group has not finished. None if the group has no position in this lite topic."""
        return None if (found := self._position(group, topic, name, head)) is None else found.offset

    def acked(self, group: str, topic: str, name: str, head: Entry) -> tuple[int, ...]:
        """The finished offsets beyond the group's position. They are fewer than the messages of one pop."""
        return () if (found := self._position(group, topic, name, head)) is None else found.acked

    def _position(self, group: str, topic: str, name: str, head: Entry) -> Entry | None:
        """The group's newest position, settled or not. None if it is older than the lite topic, or than a deletion of the group."""
        key = self._position_topic, f"{group}${topic}${name}"
        found = self._newest.get(key) or self._find(key)
        if found is None or found.phy < head.since or self._deleted.covers(GROUP + group, found.phy):
            return None
        return self._without_later_messages(topic, name, head, found)

    def _without_later_messages(self, topic: str, name: str, head: Entry, position: Entry) -> Entry:
        """The position, lowered so that it covers only messages that were stored before it.

        A group has finished the last message, and then that was given up. A key index that was built afterwards does not know the
        message, so the next one gets its offset again.
        """
        last = max((position.offset - 1, *position.acked))
        if last < 0 or (last <= head.offset and head.phy < position.phy):
            return position
        try:
            if (message := self.message(topic, name, head, last)) is not None and message.phy < position.phy:
                return position
            end = self._first(topic, name, head, 0, lambda message: message.phy > position.phy)
        except CorruptRecord:  # a damaged message that the group has finished must not hold it up
            return position
        return msgspec.structs.replace(position, offset=min(position.offset, end), acked=tuple(at for at in position.acked if at < end))

    def record(self, entry: Entry) -> memoryview:
        """The bytes of the entry's record. Raises `WouldBlock`, `Damaged` or `CorruptRecord`."""
        view = read_nowait(self._store.disk, partial(self._store.stored, entry.phy, entry.size))
        if view is None:
            # It was given up after its entry was cached. The next search passes over it.
            self._cache.clear()
            raise CorruptRecord(f"an operator has discarded the damaged record at log offset {entry.phy}: read again, which skips it")
        return view

    def _is_kept(self, topic: str, entry: Entry) -> bool:
        return entry.phy >= self._store.min_phy and not self._deleted.covers(topic, entry.phy)

    def _find(self, key: Key) -> Entry | None:
        """The newest dispatched record with this key, or None. Raises `WouldBlock` or `CorruptRecord`.

        The cache also remembers that there is no record, and for `RETRY_S` that a record is damaged.
        """
        known = self._cache.get(key)
        if key in self._cache and not (isinstance(known, Damage) and trio.current_time() >= known.at + RETRY_S):
            self._cache.move_to_end(key)
        else:
            search = _Search(self._store, key)
            # The search cannot end in this step. The caller waits for a new one that fills the cache, and then calls again.
            for _ in search.steps():
                raise WouldBlock(partial(self._search_long, key))
            self._remember(key, search.found)
        if isinstance(found := self._cache[key], Damage):
            raise CorruptRecord(found.text)
        return found

    async def _search_long(self, key: Key) -> None:
        """Search in as many steps as it takes, and cache the result. If several tasks search for one key, the first one's result counts."""
        search = _Search(self._store, key)
        self._searches.setdefault(key, search)
        try:
            for wait in search.steps():
                await (wait or trio.lowlevel.checkpoint)()
            if self._searches.get(key) is search:
                self._remember(key, search.found)
        finally:
            if self._searches.get(key) is search:
                del self._searches[key]

    def _remember(self, key: Key, entry: Entry | Damage | None) -> None:
        self._cache[key] = entry
        self._cache.move_to_end(key)
        if len(self._cache) > CACHED_MAX:
            self._cache.popitem(last=False)

    # --- writing

    def appended(self, topic: str, queue_id: int, name: str, offset: int, since: int, put: Put) -> None:
        """Note a message that was just appended as the new head of its lite topic. It is unsettled until its dispatch."""
        keys = tuple((topic, key) for key in lite_keys(name, str(offset)))
        self._add(Unsettled(keys, Entry(offset, put.phy_offset, put.size, self._store.last_store_ms, since), (topic, queue_id, name)))

    def move(self, group: str, topic: str, name: str, offset: int, acked: tuple[int, ...] = ()) -> int:
        """Append a position, and return the record's end in the log. Raises `WouldBlock` or `DiskFull`."""
        store = self._store
        key = f"{group}${topic}${name}"
        properties = {KEYS: key, ACKED: " ".join(map(str, acked))} if acked else {KEYS: key}
        put = store.append_internal(
            self._position_topic,
            POSITION_QUEUE,
            body=b"%d" % offset,
            born_ms=store.last_store_ms,
            properties=encode_properties(properties),
            keys=(key,),
        )
        entry = Entry(offset, put.phy_offset, put.size, store.last_store_ms, acked=acked)
        self._add(Unsettled(((self._position_topic, key),), entry, moved=(group, topic, name)))
        return put.phy_offset + put.size

    def _add(self, record: Unsettled) -> None:
        self.unsettled.append(record)
        self._newest[record.keys[0]] = record.entry

    def settle(self) -> Iterator[tuple[str, int, str]]:
        """Move the records that are dispatched from `unsettled` into the cache. Call this after each dispatch.

        Yields the topic, the queue id and the lite topic of each message among them.
        """
        dispatched = self._store.dispatched
        while self.unsettled and self.unsettled[0].entry.phy < dispatched:
            record = self.unsettled.popleft()
            if self._newest[record.keys[0]] is record.entry:
                del self._newest[record.keys[0]]
            for key in record.keys:
                self._searches.pop(key, None)
                self._remember(key, record.entry)
            if record.arrival is not None:
                yield record.arrival

    def refused(self) -> list[tuple[str, str, str]]:
        """Forget the records that the disk has refused. Call this after a commit that stored nothing.

        Returns the group, the topic and the lite topic of each position that is undone.
        """
        undone = []
        while self.unsettled and self.unsettled[-1].entry.phy >= self._store.log.next_phy:
            if (moved := self.unsettled.pop().moved) is not None:
                undone.append(moved)
        self._newest = {record.keys[0]: record.entry for record in self.unsettled}
        return undone
