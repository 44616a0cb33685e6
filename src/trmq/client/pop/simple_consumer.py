"""`SimpleConsumer`: consumes by pop. The broker lends each message to one member of the group, for an *invisible time*.

No member owns a queue. So a group may have more members than queues, and a slow member holds up only its own messages.

It also pops the group's retry topic. That has the retries of a former `Consumer` of the group, and the dead letters that were resent.

Source: ref:features#3; the `SimpleConsumer` of Apache's 5.x clients.
"""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from functools import partial
from typing import Self

import attrs
import trio

from trmq.client.core.calls import API_TIMEOUT
from trmq.client.core.first_routes import NEW_TOPIC_S, first_routes
from trmq.client.core.instance import Instance
from trmq.client.core.parallel import ask_each
from trmq.client.fetch.membership import GroupMembership
from trmq.client.values.delivery import DECIDED, Delivery
from trmq.client.values.filters import Subscription, subscribe
from trmq.client.values.options import FromWhere
from trmq.errors import ConfigError, ConnectionLost, TrmqError
from trmq.message import DELAY_LEVELS_MS, FIRST_RETRY_LEVEL, RETRY_PREFIX
from trmq.wire.bodies.client import ConsumerData
from trmq.wire.headers.pop import FROM_FIRST, FROM_LAST, PopMessage
from trmq.wire.pop import MESSAGES_MAX

from .pop_buffer import PopBuffer
from .pop_decisions import INVISIBLE_S_MAX, PopDecisions
from .pop_renewals import PopRenewals
from .pop_requests import PopRequests

logger = logging.getLogger("trmq.client")

ROUTE_AGAIN_S = 0.5
"""The first pause between two queries for the route of the retry topic. It doubles each time."""
ROUTE_AGAIN_S_MAX = 30.0
"""The longest such pause."""

ASK_ONCE_S = 1.0
"""How long `receive(timeout=0)` waits for the brokers' answers."""
RENEWED_S_MIN = 1.0
"""The shortest invisible time that is renewed."""


def milliseconds(name: str, seconds: float, least: float) -> int:
    """Convert the invisible time in the option `name` to ms. Raises `ConfigError` outside `least` to `INVISIBLE_S_MAX` seconds."""
    if not least <= seconds <= INVISIBLE_S_MAX:
        raise ConfigError(f"{name}={seconds}: give {least:g} to {INVISIBLE_S_MAX} seconds")
    return round(seconds * 1000)


def check_renewal(renew_for: float, invisible: float) -> None:
    if isinstance(renew_for, bool) or not renew_for >= 0:
        raise ConfigError(f"renew_for={renew_for}: give the seconds of your longest job, or 0 for no renewal")
    if renew_for and invisible < RENEWED_S_MIN:
        raise ConfigError(f"invisible={invisible} is too short to be renewed in time: give at least {RENEWED_S_MIN:g} second")
    if 0 < renew_for < invisible:
        raise ConfigError(
            f"renew_for={renew_for} is less than invisible={invisible}: give the seconds of your longest job, or leave it out"
        )


def check_count(name: str, count: int) -> None:
    if not 0 < count <= MESSAGES_MAX:
        raise ConfigError(f"{name}={count}: a broker gives 1 to {MESSAGES_MAX} messages at a time")


@attrs.frozen(kw_only=True)
class PopOptions:
    """The settings of a `SimpleConsumer`. See `Client.simple_consumer` for the meaning of each."""

    group: str
    subscriptions: tuple[Subscription, ...]
    invisible_ms: int
    orderly: bool
    from_where: FromWhere
    batch: int
    raise_errors: bool
    renew_for: float = 0.0
    broadcasting: bool = False


class SimpleConsumer:
    """Opened by `Client.simple_consumer`. Iterate it like a `Consumer`, or call `receive` and `ack`.

    `message.ack()`, `nack()` and `async with message` only record the decision, and it is sent in the background. `consumer.ack(message)`
    waits for the broker. A message without a decision comes again after its invisible time.

    >>> async def main():
    ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
    ...         await producer.send("orders", b"o-17")
    ...         async with mq.simple_consumer("orders", group="packing", from_where="first") as consumer:
    ...             (message,) = await consumer.receive(8, timeout=10)
    ...             await consumer.change_invisible_time(message, 300)
    ...             await consumer.ack(message)
    ...             consumer.stop()
    ...             print(message.body, [message async for message in consumer])
    >>> trio.run(main)
    b'o-17' []
    """

    _reads_retries = True

    def __init__(self, instance: Instance, options: PopOptions, kind: type[Delivery], requests: PopRequests | None = None) -> None:
        self.instance = instance
        self.options = options
        self.group = options.group
        self.raise_errors = options.raise_errors
        self._closed = False
        self._requests = requests or PopRequests(instance, options.group, kind)
        self._decisions = PopDecisions(self._requests, max(API_TIMEOUT, options.invisible_ms / 1000))
        self._renewals = PopRenewals(self._requests, options.invisible_ms, options.renew_for)
        self._retry_topic = RETRY_PREFIX + self.group
        self._subscriptions = list(options.subscriptions)
        if self._reads_retries and all(one.topic != self._retry_topic for one in options.subscriptions):
            self._subscriptions.append(subscribe(self._retry_topic, "*", instance.host.wall_ms()))
        self._buffer = PopBuffer(
            self._requests, self._decisions, [(self._pop_of(one), one.tags) for one in self._subscriptions], self._adopt, options.batch
        )
        self._membership = GroupMembership(instance, self, self.group, self._subscriptions, self._buffer.routes_changed)

    def _pop_of(self, one: Subscription) -> PopMessage:
        """The template for the pop requests of one subscription. The queue id -1 stands for any queue."""
        options = self.options
        init_mode = FROM_FIRST if options.from_where is FromWhere.FIRST else FROM_LAST
        asked = PopMessage(
            consumer_group=self.group,
            topic=one.topic,
            queue_id=-1,
            max_msg_nums=MESSAGES_MAX,
            invisible_time=options.invisible_ms,
            poll_time=0,
            born_time=0,
            init_mode=init_mode,
            order=options.orderly,
        )
        asked.exp_type = one.kind
        asked.exp = one.expression
        asked.attempt_id = self.instance.new_key() if options.orderly else None
        # Pop one message at a time here. Apache's answer does not distinguish the messages of this topic from those of its pop retry topic.
        if one.topic == self._retry_topic:
            asked.init_mode = FROM_FIRST
            asked.max_msg_nums = 1
        return asked

    def _adopt(self, message: Delivery) -> None:
        message.owner = self

    # --- for the application

    async def receive(self, max_messages: int = 1, *, timeout: float | None = None) -> list[Delivery]:
        """Wait for 1 to `max_messages` (at most 32) messages. The list is empty after `timeout` seconds, and after `stop`.

        `timeout=0` asks the brokers once for the messages that they have now, and waits at most a second for their answers.

        Raises `RemoteRefused` if a broker cannot serve this consumer, and `ConnectionLost` if the consumer is closed.
        """
        check_count("max_messages", max_messages)
        self.__aiter__()
        with trio.move_on_after(math.inf if timeout is None else timeout or ASK_ONCE_S):
            return await self._take(max_messages, max_messages, once=timeout == 0)
        return []

    async def _take(self, count: int, popped: int, *, once: bool = False) -> list[Delivery]:
        """Wait for up to `count` messages, and start their renewal. Each pop asks for `popped` messages."""
        messages = await self._buffer.take(count, popped, once=once)
        self._renewals.begin(messages)
        if (report := self.instance.on_delivered) is not None:
            for message in messages:
                report(self.group, message)
        return messages

    async def ack(self, /, *messages: Delivery, timeout: float = 10.0) -> None:
        """Acknowledge messages, and wait until their brokers have stored that.

        Raises `RemoteRefused` (code 208) if a message was delivered again meanwhile. Apache's broker does not report that. After
        `ConnectionLost` or `RequestTimeout` the call may be repeated.
        """
        by_broker: dict[str, list[Delivery]] = {}
        for message in messages:
            by_broker.setdefault(self._own(message).queue.broker_name, []).append(message)
        for message in messages:
            message.state = DECIDED
        await self._renewals.end_and_wait(messages, timeout)
        _, failures = await ask_each(by_broker, lambda broker: self._requests.ack(by_broker[broker], timeout))
        for error in failures.values():
            raise error

    async def change_invisible_time(self, message: Delivery, /, seconds: float, *, timeout: float = 10.0) -> None:
        """Keep the message invisible for `seconds` from now: to work longer on it, or to have it come again then. Raises like `ack`.

        This ends the message's renewal by `renew_for`.
        """
        invisible_ms = milliseconds("seconds", seconds, 0)
        await self._renewals.end_and_wait([self._own(message)], timeout)
        await self._requests.change(message, invisible_ms, timeout)

    def stop(self) -> None:
        """Hand out no more messages. Each loop over this consumer ends."""
        self._buffer.stop()

    def __aiter__(self) -> Self:
        if self._closed:
            raise ConnectionLost("this consumer is closed: receive inside its `with` block, or open another", definite=True)
        return self

    async def __anext__(self) -> Delivery:
        for message in await self._take(1, self.options.batch):
            return message
        raise StopAsyncIteration

    def _own(self, message: Delivery) -> Delivery:
        """Return the message. Raises `ConfigError` unless a simple consumer of this group has popped it."""
        if not hasattr(message, "handle") or message.owner.group != self.group:  # type: ignore[attr-defined]  # only a pop gives a handle
            raise ConfigError(f"{message!r} was not received by a simple consumer of group {self.group}")
        return message

    # --- called by its messages. A decision waits for a renewal that is under way, because that renewal may change the handle.

    def acked(self, message: Delivery) -> None:
        self._renewals.end(message, partial(self._decisions.ack, message))

    def nacked(self, message: Delivery, delay_level: int) -> None:
        self._renewals.end(message, partial(self._send_nack, message, delay_level))

    def _send_nack(self, message: Delivery, delay_level: int) -> None:
        """Make a dead letter (`delay_level` below 0), or keep the message invisible for the delay of its level.

        With level 0, the group's retry policy applies. The default is the first level if orderly, and otherwise one more level for each
        retry.
        """
        if delay_level < 0:
            self._decisions.dead_letter(message)
        else:
            level = delay_level or (1 if self.options.orderly else FIRST_RETRY_LEVEL + message.reconsume_times)
            self._decisions.delay(message, DELAY_LEVELS_MS[min(level, len(DELAY_LEVELS_MS)) - 1], by_policy=not delay_level)

    def put_back(self, message: Delivery) -> None:
        self._renewals.end(message, partial(self._decisions.give_back, message))

    def abandoned(self, message: Delivery) -> None:
        """Stop renewing a message whose handler was cancelled. It comes again after its invisible time."""
        self._renewals.end(message)

    def after_failure(self, message: Delivery) -> str:
        """The text for the log that says what happens to a message whose handler has failed."""
        return f"it is delivered again later, or after the group's last try (retryMaxTimes) it is a dead letter, in %DLQ%{self.group}"

    # --- for the client

    async def open(self, nursery: trio.Nursery) -> None:
        """Get the routes, join the group, and start the background tasks in `nursery`."""
        instance = self.instance
        topics = [one.topic for one in self.options.subscriptions]
        await first_routes(instance, topics, self.group)
        self._membership.join()
        for one in self._subscriptions:
            if one.topic in instance.table.borrowed:
                nursery.start_soon(self._warn_if_missing, one.topic)
        self._buffer.routes_changed()
        nursery.start_soon(self._buffer.run)
        if self.options.renew_for:
            nursery.start_soon(self._renewals.run)
        await instance.heartbeats.send()
        if self._reads_retries:
            nursery.start_soon(self._find_retries)

    async def _warn_if_missing(self, topic: str) -> None:
        """Warn if the topic still does not exist after `NEW_TOPIC_S`. Until it does, its route is borrowed from the template."""
        await trio.sleep(NEW_TOPIC_S)
        with suppress(TrmqError):
            await self.instance.route(topic)
        if topic in self.instance.table.borrowed:
            logger.warning("topic %s does not exist (yet); the consumer of group %s waits for it", topic, self.group)

    async def _find_retries(self) -> None:
        """Ask for the route of the group's retry topic until it is known, so that the consumer pops that topic too.

        The first heartbeat of a group creates its retry topic, and the name server learns that later.
        """
        instance = self.instance
        pause = ROUTE_AGAIN_S
        await self._mark_retry_topic()
        while not self._closed:
            with suppress(TrmqError):
                await instance.route(self._retry_topic)
                return
            await trio.sleep(pause)
            pause = min(2 * pause, ROUTE_AGAIN_S_MAX)

    async def _mark_retry_topic(self) -> None:
        """Give the group an offset in its retry topic, at the first master that agrees. A resend of dead letters looks for one."""
        route = self.instance.known_route(self.options.subscriptions[0].topic)
        for name, master in route.masters().items() if route else ():
            with suppress(TrmqError):
                await self._membership.mark_retry_topic(name, master)
                return

    def problems(self) -> list[str]:
        """The reasons why this consumer is not healthy, for `Client.health`."""
        if self._buffer.stopped:
            return [f"the consumer of group {self.group} is stopping"]
        if not self._membership.joined:
            return [f"the consumer of group {self.group} waits for its cluster"]
        return self._buffer.refusals()

    async def finish(self) -> None:
        """Stop, leave the group, and send the decisions."""
        self.stop()
        self._closed = True
        if self._membership.joined:
            self._membership.withdraw()
            await self._renewals.close()
            await self._decisions.sent()
            if not self.instance.remoting.closed:
                await self.instance.heartbeats.unregister(consumer=self.group)

    def heartbeat(self) -> ConsumerData:
        return self._membership.consumer_data("CONSUME_POP", self.options.from_where)

    def rebalance_soon(self) -> None:
        """Do nothing, because all members of the group share all queues."""

    def brokers_changed(self) -> None:
        """Do nothing, because each request looks up its master."""
