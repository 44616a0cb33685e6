"""Messages in both directions: how FastStream's fields map to RocketMQ's properties."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypedDict, Unpack

from faststream.message import StreamMessage
from faststream.response import PublishCommand, PublishType, Response
from faststream.response.response import BatchPublishCommand

import trmq

CONTENT_TYPE, CORRELATION_ID, REPLY_TO = "content-type", "correlation_id", "reply_to"
EMPTY_BODY = "empty_body"
"""RocketMQ stores no empty body. Such a message has this property and one zero byte."""
REQUESTER = "REPLY_TO_CLIENT"
"""The property of a RocketMQ request."""
NOT_HEADERS = {CONTENT_TYPE, CORRELATION_ID, REPLY_TO, EMPTY_BODY, REQUESTER}
NOT_HEADERS |= {"CORRELATION_ID", "TTL", "MSG_TYPE", "ARRIVE_TIME", "PUSH_REPLY_TIME"}
"""FastStream's fields, and those of RocketMQ's requests and replies. Without them, a handler can pass its headers on to another message."""
ORIGINS = ("TRACE_CONTEXT", "DLQ_ORIGIN_TOPIC", "DLQ_ORIGIN_MESSAGE_ID", "ORIGIN_GROUP")
"""RocketMQ's, but they only say where a message comes from."""


class SendOptions(TypedDict, total=False):
    """RocketMQ's fields of a message, as in `trmq.Producer.send`."""

    tag: str | None
    keys: Sequence[str] | str
    sharding_key: str | None
    delay_level: int


class Message(StreamMessage[trmq.Received]):
    """A received message. `raw_message` has the topic, the tag, the keys and the number of tries. Only the first decision counts."""

    async def ack(self) -> None:
        """The message is done."""
        if isinstance(self.raw_message, trmq.Delivery):
            await self.raw_message.ack()
        await super().ack()

    async def nack(self, delay_level: int = 0) -> None:
        """The message comes back later. `delay_level` 1 to 18 sets the delay; with 0 it grows with each try."""
        if isinstance(self.raw_message, trmq.Delivery):
            await self.raw_message.nack(delay_level=delay_level)
        await super().nack()

    async def reject(self) -> None:
        """The message becomes a dead letter of its group."""
        if isinstance(self.raw_message, trmq.Delivery):
            await self.raw_message.nack(delay_level=-1)
        await super().reject()


async def parse(raw: trmq.Received) -> Message:
    properties = raw.properties
    headers = raw.user_properties | {name: properties[name] for name in ORIGINS if name in properties}
    return Message(
        raw,
        b"" if EMPTY_BODY in properties else raw.body,
        headers={name: value for name, value in headers.items() if name not in NOT_HEADERS},
        reply_to=properties.get(REQUESTER) or properties.get(REPLY_TO, ""),
        content_type=properties.get(CONTENT_TYPE),
        correlation_id=properties.get(CORRELATION_ID) or raw.message_id,
        message_id=raw.message_id,
    )


class TrmqPublishCommand(BatchPublishCommand):
    """A message on its way through the middlewares."""

    def __init__(self, *bodies: Any, options: SendOptions, kind: PublishType = PublishType.PUBLISH, **fields: Any) -> None:
        super().__init__(*bodies, _publish_type=kind, **fields)
        self.options = options
        self.timeout = 0.0
        """Of a request: the seconds to wait for the reply."""
        self.request: trmq.Received | None = None
        """Of a reply: the request."""

    @classmethod
    def from_cmd(cls, cmd: PublishCommand, *, batch: bool = False) -> TrmqPublishCommand:
        """A copy, because each publisher of a handler adds its own fields."""
        options = cmd.options.copy() if isinstance(cmd, TrmqPublishCommand) else SendOptions()
        fields = {"headers": dict(cmd.headers), "correlation_id": cmd.correlation_id, "reply_to": cmd.reply_to}
        return cls(cmd.body, options=options, kind=cmd.publish_type, destination=cmd.destination, **fields)

    def properties(self, body: bytes, content_type: str | None) -> dict[str, str]:
        own = {CONTENT_TYPE: content_type, CORRELATION_ID: self.correlation_id, REPLY_TO: self.reply_to, EMPTY_BODY: "" if body else "true"}
        return {name: value for name, value in own.items() if value} | {name: str(value) for name, value in self.headers.items()}


class TrmqResponse(Response):
    """A handler's result with headers and RocketMQ's fields: `return TrmqResponse(invoice, tag="paid", keys=["o-17"])`."""

    def __init__(
        self, body: Any, *, headers: dict[str, Any] | None = None, correlation_id: str | None = None, **options: Unpack[SendOptions]
    ) -> None:
        super().__init__(body, headers=headers, correlation_id=correlation_id)
        self.options = options

    def as_publish_command(self) -> TrmqPublishCommand:
        return TrmqPublishCommand(self.body, options=self.options, headers=self.headers, correlation_id=self.correlation_id)
