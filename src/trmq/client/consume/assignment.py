"""`Assignment`: the queues that a consumer holds. It commits their offsets and releases them; `Rebalancer` decides which they are.

A released queue is *leaving* until its offset is stored, and this consumer does not take it again before that. An orderly queue also stays
leaving, and locked, while the application handles one of its messages.

If a lock is not renewed within its lease, the queue is dropped and taken again. That reads its offset again, because another member may
have consumed from the queue meanwhile. If none has, the messages that were finished here are committed first (`late_commit`).

Source: `RebalanceImpl`, `RebalancePushImpl`, `ConsumeMessageOrderlyService`; ref:client#5, #6.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from typing import Protocol

import trio

from trmq.client.core.instance import Instance
from trmq.client.core.parallel import NO_ANSWER, ask_each, ask_together, log_level
from trmq.client.fetch.offsets import Offsets
from trmq.client.fetch.stall_warnings import StallWarnings
from trmq.client.values.delivery import Delivery
from trmq.client.values.filters import Subscription
from trmq.client.values.memory_budget import Account
from trmq.client.values.options import ConsumerOptions
from trmq.client.values.process_queue import Lease, ProcessQueue, by_broker, caches_by_broker
from trmq.errors import TrmqError
from trmq.message import MessageQueue
from trmq.remoting import Connection
from trmq.runtime.signals import Signal
from trmq.wire.hand_over import NotTheMaster

from .late_commit import offset_to_commit
from .notices import Notices
from .queue_locks import AGAIN, LEASE, QueueLocks
from .start_offsets import CLOCKS_APART_MS, StartOffsets

logger = logging.getLogger("trmq.client")

LOCKS_LOST_TOGETHER = 5.0
"""Locks of one broker that are lost within this many seconds share a warning."""
LATE_COMMIT_TRIES = round(3 * LEASE / AGAIN)
"""How often a late commit is tried. The tries outlast the lock of another member that is blocked too.

This is a count and not a time limit, because time would also pass while a handler of this member blocks the event loop.
"""
LAST_LATE_COMMITS_S = 2.0
"""A closing consumer unlocks its queues after this time, whatever is left."""


class AssignmentListener(Protocol):
    """The part of a consumer that its `Assignment` and its `Rebalancer` use."""

    account: Account
    notices: Notices
    stall_warnings: StallWarnings
    subscriptions: tuple[Subscription, ...]

    def gained(self, cache: ProcessQueue[Delivery], subscription: Subscription) -> None:
        """Start pulling the queue."""
        ...

    def revoke(self, queues: Sequence[MessageQueue]) -> None:
        """Stop pulling and delivering these queues, and have `on_revoked` called for them."""
        ...

    def lost(self, cache: ProcessQueue[Delivery]) -> None:
        """Stop pulling the queue and delivering its messages."""
        ...

    def offer(self, cache: ProcessQueue[Delivery]) -> None:
        """The queue's lock was renewed: deliver its waiting messages."""
        ...


class Assignment:
    """Holds the queues of one consumer, and commits their offsets.

    Commits and changes of a queue's owner are handled together, because a former owner's commit could undo the new owner's progress.
    """

    def __init__(self, instance: Instance, options: ConsumerOptions, offsets: Offsets, consumer: AssignmentListener) -> None:
        self._instance = instance
        self._options = options
        self._offsets = offsets
        self._consumer = consumer
        self.caches: dict[MessageQueue, ProcessQueue[Delivery]] = {}
        """The queues that this member consumes now."""
        self.leaving: dict[MessageQueue, ProcessQueue[Delivery]] = {}
        """The queues that it is giving up. They are not taken again while they are here."""
        self.taking: dict[MessageQueue, int | None] = {}
        """Queues that are being taken, each with the offset to which it was reset meanwhile, or None."""
        self.start_offsets = StartOffsets(instance, options, offsets)
        self.locks = QueueLocks(instance, options.group)
        self.rebalance_wanted = Signal()
        self._replays: dict[MessageQueue, ProcessQueue[Delivery]] = {}
        """The queues whose lock was lost while they repeated messages after a seek."""
        self._lapsed: set[ProcessQueue[Delivery]] = set()
        """The queues whose lock was lost, until their late commit is done or given up."""
        self._broker_changes = 0
        """Counts the calls of `brokers_changed`, so that a commit can tell whether one came while it waited."""
        self._quiet_until: dict[str, float] = {}
        """Broker name -> the time until which a further lost lock causes no warning."""
        self._committing: defaultdict[str | MessageQueue, trio.Lock] = defaultdict(trio.Lock)
        """The locks of `_turn`: by broker group, and by queue for static topics."""

    def held(self) -> list[ProcessQueue[Delivery]]:
        """All queues of this consumer, including the leaving ones."""
        return [*self.caches.values(), *self.leaving.values()]

    def rebalance_soon(self) -> None:
        self.rebalance_wanted.set()

    def add(self, queue: MessageQueue, offset: int, lease: Lease) -> ProcessQueue[Delivery]:
        """Make the cache of a queue that this member has taken, beginning at the group's stored `offset`.

        If the queue's lock was lost after a seek back, the broker may still report an offset from before the seek. Then the cache begins
        where the former cache had got to.
        """
        stale_to = 0
        if (before := self._replays.pop(queue, None)) is not None:
            stale_to = before.stale_to
            offset = min(offset, before.commit_offset) if offset <= stale_to else offset
        cache: ProcessQueue[Delivery] = ProcessQueue(
            queue, offset, self._options.limits, orderly=self._options.orderly, account=self._consumer.account
        )
        cache.lease = lease
        cache.stale_to = stale_to
        cache.trail = self._offsets.trail(queue)
        cache.newest_ms = self._instance.host.wall_ms()
        cache.known_by = self._connection(queue)
        self.caches[queue] = cache
        return cache

    def can_ask(self, topic: str, broker_name: str) -> bool:
        """Whether a broker of this broker group is reachable, or may be back. A broker's return starts a new rebalance."""
        health = self._instance.health
        choices = health.order(self._instance.known_route(topic), broker_name)
        return any(not health.is_lost(choice.address) or health.may_be_back(choice.address) for choice in choices)

    # --- releasing

    async def release(self, caches: Sequence[ProcessQueue[Delivery]], nursery: trio.Nursery) -> None:
        """Commit and drop these queues. For an orderly queue, a task waits for the current message first, and unlocks afterwards."""
        if self._options.orderly:
            for cache in caches:
                self.caches.pop(cache.queue, None)
                cache.closing = True
                if self._consumer.notices.watches(cache.queue):
                    cache.wake_watchers()  # the thread of a timed-out `on_revoked` may be in `wait_idle`, and holds later callbacks back
                nursery.start_soon(self._release_orderly, cache, nursery)
                self.leaving[cache.queue] = cache
            return
        some = caches_by_broker(caches, self._instance.home)

        async def give_up(name: str) -> None:
            await self.commit(some[name], confirmed=True)
            for cache in some[name]:
                self.forget(cache)

        await ask_each(some, give_up)

    def forget(self, cache: ProcessQueue[Delivery]) -> None:
        """Drop the queue at once, without a commit."""
        if self.caches.get(cache.queue) is cache:
            del self.caches[cache.queue]
        cache.drop()
        self._consumer.lost(cache)

    async def _release_orderly(self, cache: ProcessQueue[Delivery], nursery: trio.Nursery) -> None:
        """Wait until the queue's current message is finished, and then commit, drop and unlock the queue.

        The wait has no time limit. The lock is renewed meanwhile, so no other member gets the queue.
        """
        with self._until_gone(cache):
            await _idle(cache)
            if cache.dropped:
                return  # the lock was lost meanwhile, and a newer lock does not belong to this cache
            await self.commit([cache], confirmed=True)
            if cache in self._lapsed or not self.locks.holds(cache.lease):
                self.lock_lost(cache, nursery)
                return  # a rebalance unlocks the queue after its late commit
            self.forget(cache)
            await self.locks.give_back([cache.queue], patient=True)

    @contextmanager
    def _until_gone(self, cache: ProcessQueue[Delivery]) -> Iterator[None]:
        """Mark the queue as leaving during the block. After a cancellation it stays marked, so the closing consumer hands it over."""
        self.leaving[cache.queue] = cache
        yield
        if self.leaving.get(cache.queue) is cache and cache not in self._lapsed:
            del self.leaving[cache.queue]
        self.rebalance_wanted.set()

    def drop_moved(self, queues: Mapping[MessageQueue, int]) -> list[ProcessQueue[Delivery]]:
        """Drop the queues whose offsets were moved. A queue is not taken again until `resume_at` has finished for it.

        The queues of other members are ignored, because the broker notifies those members too.
        """
        self.start_offsets.moved(queues)
        self._replays = {queue: cache for queue, cache in self._replays.items() if queue not in queues}
        for queue in queues.keys() & self.taking.keys():
            self.taking[queue] = queues[queue]
        caches = [cache for cache in self.held() if cache.queue in queues]
        self._lapsed.difference_update(caches)
        for cache in caches:
            self.forget(cache)
            self.leaving[cache.queue] = cache
        return caches

    async def resume_at(self, cache: ProcessQueue[Delivery], offset: int) -> bool:
        """Store the group's new offset, then let the queue be taken again. Returns whether the offset was stored."""
        with self._until_gone(cache):
            async with self._turn(self._instance.home(cache.queue), [cache]):
                stored = await self._offsets.commit({cache.queue: offset}, confirmed=True)
            await _idle(cache)
        return cache.queue in stored

    async def resume_after_loss(self, cache: ProcessQueue[Delivery], end: int) -> None:
        """Continue a queue of which the broker has lost messages: the queue ends at `end`, below our offset.

        The broker may have stored new messages at the lost offsets. They are found by their time, so some messages may be delivered twice.
        If that search fails, no offset is stored.
        """
        with self._until_gone(cache):
            try:
                since = await self.start_offsets.since(cache.queue, cache.newest_ms - CLOCKS_APART_MS)
            except TrmqError as error:
                logger.log(
                    log_level(error),
                    "the broker has lost messages of %s, and the offset at which to continue is not known yet, so the consumer takes the "
                    "queue again without storing a new offset: %s",
                    cache.queue,
                    error,
                )
                return
            await self.resume_at(cache, min(since, end))

    def _connection(self, queue: MessageQueue) -> Connection | None:
        """The connection to the broker that keeps the queue's offset now."""
        instance = self._instance
        choices = instance.health.order(instance.known_route(queue.topic), instance.home(queue))
        return instance.remoting.connected(choices[0].address) if choices else None

    def is_ours(self, cache: ProcessQueue[Delivery]) -> bool:
        """Whether no other member can have consumed from this queue. A broken connection or a long pause of this process ends the
        membership. Orderly consumers rely on locks instead, and broadcasting consumers share no queues."""
        if self._options.orderly or self._options.broadcasting:
            return True
        self.check_for_pause()
        return cache.known_by is not None and not cache.known_by.reason

    def _has_next_owner(self, cache: ProcessQueue[Delivery]) -> bool:
        """Whether another member may have gone on with the queue during its `on_revoked`. Only a lock prevents that."""
        return not (self._options.orderly or self._options.broadcasting) and self._consumer.notices.is_leaving(cache.queue)

    def check_for_pause(self, again: float | None = None) -> None:
        """If this process was paused, have each queue's stored offset checked again, because other members may have had the queue.

        `again` is the time in seconds until the next call. A call that comes much later shows a pause.
        """
        if self.locks.was_paused(again):
            for cache in self.caches.values():
                cache.known_by = None

    async def check_stored_offset(self, cache: ProcessQueue[Delivery]) -> bool:
        """Read the group's offset. If another member has moved it past ours, drop the queue and return False. Raises `TrmqError`."""
        stored = await self._offsets.read(cache.queue)
        cache.known_by = self._connection(cache.queue)
        if cache.dropped:
            return False
        if stored is None or stored <= cache.commit_offset:
            return True
        # A seek has replaced this offset, and the broker may have lost the seek. So keep our position, and commit it again. If the offset
        # is another member's progress, messages only come twice.
        if stored <= cache.stale_to:
            cache.committed = -1
            return True
        logger.info("%s is assigned to this consumer again: another consumer has read it up to %d meanwhile", cache.queue, stored)
        self.forget(cache)
        self.rebalance_wanted.set()
        return False

    async def commit(self, caches: Sequence[ProcessQueue[Delivery]], *, confirmed: bool) -> None:
        """Store the offsets that have changed. Orderly commits are confirmed, and go to each broker one at a time.

        Apache's brokers handle the requests of one connection in parallel. An earlier, unconfirmed offset (one-way, with a pull, or from
        another task) could overwrite a later one. The queue's next owner would then start too early.
        """
        if not self._options.orderly:
            await self._commit(caches, confirmed=confirmed)
            return
        some = caches_by_broker(caches, self._instance.home)

        async def commit(name: str) -> None:
            async with self._turn(name, some[name]):
                await self._commit(some[name], confirmed=True)

        await ask_each(some, commit)

    @asynccontextmanager
    async def _turn(self, name: str, caches: Sequence[ProcessQueue[Delivery]]) -> AsyncIterator[None]:
        """Allow one commit at a time at the broker group `name`.

        A static topic's queue can move between broker groups. So it also waits for its own commit that began at another group.
        """
        async with self._committing[name], AsyncExitStack() as held:
            for queue in sorted({cache.queue for cache in caches if cache.queue.broker_name != name}):
                await held.enter_async_context(self._committing[queue])
            yield

    async def _commit(self, caches: Sequence[ProcessQueue[Delivery]], *, confirmed: bool) -> None:
        """Store the offsets of these queues that have changed. A failure is not raised; the next commit repeats the offsets.

        If another member may have had a queue meanwhile, the group's stored offset is checked first.
        """
        changed = [cache for cache in caches if not cache.dropped and cache.commit_offset != cache.committed]
        if self._options.has_callbacks:
            changed = [cache for cache in changed if self._consumer.notices.may_commit(cache.queue)]
        if self._options.orderly:  # without the lock, our offset could undo the progress of another member
            changed = [cache for cache in changed if self.locks.holds(cache.lease)]
        if not confirmed:  # skip silent brokers: they would delay the others, and the next commit comes soon
            changed = [
                cache for cache in changed if self.is_ours(cache) or self.can_ask(cache.queue.topic, self._instance.home(cache.queue))
            ]

        async def check(cache: ProcessQueue[Delivery]) -> None:
            try:
                await self.check_stored_offset(cache)
            except NO_ANSWER:
                raise
            except TrmqError as error:  # it may concern this queue alone: a former leader of a static topic's queue is down
                logger.info(
                    "the offset of %s is not committed now, so messages may be delivered again unless a later commit succeeds: %s",
                    cache.queue,
                    error,
                )
                changed.remove(cache)

        try:
            await ask_together([cache for cache in changed if not self.is_ours(cache) or self._has_next_owner(cache)], check)
        except TrmqError as error:
            logger.log(
                log_level(error),
                "offsets are not committed now, so messages may be delivered again unless a later commit succeeds: %s",
                error,
            )
            return
        told = {cache.queue: cache.commit_offset for cache in changed if not cache.dropped}  # the check may have dropped some
        if not told:
            return
        changes = self._broker_changes
        stored = await self._offsets.commit(told, confirmed=confirmed, trails={cache.queue: cache.trail for cache in changed})
        if changes != self._broker_changes:
            return  # a broker was lost meanwhile, perhaps with these offsets: the next commit repeats them
        for cache in changed:
            if cache.queue in stored:
                cache.committed = cache.confirmed = told[cache.queue]

    async def commit_chosen(self, caches: Sequence[ProcessQueue[Delivery]]) -> set[MessageQueue]:
        """Store offsets that the application chose, and return the queues that succeeded. The next commit repeats them."""
        some = caches_by_broker(caches, self._instance.home)

        async def commit(name: str) -> set[MessageQueue]:
            async with self._turn(name, some[name]):
                told = {cache.queue: cache.commit_offset for cache in some[name] if not cache.dropped}
                return await self._offsets.commit(told, confirmed=True)

        stored, _ = await ask_each(some, commit)
        return {queue for queues in stored.values() for queue in queues}

    def brokers_changed(self) -> None:
        """A broker was lost or has returned. The next commit repeats all offsets, because it may go to a broker that lacks them."""
        self._broker_changes += 1
        for cache in self.held():
            cache.committed = -1
        self.locks.renewal_wanted.set()
        self.rebalance_wanted.set()

    async def hand_over(self, broker_name: str, *, at_work: bool = False) -> None:
        """Commit and unlock all queues of this broker, when closing. With `at_work`, a queue whose handler still runs stays locked."""
        self.locks.frozen = True
        kept = {cache.queue for cache in self.held() if at_work and cache.busy}
        queues = [queue for queue in (*self.caches, *self.leaving, *self.locks.asked) if queue.broker_name == broker_name]
        some = by_broker(queues, self._instance.home)  # a static topic's queues have one broker name, and several leaders

        async def hand_over_at(name: str) -> None:
            here = set(some[name])
            await self.commit([cache for cache in self.held() if cache.queue in here], confirmed=True)
            with trio.move_on_after(LAST_LATE_COMMITS_S):
                for cache in [cache for cache in self.held() if cache.queue in here]:
                    await self._last_late_commit(cache)
            await self.locks.give_back([queue for queue in self.locks.asked if queue in here and queue not in kept])

        await ask_each(some, hand_over_at)

    @property
    def brokers(self) -> set[str]:
        """The names of the brokers at which this consumer has queues or locks."""
        return {cache.queue.broker_name for cache in self.held()} | {queue.broker_name for queue in self.locks.asked}

    # --- locks

    def may_use(self, cache: ProcessQueue[Delivery]) -> bool:
        """Whether the queue's lock is certainly ours. If not, a renewal starts at once."""
        if self.locks.holds(cache.lease):
            return True
        self.locks.renewal_wanted.set()
        return False

    def lock_renewed(self, cache: ProcessQueue[Delivery]) -> None:
        self._consumer.offer(cache)

    def lock_lost(self, cache: ProcessQueue[Delivery], nursery: trio.Nursery) -> None:
        """Drop a queue whose lock was lost, and start its late commit. Another member may have gone on with the queue."""
        if not cache.dropped:
            name = cache.queue.broker_name
            now = trio.current_time()
            level = logging.WARNING if now >= self._quiet_until.get(name, now) else logging.DEBUG
            self._quiet_until[name] = now + LOCKS_LOST_TOGETHER
            text = (
                "group %s: the lock of %s was lost, perhaps with other queue locks at that broker; "
                "this consumer stops reading these queues until it has locked them again"
            )
            if self.can_ask(cache.queue.topic, self._instance.home(cache.queue)):
                text += ". If a handler blocks the event loop, run its blocking calls in a thread"
            logger.log(level, text, self._options.group, cache.queue)
            self.forget(cache)
            # The queue still repeats messages after a seek back. `add` needs that position when the queue is taken again.
            if cache.commit_offset < cache.stale_to:
                self._replays[cache.queue] = cache
            self._lapsed.add(cache)
            nursery.start_soon(self._lost, cache)
            self.leaving.setdefault(cache.queue, cache)

    def lock_not_renewed(self, cache: ProcessQueue[Delivery]) -> None:
        self._instance.refresh_soon(cache.queue.topic)  # its broker may not be the master any more

    async def _lost(self, cache: ProcessQueue[Delivery]) -> None:
        """Wait for the current message of a queue whose lock was lost, and then try its late commit. The queue is leaving meanwhile."""
        with self._until_gone(cache):
            await _idle(cache)
            for _ in range(LATE_COMMIT_TRIES):
                if await self._commit_late(cache):
                    break
                await trio.sleep(AGAIN)
            self._lapsed.discard(cache)

    async def _last_late_commit(self, cache: ProcessQueue[Delivery]) -> None:
        """Try the late commit once while the consumer closes, if the queue's lease has ended. No renewal may have noticed that end yet."""
        if self._options.orderly and not cache.dropped and not self.locks.holds(cache.lease):
            self._lapsed.add(cache)
        await self._commit_late(cache)
        self._lapsed.discard(cache)

    async def _commit_late(self, cache: ProcessQueue[Delivery]) -> bool:
        """Lock a queue again whose lock was lost, and commit the messages that were finished here.

        Returns False if the caller should try again, for example because the master is away or another member has the lock. Returns True if
        the commit is done, is not needed, or is given up.
        """
        queue = cache.queue
        name = self._instance.home(cache.queue)

        def is_due() -> bool:
            has_progress = cache.last_finished is not None and cache.last_finished.offset >= cache.confirmed
            return has_progress and cache in self._lapsed and cache.sought is None

        if not is_due():
            return True
        async with self._turn(name, [cache]):
            if not is_due():
                return True
            if self._instance.live_master(queue.topic, name) is None:
                return False
            lease = self.locks.lease()
            try:
                if queue not in await self.locks.take([queue]):
                    return False
                offset = await offset_to_commit(self._instance, self._options.group, self._offsets, cache)
            except TrmqError as error:
                logger.log(
                    log_level(error),
                    "the offset of the finished messages of %s could not be committed after its lock was lost, so these messages may be "
                    "delivered again: %s",
                    queue,
                    error,
                )
                return not isinstance(error, (*NO_ANSWER, NotTheMaster))
            if not self.locks.holds(lease):  # another handler has blocked the loop meanwhile
                return False
            if offset is not None and is_due():
                if not await self._offsets.commit({queue: offset}, confirmed=True, trails={queue: cache.trail}):
                    return False
                cache.confirmed = offset
        return True


async def _idle(cache: ProcessQueue[Delivery]) -> None:
    """Wait until the application handles no message of this orderly queue."""
    while cache.busy:
        idle = trio.Event()
        cache.on_idle.append(idle.set)
        await idle.wait()
