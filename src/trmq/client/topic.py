"""`Topic`: sends and receives the values of one type. It adds a `Codec` to the client's producers and consumers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Any, Generic, Protocol, TypeVar, Unpack

from trmq.errors import ConfigError
from trmq.wire.names import check_topic

from .consume.consumer import Consumer
from .core.instance import Instance
from .send.producer import Producer
from .values.delivery import Delivery
from .values.messages import Message, MessageOptions, SendResult, make_message
from .values.options import ConsumerSettings

T = TypeVar("T")


class Coding(Protocol):
    """The part of `Codec` that a topic uses."""

    def encode(self, value: object) -> bytes: ...
    def decode(self, body: bytes) -> Any: ...


class TopicOwner(Protocol):
    """The part of a client that a topic uses."""

    @property
    def consumer(self) -> Callable[..., AbstractAsyncContextManager[Consumer]]: ...
    @property
    def serve(self) -> Callable[..., Awaitable[None]]: ...


class Topic(Generic[T]):
    """Made by `Client.topic`. It needs no closing, and any number of tasks may use it.

    >>> async def main():
    ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
    ...         prices = mq.topic("prices", list[int])
    ...         print(prices.name, prices.encode([990, 5]), prices.decode(b"[7]"))
    ...         await prices.send([990], sharding_key="ann")
    ...         await producer.send(prices.prepare([5], sharding_key="ann"))
    ...         async with prices.consumer(group="billing", from_where="first") as consumer, await anext(consumer) as message:
    ...             print("first:", message.value)
    ...         async def bill(message):
    ...             print("then:", message.value)
    ...             mq.stop()
    ...         await prices.serve(bill, group="billing")
    >>> trio.run(main)
    prices b'[990,5]' [7]
    first: [990]
    then: [5]
    """

    def __init__(
        self, name: str, codec: Coding, client: TopicOwner, instance: Instance, producer: Callable[[], Awaitable[Producer]]
    ) -> None:
        if (problem := check_topic(name)) is not None:
            raise ConfigError(problem)
        self._name = name
        self._codec = codec
        self._client = client
        self._instance = instance
        self._producer = producer

    @property
    def name(self) -> str:
        """The topic's name."""
        return self._name

    def encode(self, value: T) -> bytes:
        """The body for this value. Raises `MessageIllegal`, which names the field, if the value does not fit the type."""
        return self._codec.encode(value)

    def decode(self, body: bytes) -> T:
        """The value in a body, for messages from a reader. Raises `MessageIllegal`, which names the field, if the body does not fit."""
        value: T = self._codec.decode(body)
        return value

    def prepare(self, value: T, **options: Unpack[MessageOptions]) -> Message:
        """A checked message for any producer of your own: `producer.send(orders.prepare(order))`. Nothing is sent."""
        return make_message(self._name, self.encode(value), self._instance.new_key(), self._instance.body_bytes_max, **options)

    async def send(self, value: T, *, timeout: float | None = None, **options: Unpack[MessageOptions]) -> SendResult:
        """Like `Producer.send`, with a producer that has the default settings and closes with the client.

        Raises `MessageIllegal` before anything is sent if the value does not fit the type.
        """
        message = self.prepare(value, **options)
        return await (await self._producer()).send(message, timeout=timeout)

    def consumer(self, *, group: str, **options: Unpack[ConsumerSettings]) -> AbstractAsyncContextManager[Consumer[T]]:
        """Like `Client.consumer`. Each message has its `value`. A message that does not fit becomes a dead letter with the reason."""
        return self._client.consumer(self._name, group=group, decode=self._codec.decode, **options)

    async def serve(
        self,
        handler: Callable[[Delivery[T]], Awaitable[object]],
        *,
        group: str,
        concurrency: int = 16,
        ordered_by: str | None = None,
        **options: Unpack[ConsumerSettings],
    ) -> None:
        """Like `Client.serve`. The handler gets only messages that fit, each with its `value`."""
        decode = self._codec.decode
        await self._client.serve(self._name, handler, group=group, concurrency=concurrency, ordered_by=ordered_by, decode=decode, **options)
