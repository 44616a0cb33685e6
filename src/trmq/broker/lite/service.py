"""`LiteTopics`: the lite topics of a master, and the tasks that wake subscribers and end invisible times and subscriptions.

A *loan* is the `Progress` of one group in one lite topic, while it has popped messages without an ack. The lite topic gives that group
nothing else meanwhile, which keeps the order.
"""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict
from collections.abc import Callable, Iterable

import attrs
import msgspec
import trio

from trmq.broker.clients.holds import ANY_QUEUE, HoldDriver
from trmq.broker.pop.progress import Lease, Place, Progress
from trmq.broker.tables.deletion import DeletedTopics
from trmq.broker.tables.topics import TopicTable
from trmq.broker.write.detours import DETOUR_PROPERTIES, Draft
from trmq.config import BrokerConfig
from trmq.errors import MessageIllegal, RemoteProtocolError
from trmq.log import Put, Store
from trmq.message import LITE_OFFSET, LITE_QUEUE, LITE_SINCE, LITE_TOPIC, TRANSACTION_MASK
from trmq.remoting import Connection
from trmq.signals import Signal
from trmq.wire.codes import ResponseCode
from trmq.wire.lite import EXPIRATION, check_lite_topic, lmq_name
from trmq.wire.pop import MESSAGES_MAX

from .index import RETRY_S, Entry, LiteIndex
from .subscribers import Subscribers

A_STEP = 256
"""Subscribers or subscriptions that one step handles."""


def loan_place(group: str, topic: str, name: str) -> Place:
    return Place(group, f"{topic}${name}", 0)


@attrs.define(eq=False)
class LiteTopics:
    """A `MasterWork`. Requests call `check` first."""

    store: Store
    topics: TopicTable
    deleted: DeletedTopics
    holds: HoldDriver[Connection]
    config: Callable[[], BrokerConfig]
    put: Callable[[Draft], Put]
    now_ms: Callable[[], int]
    position_topic: str

    index: LiteIndex = attrs.field(init=False)
    subscribers: Subscribers = attrs.field(init=False)
    loans: dict[Place, Progress] = attrs.field(init=False)
    leased: int = attrs.field(init=False)
    joined: Signal = attrs.field(init=False, factory=Signal)
    _inherited: float = attrs.field(init=False)
    _news: OrderedDict[tuple[str, str, str | None], None] = attrs.field(init=False)
    _wakes: list[tuple[float, Place]] = attrs.field(init=False)
    _damaged: dict[tuple[str, str, str], None] = attrs.field(init=False)
    _has_damage: Signal = attrs.field(init=False, factory=Signal)
    _has_news: Signal = attrs.field(init=False, factory=Signal)
    _sooner: Signal = attrs.field(init=False, factory=Signal)

    def __attrs_post_init__(self) -> None:
        self._forget()

    def _forget(self) -> None:
        self.index = LiteIndex(self.store, self.deleted, self.position_topic, self.kept_since)
        self.subscribers, self.loans, self.leased = Subscribers(), {}, 0
        self._inherited, self._news, self._wakes, self._damaged = math.inf, OrderedDict(), [], {}

    def check(self) -> None:
        """Raises `RemoteProtocolError` unless the key index has the records of all earlier masters."""
        if self.store.index is None:
            raise RemoteProtocolError("lite topics need the key index: set messageIndexEnable=true", ResponseCode.NO_PERMISSION)
        if self.store.dispatched < self._inherited:
            raise RemoteProtocolError(
                "this broker does not know now where its lite topics end: ask the master again", ResponseCode.SYSTEM_BUSY
            )

    def expiration(self, topic: str) -> int:
        """In minutes. Zero or less means never."""
        config = self.topics.get(topic)
        return -1 if config is None else int(config.attributes.get(EXPIRATION, -1))

    def kept_since(self, topic: str) -> int:
        minutes, config = self.expiration(topic), self.config()
        return self.now_ms() - max(minutes * 60_000, config.min_lite_ttl) if minutes > 0 else 0

    # --- messages

    def append(self, draft: Draft) -> Put:
        """Append a message as the next one of its lite topic. Raises `Held`, or a `TrmqError`."""
        name = draft.properties[LITE_TOPIC]
        if (complaint := check_lite_topic(name)) is not None:
            raise MessageIllegal(complaint)
        if not DETOUR_PROPERTIES.isdisjoint(draft.properties) or draft.sys_flag & TRANSACTION_MASK:
            raise MessageIllegal(f"a message with {LITE_TOPIC} cannot be delayed or transactional: remove one of the two")
        self.check()
        head = self.index.head(draft.topic, name, unsettled=True)
        offset, since = (0, self.store.log.next_phy) if head is None else (head.offset + 1, head.since)
        own = {LITE_QUEUE: lmq_name(draft.topic, name), LITE_OFFSET: str(offset), LITE_SINCE: str(since)}
        put = self.put(msgspec.structs.replace(draft, properties={**draft.properties, **own}))
        self.index.appended(draft.topic, draft.queue_id, name, offset, since, put)
        return put

    def dispatched(self) -> None:
        """For the store's `on_arrival`."""
        for topic, queue_id, name in self.index.settle():
            self._announce(topic, name, None)
            for sweep in self.subscribers.sweeps.get(topic, {}).values():
                sweep.unread[queue_id] = None

    def refused(self) -> None:
        """Call this after a commit that stored nothing. An ack that is undone ends its loan, so no invisible time would wake the group."""
        for moved in self.index.refused():
            self.wake(*moved)

    def wake(self, group: str, topic: str, name: str) -> None:
        """Let the group's pops look at this lite topic again."""
        self._announce(topic, name, group)
        if (sweep := self.subscribers.sweeps.get(topic, {}).get(group)) is not None and name in sweep.open:
            sweep.ready[name] = None
            self.holds.look_again((topic, ANY_QUEUE))

    def wake_later(self, group: str, topic: str, name: str) -> None:
        """`wake` after a pause, for a lite topic that cannot be read now."""
        self._damaged[group, topic, name] = None
        self._has_damage.set()

    def _announce(self, topic: str, name: str, group: str | None) -> None:
        if self.subscribers.of(topic, name):
            self._news[topic, name, group] = None
            self._has_news.set()

    # --- loans

    def loan(self, place: Place, head: Entry, position: int) -> Progress | None:
        """A loan ends when its lite topic begins again, or when something else than its acks has moved the group."""
        found = self.loans.get(place)
        if found is not None and (found.number, found.committed) != (head.since, position):
            self.end_loan(place)
            return None
        return found

    def lend(self, loan: Progress, offsets: Iterable[int], lease: Lease) -> None:
        self.leased -= len(loan.leases)
        loan.lend(offsets, lease)
        self.leased += len(loan.leases)
        self.loans[loan.place] = loan
        self._schedule(loan, loan.deadline)

    def finish(self, loan: Progress, offset: int) -> None:
        self.leased -= offset in loan.leases
        loan.finish(offset)
        if not loan.leases:
            self.end_loan(loan.place)

    def end_loan(self, place: Place) -> None:
        if (loan := self.loans.pop(place, None)) is not None:
            self.leased -= len(loan.leases)

    def _schedule(self, loan: Progress, at: float) -> None:
        if at < loan.wake_at:
            loan.wake_at = at
            if len(self._wakes) > 2 * len(self.loans) + 64:
                self._wakes = [wake for wake in self._wakes if wake[1] in self.loans and self.loans[wake[1]].wake_at == wake[0]]
                heapq.heapify(self._wakes)
            if not self._wakes or at < self._wakes[0][0]:
                self._sooner.set()
            heapq.heappush(self._wakes, (at, loan.place))

    # --- the tasks

    async def run(self) -> None:
        self._inherited = self.store.max_phy
        try:
            async with trio.open_nursery() as nursery:
                for task in (self._tell, self._wake_damaged, self._end_invisible_times, self._end_subscriptions):
                    nursery.start_soon(task)
        finally:
            self._forget()

    def stop(self) -> None:
        self._inherited = math.inf

    async def stopped(self) -> None:
        self.stop()

    @property
    def _silence_s(self) -> float:
        return self.config().lite_subscription_check_timeout_mills / 1000

    async def _tell(self) -> None:
        told = 0
        while True:
            await self._has_news.wait()
            while self._news:
                (topic, name, group), _ = self._news.popitem(last=False)
                for one in list(self.subscribers.of(topic, name)):
                    if group in (None, one.group) and name in one.names:
                        one.ready[name] = None
                        self.holds.look_again(one.key)
                    if not (told := (told + 1) % A_STEP):
                        await trio.lowlevel.checkpoint()

    async def _wake_damaged(self) -> None:
        while True:
            await self._has_damage.wait()
            await trio.sleep(RETRY_S)
            damaged, self._damaged = self._damaged, {}
            for number, key in enumerate(damaged, 1):
                self.wake(*key)
                if not number % A_STEP:
                    await trio.lowlevel.checkpoint()

    async def _end_invisible_times(self) -> None:
        """A loan that is visible again keeps its retry counts for a while. It must end some time, because its subscribers may be gone."""
        while True:
            with trio.move_on_at(self._wakes[0][0] if self._wakes else math.inf):
                await self._sooner.wait()
            if not self._wakes or self._wakes[0][0] > (now := trio.current_time()):
                continue
            at, place = heapq.heappop(self._wakes)
            if (loan := self.loans.get(place)) is None or loan.wake_at != at:
                continue
            if loan.locked:
                loan.expire(now, 1 << 62, 4 * MESSAGES_MAX)
                loan.wake_at = math.inf
                self._schedule(loan, loan.deadline if loan.locked else now + self._silence_s)
            else:
                self.end_loan(place)
            if not loan.locked:
                topic, _, name = place.topic.partition("$")
                self.wake(place.group, topic, name)

    async def _end_subscriptions(self) -> None:
        while True:
            oldest = next(iter(self.subscribers.table.values()), None)
            if oldest is None:
                await self.joined.wait()
            elif (until := oldest.seen + self._silence_s) > trio.current_time():
                await trio.sleep_until(until)
            else:
                self.subscribers.leave(oldest, A_STEP)
                await trio.lowlevel.checkpoint()
