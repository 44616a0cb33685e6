"""`LiteTopics`: the lite topics of a master, and the tasks that wake subscribers and end invisible times and subscriptions.

A lite topic is a small ordered stream inside a *parent topic*. Here `topic` is the parent topic, and `name` the lite topic. It *expires*
when its last message is older than the parent topic's expiration.

A *loan* is the `Progress` of one group in one lite topic, while it has popped messages without an ack. The lite topic gives that group
nothing else meanwhile, which keeps the order.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterable
from functools import partial
from typing import NamedTuple

import msgspec
import trio

from trmq.broker.features.feature import BrokerServices, Feature
from trmq.broker.features.pop.progress import Lease, Place, Progress
from trmq.broker.services.clients.holds import ANY_QUEUE
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.errors import MessageIllegal, RemoteProtocolError
from trmq.log import Put
from trmq.log.entries import Queue
from trmq.message import LITE_OFFSET, LITE_QUEUE, LITE_SINCE, LITE_TOPIC, REVIVE_TOPIC_PREFIX, TRANSACTION_MASK
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import Signal, paced
from trmq.wire.bodies.route import TopicConfig
from trmq.wire.codes import ResponseCode
from trmq.wire.lite import EXPIRATION, EXPIRED, check_lite_topic, lmq_name
from trmq.wire.pop import MESSAGES_MAX

from .finished import FinishedMessages
from .index import RETRY_S, Entry, LiteIndex
from .loans import Loans
from .subscribers import Subscribers

A_STEP = 256
"""Subscribers or subscriptions that one call handles, where each costs less than reading the clock."""


def loan_place(group: str, topic: str, name: str) -> Place:
    """The key of a loan in `Loans`. Its topic field has both the parent topic and the lite topic."""
    return Place(group, f"{topic}${name}", 0)


def lite_topic_of(place: Place) -> tuple[str, str]:
    """The parent topic and the name in a `loan_place`."""
    topic, _, name = place.topic.partition("$")
    return topic, name


class Expired(NamedTuple):
    """A parent topic's attribute `EXPIRED`, which remembers the lite topics that have expired under earlier settings.

    A lite topic has expired if its last message is before both the time `ms` and the log offset `log_end`.
    """

    ms: int = 0
    """Without the corrections of the group's clock: a reader adds their present total."""
    log_end: int = 0
    min_ttl_ms: int | None = None
    """The `minLiteTTl` that has applied since. None if the topic lacks the attribute."""


class LiteTopics(Feature):
    """The feature of lite topics: appends their messages, and keeps a master's index, subscribers and loans.

    Requests call `check` first. The tasks beside `run` append nothing, so they go on after `stop`, until the round ends.
    """

    def __init__(self, broker: BrokerServices) -> None:
        super().__init__(broker)
        self.store = broker.store
        self.topics = broker.topics
        self.holds = broker.holds
        self.position_topic = REVIVE_TOPIC_PREFIX + broker.config.broker_cluster_name
        self.joined = Signal()
        """Set when a subscriber joins. It wakes `_end_subscriptions`."""
        self._has_damage = Signal()
        self._has_news = Signal()
        self._forget()

    def _forget(self) -> None:
        """Begin with an empty state, at the start and after each round as a master."""
        self.index = LiteIndex(self.store, self.broker.deleted, self.position_topic, self.kept_since)
        self.finished = FinishedMessages(self.store, self.index, self.broker.deleted)
        self.subscribers = Subscribers()
        self.loans = Loans()
        self._inherited = math.inf
        """Where the log ended when this master started. `inf` before that and after `stop`, so that `check` refuses requests."""
        self._news: OrderedDict[tuple[str, str, str | None], None] = OrderedDict()
        """The topic, the lite topic and the group whose subscribers `_tell` shall wake. None stands for all groups."""
        self._damaged: dict[tuple[str, str, str], None] = {}
        """The arguments of the calls of `wake_later` that still wait."""

    def check(self) -> None:
        """Raises `RemoteProtocolError` unless the key index has the records of all earlier masters."""
        if self.store.index is None:
            raise RemoteProtocolError("lite topics need the key index: set messageIndexEnable=true", ResponseCode.NO_PERMISSION)
        if self.store.dispatched < self._inherited:
            raise RemoteProtocolError(
                "this broker has not indexed the newest messages of its lite topics yet: repeat the request at the master",
                ResponseCode.SYSTEM_BUSY,
            )

    async def first_unfinished(self, group: str, queue: Queue, limit: int) -> int:
        """`FinishedMessages.first_unfinished`, or 0 at a broker that cannot read the positions now, or that doubts its clock."""
        if self.store.index is None or self.store.dispatched < self._inherited or self.broker.store_service.clock.doubt is not None:
            return 0
        return await self.finished.first_unfinished(group, queue, limit)

    def expiration(self, topic: str) -> int:
        """How many minutes after their last message the topic's lite topics expire. Zero or less means never."""
        config = self.topics.get(topic)
        return -1 if config is None else int(config.attributes.get(EXPIRATION, -1))

    def kept_since(self, topic: str, phy: int = 0) -> int:
        """The oldest store time (ms) that a last message at log offset `phy` may have. With an older one, its lite topic has expired."""
        return max(self._by_expiration(topic), self._by_earlier_expirations(topic, phy))

    def _expired(self, topic: str) -> Expired:
        if (config := self.topics.get(topic)) is None or EXPIRED not in config.attributes:
            return Expired()
        return Expired(*map(int, config.attributes[EXPIRED].split(":")))

    def _min_ttl_ms(self, topic: str) -> int:
        noted = self._expired(topic).min_ttl_ms
        return self.broker.config.min_lite_ttl if noted is None else noted

    def _by_expiration(self, topic: str) -> int:
        """`kept_since` by the present settings. 0 if the lite topics never expire."""
        minutes = self.expiration(topic)
        return self.broker.now_ms() - max(minutes * 60_000, self._min_ttl_ms(topic)) if minutes > 0 else 0

    def _by_earlier_expirations(self, topic: str, phy: int) -> int:
        """`kept_since` by the attribute `EXPIRED`. 0 for a message that came after the last change of the settings."""
        expired = self._expired(topic)
        return expired.ms + self.broker.store_service.clock.corrections.total_ms if phy < expired.log_end else 0

    def with_expired(self, wanted: TopicConfig) -> TopicConfig:
        """The configuration `wanted`, with the attribute `EXPIRED` brought up to date. Call this before a topic is updated.

        An expiry leaves no record. Without the attribute, a longer expiration would bring expired lite topics back.
        """
        topic = wanted.topic_name
        clock = self.broker.store_service.clock
        # A tool may have copied the attribute from another broker group, where it speaks of another log.
        attributes = {name: value for name, value in wanted.attributes.items() if name != EXPIRED}
        minutes = int(attributes.get(EXPIRATION, -1))
        min_ttl_ms = self.broker.config.min_lite_ttl
        ms, log_end, _ = self._expired(topic)
        # The settings change. Note what has expired under the old ones.
        if self.expiration(topic) > 0 and (self.expiration(topic), self._min_ttl_ms(topic)) != (minutes, min_ttl_ms):
            # After a reboot with a wrong clock, all lite topics may only seem expired.
            unconfirmed_ms = 0 if clock.doubt is None else clock.doubt.ms
            ms = max(self._by_expiration(topic) - unconfirmed_ms, self._by_earlier_expirations(topic, 0))
            ms = ms - clock.corrections.total_ms
            log_end = self.store.max_phy
        if minutes > 0 or log_end:
            attributes[EXPIRED] = f"{ms}:{log_end}:{min_ttl_ms}"
        return msgspec.structs.replace(wanted, attributes=attributes)

    # --- messages

    def append(self, request: PutRequest) -> Put:
        """Append a message as the next one of its lite topic. Raises `WouldBlock`, or a `TrmqError`."""
        name = request.properties[LITE_TOPIC]
        if (complaint := check_lite_topic(name)) is not None:
            raise MessageIllegal(complaint)
        if not self.broker.put_hooks.properties.isdisjoint(request.properties) or request.sys_flag & TRANSACTION_MASK:
            raise MessageIllegal(
                f"a message with {LITE_TOPIC} cannot be delayed or transactional: remove that property, or send it without a delay or a "
                "transaction"
            )
        self.check()
        head = self.index.head(request.topic, name, unsettled=True)
        offset, since = (0, self.store.log.next_phy) if head is None else (head.offset + 1, head.since)
        own = {LITE_QUEUE: lmq_name(request.topic, name), LITE_OFFSET: str(offset), LITE_SINCE: str(since)}
        put = self.broker.put(msgspec.structs.replace(request, properties={**request.properties, **own}))
        self.index.appended(request.topic, request.queue_id, name, offset, since, put)
        return put

    def dispatched(self) -> None:
        """Tell the subscribers and the wildcard groups of the messages that were just dispatched. For the store's `on_arrival`."""
        for topic, queue_id, name in self.index.settle():
            self._announce(topic, name, None)
            for sweep in self.subscribers.sweeps.get(topic, {}).values():
                sweep.unread[queue_id] = None

    def refused(self) -> None:
        """Undo the records that the disk has refused, and wake the groups whose acks were among them.

        Such an ack has ended its loan already, so no invisible time would wake the group.
        """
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
        """Have `_tell` wake this lite topic's subscribers: those of `group`, or all if it is None."""
        if self.subscribers.of(topic, name):
            self._news[topic, name, group] = None
            self._has_news.set()

    # --- loans

    def loan(self, place: Place, head: Entry, position: int) -> Progress | None:
        """The loan at this place, or None. `position` is the group's present position in the lite topic.

        A loan is dropped here if its lite topic has begun again, or if anything but its own acks has moved the group. For that, its
        `number` has the `since` of the lite topic.
        """
        found = self.loans.get(place)
        if found is not None and (found.number, found.committed) != (head.since, position):
            self.loans.drop(place)
            return None
        return found

    def lend(self, loan: Progress, offsets: Iterable[int], lease: Lease) -> None:
        """Give these offsets a lease. A new loan enters the table."""
        if self.loans.get(loan.place) is not loan:
            self.loans.add(loan)
        self.loans.lend(loan, offsets, lease)

    def finish(self, loan: Progress, offset: int) -> None:
        """End the lease of one message. The loan ends with its last lease."""
        self.loans.finish(loan, (offset,))
        if not loan.leases:
            self.loans.drop(loan.place)

    # --- the tasks

    def start(self, nursery: trio.Nursery) -> None:
        self._inherited = self.store.max_phy
        nursery.start_soon(self._serve)
        super().start(nursery)

    async def run(self) -> None:
        """Note this master's `minLiteTTl` in the topics that have an expiration. It may differ from the last master's."""
        async for topic in paced(list(self.topics.table)):
            if self.expiration(topic) > 0 and self._expired(topic).min_ttl_ms != self.broker.config.min_lite_ttl:
                self.topics.update(self.with_expired(self.topics.table[topic]))

    async def _serve(self) -> None:
        """Run the tasks that append nothing until the round ends, and then drop the state."""
        try:
            async with trio.open_nursery() as nursery:
                for task in (self._tell, self._wake_damaged, self._end_invisible_times, self._end_subscriptions):
                    nursery.start_soon(task)
        finally:
            self._forget()

    def stop(self) -> None:
        super().stop()
        self._inherited = math.inf

    @property
    def _silence_s(self) -> float:
        """How long a subscriber may send no request before it is removed."""
        return self.broker.config.lite_subscription_check_timeout_mills / 1000

    async def _tell(self) -> None:
        """Make each announced lite topic ready for its subscribers, and wake their held pops."""
        while True:
            await self._has_news.wait()
            pace = Pace()
            while self._news:
                (topic, name, group), _ = self._news.popitem(last=False)
                async for one in paced(list(self.subscribers.of(topic, name)), pace):
                    if group in (None, one.group) and name in one.names:
                        one.ready[name] = None
                        self.holds.look_again(one.key)

    async def _wake_damaged(self) -> None:
        while True:
            await self._has_damage.wait()
            await trio.sleep(RETRY_S)
            damaged = self._damaged
            self._damaged = {}
            async for key in paced(damaged):
                self.wake(*key)

    async def _end_invisible_times(self) -> None:
        """Make popped messages visible again when their time is over, and wake the group when the whole loan is visible.

        Such a loan stays for `_silence_s`, to keep its retry counts. Then it is dropped, because its subscribers may be gone.
        """
        while True:
            loan = await self.loans.next_due()
            place = loan.place
            now = trio.current_time()
            if loan.locked:
                # Lite topics have no limit of attempts here.
                loan.expire(now, 1 << 62, 4 * MESSAGES_MAX, partial(self.broker.holders.kept_until, place.group, self.broker.now_ms()))
                self.loans.wake_at(loan, loan.deadline if loan.locked else now + self._silence_s)
            else:
                self.loans.drop(place)
            if not loan.locked:
                self.wake(place.group, *lite_topic_of(place))

    async def _end_subscriptions(self) -> None:
        """Remove the subscribers that have been silent for `_silence_s`, with `A_STEP` subscriptions in each step."""
        while True:
            oldest = next(iter(self.subscribers.table.values()), None)
            if oldest is None:
                await self.joined.wait()
            elif (until := oldest.seen + self._silence_s) > trio.current_time():
                await trio.sleep_until(until)
            else:
                self.subscribers.leave(oldest, A_STEP)
                await trio.lowlevel.checkpoint()
