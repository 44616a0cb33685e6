"""`Controls`: the calls with which an application steers a `Consumer`: pause, seek, and the questions about its progress.

A seek halts the queue, stores the new offset, and only then replaces the queue's cache. So a failed seek has nothing to undo. Messages that
the application has begun, and that lie before the new offset, move into the new cache. So they still hold the committed offset back, and
their failure brings them again.

The names follow aiokafka. Rejected: a seek while only a slave answers. The returning master would undo a seek back.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial

import trio

from trmq.client.core.broker_groups import without_master
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import ask_together
from trmq.client.fetch.offsets import Offsets
from trmq.client.values.delivery import LINED_UP, Delivery
from trmq.client.values.filters import Subscription
from trmq.client.values.options import whole_ms
from trmq.client.values.process_queue import ProcessQueue
from trmq.errors import ConfigError, ConnectionLost
from trmq.message import RETRY_PREFIX, MessageQueue
from trmq.wire.codes import RequestCode
from trmq.wire.trail import Trail

from .assignment import Assignment
from .dedup_window import DedupWindow
from .notices import Notices
from .ready_queues import ReadyQueues


class Pauses:
    """The queues that the application has paused. This does not depend on which member has a queue, so it outlasts every rebalance."""

    def __init__(self) -> None:
        self._others = False
        """Whether the queues that are not in `_named` are paused."""
        self._named: dict[MessageQueue, bool] = {}

    def set(self, queues: Sequence[MessageQueue], *, paused: bool) -> None:
        """Pause or resume these queues. No queues means all, also those that are not known yet."""
        if queues:
            self._named |= dict.fromkeys(queues, paused)
        else:
            self._others = paused
            self._named = {}

    def __contains__(self, queue: MessageQueue) -> bool:
        return self._named.get(queue, self._others)


class Controls:
    """The methods of `Consumer` that pause, seek and report progress. This is its base class.

    A call without queues means all queues of the consumer's topics that this member has now.
    """

    instance: Instance
    group: str
    subscriptions: tuple[Subscription, ...]
    assignment: Assignment
    ready: ReadyQueues
    dedup: DedupWindow | None
    notices: Notices

    def __init__(
        self,
        offsets: Offsets,
        pull: Callable[[ProcessQueue[Delivery], Subscription], None],
        stop_pulling: Callable[[ProcessQueue[Delivery]], None],
    ) -> None:
        self._offsets = offsets
        self._start_pulling = pull
        self._stop_pulling = stop_pulling
        self._pauses = Pauses()
        self._seeking = trio.Lock()
        self._has_block_ended = False
        self._not_awaited: set[MessageQueue] = set()
        """The queues for which `wait_idle` has returned although messages were in work, because the block had ended."""

    # --- pausing

    def pause(self, *queues: MessageQueue) -> None:
        """Hand out no more messages of these queues. Without queues: none at all, also no retries and none of queues that come later.

        Messages in work go on. The member stays in its group, keeps its locks and commits. A pause belongs to this consumer: it holds again
        when a queue comes back, and another member that gets the queue consumes it.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await mq.admin.create_topic("orders", queues=1)
        ...         sent = await producer.send("orders", b"one")
        ...         async with mq.consumer("orders", group="billing") as consumer:
        ...             await consumer.assigned()
        ...             consumer.pause(sent.queue)
        ...             print(consumer.paused() == {sent.queue}, sum((await consumer.lag()).values()))
        ...             consumer.resume()
        ...             async with await anext(consumer) as message:
        ...                 print(message.body)
        >>> trio.run(main)
        True 1
        b'one'
        """
        self._pauses.set(self._of_our_topics(queues), paused=True)
        self._apply_pauses()

    def resume(self, *queues: MessageQueue) -> None:
        """End the pause of these queues. Without queues: end every pause."""
        self._pauses.set(self._of_our_topics(queues), paused=False)
        self._apply_pauses()

    def paused(self) -> frozenset[MessageQueue]:
        """The paused ones of the queues that this member has now."""
        return frozenset(queue for queue in self.assignment.caches if queue in self._pauses)

    def _apply_pauses(self) -> None:
        """Suspend each queue that is paused, in a seek or held for a callback, and let all others deliver."""
        for cache in self.assignment.held():
            cache.suspended = cache.queue in self._pauses or cache.sought is not None or self.notices.holds(cache.queue)
            self.ready.offer(cache, len(cache.pending))
        self.ready.unlist_suspended()
        for cache in self.assignment.held():
            if not cache.is_handing_out:
                cache.account.urgent.left(cache)
                cache.retry_pull()

    async def wait_idle(self, *queues: MessageQueue) -> None:
        """Wait until each message that was handed out from these queues is acked, nacked or put back. Use it in `on_revoked`, or after
        `pause`. A queue that this member does not have counts as idle. A handler that calls it for its own queue waits for ever.

        It also returns when the consumer's block has ended. After such a call, `position` is the offset of the first unfinished message.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         async def assigned(consumer, queues):
        ...             await consumer.seek(queues[0], 1)
        ...         async def revoked(consumer, queues):
        ...             await consumer.wait_idle(*queues)
        ...             print("stopped at", consumer.position(queues[0]))
        ...         await mq.admin.create_topic("orders", queues=1)
        ...         await producer.send_batch("orders", [b"a", b"b", b"c"])
        ...         async with mq.consumer("orders", group="billing", on_assigned=assigned, on_revoked=revoked) as consumer:
        ...             async with await anext(consumer) as message:
        ...                 print(message.body)
        >>> trio.run(main)
        b'b'
        stopped at 2
        """
        for queue in self._of_our_topics(queues) or self._chosen(()):
            while (cache := self.assignment.caches.get(queue)) is not None and (cache.busy or _in_work(cache)):
                if self._has_block_ended:
                    self._not_awaited.add(queue)
                    break
                changed = trio.Event()
                cache.watchers.append(changed.set)
                await changed.wait()

    # --- progress

    def position(self, queue: MessageQueue) -> int:
        """The offset at which the consumer goes on in this queue: that of the next message that it hands out, or a lower one if a filter
        leaves messages out. Raises `ConfigError` if this member does not have the queue now."""
        cache = self._cache(queue)
        if queue in self._not_awaited and self.notices.watches(queue):  # `on_revoked` may save this, and takes the messages for handled
            return cache.commit_offset
        return min(_waiting(cache), default=cache.pull_offset)

    async def committed(self, queue: MessageQueue) -> int | None:
        """The group's stored offset in any queue of its topics, or None. It follows the finished messages within 5 s."""
        self._of_our_topics([queue])
        return await self._offsets.read(queue)

    async def lag(self, *queues: MessageQueue) -> dict[MessageQueue, int]:
        """For each queue, the number of messages from the first unfinished one to the end. The brokers are asked for the ends.

        `mq.admin.progress` shows the whole group. Raises `ConnectionLost` or `RequestTimeout` if no broker of a queue answers.
        """
        caches = [self._cache(queue) for queue in self._chosen(queues)]
        ends = await ask_together([cache.queue for cache in caches], self._end)
        return {cache.queue: max(0, end - cache.commit_offset) for cache, end in zip(caches, ends, strict=True)}

    # --- seeking

    async def seek(self, queue: MessageQueue, offset: int) -> None:
        """Go on at `offset`, and commit that for the group. A seek forward skips the messages from `position` up to `offset`.

        Handlers that are at work go on, and a handler may seek. A message in work before `offset` still has to be finished, and the
        committed offset waits for it. One at `offset` or later comes again, whatever its handler decides.

        Raises `ConfigError` if this member does not have the queue, or if `offset` is beyond its end. Raises `ConnectionLost` if the master
        is missing, or does not store the offset. After an error or a cancellation, the queue goes on with its unfinished messages.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await mq.admin.create_topic("orders", queues=1)
        ...         queue = (await producer.send_batch("orders", [b"a", b"b", b"c"])).queue
        ...         async with mq.consumer("orders", group="billing") as consumer:
        ...             await consumer.assigned()
        ...             await consumer.seek(queue, 1)
        ...             print(await consumer.committed(queue), (await anext(consumer)).body)
        ...             await consumer.seek_to_beginning(queue)
        ...             print(consumer.position(queue))
        ...             await consumer.seek_to_end(queue)
        ...             print(consumer.position(queue))
        ...             await consumer.seek_to_time(0, queue)
        ...             print(consumer.position(queue))
        >>> trio.run(main)
        1 b'b'
        0
        3
        0
        """
        negative = offset < 0  # a wrong type fails here, outside any nursery

        async def checked(queue: MessageQueue) -> int:
            had_master = self._has_master(queue)
            end = await self._end(queue)
            if offset > end and not (had_master and self._has_master(queue)):  # a slave has answered, and it may lag
                raise _no_master([self.instance.home(queue)])
            if offset > end or negative:
                raise ConfigError(f"offset {offset} is outside {queue}, which ends at {end}; see seek_to_beginning and seek_to_end")
            return offset

        await self._move([queue], checked)

    async def seek_to_beginning(self, *queues: MessageQueue) -> None:
        """`seek` to the oldest message that each queue still has."""
        await self._move(queues, lambda queue: self.instance.ask_queue_offset(queue, RequestCode.GET_MIN_OFFSET))

    async def seek_to_end(self, *queues: MessageQueue) -> None:
        """`seek` past the messages that are stored now. Retries of earlier failures still come."""
        await self._move(queues, self._end)

    async def seek_to_time(self, ms: float, *queues: MessageQueue) -> None:
        """`seek` to the first message that was stored at `ms` (since the epoch) or later."""
        await self._move(queues, partial(self.assignment.start_offsets.since, ms=whole_ms("ms", ms)))

    async def _move(self, queues: Sequence[MessageQueue], target: Callable[[MessageQueue], Awaitable[int]]) -> None:
        """Seek in these queues, each to the offset that `target` returns for it.

        Only one seek runs at a time, because a cache has only one `sought` offset.
        """
        in_work = {queue: _in_work(self._cache(queue)) for queue in self._chosen(queues)}
        targets = dict(zip(in_work, await ask_together(in_work, target), strict=True))
        async with self._seeking:
            await self._move_alone(targets, in_work)

    async def _move_alone(self, targets: Mapping[MessageQueue, int], in_work: Mapping[MessageQueue, Iterable[int]]) -> None:
        """Halt the queues, store their new offsets, and replace the caches of those that succeeded. The caller holds `_seeking`.

        `in_work` has the offsets of the messages that were in work when the seek was called. Raises `ConnectionLost` if a master is
        missing, or if an offset was not stored.
        """
        old = [self._cache(queue) for queue in targets]
        masters = {(name := self.instance.home(queue)): self.instance.live_master(queue.topic, name) for queue in targets}
        if missing := sorted(name for name, at in masters.items() if at is None):
            raise _no_master(missing)
        begun = {cache.queue: _in_work(cache).union(in_work[cache.queue]) for cache in old}
        for cache in old:
            # The stored offset must not pass a message that a handler has begun and not finished.
            self._halt(cache, min({targets[cache.queue], *(begun[cache.queue] & _unfinished(cache))}))
        self._apply_pauses()
        stored: set[MessageQueue] = set()
        try:
            stored = await self.assignment.commit_chosen(old)
        finally:
            self.assignment.start_offsets.moved(stored)
            if stored and self.dedup is not None:
                self.dedup.forget()
            for cache in old:
                queue = cache.queue
                if queue not in stored:
                    cache.stale_to = max(cache.stale_to, cache.commit_offset)  # the master may have stored it all the same
                    cache.sought = None
                    cache.committed = -1
                if self.assignment.caches.get(queue) is cache and not cache.dropped:
                    kept = self._replace(cache, targets[queue], begun[queue]) if queue in stored else cache
                    if not self.ready.stopped:  # a stopped consumer still commits
                        self._go_on(kept)
            self._apply_pauses()
        if failed := [queue for queue in targets if queue not in stored]:
            raise ConnectionLost(f"the new offset of {failed[0]} was not stored, so {len(failed)} queues stay where they were; seek again")

    def _halt(self, cache: ProcessQueue[Delivery], sought: int) -> None:
        """Stop pulling the queue, and let each commit store `sought` until the seek ends."""
        self._stop_pulling(cache)
        cache.stale_to = max(cache.stale_to, cache.commit_offset)
        cache.sought = sought

    def _replace(self, old: ProcessQueue[Delivery], offset: int, was_in_work: Iterable[int]) -> ProcessQueue[Delivery]:
        """Replace the cache `old` by one that begins at `offset`, and return it. The new cache does not pull yet.

        It inherits the unfinished messages below `offset` that handlers have begun. `was_in_work` has the offsets that were in work when
        the seek was called. Such a message may have failed since, and then waits for its next try.
        """
        old.sought = None
        kept = {each for each in (*_in_work(old), *was_in_work) if each < offset}
        begun = [message for message in old.unfinished() if message.offset in kept]
        new = self.assignment.add(old.queue, offset, old.lease)
        new.known_by = old.known_by
        new.busy = old.busy
        new.trail = Trail()
        new.stale_to = max(old.stale_to, old.commit_offset)
        new.inherit(begun)
        new.confirmed = new.commit_offset
        new.pending.extend(message for message in old.pending if message.offset in kept)
        new.paused = old.paused and old.commit_offset in kept
        for message in begun:
            message.cache = new
        # The handler of this orderly queue has a message that stays with the old cache. The new cache delivers when that handler is done.
        if old.busy and len(begun) == len(new.pending):
            old.on_idle.append(partial(self.ready.advance, new))
        self.assignment.forget(old)
        return new

    def _go_on(self, cache: ProcessQueue[Delivery]) -> None:
        """Start pulling a queue again after a seek."""
        self._start_pulling(cache, self._subscription(cache.queue))
        self.assignment.locks.renewal_wanted.set()  # a renewal or a release that is under way knows only the old cache
        self.assignment.rebalance_soon()

    # --- queues

    def _subscription(self, queue: MessageQueue) -> Subscription:
        return next(each for each in self.subscriptions if each.topic == queue.topic)

    def _of_our_topics(self, queues: Sequence[MessageQueue]) -> Sequence[MessageQueue]:
        """Return the queues, or raise `ConfigError` if one is not of this consumer's topics."""
        topics = {subscription.topic for subscription in self.subscriptions}
        for queue in queues:
            if not isinstance(queue, MessageQueue) or queue.topic not in topics:
                raise ConfigError(
                    f"{queue!r} is not a queue of the topics of group {self.group!r}; take one from `queues` or `message.queue`"
                )
        return queues

    def _chosen(self, queues: Sequence[MessageQueue]) -> Sequence[MessageQueue]:
        """Return the queues that a call means: those given, or else all that this member has, without its retry queues.

        Raises `ConfigError` if this member does not have a given queue.
        """
        if queues:
            return [self._cache(queue).queue for queue in dict.fromkeys(queues)]
        retries = RETRY_PREFIX + self.group
        return sorted(queue for queue in self.assignment.caches if queue.topic != retries)

    def _cache(self, queue: MessageQueue) -> ProcessQueue[Delivery]:
        """Return the queue's cache. Raises `ConfigError` if this member does not have the queue now."""
        cache = self.assignment.caches.get(queue)
        if cache is None or cache.dropped:
            raise ConfigError(f"this consumer of group {self.group!r} does not have {queue} now; `queues` lists those that it has")
        return cache

    def _has_master(self, queue: MessageQueue) -> bool:
        return self.instance.live_master(queue.topic, self.instance.home(queue)) is not None

    async def _end(self, queue: MessageQueue) -> int:
        return await self.instance.ask_queue_offset(queue, RequestCode.GET_MAX_OFFSET)


def _no_master(names: list[str]) -> ConnectionLost:
    return ConnectionLost(f"{without_master(names)}: no queue was moved; seek again when the master is back", definite=True)


def _waiting(cache: ProcessQueue[Delivery]) -> list[int]:
    """The offsets of the cached messages that no handler has begun."""
    return [message.offset for message in cache.pending] + [message.offset for message in cache.unfinished() if message.state == LINED_UP]


def _unfinished(cache: ProcessQueue[Delivery]) -> set[int]:
    return {message.offset for message in cache.unfinished()}


def _in_work(cache: ProcessQueue[Delivery]) -> set[int]:
    """The offsets of the messages that a handler has begun and that are not finished, unless they wait to be delivered again."""
    return _unfinished(cache).difference(_waiting(cache))
