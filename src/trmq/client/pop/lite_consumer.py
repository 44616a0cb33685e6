"""`LiteConsumer`: a `SimpleConsumer` of some lite topics within one parent topic.

A lite topic is a named, ordered stream of messages inside its parent topic. The consumer tells each broker group its subscriptions.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Literal

import trio

from trmq.client.core.instance import Instance
from trmq.client.core.parallel import NO_ANSWER, ask_each
from trmq.client.values.delivery import Delivery
from trmq.errors import ConfigError, TrmqError
from trmq.wire.lite import POLICY_MAX, POLICY_MIN, OffsetOption, check_lite_topic

from .lite_requests import LiteRequests, Takeovers, Wanted
from .simple_consumer import PopOptions, SimpleConsumer

LEAVE_S = 1.0
"""How long a closing consumer waits for the brokers to end its subscriptions. They also end by themselves."""
POLICIES = {"first": POLICY_MIN, "last": POLICY_MAX}


def checked(lite_topics: Iterable[str] | str) -> list[str]:
    """The names as a list. Raises `ConfigError` for an invalid one."""
    names = [lite_topics] if isinstance(lite_topics, str) else list(lite_topics)
    for complaint in filter(None, map(check_lite_topic, names)):
        raise ConfigError(complaint)
    return names


class LiteConsumer(SimpleConsumer):
    """Opened by `Client.lite_consumer`. It has the methods of a `SimpleConsumer`. A message's `offset` counts within its `lite_topic`.

    >>> async def main():
    ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
    ...         await mq.admin.create_topic("chat", attributes={"message.type": "LITE"})
    ...         await mq.admin.create_group("web", attributes={"+lite.bind.topic": "chat"})
    ...         await producer.send("chat", b"hello", lite_topic="bob")
    ...         async with mq.lite_consumer("chat", "ann", group="web") as consumer:
    ...             await consumer.subscribe("bob", from_where="first")
    ...             await consumer.unsubscribe("ann")
    ...             async with await anext(consumer) as message:
    ...                 print(consumer.lite_topics, message.lite_topic, message.offset)
    >>> trio.run(main)
    ('bob',) bob 0
    """

    _reads_retries = False

    def __init__(self, instance: Instance, options: PopOptions, kind: type[Delivery], names: list[str]) -> None:
        self._first_names = names
        self._wanted = Wanted(options.subscriptions[0].topic)
        self._lite = LiteRequests(instance, options.group, kind, self._wanted)
        super().__init__(instance, options, kind, self._lite)

    @property
    def lite_topics(self) -> tuple[str, ...]:
        """The present subscriptions. In an exclusive group, one ends when another consumer subscribes to its lite topic."""
        return tuple(self._wanted.names)

    async def subscribe(self, /, *lite_topics: str, from_where: Literal["first", "last"] | int | None = None) -> None:
        """Receive these lite topics too. They need not exist yet.

        The group goes on where it was, and begins a new lite topic at its first message. `from_where` moves the group instead: to the
        first message, behind the last one, or to an offset. Raises `RemoteRefused`; with `from_where` also if a broker does not answer.
        """
        self.__aiter__()
        names = checked(lite_topics)
        option = None
        if from_where in POLICIES:
            option = OffsetOption("POLICY", POLICIES[str(from_where)])
        elif isinstance(from_where, int) and from_where >= 0:
            option = OffsetOption("OFFSET", from_where)
        elif from_where is not None:
            raise ConfigError(f"from_where={from_where!r}: give 'first', 'last' or an offset")
        wanted = self._wanted
        new = [name for name in names if name not in self._wanted.names]
        # Add the names before the request. Otherwise a complete list that is sent meanwhile could remove them again.
        wanted.names.update(dict.fromkeys(names, self.instance.host.wall_ms()))
        wanted.subscribing.update(names)
        try:
            await self._tell_all(lambda broker: self._lite.control(broker, "PARTIAL_ADD", names, option), must_answer=option is not None)
        except TrmqError:
            for name in new:
                wanted.names.pop(name, None)
            wanted.untold += 1
            raise
        finally:
            wanted.subscribing -= Counter(names)

    async def unsubscribe(self, /, *lite_topics: str) -> None:
        """Receive no more of these lite topics. Messages that were popped already may still come."""
        self.__aiter__()
        names = checked(lite_topics)
        for name in names:
            self._wanted.names.pop(name, None)
        await self._tell_all(lambda broker: self._lite.control(broker, "PARTIAL_REMOVE", names))

    async def _tell_all(self, tell: Callable[[str], Awaitable[None]], *, must_answer: bool = False) -> None:
        """Call `tell` for each broker group of the topic, in parallel. Raises a refusal, and with `must_answer` also a missing answer.

        A broker that has missed a change gets the complete list of subscriptions before the next pop.
        """
        route = self.instance.known_route(self._wanted.topic)
        try:
            _, failures = await ask_each(dict.fromkeys(queue.broker_name for queue in route.subscribe) if route else (), tell)
        except BaseException:  # cancelled, perhaps behind an older complete list
            self._wanted.sent.clear()
            self._wanted.untold += 1
            raise
        if failures:
            self._wanted.sent.clear()
        for error in failures.values():
            if must_answer or not isinstance(error, NO_ANSWER):
                raise error

    def after_failure(self, message: Delivery) -> str:
        return f"it is delivered again, and lite topic {message.lite_topic} waits for it; nack(delay_level=-1) makes it a dead letter"

    async def open(self, nursery: trio.Nursery) -> None:
        await super().open(nursery)
        self.instance.feature(Takeovers).by_group[self.group] = self._wanted
        if self._first_names:
            await self.subscribe(*self._first_names)
        await self._tell_all(self._lite.synchronize)

    async def finish(self) -> None:
        by_group = self.instance.feature(Takeovers).by_group
        self._wanted.ended = True
        # Only the client's newest consumer of this group ends the subscriptions.
        if by_group.get(self.group) is self._wanted:
            self.stop()
            del by_group[self.group]
            with trio.move_on_after(LEAVE_S), suppress(TrmqError):
                await self._tell_all(lambda broker: self._lite.control(broker, "COMPLETE_REMOVE", []))
        await super().finish()
