"""`connect` and `Client`: the entry point of the client API.

    async with trmq.connect("127.0.0.1:9876") as mq, mq.producer(group="shop") as producer:
        await producer.send("orders", b"...", tag="paid", keys=["o-17"])

A context manager opens and closes each producer, consumer and reader. The client's connections and periodic tasks are shielded from the
program's cancellation, so that consumers can still commit and unregister. They end when the `connect` block ends.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Literal, overload

import trio

from trmq.credentials import Credentials
from trmq.errors import CLIENT_CLOSED, ConfigError, ConnectionLost
from trmq.host import Address, Host
from trmq.message import TRACE_TOPIC
from trmq.option_names import names_checked
from trmq.wire.names import check_topic

from .admin.admin import Admin
from .core.instance import Instance
from .core.scopes import open_scope
from .health_check import Health, check_health
from .popping import Popping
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
from .values.options import check_group_name, subscriptions_of
from .values.packing import COMPRESS_OVER

if TYPE_CHECKING:
    from cattrs import BaseConverter
    from opentelemetry.trace import TracerProvider

logger = logging.getLogger("trmq.client")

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


class Client(Popping):
    """Opens producers, consumers and readers, and holds `admin`. `connect` yields it."""

    def __init__(self, instance: Instance, drain_timeout: float, tracing: bool | TracerProvider = False, trace_topic: str = "") -> None:
        producer_class, delivery_class = _classes(instance, tracing)
        super().__init__(instance, drain_timeout, delivery_class)
        self._producer_class = within(instance.namespace, producer_class)
        self._trace = MessageTrace(instance, trace_topic) if trace_topic else None
        self._topics_producer: Producer | None = None
        self._at_end = AsyncExitStack()
        self._outboxes: dict[Outbox, None] = {}
        self.admin = within(instance.namespace, Admin)(instance)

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
        )
        if self._trace is not None:
            sender.on_stored = partial(self._trace.sent, group)
        producers = self._instance.producers
        producers[group] = producers.get(group, 0) + 1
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
        producers, leave_by = self._instance.producers, trio.current_time() + self._drain_timeout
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
        if self._topics_producer is None or self._instance.remoting.closed:
            self._topics_producer = await self._at_end.enter_async_context(self.producer())  # this never waits, and opens no scope
        return self._topics_producer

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

    async def end_consumers(self) -> None:
        """End the consumers that other tasks still use when `connect` ends. Then send what their producers have buffered."""
        await self._end_consumers()
        with trio.move_on_after(self._drain_timeout, shield=True):  # other tasks may still have producers open
            for outbox in list(self._outboxes):
                await outbox.sent()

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


def _classes(instance: Instance, provider: bool | TracerProvider) -> tuple[type[Producer], type[Delivery]]:
    """The classes of this client's producers and deliveries. Without tracing, a message runs no code for it."""
    if not provider:
        return Producer, Delivery
    from .tracing import TracedDelivery, TracedProducer, Tracing

    instance.feature(Tracing).use(None if provider is True else provider)
    return TracedProducer, TracedDelivery


@asynccontextmanager
async def connect(
    namesrv: str | Sequence[str],
    *,
    host: Host,
    credentials: Credentials | None = None,
    default_topic_queues: int = 4,
    drain_timeout: float = 5.0,
    tracing: bool | TracerProvider = False,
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
    if tracing and find_spec("opentelemetry") is None:
        raise ConfigError("tracing needs OpenTelemetry: install trmq with the extra [otel]")
    async with open_scope() as nursery:
        shielded = trio.CancelScope(shield=True)
        opened, instances = trio.open_memory_channel[Instance](1)
        make = partial(Instance, host, addresses, default_topic_queues=default_topic_queues, body_bytes_max=max_message_size)
        nursery.start_soon(_serve_instance, shielded, make, opened)
        try:  # not `nursery.start`: when cancelled, it would wait for ever for this shielded task
            instance = await instances.receive()
            instance.remoting.credentials = credentials  # nothing has connected yet
            instance.namespace = namespace
            client = within(namespace, Client)(instance, drain_timeout, tracing, trace_topic)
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
    with scope:
        async with trio.open_nursery() as nursery:
            instance = make(nursery)
            opened.send_nowait(instance)
            try:
                await instance.run()
            finally:  # a task that still drains gets ConnectionLost, not the error of a closed nursery
                with trio.CancelScope(shield=True):
                    await instance.aclose()
