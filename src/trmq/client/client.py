"""`connect` and `Client`: the entry point of the client API.

    async with trmq.connect("127.0.0.1:9876") as mq, mq.producer(group="shop") as producer:
        await producer.send("orders", b"...", tag="paid", keys=["o-17"])

A context manager opens and closes each producer, consumer and reader. The client's connections and periodic tasks are shielded from the
program's cancellation, so that consumers can still commit and unregister. They end when the `connect` block ends.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Literal, Unpack, overload

import trio

from trmq.common.installation import needs_extra
from trmq.common.option_names import names_checked
from trmq.credentials import Credentials
from trmq.errors import CLIENT_CLOSED, ConfigError, ConnectionLost
from trmq.host import Address, Host
from trmq.message import TRACE_TOPIC
from trmq.route import rebalance
from trmq.runtime.signals import Broadcast
from trmq.wire.names import INNER_PRODUCER_GROUP, check_topic

from .admin.admin import Admin
from .consume.consumer import Consumer
from .consume.consumer_info import ConsumerRequests
from .consume.local_offsets import LocalOffsets
from .consume.serving import check_serving, serve
from .core.instance import Instance
from .core.parallel import ask_each
from .core.scopes import open_scope
from .fetch.offsets import BrokerOffsets, Offsets
from .health_check import Health, check_health
from .pop.lite_consumer import LiteConsumer, checked
from .pop.simple_consumer import PopOptions, SimpleConsumer, check_count, check_renewal, milliseconds
from .read.reader import Reader
from .send.checkers import DEFAULT_GROUP, Checker, Checkers, refuse_plain
from .send.failover import RETRIES
from .send.group_retry import GroupSender
from .send.message_trace import MessageTrace
from .send.outbox import Outbox
from .send.producer import Producer
from .send.send_buffer import BATCH_BYTES, BUFFER_BYTES, BUFFER_MESSAGES, BufferLimits
from .send.sender import SEND_TIMEOUT, Sender
from .topic import T, Topic
from .values.delivery import Delivery
from .values.messages import BODY_BYTES_MAX
from .values.namespace import check_namespace, full_name, within
from .values.options import (
    CALLBACK_TIMEOUT,
    DUPLICATE_WINDOW_S,
    PREFETCH_BYTES,
    ConsumerOptions,
    ConsumerSettings,
    FromWhere,
    NotGiven,
    QueueCallback,
    check,
    check_group_name,
    start_of,
    subscriptions_of,
    whole_ms,
)
from .values.packing import COMPRESS_OVER
from .values.process_queue import CacheLimits

if TYPE_CHECKING:
    from cattrs import BaseConverter
    from opentelemetry.metrics import MeterProvider
    from opentelemetry.trace import TracerProvider

logger = logging.getLogger("trmq.client")

Topics = str | Sequence[str] | Mapping[str, str]
STRATEGIES = {"average": rebalance.average, "circular": rebalance.circular, "consistent_hash": rebalance.consistent_hash}
STARTS: dict[object, FromWhere] = {name: where for where in (FromWhere.FIRST, FromWhere.LAST) for name in (where, where.name.lower())}
Format = Literal["json", "msgpack"]
MESSAGE_SIZE_MAX = 60 << 20
"""The highest `maxMessageSize` of a broker."""


def parse_name_servers(text: str | Sequence[str]) -> list[Address]:
    """The addresses in "host:port;host:port", or in a list. Raises `ConfigError` naming the part that is wrong."""
    found = []
    for part in [piece for entry in ([text] if isinstance(text, str) else text) for piece in entry.replace(",", ";").split(";")]:
        if not part.strip():
            continue
        host, _, port = part.strip().removeprefix("http://").rpartition(":")
        if not host or set(host) & set("/ ") or not (port.isascii() and port.isdigit()) or not 0 < int(port) < 65536:
            raise ConfigError(f"name server {part.strip()!r}: expected 'host:port', several separated by ';'")
        found.append((host.strip("[]"), int(port)))
    if not found:
        raise ConfigError("no name server address: give namesrv as 'host:port', several separated by ';'")
    return found


class Client:
    """Opens producers, consumers and readers, and holds `admin`. `connect` yields it."""

    def __init__(
        self,
        instance: Instance,
        drain_timeout: float,
        tracing: bool | TracerProvider = False,
        trace_topic: str = "",
        metrics: bool | MeterProvider = False,
    ) -> None:
        self._instance = instance
        producer_class, self._delivery_class = _classes(instance, tracing, metrics)
        self._drain_timeout = drain_timeout
        self._consumers: dict[Consumer, trio.Event] = {}
        """The consumers that are opening or open. Each event is set when its consumer has closed."""
        self._handlers: dict[Consumer, trio.CancelScope] = {}
        """The cancel scope of the handlers, for each consumer that `serve` opened."""
        self._opening: dict[Consumer, trio.CancelScope] = {}
        """The cancel scope of each consumer that is still opening. `stop` cancels it."""
        self._popping: dict[SimpleConsumer, tuple[trio.CancelScope, trio.Event]] = {}
        """The consumers that pop. Each has the cancel scope of its opening, and an event that is set when it has closed."""
        self._opened = Broadcast()
        self._left = self._stopping = False
        """`_left` says that the `connect` block is ending, and `_stopping` that `stop` was called."""
        instance.feature(ConsumerRequests)
        self._producer_class = within(instance.namespace, producer_class)
        self._trace = MessageTrace(instance, trace_topic) if trace_topic else None
        self._topics_producer: Producer | None = None
        self._at_end = AsyncExitStack()
        """Closes the producer of the typed topics when the `connect` block ends."""
        self._outboxes: dict[Outbox, None] = {}
        self.admin = within(instance.namespace, Admin)(instance)

    @property
    def client_id(self) -> str:
        """The name under which brokers and `trmq group show` know this client."""
        return self._instance.client_id

    # --- producers and typed topics

    @names_checked
    @asynccontextmanager
    async def producer(
        self,
        *,
        group: str = DEFAULT_GROUP,
        timeout: float = SEND_TIMEOUT,
        retries: int = RETRIES,
        compress_over: int | None = COMPRESS_OVER,
        create_topics: bool = True,
        avoid_slow: bool = False,
        retry_other_broker_when_not_stored_ok: bool = False,
        retry_in_group: float | None = None,
        then_other_groups: bool = False,
        keys_stay: bool = False,
        linger: float | None = None,
        max_batch_size: int = BATCH_BYTES,
        buffer_messages: int = BUFFER_MESSAGES,
        buffer_bytes: int = BUFFER_BYTES,
        checker: Checker | None = None,
        check_topics: Sequence[str] = (),
    ) -> AsyncIterator[Producer]:
        """A producer of `group`.

        `timeout`: seconds for one send with all its tries. `retries`: further tries on other brokers. `compress_over`: zlib compresses
        bodies above this many bytes (None: never). `create_topics`: let the broker create unknown topics (autoCreateTopicEnable).
        `avoid_slow`: avoid slow brokers for a while, like Java's sendLatencyFaultEnable. Failed brokers are always avoided.
        `retry_other_broker_when_not_stored_ok`: after a status other than SEND_OK (stored, but not flushed or replicated in time), store
        the message again on another broker. If no try gets SEND_OK, the last status is returned.
        `retry_in_group`: seconds for which a send with an unknown outcome is repeated at the same broker group, which can recognise it
        (duplicateWindowKeys). Then the send fails, or with `then_other_groups` it goes on at other groups and may be stored twice.
        `keys_stay`: a sharding key keeps its queue during an outage, and its sends fail. Otherwise it moves after some seconds.
        `linger`: seconds for which a message waits for others, so that they go in one batch of up to `max_batch_size` bytes. While
        `buffer_messages` or `buffer_bytes` are unanswered, further calls wait. Closing sends the buffer, and raises as `flush` does.
        `checker(message)` tells a broker the outcome of a transaction of `group`: True (commit), False (roll back) or None (not known yet).
        The brokers of the topics that this client has used can ask it, and those of `check_topics`. Without a `group`, it is
        asked only about `check_topics` and the topics of this producer's transactions.
        """
        if self._instance.remoting.closed:
            raise ConnectionLost(CLIENT_CLOSED, definite=True)
        if then_other_groups and retry_in_group is None:
            raise ConfigError("then_other_groups needs retry_in_group: without it, every retry goes to another broker group")
        if checker is not None:
            refuse_plain(checker)
        elif check_topics:
            logger.warning("check_topics has no effect without a checker: give producer(checker=...)")
        limits = BufferLimits(linger, max_batch_size, buffer_messages, buffer_bytes, compress_over)
        make = Sender if retry_in_group is None else partial(GroupSender, stay_s=retry_in_group, then_elsewhere=then_other_groups)
        sender = make(
            self._instance,
            group,
            retries=retries,
            timeout=timeout,
            compress_over=compress_over,
            create_topics=create_topics,
            avoid_slow=avoid_slow,
            retry_not_ok=retry_other_broker_when_not_stored_ok,
            keys_stay=keys_stay,
        )
        if self._trace is not None:
            sender.on_stored = partial(self._trace.sent, group)
        producers = self._instance.producers
        producers[group] = producers.get(group, 0) + 1
        # The answers to a heartbeat tell at which brokers a send may be repeated. Without a route there is no broker to ask, and the first
        # route causes a heartbeat anyway.
        if self._instance.table.routes:
            self._instance.heartbeats.send_soon()
        outbox = Outbox(sender, limits)
        self._outboxes[outbox] = None
        try:
            checking = trio.CancelScope()
            try:
                if checker is not None:
                    topics = [check_topics] if isinstance(check_topics, str) else check_topics
                    checking = await self._instance.nursery.start(self._instance.feature(Checkers).serve, sender, checker, topics)
                yield self._producer_class(sender, outbox)
            finally:
                checking.cancel()
                await self._close_producer(sender, outbox)
        except BaseException:
            outbox.log_unseen()
            raise
        outbox.raise_unseen()

    async def _close_producer(self, sender: Sender, outbox: Outbox) -> None:
        """Send the buffer, wait for the sends in flight, and unregister each group that no other producer of this client uses.

        All of that shares one `drain_timeout`, and also runs after a cancellation.
        """
        producers = self._instance.producers
        leave_by = trio.current_time() + self._drain_timeout
        with trio.CancelScope(deadline=leave_by, shield=True):
            await outbox.close()
        with trio.CancelScope(deadline=leave_by, shield=True):
            await sender.drain()
        del self._outboxes[outbox]
        for group in (sender.group, *sender.topic_groups):
            producers[group] -= 1
            if not producers[group]:
                del producers[group]
                with trio.CancelScope(deadline=leave_by, shield=True):
                    await self._instance.heartbeats.unregister(producer=group)

    @overload
    def topic(self, name: str, kind: type[T], *, codec: Format = "json", converter: BaseConverter | None = None) -> Topic[T]: ...
    @overload
    def topic(self, name: str, kind: object, *, codec: Format = "json", converter: BaseConverter | None = None) -> Topic[Any]: ...
    @names_checked
    def topic(self, name: str, kind: object, *, codec: Format = "json", converter: BaseConverter | None = None) -> Topic[Any]:
        """The topic `name`, with values of the type `kind`: an attrs class, a dataclass, a Pydantic model, a union, a list, and so on.

        `codec`: "json" or "msgpack". `converter`: a cattrs converter with your own hooks; begin with `trmq.make_converter()`. Raises
        `ConfigError` for a type that cannot be read from a message.

        >>> from dataclasses import dataclass
        >>> @dataclass
        ... class Order:
        ...     cents: int
        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq:
        ...         orders = mq.topic("orders", Order)
        ...         await orders.send(Order(990))
        ...         async with orders.consumer(group="billing", from_where="first") as consumer, await anext(consumer) as message:
        ...             print(message.value)
        >>> trio.run(main)
        Order(cents=990)
        """
        from .codec import Codec

        name = full_name(self._instance.namespace, name)
        return Topic(name, Codec(kind, codec, converter), self, self._instance, self._producer_of_topics)

    async def _producer_of_topics(self) -> Producer:
        """Return the producer that all typed topics share. The first call opens it. Raises `ConnectionLost` if the client is closed."""
        if self._topics_producer is None or self._instance.remoting.closed:
            self._topics_producer = await self._at_end.enter_async_context(self.producer())  # this never waits, and opens no scope
        return self._topics_producer

    # --- consumers and readers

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
        prefetch_bytes: int = PREFETCH_BYTES,
        max_reconsume_times: int | None = None,
        raise_errors: bool = False,
        duplicate_window: int = 0,
        duplicate_window_s: float = DUPLICATE_WINDOW_S,
        drain_timeout: float | None = None,
        decode: Callable[[bytes], object] | None = None,
        on_assigned: QueueCallback | None = None,
        on_revoked: QueueCallback | None = None,
        on_lost: QueueCallback | None = None,
        callback_timeout: float = CALLBACK_TIMEOUT,
    ) -> AsyncIterator[Consumer]:
        """A member of `group`, consuming `topic`: a name, several, or a mapping of names to filters. Iterate it with `async for`.

        `filter`: "*", tags like "paid || refunded", or `trmq.Sql("cents > 1000")`.
        `orderly`: one message of a queue at a time, in order, under a broker lock; a failing message blocks its queue.
        `broadcasting`: every member gets every message, keeps its progress in a local file, and retries nothing.
        `from_where`: where a new group starts: "last", "first", or "timestamp" with `from_ms`. `max_reconsume_times`: redeliveries before a
        message becomes a dead letter (None: the group's setting; by default 16, if orderly unlimited). `raise_errors`: `async with message`
        raises the exception again after the nack. `duplicate_window`: drop the copies of this many acknowledged messages, each for
        `duplicate_window_s` seconds. `decode(body)` makes each `message.value`; if it raises, the message becomes a dead letter with the
        reason. `prefetch_*`: cache limits per queue (1000, 100 MiB). The client's consumers also share a memory budget of 128 MiB, except
        those that give `prefetch_bytes` or raise `prefetch_messages`.

        Three callbacks get `(consumer, queues)`, one call at a time, each for up to `callback_timeout` seconds. `on_assigned`: this member
        has gained the queues, and may seek before their first message. If that fails five times, the consumer ends with the error.
        `on_revoked`: it still has them, but is giving them up. `on_lost`: it has lost them without notice.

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
        usual = CacheLimits()
        has_own_bytes = not isinstance(prefetch_bytes, NotGiven)
        bytes_max = prefetch_bytes if has_own_bytes else usual.bytes_max
        options = check(
            ConsumerOptions(
                group=group,
                subscriptions=subscriptions_of(topic, filter, instance.host.wall_ms()),
                orderly=orderly,
                broadcasting=broadcasting,
                from_where=from_where,
                from_ms=whole_ms("from_ms", from_ms or 0),
                pull_batch=pull_batch,
                limits=CacheLimits(prefetch_messages, bytes_max, None if orderly else 2 * prefetch_messages),
                has_own_limits=has_own_bytes or prefetch_messages > usual.messages_max,
                max_reconsume_times=max_reconsume_times,
                raise_errors=raise_errors,
                duplicate_window=duplicate_window,
                duplicate_window_s=duplicate_window_s,
                drain_timeout=self._drain_timeout if drain_timeout is None else drain_timeout,
                decode=decode,
                on_assigned=on_assigned,
                on_revoked=on_revoked,
                on_lost=on_lost,
                callback_timeout=callback_timeout,
                delivery_class=self._delivery_class,
            )
        )
        sender = Sender(instance, INNER_PRODUCER_GROUP, create_topics=False)
        files = LocalOffsets(instance.host, group, topics=[one.topic for one in options.subscriptions]) if broadcasting else None
        offsets: Offsets = files or BrokerOffsets(instance, group)
        # These end in reverse order: the pulls are cancelled, the consumer closes, the offset file is written, and the other tasks are
        # cancelled.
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
                consumer.block_ended()
        if consumer.failure is not None:
            raise consumer.failure

    async def _open(self, consumer: Consumer) -> None:
        """Open the consumer. After `stop`, this does not wait for the cluster, and a loop over the consumer ends at once."""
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
        """Close the consumer within its `drain_timeout`, also after a cancellation. Then wake the tasks that wait for its end."""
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

    @names_checked
    @asynccontextmanager
    async def simple_consumer(
        self,
        topic: Topics,
        *,
        group: str,
        filter: str = "*",
        invisible: float = 30.0,
        renew_for: float = 0.0,
        orderly: bool = False,
        from_where: FromWhere | str = FromWhere.LAST,
        batch: int = 1,
        raise_errors: bool = False,
    ) -> AsyncIterator[SimpleConsumer]:
        """A member of `group` that takes single messages from all queues, as workers take jobs. It needs brokers of RocketMQ 5.

        `invisible`: the seconds for which no other member gets a received message. Without an ack it then comes again. `orderly`: a queue
        gives nothing while one of its messages is invisible. `from_where`: where a new group starts, "last" or "first". `batch`: how many
        messages a loop fetches at once, up to 32; use more than 1 if a message takes only milliseconds. The other arguments are those of
        `consumer`.

        `renew_for`: for up to this many seconds, the consumer renews the invisible time of each received message until its ack or nack.
        So no other member gets a long job, and the job of a dead worker still comes again after `invisible`.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await producer.send("orders", b"o-17")
        ...         async with mq.simple_consumer("orders", group="packing", invisible=60, from_where="first") as consumer:
        ...             async with await anext(consumer) as message:
        ...                 print(message.body, message.reconsume_times)
        >>> trio.run(main)
        b'o-17' 0
        """
        check_group_name(group)
        check_count("batch", batch)
        if from_where not in STARTS:
            raise ConfigError(f"from_where={from_where!r}: give 'first' or 'last'; admin.reset_offset moves a group to a time")
        if orderly and batch > 1:
            raise ConfigError(
                "with orderly=True, a loop over the consumer takes one message at a time: leave out batch, or call receive() for several"
            )
        options = PopOptions(
            group=group,
            subscriptions=subscriptions_of(topic, filter, self._instance.host.wall_ms()),
            invisible_ms=milliseconds("invisible", invisible, 0.01),
            orderly=orderly,
            from_where=STARTS[from_where],
            batch=batch,
            raise_errors=raise_errors,
            renew_for=renew_for,
        )
        check_renewal(renew_for, invisible)
        async with self._popping_with(consumer := SimpleConsumer(self._instance, options, self._delivery_class)):
            yield consumer

    @names_checked
    @asynccontextmanager
    async def lite_consumer(
        self,
        topic: str,
        lite_topics: Iterable[str] | str = (),
        *,
        group: str,
        invisible: float = 30.0,
        renew_for: float = 0.0,
        raise_errors: bool = False,
    ) -> AsyncIterator[LiteConsumer]:
        """A member of `group` that receives these lite topics of the parent `topic`, each in order. It needs brokers of RocketMQ 5.5.

        The group must have the attribute `lite.bind.topic`. With `lite.sub.wildcard` it receives all lite topics: then name none here.
        The other arguments are those of `simple_consumer`.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await mq.admin.create_topic("chat", attributes={"message.type": "LITE"})
        ...         await mq.admin.create_group("web", attributes={"+lite.bind.topic": "chat"})
        ...         for session in ("ann", "bob"):
        ...             await producer.send("chat", f"hello {session}", lite_topic=session)
        ...         async with mq.lite_consumer("chat", ["bob"], group="web") as consumer:
        ...             async with await anext(consumer) as message:
        ...                 print(message.body)
        >>> trio.run(main)
        b'hello bob'
        """
        check_group_name(group)
        if not isinstance(topic, str):
            raise TypeError(f"a lite consumer has one parent topic: give a str, not {type(topic).__name__}")
        options = PopOptions(
            group=group,
            subscriptions=subscriptions_of(topic, "*", self._instance.host.wall_ms()),
            invisible_ms=milliseconds("invisible", invisible, 0.01),
            orderly=True,
            from_where=FromWhere.FIRST,
            batch=1,
            raise_errors=raise_errors,
            renew_for=renew_for,
        )
        check_renewal(renew_for, invisible)
        async with self._popping_with(consumer := LiteConsumer(self._instance, options, self._delivery_class, checked(lite_topics))):
            yield consumer

    @asynccontextmanager
    async def _popping_with(self, consumer: SimpleConsumer) -> AsyncIterator[None]:
        """Open a consumer that pops, for the time of the block. Closing it takes at most `drain_timeout`, also after a cancellation."""
        async with open_scope() as nursery:
            opening = trio.CancelScope()
            self._popping[consumer] = opening, (left := trio.Event())
            try:
                if self._stopping or self._left:
                    self._stop_popping()
                with opening:
                    await consumer.open(nursery)
                yield
            finally:
                with trio.move_on_after(self._drain_timeout, shield=True):
                    await consumer.finish()
                del self._popping[consumer]
                left.set()

    @names_checked
    @asynccontextmanager
    async def reader(self, topic: str, *, group: str | None = None, filter: str = "*") -> AsyncIterator[Reader]:
        """Read a topic's queues by offset, without joining a consumer group. `committed` and `commit` need a `group`.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await mq.admin.create_topic("orders", queues=1)
        ...         await producer.send_batch("orders", [b"a", b"b"])
        ...         async with mq.reader("orders") as reader:
        ...             print([(message.offset, message.body) for message in await reader.getmany(timeout=10)])
        >>> trio.run(main)
        [(0, b'a'), (1, b'b')]
        """
        if group is not None:
            check_group_name(group)
        (subscription,) = subscriptions_of(topic, filter, self._instance.host.wall_ms())
        reader = Reader(self._instance, subscription, group)
        await reader.open()
        try:
            yield reader
        finally:
            reader.closed = True

    # --- health and stopping

    async def health(self, *, timeout: float = 0.8) -> Health:
        """Ask the name servers and the brokers in use, and look at the consumers. It takes at most `timeout` seconds.

        A fault is reported, and not raised. Like every call, this one raises `ConnectionLost` after the client has closed.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq:
        ...         print(await mq.health(timeout=5))
        >>> trio.run(main)
        Health(ok=True, problems=(), warnings=())
        """
        if self._instance.remoting.closed:
            raise ConnectionLost(CLIENT_CLOSED, definite=True)
        if self._stopping or self._left:
            return Health(False, ("this client is stopping",))
        return await check_health(self._instance, self._consumers, self._popping, timeout)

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

    async def end_consumers(self) -> None:
        """Stop the consumers that other tasks still use when `connect` ends. Then send what open producers have buffered.

        The consumers get no new messages, finish the current ones, and commit. Slow `serve` handlers are cancelled while the connections
        are still open; otherwise their queues would stay locked. An application's own loop cannot be cancelled from here, so this method
        commits and unlocks its queues. Each of these waits has its own time limit.
        """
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
        if unaware := [consumer.notices for consumer in self._consumers if consumer.options.has_callbacks]:
            with trio.move_on_after(self._drain_timeout / 2, shield=True):
                await ask_each(unaware, lambda notices: notices.close())
        with trio.move_on_after(self._drain_timeout, shield=True):
            held = [(consumer.assignment, name) for consumer in self._consumers for name in sorted(consumer.assignment.brokers)]
            await ask_each(held, lambda each: each[0].hand_over(each[1], at_work=True))
        with trio.move_on_after(self._drain_timeout, shield=True):  # other tasks may still have producers open
            for outbox in list(self._outboxes):
                await outbox.sent()

    async def _until_left(self, consumers: list[Consumer]) -> None:
        """Wait until these consumers have closed, but at most for the longest `drain_timeout`. A cancellation does not end the wait."""
        longest = max([self._drain_timeout, *(consumer.options.drain_timeout for consumer in consumers)])
        with trio.move_on_after(longest, shield=True):
            for left in [self._consumers[consumer] for consumer in consumers]:
                await left.wait()


def _classes(instance: Instance, tracing: bool | TracerProvider, metrics: bool | MeterProvider) -> tuple[type[Producer], type[Delivery]]:
    """Set up OpenTelemetry, and return the classes of this client's producers and deliveries. Without it, a message runs no code for it."""
    if not (tracing or metrics):
        return Producer, Delivery
    from .tracing import TracedDelivery, TracedProducer, Tracing

    if tracing:
        instance.feature(Tracing).use(None if tracing is True else tracing)
    if not metrics:
        return TracedProducer, TracedDelivery
    from .metering import MeteredDelivery, MeteredProducer, MeteredTracedDelivery, MeteredTracedProducer, Meters

    meters = instance.feature(Meters)
    meters.use(None if metrics is True else metrics)
    instance.on_delivered = meters.delivered
    return (MeteredTracedProducer, MeteredTracedDelivery) if tracing else (MeteredProducer, MeteredDelivery)


@asynccontextmanager
async def connect(
    namesrv: str | Sequence[str],
    *,
    host: Host,
    credentials: Credentials | None = None,
    default_topic_queues: int = 4,
    drain_timeout: float = 5.0,
    tracing: bool | TracerProvider = False,
    metrics: bool | MeterProvider = False,
    namespace: str = "",
    message_trace: bool | str = False,
    max_message_size: int = BODY_BYTES_MAX,
) -> AsyncIterator[Client]:
    """Open a client for the cluster of these name servers ("host:port;host:port"). `trmq.connect` describes the arguments."""
    if not trio.lowlevel.in_trio_task():
        raise ConfigError("trmq.connect runs on Trio; in an asyncio program use trmq.aio.connect, which takes the same arguments")
    addresses = parse_name_servers(namesrv)
    if credentials is not None and not (isinstance(credentials, Credentials) and credentials.access_key and credentials.secret_key):
        raise ConfigError("credentials: give trmq.Credentials(access_key, secret_key), with two texts that are not empty")
    check_namespace(namespace)
    if not isinstance(max_message_size, int) or not 0 < max_message_size <= MESSAGE_SIZE_MAX:
        raise ConfigError(f"max_message_size={max_message_size!r}: give 1 to {MESSAGE_SIZE_MAX} bytes")
    trace_topic = TRACE_TOPIC if message_trace is True else message_trace or ""
    if trace_topic and (problem := check_topic(trace_topic)) is not None:
        raise ConfigError(f"message_trace: {problem}")
    if (tracing or metrics) and find_spec("opentelemetry") is None:
        raise ConfigError(f"{'tracing' if tracing else 'metrics='} {needs_extra('otel')}")
    async with open_scope() as nursery:
        shielded = trio.CancelScope(shield=True)
        opened, instances = trio.open_memory_channel[Instance](1)
        make = partial(Instance, host, addresses, default_topic_queues=default_topic_queues, body_bytes_max=max_message_size)
        nursery.start_soon(_serve_instance, shielded, make, opened)
        try:  # not `nursery.start`: when cancelled, it would wait for ever for this shielded task
            instance = await instances.receive()
            instance.remoting.credentials = credentials  # nothing has connected yet
            instance.namespace = namespace
            client = within(namespace, Client)(instance, drain_timeout, tracing, trace_topic, metrics)
            try:
                yield client
            finally:
                await client.end_consumers()
                await client._at_end.aclose()  # after the consumers, because their handlers send
                if client._trace is not None:
                    with trio.move_on_after(drain_timeout, shield=True):
                        await client._trace.flush()
                with trio.move_on_after(drain_timeout, shield=True):
                    await instance.aclose()
        finally:
            shielded.cancel()


async def _serve_instance(
    scope: trio.CancelScope, make: Callable[[trio.Nursery], Instance], opened: trio.MemorySendChannel[Instance]
) -> None:
    """Make the `Instance`, send it to `opened`, and run its tasks until `scope` is cancelled.

    `connect` gives a shielded scope, so the connections outlast a cancellation of the program.
    """
    with scope:
        async with trio.open_nursery() as nursery:
            instance = make(nursery)
            opened.send_nowait(instance)
            try:
                await instance.run()
            finally:  # a task that still drains gets ConnectionLost, not the error of a closed nursery
                with trio.CancelScope(shield=True):
                    await instance.aclose()
