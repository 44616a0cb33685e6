"""`TestTrmqBroker`: runs an application against a real broker that lives as long as the test."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from tempfile import TemporaryDirectory
from types import TracebackType
from typing import Any

from faststream import BaseMiddleware, ContextRepo
from faststream._internal.testing.broker import TestBroker

import trmq

from .broker import TrmqBroker
from .message import TrmqPublishCommand
from .publisher import Publisher
from .subscriber import Subscriber


class TestTrmqBroker(TestBroker[TrmqBroker, TrmqBroker], broker=TrmqBroker):
    """`async with TestTrmqBroker(broker):` starts an empty trmq broker, and connects `broker` to it. `with_real=True` keeps its address.

    `publish` returns when the handlers have seen the message, and all messages that they published. It does not wait for a delayed message
    or a redelivery, nor for a message behind a failed one in an orderly queue, nor with `with_real=True`.
    """

    def __init__(self, broker: TrmqBroker, *, with_real: bool = False, connect_only: bool | None = None) -> None:
        super().__init__(broker, with_real=True, connect_only=connect_only)
        self._own_server = not with_real

    @asynccontextmanager
    async def _create_ctx(self) -> AsyncGenerator[list[TrmqBroker], None]:
        async with AsyncExitStack() as stack:
            if self._own_server:
                self._redirect(self.brokers[0], stack)
            yield await stack.enter_async_context(super()._create_ctx())

    @staticmethod
    def _redirect(broker: TrmqBroker, stack: AsyncExitStack) -> None:
        import trmq.testing  # the application itself needs no server

        def replace(owner: object, name: str, value: object) -> None:
            stack.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)

        connection, config = broker.connection, broker.config.broker_config
        topics = {topic for subscriber in broker.subscribers if isinstance(subscriber, Subscriber) for topic in subscriber.topics}
        topics |= {publisher.topic for publisher in broker.publishers if isinstance(publisher, Publisher)}
        replace(connection, "namesrv", stack.enter_context(trmq.testing.broker(topics=sorted(topics))).namesrv)
        local = {"offsets_folder": stack.enter_context(TemporaryDirectory()), "tls": False}  # the test's broker has no certificate
        replace(connection, "client_options", connection.client_options | local)
        work = _Work(broker)
        replace(config, "broker_middlewares", (partial(_Waiting, work), *config.broker_middlewares))
        for subscriber in broker.subscribers:
            if isinstance(subscriber, Subscriber):
                replace(subscriber, "after_message", work.decided)

    def create_publisher_fake_subscriber(self, broker: TrmqBroker, publisher: Publisher) -> tuple[Subscriber, bool]:
        """A subscriber with a group of its own, which feeds `publisher.mock`."""
        group = f"faststream_test_{publisher.topic}_{len(self._fake_subscribers)}"
        return broker.subscriber(publisher.topic, group=group, no_reply=True, persistent=False), False

    async def _fake_connect(self, broker: TrmqBroker, *args: Any, **kwargs: Any) -> None:
        raise AssertionError("this test broker always makes a real connection")


class _Work:
    """Which subscriber must see which message, and which has seen it. A handler may end before its sender learns the message's id."""

    def __init__(self, broker: TrmqBroker) -> None:
        self._broker = broker
        self._due: dict[tuple[Subscriber, str], trmq.MessageQueue] = {}
        self._seen: set[tuple[Subscriber, str]] = set()
        self._blocked: set[tuple[Subscriber, trmq.MessageQueue]] = set()
        """The orderly queues whose first message has failed, and waits for its next try."""
        self._changed = asyncio.Event()

    def sent(self, cmd: TrmqPublishCommand, result: trmq.SendResult) -> None:
        for subscriber in self._broker.subscribers:
            if isinstance(subscriber, Subscriber) and subscriber.calls and cmd.destination in subscriber.topics:
                tags = {tag.strip() for tag in subscriber.config.tags.split("||")}
                if tags == {"*"} or cmd.options.get("tag") in tags:
                    self._due.update(((subscriber, key), result.queue) for key in result.message_id.split(","))

    def seen(self, subscriber: Subscriber, key: str) -> None:
        self._seen.add((subscriber, key))
        self._changed.set()

    def decided(self, subscriber: Subscriber, message: trmq.Delivery) -> None:
        (self._blocked.add if message.cache.paused else self._blocked.discard)((subscriber, message.queue))
        self._changed.set()

    async def finished(self) -> None:
        while any(due[0].running and (due[0], self._due[due]) not in self._blocked for due in self._due.keys() - self._seen):
            self._changed.clear()
            await self._changed.wait()


class _Waiting(BaseMiddleware[TrmqPublishCommand]):
    def __init__(self, work: _Work, msg: trmq.Received | None, /, *, context: ContextRepo) -> None:
        super().__init__(msg, context=context)
        self._work = work

    async def publish_scope(self, call_next: Callable[[TrmqPublishCommand], Awaitable[Any]], cmd: TrmqPublishCommand) -> Any:
        result = await call_next(cmd)
        if isinstance(result, trmq.SendResult) and not cmd.options.get("delay_level"):
            self._work.sent(cmd, result)
            if self.context.get_local("handler_") is None:  # a handler would wait for itself
                await self._work.finished()
        return result

    async def after_processed(
        self, exc_type: type[BaseException] | None = None, exc_val: BaseException | None = None, exc_tb: TracebackType | None = None
    ) -> bool:
        if isinstance(self.msg, trmq.Delivery):
            self._work.seen(self.context.get_local("handler_"), self.msg.message_id)
        return False
