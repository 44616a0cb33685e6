"""The decorators `subscriber` and `publisher`, which brokers and routers share."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Unpack, cast

from fast_depends.dependencies import Dependant
from faststream import AckPolicy
from faststream._internal.broker.registrator import Registrator
from faststream._internal.configs import PublisherSpecificationConfig, SubscriberSpecificationConfig
from faststream._internal.constants import EMPTY
from faststream._internal.endpoint.subscriber.call_item import CallsCollection
from faststream._internal.parser import CodecProto
from faststream._internal.types import BrokerMiddleware, CustomCallable

import trmq

from .connection import Config
from .message import SendOptions
from .publisher import Publisher
from .schema import PublisherSchema, SubscriberSchema
from .subscriber import ConsumeOptions, Subscriber, SubscriberConfig


class Decorators(Registrator[trmq.Received, Config]):
    def subscriber(  # type: ignore[override]  # FastStream's brokers all replace this signature
        self,
        topic: str,
        *more_topics: str,
        group: str,
        tags: str = "*",
        max_workers: int = 1,
        ack_policy: AckPolicy = EMPTY,
        no_reply: bool = False,
        dependencies: Sequence[Dependant] = (),
        parser: CustomCallable | None = None,
        decoder: CustomCallable | None = None,
        codec: CodecProto | None = None,
        persistent: bool = True,
        title: str | None = None,
        description: str | None = None,
        include_in_schema: bool = True,
        **options: Unpack[ConsumeOptions],
    ) -> Subscriber:
        """A member of the consumer group `group`. Each subscriber of an application needs its own group.

        `tags`: "*", or a filter like "paid || refunded". `max_workers`: handlers that run at a time. `options`: see `ConsumeOptions`.
        The other arguments are FastStream's.
        """
        outer = cast(Config, self.config)
        about = SubscriberSpecificationConfig(title_=title, description_=description, include_in_schema=include_in_schema)
        config = SubscriberConfig(
            _outer_config=outer, _ack_policy=ack_policy, no_reply=no_reply, group=group, tags=tags, max_workers=max_workers, options=options
        )
        subscriber = Subscriber(config, SubscriberSchema(outer, about, CallsCollection(), (topic, *more_topics)))
        super().subscriber(subscriber, persistent)
        return subscriber.add_call(parser_=parser, decoder_=decoder, dependencies_=dependencies, codec_=codec)

    def publisher(  # type: ignore[override]
        self,
        topic: str,
        *,
        headers: dict[str, Any] | None = None,
        reply_to: str = "",
        persistent: bool = True,
        title: str | None = None,
        description: str | None = None,
        schema: Any = None,
        include_in_schema: bool = True,
        **options: Unpack[SendOptions],
    ) -> Publisher:
        """A publisher for `topic`. As a decorator, it sends each result of the handler. `options`: see `SendOptions`."""
        outer = cast(Config, self.config)
        about = PublisherSpecificationConfig(title_=title, description_=description, schema_=schema, include_in_schema=include_in_schema)
        publisher = Publisher(outer, PublisherSchema(outer, about, topic), headers or {}, reply_to, options)
        super().publisher(publisher, persistent)
        return publisher


class TrmqRouter(Decorators):
    """Subscribers and publishers for `broker.include_router`. `prefix` is put before their topics and groups."""

    def __init__(
        self,
        prefix: str = "",
        *,
        routers: Iterable[TrmqRouter] = (),
        dependencies: Sequence[Dependant] = (),
        middlewares: Sequence[BrokerMiddleware[Any, Any]] = (),
        parser: CustomCallable | None = None,
        decoder: CustomCallable | None = None,
        ack_policy: AckPolicy = EMPTY,
        include_in_schema: bool | None = None,
    ) -> None:
        config = Config(
            prefix=prefix,
            broker_dependencies=dependencies,
            broker_middlewares=middlewares,
            broker_parser=parser,
            broker_decoder=decoder,
            ack_policy=ack_policy,
            include_in_schema=include_in_schema,
        )
        super().__init__(config=config, routers=routers)
