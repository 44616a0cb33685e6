"""The part of `Client` that opens consumers, knows which are open, and stops them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from typing import Unpack

import trio

from trmq.errors import ConfigError
from trmq.option_names import names_checked
from trmq.route import rebalance
from trmq.signals import Broadcast
from trmq.wire.names import INNER_PRODUCER_GROUP

from .consume.consumer import Consumer
from .consume.consumer_info import ConsumerRequests
from .consume.local_offsets import LocalOffsets
from .consume.serving import check_serving, serve
from .core.instance import Instance
from .core.parallel import ask_each
from .core.scopes import open_scope
from .fetch.offsets import BrokerOffsets, Offsets
from .pop.simple_consumer import SimpleConsumer
from .send.message_trace import MessageTrace
from .send.sender import Sender
from .values.delivery import Delivery
from .values.options import DUPLICATE_WINDOW_S, ConsumerOptions, ConsumerSettings, FromWhere, check, start_of, subscriptions_of, whole_ms
from .values.process_queue import CacheLimits

Topics = str | Sequence[str] | Mapping[str, str]
STRATEGIES = {"average": rebalance.average, "circular": rebalance.circular, "consistent_hash": rebalance.consistent_hash}


class Consuming:
    def __init__(self, instance: Instance, drain_timeout: float, delivery_class: type[Delivery]) -> None:
        self._instance = instance
        self._delivery_class = delivery_class
        self._trace: MessageTrace | None = None
        self._drain_timeout = drain_timeout
        self._consumers: dict[Consumer, trio.Event] = {}
        """The consumers that are opening or open. Each event is set when its consumer has closed."""
        self._handlers: dict[Consumer, trio.CancelScope] = {}
        """The cancel scope of the handlers, for each consumer that `serve` opened."""
        self._opening: dict[Consumer, trio.CancelScope] = {}
        self._popping: dict[SimpleConsumer, tuple[trio.CancelScope, trio.Event]] = {}
        """Each with the scope of its opening, and an event that is set when it has closed."""
        self._opened = Broadcast()
        self._left = self._stopping = False
        instance.feature(ConsumerRequests)

    @property
    def client_id(self) -> str:
        """The name under which brokers and `trmq group show` know this client."""
        return self._instance.client_id

    @names_checked
    @asynccontextmanager
    async def consumer(
        self,
        topic: Topics,
        *,
        group: str,
        filter: str = "*",
        orderly: bool = False,
        broadcasting: bool = False,
        from_where: FromWhere | str = FromWhere.LAST,
        from_ms: float | None = None,
        strategy: str = "average",
        pull_batch: int = 32,
        prefetch_messages: int = 1000,
        prefetch_bytes: int = 100 << 20,
        max_reconsume_times: int | None = None,
        raise_errors: bool = False,
        duplicate_window: int = 0,
        duplicate_window_s: float = DUPLICATE_WINDOW_S,
        drain_timeout: float | None = None,
        decode: Callable[[bytes], object] | None = None,
    ) -> AsyncIterator[Consumer]:
        """A member of `group`, consuming `topic`: a name, several, or a mapping of names to filters. Iterate it with `async for`.

        `filter`: "*", tags like "paid || refunded", or `trmq.Sql("cents > 1000")`.
        `orderly`: one message of a queue at a time, in order, under a broker lock; a failing message blocks its queue.
        `broadcasting`: every member gets every message, keeps its progress in a local file, and retries nothing.
        `from_where`: where a new group starts: "last", "first", or "timestamp" with `from_ms`. `max_reconsume_times`: redeliveries before a
        message becomes a dead letter (None: the group's setting, 16 by default; unlimited if orderly). `raise_errors`: `async with message`
        raises the exception again after the nack. `prefetch_*`: cache limits per queue. `duplicate_window`: drop the copies of this many
        acknowledged messages, each for `duplicate_window_s` seconds. `decode(body)` makes each `message.value`; if it raises, the message
        becomes a dead letter with the reason.

        If the cluster is not up yet, this logs a warning and waits. Raises `ConfigError` or `RouteNotFound` before anything is consumed.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await producer.send("orders", b"o-17", tag="created", sharding_key="ann")
        ...         await producer.send("orders", b"o-18", tag="paid", sharding_key="ann")
        ...         async with mq.consumer("orders", group="billing", filter="paid", from_where="first") as consumer:
        ...             async with await anext(consumer) as message:
        ...                 print(message.body, (await mq.admin.members("billing"))[0]["clientId"] == mq.client_id)
        >>> trio.run(main)
        b'o-18' True
        """
        instance = self._instance
        if strategy not in STRATEGIES:
            raise ConfigError(f"strategy {strategy!r} is unknown; known are {', '.join(sorted(STRATEGIES))}")
        from_where = start_of(from_where, from_ms)
        options = check(
            ConsumerOptions(
                group=group,
                subscriptions=subscriptions_of(topic, filter, instance.host.wall_ms()),
                orderly=orderly,
                broadcasting=broadcasting,
                from_where=from_where,
                from_ms=whole_ms("from_ms", from_ms or 0),
                strategy=strategy,
                pull_batch=pull_batch,
                limits=CacheLimits(prefetch_messages, prefetch_bytes, None if orderly else 2 * prefetch_messages),
                max_reconsume_times=max_reconsume_times,
                raise_errors=raise_errors,
                duplicate_window=duplicate_window,
                duplicate_window_s=duplicate_window_s,
                drain_timeout=self._drain_timeout if drain_timeout is None else drain_timeout,
                decode=decode,
                delivery_class=self._delivery_class,
            )
        )
        sender = Sender(instance, INNER_PRODUCER_GROUP, create_topics=False)
        files = LocalOffsets(instance.host, group, topics=[one.topic for one in options.subscriptions]) if broadcasting else None
        offsets: Offsets = files or BrokerOffsets(instance, group)
        async with open_scope() as work, files or nullcontext(), AsyncExitStack() as after_pulls, open_scope() as pulls:
            consumer = Consumer(sender, options, offsets, STRATEGIES[strategy], pulls, work)
            if self._trace is not None:
                consumer.trace_to(self._trace)
            self._consumers[consumer] = trio.Event()
            after_pulls.push_async_callback(self._close, consumer)
            try:
                if self._left:
                    consumer.stop()
                await self._open(consumer)
                yield consumer
            finally:
                consumer.stop()

    async def _open(self, consumer: Consumer) -> None:
        """Open the consumer. After `stop` it waits for no cluster, and its loop ends at once."""
        try:
            with trio.CancelScope() as self._opening[consumer]:
                if not self._stopping:
                    await consumer.open()
        finally:
            del self._opening[consumer]
        if self._stopping:
            consumer.client_stops = True
            consumer.stop()
        self._opened.notify_all()

    async def _close(self, consumer: Consumer) -> None:
        if consumer.opened:
            with trio.move_on_after(consumer.options.drain_timeout, shield=True):
                await consumer.close()
        consumer.detach()
        self._handlers.pop(consumer, None)
        self._consumers.pop(consumer).set()

    async def serve(
        self,
        topic: Topics,
        handler: Callable[[Delivery], Awaitable[object]],
        *,
        group: str,
        concurrency: int = 16,
        ordered_by: str | None = None,
        decode: Callable[[bytes], object] | None = None,
        **options: Unpack[ConsumerSettings],
    ) -> None:
        """Consume until cancelled or stopped: up to `concurrency` calls of `handler(message)` at a time; returning acks, raising nacks.

        `ordered_by="sharding_key"`: messages with the same sharding key are handled one after the other, in the order they arrive here.
        `options` as for `consumer`. `consumer_of(group)` gives the consumer, to pause it or to seek.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         async def bill(message):
        ...             mq.stop()
        ...             print(message.body, mq.stopping, message.queue in (await mq.consumer_of("billing")).queues)
        ...         await producer.send("orders", b"o-17")
        ...         await mq.serve("orders", bill, group="billing", from_where="first")
        >>> trio.run(main)
        b'o-17' True True
        """
        check_serving(handler, concurrency, ordered_by)
        async with self.consumer(topic, group=group, decode=decode, **options) as consumer:
            with trio.CancelScope() as self._handlers[consumer]:
                await serve(consumer, handler, concurrency, ordered_by)

    async def consumer_of(self, group: str, *, timeout: float = 5.0) -> Consumer:
        """The open consumer of `group` in this client, such as the one behind `serve`. Raises `ConfigError` if none opens in time."""
        with trio.move_on_after(timeout):
            while not (found := [each for each in self._consumers if each.group == group and each.opened and each not in self._opening]):
                await self._opened.wait()
            return found[0]
        raise ConfigError(f"this client has no open consumer of group {group!r}: start mq.serve or mq.consumer for it first")

    def stop(self) -> None:
        """Begin a graceful stop, and return at once. `connect(..., stop_on_sigterm=True)` calls this at SIGTERM.

        No consumer hands out another message: each loop over one ends, and each `serve` returns when its handlers have finished. Handlers
        that take longer than `drain_timeout` are cancelled. Producers stay open, so handlers can still send.
        """
        self._stopping = True
        self._stop_popping()
        for consumer in self._consumers:
            consumer.client_stops = True
            if consumer in self._opening:
                self._opening[consumer].cancel()
            else:
                consumer.stop()
        for consumer, scope in self._handlers.items():
            scope.deadline = min(scope.deadline, trio.current_time() + consumer.options.drain_timeout)

    def _stop_popping(self) -> None:
        for consumer, (opening, _) in self._popping.items():
            opening.cancel()
            consumer.stop()

    @property
    def stopping(self) -> bool:
        """Whether `stop` was called. A loop that only sends can end on this."""
        return self._stopping

    async def _end_consumers(self) -> None:
        """Stop the consumers that other tasks still use when `connect` ends. They get no new messages, finish the current ones, and commit.
        Slow `serve` handlers are cancelled while the connections are open; otherwise their queues would stay locked. An application's own
        loop cannot be cancelled from here, so this method hands over its queues."""
        self._left = True
        self._stop_popping()
        for consumer in self._consumers:
            consumer.stop()
        await self._until_left([consumer for consumer in self._consumers if consumer.opened])
        for scope in self._handlers.values():
            scope.cancel()
        await self._until_left(list(self._handlers))
        with trio.move_on_after(self._drain_timeout, shield=True):
            for _, left in list(self._popping.values()):
                await left.wait()
        with trio.move_on_after(self._drain_timeout, shield=True):
            held = [(consumer.assignment, name) for consumer in self._consumers for name in sorted(consumer.assignment.brokers)]
            await ask_each(held, lambda each: each[0].hand_over(each[1], at_work=True))

    async def _until_left(self, consumers: list[Consumer]) -> None:
        longest = max([self._drain_timeout, *(consumer.options.drain_timeout for consumer in consumers)])
        with trio.move_on_after(longest, shield=True):
            for left in [self._consumers[consumer] for consumer in consumers]:
                await left.wait()
