"""`Consumer`: an async iterator over the messages of a group's topics.

One puller task per queue fills the caches, and `async for` takes from the queues in turn. An orderly queue gives its next message only
after the previous one is acked or nacked. A message leaves its cache in the step in which the application gets it, so a cancellation loses
no message. An ack frees the message's offset, and a nack goes to `Redelivery`.

A closing consumer takes no new queues or messages. It calls `on_revoked`. It finishes its nacks, commits and unlocks, at all brokers in
parallel. Then it unregisters. This takes at most `drain_timeout` seconds, also after a cancellation. Unfinished messages go back to
the group.

Source: `ConsumeMessageConcurrentlyService`, `ConsumeMessageOrderlyService`; ref:client#4 to #6.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from typing import Generic, Self

import trio

from trmq.client.core.first_routes import first_routes
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import ask_each
from trmq.client.fetch.filter_check import check_filters
from trmq.client.fetch.membership import GroupMembership
from trmq.client.fetch.offsets import Offsets
from trmq.client.fetch.stall_warnings import StallWarnings
from trmq.client.send.message_trace import MessageTrace
from trmq.client.send.sender import Sender
from trmq.client.values.delivery import DECIDED, OPEN, Delivery, V, packed_copy, pytest_phase, repack
from trmq.client.values.filters import Subscription, subscribe
from trmq.client.values.memory_budget import BUDGET_BYTES, Account, MemoryBudget
from trmq.client.values.options import ConsumerOptions
from trmq.client.values.process_queue import ProcessQueue, caches_by_broker
from trmq.client.values.retry import reason_of
from trmq.common.key_window import KeyWindow
from trmq.errors import CLIENT_CLOSED, ConfigError, ConnectionLost
from trmq.message import MessageQueue
from trmq.wire.bodies.client import ConsumerData

from .assignment import Assignment
from .broker_tasks import BrokerTasks
from .controls import Controls
from .dedup_window import DedupWindow
from .notices import Notices
from .puller import Puller
from .ready_queues import ReadyQueues
from .rebalancer import Rebalancer, Strategy
from .redelivery import Redelivery

logger = logging.getLogger("trmq.client")

STOPPED_WAIT = 0.1
"""After `Client.stop`, `receive` waits this long, so that a loop around it does not spin."""
ENDING = 1.0
"""A cancellation or Ctrl-C that ends a handler may also close its consumer. The nack waits this many seconds to find out."""


def shared_budget(instance: Instance) -> MemoryBudget:
    """Make the budget of a client's consumers, for `Instance.feature`."""
    return MemoryBudget(BUDGET_BYTES)


def _time_left() -> float:
    return max(0.0, trio.current_effective_deadline() - trio.current_time())


class Consumer(Controls, Generic[V]):
    """A member of a consumer group, made by `Client.consumer`. Iterate it from one task or from several; each message goes to one of them.

    It connects a consumer's parts: the pullers, the assignment, and the acks and nacks of its messages all call it.
    """

    def __init__(
        self, sender: Sender, options: ConsumerOptions, offsets: Offsets, strategy: Strategy, pulls: trio.Nursery, work: trio.Nursery
    ) -> None:
        """Make the parts; `open` starts them.

        The nursery `pulls` gets the pullers and the periodic tasks, and `work` the nacks and commits.

        When the consumer leaves, the caller cancels `pulls`, calls `close`, and then cancels `work`.
        """
        super().__init__(offsets, self.gained, self._cancel_pull)
        self.instance = instance = sender.instance
        self.options = options
        self.group = options.group
        self.pull_batch = options.pull_batch
        self.raise_errors = options.raise_errors
        self.opened_in = pytest_phase()
        self.commits_with_pull = not options.broadcasting and not options.orderly  # see `Assignment.commit`
        self.started_ms = instance.host.wall_ms()
        self.client_stops = False
        """`Client.stop` was called. `receive` then returns None, and does not raise."""
        self.acked_count = 0
        self.nacked_count = 0
        wanted = list(options.subscriptions)
        if not options.broadcasting:
            wanted.append(subscribe(options.retry_topic, "*", self.started_ms))
        self.subscriptions: tuple[Subscription, ...] = tuple(wanted)
        self._membership = GroupMembership(instance, self, self.group, self.subscriptions, self.rebalance_soon)
        self.stall_warnings = StallWarnings(options.group)
        self.account = Account(None if options.has_own_limits else instance.feature(shared_budget), self._is_dry)
        self.assignment = Assignment(instance, options, offsets, self)
        self.notices = Notices(
            consumer=self,
            options=options,
            has_lapsed=self._has_lapsed,
            on_open=self._pull_announced,
            on_revoked=self.rebalance_soon,
            on_failure=self._fail,
        )
        self.failure: Exception | None = None
        """The error of `on_assigned` that has ended this consumer. `Client.consumer` raises it."""
        self.ready = ReadyQueues(self.assignment.may_use, self.account.urgent.start)
        size = options.duplicate_window
        seconds = options.duplicate_window_s
        self.dedup = DedupWindow(KeyWindow(size, seconds), self._finish, self._offer_again) if size else None
        self.take_nowait = self.ready.take_nowait if self.dedup is None else partial(self.dedup.take, self.ready)
        """Returns the next cached message, or None. The duplicate window, `decode`, the metrics and the message trace each wrap it."""
        if options.decode is not None:
            self.take_nowait = partial(self._take_decoded, self.take_nowait, options.decode)
        if instance.on_delivered is not None:
            is_plain = self.take_nowait == self.ready.take_nowait
            self.take_nowait = partial(self._take_counted, self.take_nowait)
            if is_plain:  # `trmq.sync` can then still lend the messages: it takes them from `ready` afterwards, which counts them
                vars(self.ready)["take_nowait"] = self.take_nowait
        self._trace: MessageTrace | None = None
        self.opened = self.closed = False
        self._rebalancer = Rebalancer(instance, options, self.assignment, strategy, self)
        self._pulls: dict[ProcessQueue[Delivery], trio.CancelScope] = {}
        self._pull_nursery = pulls
        self._tasks = BrokerTasks(work)
        self.redelivery = Redelivery(sender, options, self.ready, self._tasks, pulls)

    # --- opening and leaving, driven by Client.consumer

    def trace_to(self, trace: MessageTrace) -> None:
        """Report each delivery, ack and nack to this message trace."""
        self._trace = trace
        self.take_nowait = partial(trace.take, self.group, self.take_nowait)

    async def open(self) -> None:
        """Register the group with the brokers and start."""
        self._membership.refuse_second()
        await first_routes(self.instance, [subscription.topic for subscription in self.options.subscriptions], self.group)
        await check_filters(self.instance, self.options.subscriptions, self.group)
        if self.ready.stopped:
            raise ConnectionLost(CLIENT_CLOSED, definite=True)
        self._membership.join()
        self.opened = True
        await self.instance.heartbeats.send()
        if self.options.has_callbacks:
            self._tasks.nursery.start_soon(self.notices.run)
        self._pull_nursery.start_soon(self._rebalancer.run, self._tasks.nursery)
        self._pull_nursery.start_soon(self._keep_committing)
        await self._rebalancer.begin()

    def stop(self) -> None:
        """Deliver no more messages: every `async for` over this consumer ends."""
        self.ready.stop()
        self._rebalancer.freeze()

    def block_ended(self) -> None:
        """The application has left this consumer's block. It may never decide about the messages that it has, so `wait_idle` returns."""
        self._has_block_ended = True
        for cache in self.assignment.held():
            cache.wake_watchers()

    async def close(self) -> None:
        """Call `on_revoked`, finish nacks, commit, unlock and unregister, after the pulls have ended. The caller sets the time limit.

        The callbacks get half of the time. A quarter of the rest is kept for unregistering. Without that step, the other members would not
        get our queues.
        """
        with trio.move_on_after(_time_left() / 2):
            await self.notices.close()
        left = _time_left()
        names = self.assignment.brokers | self._tasks.brokers()
        try:
            await ask_each(sorted(names), partial(self._hand_over, left / 2), patience=left * 3 / 4)
        finally:  # if the time is over, the group is unregistered after the next heartbeat
            self._membership.withdraw()
            await self.instance.heartbeats.unregister(consumer=self.group)

    async def _hand_over(self, patience: float, broker_name: str) -> None:
        """Wait up to `patience` seconds for the tasks of this broker, such as nacks. Then commit and unlock its queues."""
        with trio.move_on_after(patience):
            await self._tasks.finished(broker_name)
        await self.assignment.hand_over(broker_name)
        # This member has nacked messages, but has never had its share of the retry topic. So the group may have no offset there, and a
        # resend of dead letters would conclude that the group does not read that topic.
        if self.nacked_count and not self.options.broadcasting and self.options.retry_topic not in self._rebalancer.shared:
            await self._mark_retry_topic(broker_name)

    async def _mark_retry_topic(self, broker_name: str) -> None:
        """Give the group an offset in its retry topic, at a running master of this broker group."""
        instance = self.instance
        for subscription in self.options.subscriptions:
            name = instance.home(MessageQueue(subscription.topic, broker_name, 0))  # an offset at any one broker is enough
            if (master := instance.live_master(subscription.topic, name)) is not None:
                await self._membership.mark_retry_topic(name, master)
                return

    def detach(self) -> None:
        """Cancel the remaining tasks, and drop all queues without a commit. This is the last step of closing, and never waits."""
        self.closed = True
        self._tasks.cancel()
        self.notices.cancel()
        for cache in self.assignment.held():
            cache.drop()
        self.account.close()
        self._membership.withdraw()

    # --- iteration

    def _is_dry(self) -> bool:
        return not self.ready.caches

    def __aiter__(self) -> Self:
        if self.closed:
            raise ConnectionLost("this consumer is closed: receive inside its `with` block, or open another", definite=True)
        return self

    async def __anext__(self) -> Delivery[V]:
        await self.ready.yield_sometimes()
        while not self.ready.stopped:
            message = self.take_nowait()
            if message is not None:
                return message
            if self.ready.caches:  # after a long run of duplicates, or a message that `decode` has refused
                await self.ready.pass_turn()
            else:
                await self.ready.readers.park()  # no other checkpoint: a task cancelled there would lose its wake-up
        raise StopAsyncIteration

    async def receive(self, timeout: float | None = None) -> Delivery[V] | None:
        """The next message, or None if none comes within `timeout` seconds. After `Client.stop` it is None, also without a timeout.

        Raises `ConnectionLost` if the consumer is closed.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         sent = await producer.send("orders", b"o-17")
        ...         async with mq.consumer("orders", group="billing", from_where="first") as consumer:
        ...             await consumer.assigned()
        ...             async with await consumer.receive(timeout=30) as message:
        ...                 print(message.body, sent.queue in consumer.queues)
        ...             print(await consumer.receive(timeout=0))
        ...             consumer.stop()
        ...             print([message async for message in consumer])
        >>> trio.run(main)
        b'o-17' True
        None
        []
        """
        with trio.move_on_after(inf if timeout is None else max(timeout, 0)):
            async for message in self:
                return message
            if self.client_stops:
                await trio.sleep(STOPPED_WAIT)
                return None
            raise ConnectionLost("this consumer is closed: receive inside its `with` block", definite=True)
        return self.take_nowait()

    async def receive_many(self, max_messages: int = 32, *, timeout: float | None = None) -> list[Delivery[V]]:
        """Wait for a message as `receive` does, and add those that are cached already. [] if none comes in time.

        Ack or nack each one: only the nacked ones come again. An orderly consumer gives at most one message of each queue.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await producer.send_batch("orders", [b"a", b"b", b"c"])
        ...         async with mq.consumer("orders", group="billing", from_where="first") as consumer:
        ...             good, bad = await consumer.receive_many(2)
        ...             await good.ack()
        ...             await bad.nack()
        ...             print(good.body, bad.body)
        >>> trio.run(main)
        b'a' b'b'
        """
        if max_messages < 1:
            raise ConfigError(f"max_messages={max_messages}: must be at least 1")
        found = [] if (first := await self.receive(timeout)) is None else [first]
        while 0 < len(found) < max_messages and (message := self.take_nowait()) is not None:
            found.append(message)
        return found

    def _take_decoded(self, take: Callable[[], Delivery | None], decode: Callable[[bytes], object]) -> Delivery | None:
        """Take the next message and decode its body into `value`. Each try of a message gets a value of its own.

        Returns None if there is no message, or if `decode` raises: then the message is refused.
        """
        if (message := take()) is not None:
            try:
                message.value = decode(message.body)
            except Exception as error:
                self._refuse(message, reason_of(error))
                return None
        return message

    def _take_counted(self, take: Callable[[], Delivery | None]) -> Delivery | None:
        """Take the next message, and report it to the client's metrics."""
        if (message := take()) is not None and self.instance.on_delivered is not None:
            self.instance.on_delivered(self.group, message)
        return message

    def take_again(self, message: Delivery) -> Delivery | None:
        """For `serve`: the next try of a message that was put back, if no other worker has taken it."""
        take: Callable[[], Delivery | None] = partial(message.cache.take_again, message)
        if (decode := self.options.decode) is not None:
            take = partial(self._take_decoded, take, decode)
        if self.instance.on_delivered is not None:
            take = partial(self._take_counted, take)
        return take() if self._trace is None else self._trace.take(self.group, take)

    def take_up(self, message: Delivery) -> bool:
        """For `serve`: open a message that has waited for its sharding key. Returns False if `decode` refuses it now."""
        message.state = OPEN
        message.cache.retry_pull()  # its wait may have kept its queue from being pulled
        if (decode := self.options.decode) is None or hasattr(message, "value"):
            return True
        return self._take_decoded(lambda: message, decode) is not None

    @property
    def queues(self) -> tuple[MessageQueue, ...]:
        """The queues this member holds now (its retry queues included)."""
        return tuple(self.assignment.caches)

    async def assigned(self) -> None:
        """Wait until the first allocation is done."""
        await self._rebalancer.first_round.wait()

    # --- calls from the pullers and the assignment

    def offer(self, cache: ProcessQueue[Delivery]) -> None:
        self.ready.offer(cache)

    def moved(self, cache: ProcessQueue[Delivery], to: int, *, reset: bool) -> None:
        """Continue at `to`, because our offset is outside the broker's queue or was `reset`.

        If our offset is beyond the end, Apache's brokers name the end. trmq's brokers name the offset at which the two logs diverge.
        """
        logger.warning(
            "the offset of %s was moved from %d to %d by the broker, because it was reset or lay outside the queue: the consumer "
            "continues at the new offset or before it, so messages may be delivered again",
            cache.queue,
            cache.pull_offset,
            to,
        )
        if to > cache.pull_offset and not reset:
            cache.add((), to)  # keep the cached messages: the broker has deleted them, and those up to `to`
            return
        if reset and self.dedup is not None:
            self.dedup.forget()
        # The broker names the end of its queue, and that is below our offset. It has lost messages, and may have stored new ones since.
        shorter = not reset and 0 < to == cache.max_offset < cache.pull_offset
        if to < cache.pull_offset and not reset:
            to = min(to, cache.commit_offset)  # unfinished messages below `to` must still be delivered
        for dropped in self.assignment.drop_moved({cache.queue: to}):
            self._tasks.start(
                cache.queue.broker_name, self.assignment.resume_after_loss if shorter else self.assignment.resume_at, dropped, to
            )

    def reset(self, table: dict[MessageQueue, int]) -> None:
        """A tool moved the group: drop these queues, store the new offsets and take the queues again."""
        if self.dedup is not None:
            self.dedup.forget()
        for cache in self.assignment.drop_moved(table):
            self._tasks.start(cache.queue.broker_name, self.assignment.resume_at, cache, table[cache.queue])

    def gained(self, cache: ProcessQueue[Delivery], subscription: Subscription) -> None:
        """Start a puller for a queue that this member has got, unless the queue waits for a callback."""
        if self.notices.holds(cache.queue):
            cache.suspended = True
            return
        cache.suspended = cache.queue in self._pauses
        scope = self._pulls[cache] = trio.CancelScope()
        self._pull_nursery.start_soon(self._pull, scope, Puller(self, cache, subscription))

    async def _pull(self, scope: trio.CancelScope, puller: Puller) -> None:
        with scope:
            await puller.run()

    def _cancel_pull(self, cache: ProcessQueue[Delivery]) -> None:
        if (scope := self._pulls.pop(cache, None)) is not None:
            scope.cancel()

    def lost(self, cache: ProcessQueue[Delivery]) -> None:
        """Stop pulling a queue that was dropped, and delivering its messages."""
        self._cancel_pull(cache)
        if self.dedup is not None:
            self.dedup.lost(cache)
        self.ready.prune(len(self.assignment.caches))
        if cache.queue not in self.assignment.caches:  # else a seek has only replaced its cache
            self.notices.dropped(cache.queue)

    # --- the application's callbacks

    def revoke(self, queues: Sequence[MessageQueue]) -> None:
        """Stop pulling and delivering these queues, and have `on_revoked` called for them."""
        self.notices.revoke(queues)
        for queue in queues:
            self._cancel_pull(self.assignment.caches[queue])
        self._apply_pauses()

    def _pull_announced(self, queues: Sequence[MessageQueue]) -> None:
        """Start pulling the queues whose `on_assigned` has returned. A seek that is under way does that itself, when it ends."""
        for queue in queues:
            cache = self.assignment.caches[queue]
            if cache.sought is None and not self.ready.stopped:
                self.gained(cache, self._subscription(queue))

    def _has_lapsed(self, queue: MessageQueue) -> bool:
        return self.options.orderly and not self.assignment.locks.holds(self.assignment.caches[queue].lease)

    def _fail(self, error: Exception) -> None:
        """Cancel the block of `Client.consumer`, which then closes this consumer and raises `error`."""
        self.failure = error
        self.stop()
        self._pull_nursery.cancel_scope.cancel()

    # --- the application's decisions about a message: ack, nack or put back

    def acked(self, message: Delivery) -> None:
        """Count an ack, and let the queue's committed offset pass the message."""
        self.acked_count += 1
        if self.closed:
            self.stall_warnings.acked_late()
        elif self._trace is not None:
            self._trace.handled(self.group, message, success=True)
        self._finish(message)
        if self.dedup is not None and not self.closed:  # the window needs Trio's clock; under `aio` or `sync`, Trio may have ended
            self.dedup.acked(message)

    def _finish(self, message: Delivery) -> None:
        """Mark the message as finished. An orderly queue then offers its next message."""
        cache = message.cache
        cache.finish(message)
        if cache.orderly:
            self.ready.advance(cache)

    def nacked(self, message: Delivery, delay_level: int) -> None:
        """Count a nack, and arrange the retry: here for an orderly queue, and otherwise through the broker.

        A broadcast message gets no retry. Nor does one of a dropped queue: the queue's next owner delivers it.
        """
        self.nacked_count += 1
        if self._trace is not None and not self.closed:
            self._trace.handled(self.group, message, success=False)
        if self.dedup is not None:
            self.dedup.not_acked(message)
        cache = message.cache
        if cache.dropped:
            cache.free()
        elif self.options.broadcasting:
            logger.warning("%r failed; a broadcast message is not retried", message)
            cache.finish(message)
        elif cache.orderly:
            self.redelivery.retry_in_place(message, delay_level)
        else:
            self._tasks.start(message.queue.broker_name, self.redelivery.give_back, packed_copy(message), delay_level)

    def _refuse(self, message: Delivery, reason: str) -> None:
        """Make a dead letter of a message that cannot be decoded. A broadcasting consumer skips it instead.

        The application never sees the message. It stays unfinished until its dead letter is stored.
        """
        repack(message)
        message.failure = reason
        message.state = DECIDED
        self.nacked_count += 1
        if self.dedup is not None:
            self.dedup.not_acked(message)
        if self.options.broadcasting:
            logger.warning("%r is skipped, because a broadcasting group has no dead letters: %s", message, reason)
            message.cache.finish(message)
        else:
            self._tasks.start(message.queue.broker_name, self.redelivery.refuse, message)

    def put_back(self, message: Delivery) -> None:
        """Deliver the message again, without counting a try."""
        if self.dedup is not None:
            self.dedup.not_acked(message)
        self._offer_again(message)

    def _offer_again(self, message: Delivery) -> None:
        message.cache.put_back(message.again())
        self.ready.offer(message.cache)

    def abandoned(self, message: Delivery) -> None:
        """Decide about a message whose handler was cancelled.

        If this consumer keeps running, the message is nacked after `ENDING`. If the consumer closes too, nothing is recorded, and the
        queue's next owner gets the message.
        """
        if not self.ready.stopped:
            self._pull_nursery.start_soon(self._decide_abandoned, message)

    async def _decide_abandoned(self, message: Delivery) -> None:
        await trio.sleep(ENDING)
        if not self.ready.stopped:
            self.nacked(message, 0)

    def after_failure(self, message: Delivery) -> str:
        """Say for the log what happens next to a message that has failed."""
        return self.options.after_failure(message.reconsume_times)

    # --- periodic work, and requests from brokers

    def brokers_changed(self) -> None:
        self.assignment.brokers_changed()

    async def _keep_committing(self) -> None:
        """Commit the offsets every `commit_interval`, and check for stalled queues and for a pause of this process. Never returns."""
        while True:
            self.assignment.check_for_pause(self.options.commit_interval)
            await trio.sleep(self.options.commit_interval)
            self.stall_warnings.look(self.assignment.caches.values())
            # A queue that waits for `on_revoked` may have its next owner already, whose progress a commit would undo.
            staying = [cache for cache in self.assignment.caches.values() if not self.notices.is_leaving(cache.queue)]
            for name, caches in caches_by_broker(staying, self.instance.home).items():
                if self.options.orderly:
                    self._tasks.start(name, partial(self.assignment.commit, caches, confirmed=True))  # `close` waits for its answer
                else:
                    await self.assignment.commit(caches, confirmed=False)

    def rebalance_soon(self) -> None:
        self.assignment.rebalance_soon()

    def heartbeat(self) -> ConsumerData:
        return self._membership.consumer_data("CONSUME_PASSIVELY", self.options.from_where, broadcasting=self.options.broadcasting)
