"""`Publisher` sends to one topic. `Replier` sends a handler's result to the one who asked for it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Unpack, cast

from faststream._internal.basic_types import SendableMessage
from faststream._internal.configs import PublisherUsecaseConfig
from faststream._internal.endpoint.publisher import PublisherUsecase
from faststream._internal.endpoint.publisher.fake import FakePublisher
from faststream._internal.types import PublisherMiddleware
from faststream.message import StreamMessage
from faststream.response import PublishCommand, PublishType

import trmq

from .connection import Config, Connection
from .message import REQUESTER, Message, SendOptions, TrmqPublishCommand
from .schema import PublisherSchema

REQUEST_TIMEOUT = 3.0


class Publisher(PublisherUsecase):
    """Made by `broker.publisher`. Its headers and options are defaults: those of a single message win."""

    _outer_config: Config
    specification: PublisherSchema

    def __init__(self, outer: Config, schema: PublisherSchema, headers: dict[str, Any], reply_to: str, options: SendOptions) -> None:
        super().__init__(PublisherUsecaseConfig(_outer_config=outer), schema)
        self._headers, self._reply_to, self._options = headers, reply_to, options

    @property
    def topic(self) -> str:
        return self.specification.topic

    def _complete(self, cmd: TrmqPublishCommand) -> TrmqPublishCommand:
        cmd.destination = self.topic
        cmd.headers = self._headers | cmd.headers
        cmd.options = self._options | cmd.options
        cmd.reply_to = cmd.reply_to or self._reply_to
        cmd.correlation_id = cmd.correlation_id or self._outer_config.id_generator()
        return cmd

    async def publish(
        self,
        message: SendableMessage,
        /,
        *,
        headers: dict[str, Any] | None = None,
        correlation_id: str | None = None,
        reply_to: str = "",
        **options: Unpack[SendOptions],
    ) -> trmq.SendResult:
        """Like `TrmqBroker.publish`."""
        cmd = self._complete(
            TrmqPublishCommand(message, options=options, headers=headers, correlation_id=correlation_id, reply_to=reply_to)
        )
        return cast(trmq.SendResult, await self._basic_publish(cmd, producer=self._outer_config.connection, _extra_middlewares=()))

    async def request(
        self,
        message: SendableMessage,
        /,
        *,
        timeout: float = REQUEST_TIMEOUT,
        headers: dict[str, Any] | None = None,
        correlation_id: str | None = None,
        **options: Unpack[SendOptions],
    ) -> Message:
        """Like `TrmqBroker.request`."""
        cmd = TrmqPublishCommand(message, options=options, kind=PublishType.REQUEST, headers=headers, correlation_id=correlation_id)
        cmd.timeout = timeout
        return cast(Message, await self._basic_request(self._complete(cmd), producer=self._outer_config.connection))

    async def _publish(self, cmd: PublishCommand, *, _extra_middlewares: Iterable[PublisherMiddleware]) -> None:
        """Send the result of a decorated handler."""
        complete = self._complete(TrmqPublishCommand.from_cmd(cmd))
        await self._basic_publish(complete, producer=self._outer_config.connection, _extra_middlewares=_extra_middlewares)


class Replier(FakePublisher):
    """Answers a RocketMQ request, or sends to the topic in `reply_to`."""

    def __init__(self, connection: Connection, message: StreamMessage[trmq.Received]) -> None:
        super().__init__(producer=connection)
        self._message = message

    def patch_command(self, cmd: PublishCommand) -> TrmqPublishCommand:
        reply = TrmqPublishCommand.from_cmd(super().patch_command(cmd))
        reply.destination = self._message.reply_to
        if REQUESTER in self._message.raw_message.properties:
            reply.request = self._message.raw_message
        return reply
