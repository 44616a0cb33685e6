"""`Subscriber`: one member of a consumer group, with a fixed number of workers that call FastStream's handlers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, TypedDict, cast

from faststream import AckPolicy
from faststream._internal.configs import SubscriberUsecaseConfig
from faststream._internal.constants import EMPTY
from faststream._internal.endpoint.subscriber import SubscriberUsecase
from faststream._internal.endpoint.utils import process_msg
from faststream._internal.parser import DefaultCodec
from faststream.exceptions import IgnoredException, IncorrectState, SetupError
from faststream.message import StreamMessage
from faststream.response import Response

import trmq

from .connection import Config
from .holder import Holder
from .message import Message, parse
from .publisher import Replier
from .schema import SubscriberSchema


class ConsumeOptions(TypedDict, total=False):
    """These go to `trmq.Client.consumer`."""

    orderly: bool
    broadcasting: bool
    from_where: trmq.FromWhere | str
    from_ms: float | None
    strategy: str
    prefetch_messages: int
    prefetch_bytes: int
    max_reconsume_times: int | None
    duplicate_window: int
    duplicate_window_s: float


@dataclass(kw_only=True)
class SubscriberConfig(SubscriberUsecaseConfig):
    group: str
    tags: str
    max_workers: int
    options: ConsumeOptions

    def __post_init__(self) -> None:
        if self.max_workers < 1:
            raise SetupError(f"max_workers={self.max_workers}: must be at least 1")
        self.parser, self.decoder = parse, DefaultCodec().decode

    @property
    def ack_policy(self) -> AckPolicy:
        """By default a failed message comes back later, as with every RocketMQ client."""
        policies = (self._ack_policy, self._outer_config.ack_policy, AckPolicy.NACK_ON_ERROR)
        return next(policy for policy in policies if policy is not EMPTY)


class Subscriber(SubscriberUsecase[trmq.Received]):
    """Made by `broker.subscriber`. Decorate handlers with it, or take messages yourself with `get_one` or `async for`."""

    _outer_config: Config

    def __init__(self, config: SubscriberConfig, schema: SubscriberSchema) -> None:
        super().__init__(config, schema, schema.calls)
        self.config = config
        self._held: Holder[trmq.Consumer] | None = None
        self._busy: set[asyncio.Task[Any] | None] = set()
        """The workers that are in a handler."""
        self.after_message: Callable[[Subscriber, trmq.Delivery], None] | None = None
        """`TestTrmqBroker` watches the decisions."""

    @property
    def topics(self) -> list[str]:
        return self.specification.channel_labels

    @property
    def group(self) -> str:
        """It has the router's prefix too, so that one router can serve two sets of topics."""
        return self._outer_config.prefix + self.config.group

    @property
    def failed(self) -> bool:
        return self._held is not None and self._held.failed

    async def start(self) -> None:
        """Join the group. This waits for a cluster that is not up yet."""
        if self._held is not None:
            if self.running and not self.failed:
                return
            await self.stop()
        await super().start()
        self._post_start()
        self._held = Holder(self._consuming())
        try:
            await self._held.value()
        except BaseException:
            await self.stop()
            raise

    async def stop(self) -> None:
        """Take no new message, give the handlers `graceful_timeout` seconds, commit, and leave the group."""
        self.running = False
        if (held := self._held) is None:
            return
        if asyncio.current_task() in self._busy:  # a handler stops its own subscriber, and cannot wait for itself
            held.release()
        else:
            await held.close()
            self._held = None

    @asynccontextmanager
    async def _consuming(self) -> AsyncIterator[trmq.Consumer]:
        connection, config, group = self._outer_config.connection, self.config, self.group
        mq = await connection.client()
        if group in connection.groups:
            raise SetupError(f"two subscribers have the group {group!r}, so each would skip the other's messages: give each its own group")
        connection.groups.add(group)
        try:
            async with mq.consumer(self.topics, group=group, filter=config.tags, **config.options) as consumer:
                workers = [asyncio.create_task(self._work(consumer)) for _ in range(config.max_workers if self.calls else 0)]
                try:
                    yield consumer
                finally:
                    await self._end(workers)
        finally:
            connection.groups.discard(group)

    async def _work(self, consumer: trmq.Consumer) -> None:
        task = asyncio.current_task()
        assert task is not None
        async for delivery in consumer:
            if not self.running:
                await delivery.put_back()
                return
            self._busy.add(task)
            try:
                await self.consume(delivery)
            except asyncio.CancelledError:
                if task.cancelling():
                    await delivery.put_back()
                    raise
                await delivery.nack()  # the handler awaited something that was cancelled; this worker goes on
            else:
                if self.ack_policy is not AckPolicy.MANUAL:
                    await delivery.nack()  # no effect after a decision; FastStream makes none if it cannot parse the message
            finally:
                self._busy.discard(task)
            if self.after_message is not None:
                self.after_message(self, delivery)
            if not self.running:
                return

    async def process_message(self, msg: trmq.Received) -> Response:
        """Under MANUAL, an error nacks an undecided message. The handler may never have seen it, and it would stop its queue."""
        try:
            return await super().process_message(msg)
        except Exception as error:
            if self.ack_policy is AckPolicy.MANUAL and isinstance(msg, trmq.Delivery) and not isinstance(error, IgnoredException):
                await msg.nack()
            raise

    async def _end(self, workers: list[asyncio.Task[None]]) -> None:
        self.running = False
        for worker in workers:
            if worker not in self._busy:
                worker.cancel()
        if workers:
            await asyncio.wait(workers, timeout=self._outer_config.graceful_timeout or 0)
            for worker in workers:
                worker.cancel()
            await asyncio.wait(workers)

    async def _consumer(self) -> trmq.Consumer:
        if self._held is None or self.calls:
            raise IncorrectState("get_one and `async for` need a subscriber that is started and has no handler")
        return await self._held.value()

    async def _prepare(self, delivery: trmq.Delivery | None) -> Message | None:
        context = self._outer_config.context
        parser, decoder = self._get_parser_and_decoder()
        middlewares = (middleware(delivery, context=context) for middleware in self._broker_middlewares)
        return cast("Message | None", await process_msg(delivery, middlewares=middlewares, parser=parser, decoder=decoder))

    async def get_one(self, *, timeout: float = 5) -> Message | None:
        """The next message, or None after `timeout` seconds. The caller must ack, nack or reject it."""
        consumer = await self._consumer()
        try:
            async with asyncio.timeout(timeout):
                delivery = await anext(consumer, None)
        except TimeoutError:
            return None
        return await self._prepare(delivery)

    async def __aiter__(self) -> AsyncIterator[Message]:
        """The messages until the subscriber stops. The caller must ack, nack or reject each."""
        async for delivery in await self._consumer():
            if (message := await self._prepare(delivery)) is not None:
                yield message

    def _make_response_publisher(self, message: StreamMessage[trmq.Received]) -> Iterable[Replier]:
        return [Replier(self._outer_config.connection, message)]

    def get_log_context(self, message: StreamMessage[trmq.Received] | None) -> dict[str, str]:
        if message is None:
            return {"topic": ",".join(self.topics), "group": self.group, "message_id": ""}
        return {"topic": message.raw_message.topic, "group": self.group, "message_id": message.message_id}
