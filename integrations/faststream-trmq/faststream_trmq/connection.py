"""`Connection`: the trmq client and the one producer that a broker shares with its subscribers and publishers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from faststream._internal.configs import BrokerConfig
from faststream._internal.endpoint.utils import ParserComposition
from faststream._internal.parser import DefaultCodec
from faststream._internal.producer import ProducerProto
from faststream.exceptions import IncorrectState

import trmq
import trmq.aio

from .holder import Holder
from .message import TrmqPublishCommand, parse


class Connection(ProducerProto[TrmqPublishCommand]):
    """FastStream calls this object the producer."""

    def __init__(self, namesrv: str | Sequence[str], config: BrokerConfig, client: dict[str, Any], producer: dict[str, Any]) -> None:
        self.namesrv, self.client_options, self._producer_options = namesrv, client, producer
        self.groups: set[str] = set()
        """The groups of the running subscribers."""
        self.codec = config.broker_codec or DefaultCodec()
        self._parser = ParserComposition(config.broker_parser, parse)
        self._decoder = ParserComposition(config.broker_decoder, self.codec.decode)
        self._config = config
        self._held: Holder[tuple[trmq.Client, trmq.Producer]] | None = None

    @asynccontextmanager
    async def _connect(self) -> AsyncIterator[tuple[trmq.Client, trmq.Producer]]:
        async with trmq.aio.connect(self.namesrv, **self.client_options) as mq, mq.producer(**self._producer_options) as producer:
            yield mq, producer

    async def open(self) -> trmq.Client:
        if self._held is None or self._held.failed:
            self._held = Holder(self._connect())
        return await self.client()

    async def close(self) -> None:
        held, self._held = self._held, None
        if held is not None:
            await held.close()

    async def _opened(self) -> tuple[trmq.Client, trmq.Producer]:
        if self._held is None:
            raise IncorrectState("the broker is not connected: start the application, or use `async with broker`")
        return await self._held.value()

    async def client(self) -> trmq.Client:
        return (await self._opened())[0]

    async def _encode(self, cmd: TrmqPublishCommand, value: Any) -> tuple[bytes, dict[str, str]]:
        body, content_type = await self.codec.encode(value, self._config.fd_config._serializer)
        return body or b"\0", cmd.properties(body, content_type)

    async def publish(self, cmd: TrmqPublishCommand) -> trmq.SendResult | None:
        """Returns None for the reply to a request, which is not stored."""
        _, producer = await self._opened()
        body, properties = await self._encode(cmd, cmd.body)
        if cmd.request is None:
            return await producer.send(cmd.destination, body, properties=properties, **cmd.options)
        await producer.reply(cmd.request, body, properties=properties)
        return None

    async def publish_batch(self, cmd: TrmqPublishCommand) -> trmq.SendResult:
        _, producer = await self._opened()
        encoded = [await self._encode(cmd, value) for value in (cmd.body, *cmd.extra_bodies)]
        parts = [producer.prepare(cmd.destination, body, properties=properties, **cmd.options) for body, properties in encoded]
        return await producer.send_batch(cmd.destination, parts)

    async def request(self, cmd: TrmqPublishCommand) -> trmq.Received:
        _, producer = await self._opened()
        body, properties = await self._encode(cmd, cmd.body)
        try:
            return await producer.request(cmd.destination, body, timeout=cmd.timeout, properties=properties, **cmd.options)
        except trmq.RequestTimeout as error:
            raise TimeoutError(str(error)) from error  # as FastStream's other brokers do


@dataclass(kw_only=True)
class Config(BrokerConfig):
    """The settings of a broker or router. A router uses those of its broker once it is included."""

    @property
    def connection(self) -> Connection:
        if not isinstance(self.producer, Connection):
            raise IncorrectState("this router has no broker: call broker.include_router(router) first")
        return self.producer
