"""The part of `Client` that opens simple consumers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

import trio

from trmq.errors import ConfigError
from trmq.option_names import names_checked

from .consuming import Consuming, Topics
from .core.scopes import open_scope
from .pop.lite_consumer import LiteConsumer, checked
from .pop.simple_consumer import PopOptions, SimpleConsumer, check_count, milliseconds
from .values.options import FromWhere, check_group_name, subscriptions_of

STARTS: dict[object, FromWhere] = {name: where for where in (FromWhere.FIRST, FromWhere.LAST) for name in (where, where.name.lower())}


class Popping(Consuming):
    @names_checked
    @asynccontextmanager
    async def simple_consumer(
        self,
        topic: Topics,
        *,
        group: str,
        filter: str = "*",
        invisible: float = 30.0,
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
            raise ConfigError("an orderly loop takes one message at a time: leave out batch, or call receive for several")
        options = PopOptions(
            group=group,
            subscriptions=subscriptions_of(topic, filter, self._instance.host.wall_ms()),
            invisible_ms=milliseconds("invisible", invisible, 0.01),
            orderly=orderly,
            from_where=STARTS[from_where],
            batch=batch,
            raise_errors=raise_errors,
        )
        async with self._popping_with(consumer := SimpleConsumer(self._instance, options, self._delivery_class)):
            yield consumer

    @names_checked
    @asynccontextmanager
    async def lite_consumer(
        self, topic: str, lite_topics: Iterable[str] | str = (), *, group: str, invisible: float = 30.0, raise_errors: bool = False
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
        )
        async with self._popping_with(consumer := LiteConsumer(self._instance, options, self._delivery_class, checked(lite_topics))):
            yield consumer

    @asynccontextmanager
    async def _popping_with(self, consumer: SimpleConsumer) -> AsyncIterator[None]:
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
