"""`TrmqBroker`: the object that a FastStream application runs."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any, Unpack, cast

from fast_depends.dependencies import Dependant
from fast_depends.library.serializer import SerializerProto
from faststream import AckPolicy, ContextRepo
from faststream._internal.basic_types import LoggerProto, SendableMessage
from faststream._internal.broker import BrokerUsecase
from faststream._internal.constants import EMPTY
from faststream._internal.di import FastDependsConfig
from faststream._internal.logger import DefaultLoggerStorage, make_logger_state
from faststream._internal.logger.logging import get_broker_logger
from faststream._internal.parser import CodecProto
from faststream._internal.types import BrokerMiddleware, CustomCallable
from faststream.exceptions import IncorrectState
from faststream.response import PublishType
from faststream.security import BaseSecurity, SASLPlaintext
from faststream.specification.schema import BrokerSpec

import trmq

from .connection import Config, Connection
from .message import Message, SendOptions, TrmqPublishCommand
from .publisher import REQUEST_TIMEOUT
from .router import Decorators, TrmqRouter
from .subscriber import Subscriber


class _AccessLog(DefaultLoggerStorage):
    def register_subscriber(self, params: dict[str, Any]) -> None:
        """The columns have no fixed width, so there is nothing to measure."""

    def get_logger(self, *, context: ContextRepo) -> LoggerProto:
        if (logger := self._get_logger_ref()) is None:
            line = "%(asctime)s %(levelname)-8s - %(topic)s | %(group)s | %(message_id)s - %(message)s"
            blank = {"topic": "", "group": ""}
            logger = get_broker_logger("trmq", blank, message_id_ln=56, fmt=line, context=context, log_level=self.logger_log_level)
            self._logger_ref.add(logger)
        return logger


def _secured(security: BaseSecurity | None) -> dict[str, Any]:
    """The arguments of `trmq.aio.connect` that FastStream's `security` stands for."""
    if security is None:
        return {}
    options: dict[str, Any] = {"tls": trmq.Tls(context=security.ssl_context)} if security.use_ssl else {}
    if isinstance(security, SASLPlaintext):
        options["credentials"] = trmq.Credentials(security.username, security.password)
    elif security.get_requirement():
        raise trmq.ConfigError(
            f"RocketMQ has no {type(security).__name__}: give SASLPlaintext(username, password), or BaseSecurity for TLS"
        )
    return options


class TrmqBroker(Decorators, BrokerUsecase[trmq.Received, trmq.Client, Config]):
    """A FastStream broker for the cluster of these name servers ("host:port;host:port").

    `client_options` go to `trmq.aio.connect`, and `producer_options` to `Client.producer`. The other arguments are FastStream's.
    `await broker.connect()` returns the trmq client.
    """

    def __init__(
        self,
        namesrv: str | Sequence[str] = "127.0.0.1:9876",
        *,
        client_options: Mapping[str, Any] | None = None,
        producer_options: Mapping[str, Any] | None = None,
        security: BaseSecurity | None = None,
        graceful_timeout: float | None = 15.0,
        ack_policy: AckPolicy = EMPTY,
        routers: Iterable[TrmqRouter] = (),
        dependencies: Sequence[Dependant] = (),
        middlewares: Sequence[BrokerMiddleware[Any, Any]] = (),
        parser: CustomCallable | None = None,
        decoder: CustomCallable | None = None,
        codec: CodecProto | None = None,
        logger: LoggerProto | None = EMPTY,
        log_level: int = logging.INFO,
        apply_types: bool = True,
        serializer: SerializerProto | None = EMPTY,
        context: ContextRepo | None = None,
        description: str | None = None,
    ) -> None:
        config = Config(
            graceful_timeout=graceful_timeout,
            ack_policy=ack_policy,
            broker_dependencies=dependencies,
            broker_middlewares=middlewares,
            broker_parser=parser,
            broker_decoder=decoder,
            broker_codec=codec,
            logger=make_logger_state(logger, log_level, _AccessLog),
            fd_config=FastDependsConfig(use_fastdepends=apply_types, serializer=serializer, context=context or ContextRepo()),
            extra_context={"broker": self},
        )
        options, secured = dict(client_options or {}), _secured(security)
        if twice := sorted(options.keys() & secured.keys()):
            raise trmq.ConfigError(f"security and client_options both set {' and '.join(twice)}: remove one")
        config.producer = self.connection = Connection(namesrv, config, options | secured, dict(producer_options or {}))
        urls = [f"rocketmq://{address}" for address in (namesrv.split(";") if isinstance(namesrv, str) else namesrv)]
        about = BrokerSpec(url=urls, protocol="rocketmq", protocol_version="5", description=description, tags=(), security=security)
        super().__init__(config=config, specification=about, routers=routers)

    async def _connect(self) -> trmq.Client:
        return await self.connection.open()

    async def start(self) -> None:
        """Connect, and start all subscribers. If one of them cannot start, the others stop again."""
        await self.connect()
        try:
            await super().start()
        except BaseException:
            await self.stop()
            raise

    async def stop(
        self, exc_type: type[BaseException] | None = None, exc_val: BaseException | None = None, exc_tb: TracebackType | None = None
    ) -> None:
        """Stop the subscribers first, because their handlers may still publish."""
        try:
            await super().stop(exc_type, exc_val, exc_tb)
        finally:
            self._connection = None
            await self.connection.close()

    async def ping(self, timeout: float | None) -> bool:
        """Whether trmq's health check passes within `timeout` seconds, and no subscriber has failed."""
        if any(isinstance(subscriber, Subscriber) and subscriber.failed for subscriber in self.subscribers):
            return False
        try:
            mq = await self.connection.client()
        except (trmq.TrmqError, IncorrectState):
            return False
        return (await mq.health(timeout=timeout or REQUEST_TIMEOUT)).ok

    def _command(self, *bodies: Any, correlation_id: str | None, **fields: Any) -> TrmqPublishCommand:
        return TrmqPublishCommand(*bodies, correlation_id=correlation_id or self.config.id_generator(), **fields)

    async def publish(
        self,
        message: SendableMessage,
        topic: str,
        *,
        headers: dict[str, Any] | None = None,
        correlation_id: str | None = None,
        reply_to: str = "",
        **options: Unpack[SendOptions],
    ) -> trmq.SendResult:
        """Send a message, and return when it is stored. The subscriber sends its result to the topic `reply_to`, if you give one.

        Raises the errors of `trmq.Producer.send`.
        """
        cmd = self._command(message, destination=topic, options=options, headers=headers, correlation_id=correlation_id, reply_to=reply_to)
        return cast(trmq.SendResult, await self._basic_publish(cmd, producer=self.connection))

    async def publish_batch(  # type: ignore[override]
        self,
        *messages: SendableMessage,
        topic: str,
        headers: dict[str, Any] | None = None,
        correlation_id: str | None = None,
        **options: Unpack[SendOptions],
    ) -> trmq.SendResult:
        """Send several messages to one queue with one request. All are stored, or none."""
        if not messages:
            raise trmq.MessageIllegal("a batch needs at least one message")
        cmd = self._command(*messages, destination=topic, options=options, headers=headers, correlation_id=correlation_id)
        return cast(trmq.SendResult, await self._basic_publish_batch(cmd, producer=self.connection))

    async def request(
        self,
        message: SendableMessage,
        topic: str,
        timeout: float = REQUEST_TIMEOUT,
        *,
        headers: dict[str, Any] | None = None,
        correlation_id: str | None = None,
        **options: Unpack[SendOptions],
    ) -> Message:
        """Send a RocketMQ request, and return the first reply. Raises `TimeoutError` after `timeout` seconds."""
        cmd = self._command(message, destination=topic, options=options, headers=headers, correlation_id=correlation_id)
        cmd.publish_type, cmd.timeout = PublishType.REQUEST, timeout
        return cast(Message, await self._basic_request(cmd, producer=self.connection))
