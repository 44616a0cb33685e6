"""Members of consumer groups in a simulated cluster. Each runs on its own host; it joins, handles messages, and leaves or crashes.

    one = await join(lab, "c1")
    await lab.send_many(10)
    one.kill()

A member records its deliveries, their results and the queues that it holds. `group_tap` records its requests to brokers.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping
from contextlib import AsyncExitStack, suppress
from typing import Any

import attrs
import trio

import trmq
from trmq.client.values.delivery import Delivery
from trmq.client.values.filters import Subscription
from trmq.client.values.process_queue import ProcessQueue
from trmq.common.record import decode_record
from trmq.message import ORIGIN_MESSAGE_ID, RETRY_TOPIC, UNIQ_KEY, encode_host, message_id
from trmq.sim.world import SimHost
from trmq.wire.trail import Trail
from trmq_lab.clients import TOPIC
from trmq_lab.cluster import Cluster
from trmq_lab.testbed.settings import NAMES
from trmq_specs.history import (
    ConsumerJoined,
    ConsumerLeft,
    ConsumerRemembers,
    CopyDropped,
    CopyStored,
    GroupRebalanced,
    MessageDelivered,
    MessageHandled,
    QueuesAssigned,
    TopicCreated,
)

# Nearly as long as a member may use a queue without renewing its lock.
SLOW = b"slow"
SLOW_S = 28.0


def handles_all(message: Delivery) -> bool:
    return True


class EmptyTrail(Trail):
    """A trail that sends no fields, like an official client."""

    __slots__ = ()

    def fields(self, conn: object = None) -> Mapping[str, str]:
        return {}


@attrs.define(eq=False)
class GroupMember:
    """One consumer process with `workers` tasks. `good` decides whether a message succeeds. A message takes `takes_s`, or `SLOW_S` if
    its body begins with "slow"."""

    lab: Cluster
    name: str
    group: str
    good: Callable[[Delivery], bool]
    takes_s: float
    workers: int
    options: dict[str, Any]
    official: bool = False
    """Behave like an official client: do not tell brokers which records were read."""
    ready: trio.Event = attrs.Factory(trio.Event)
    ended: trio.Event = attrs.Factory(trio.Event)
    consumer: trmq.Consumer | None = None
    host: SimHost | None = None

    @property
    def known_as(self) -> str:
        """The group's name in the history. A broadcasting member counts as a group of its own."""
        return f"{self.group}/{self.name}" if self.options.get("broadcasting") else self.group

    async def run(self) -> None:
        await self.lab.world.host(self.name, None if self.name in self.lab.world.hosts else f"10.0.7.{len(self.lab.world.hosts)}").run(
            self._program
        )

    async def _program(self, host: SimHost) -> None:
        self.host = host
        options = self.options
        self._note(
            ConsumerJoined(self.name, self.known_as, bool(options.get("orderly")), bool(options.get("broadcasting")), trio.current_time())
        )
        async with trmq.connect(f"{NAMES}:9876", host=host) as client, AsyncExitStack() as stack:
            self.consumer = consumer = await self._open(client, stack)
            self._watch(consumer)
            self._watch_window(consumer)
            async with trio.open_nursery() as nursery:
                for _ in range(self.workers):
                    nursery.start_soon(self._work, consumer)
                self.ready.set()
        self._gone("close")

    async def _open(self, client: trmq.Client, stack: AsyncExitStack) -> trmq.Consumer:
        """While all brokers are down, the topic has no route. The application then tries again, as its supervisor would."""
        while True:
            with suppress(trmq.RouteNotFound):
                opening = client.consumer(TOPIC, group=self.group, from_where=trmq.FromWhere.FIRST, **self.options)
                return await stack.enter_async_context(opening)
            await trio.sleep(1)

    def _note(self, event: Any) -> None:
        if self.host is not None and not self.host.dead:
            self.lab.note(event)

    def _watch(self, consumer: trmq.Consumer) -> None:
        """Record each queue that the consumer gains or loses."""
        held: set[tuple[str, int]] = set()
        gained = consumer.gained
        lost = consumer.lost

        def note(cache: ProcessQueue[Delivery], change: Callable[[tuple[str, int]], None]) -> None:
            if cache.queue.topic == TOPIC:
                change((cache.queue.broker_name, cache.queue.queue_id))
                self._note(QueuesAssigned(self.name, self.known_as, TOPIC, frozenset(held), trio.current_time()))
                self._note(GroupRebalanced(self.known_as, trio.current_time()))

        def gains(cache: ProcessQueue[Delivery], subscription: Subscription) -> None:
            note(cache, held.add)
            if self.official:
                cache.trail.__class__ = EmptyTrail
            gained(cache, subscription)

        def loses(cache: ProcessQueue[Delivery]) -> None:
            note(cache, held.discard)
            lost(cache)

        vars(consumer).update(gained=gains, lost=loses)
        for cache in consumer.assignment.held():  # gained before the hooks were set
            note(cache, held.add)
            if self.official:
                cache.trail.__class__ = EmptyTrail

    def _watch_window(self, consumer: trmq.Consumer) -> None:
        """Record the consumer's window, and each copy that it drops."""
        if (handled := consumer.dedup) is None:
            return
        self._note(
            ConsumerRemembers(self.name, consumer.options.duplicate_window, consumer.options.duplicate_window_s, trio.current_time())
        )
        finish = handled._finish

        def dropped(message: Delivery) -> None:
            place = (message.queue.topic, message.queue.queue_id), message.queue.broker_name, message.offset
            self._note(CopyDropped(self.name, message.message_id, *place, trio.current_time(), self.known_as, message.reconsume_times))
            finish(message)

        handled._finish = dropped

    async def _work(self, consumer: trmq.Consumer) -> None:
        async for message in consumer:
            queue = (message.queue.topic, message.queue.queue_id)
            broker = message.queue.broker_name
            self._note(
                MessageDelivered(
                    self.name,
                    message.message_id,
                    queue,
                    broker,
                    message.offset,
                    trio.current_time(),
                    self.known_as,
                    message.reconsume_times,
                )
            )
            good = self.good(message)
            if takes_s := SLOW_S if message.body.startswith(SLOW) else self.takes_s:
                await trio.sleep(takes_s)
            self._note(
                MessageHandled(self.name, self.known_as, message.message_id, queue, broker, message.offset, good, trio.current_time())
            )
            await (message.ack() if good else message.nack())

    # --- how it ends

    def _gone(self, how: str) -> None:
        self._note(ConsumerLeft(self.name, self.known_as, how, trio.current_time()))
        self.ended.set()

    async def leave(self) -> None:
        """Stop cleanly: finish the current messages and commit the offsets."""
        assert self.consumer is not None
        self.consumer.stop()
        await self.ended.wait()
        assert self.host is not None
        self.host.crash("kill")

    def kill(self) -> None:
        self._gone("kill")
        assert self.host is not None
        self.host.crash("kill")

    def power(self) -> None:
        self._gone("power")
        assert self.host is not None
        self.host.crash("power")


async def join(
    lab: Cluster,
    name: str,
    group: str = "g",
    *,
    good: Callable[[Delivery], bool] = handles_all,
    takes_s: float = 0.0,
    workers: int = 1,
    official: bool = False,
    **options: Any,
) -> GroupMember:
    """Start a member and wait until it has joined. `options` go to `Client.consumer`."""
    member = GroupMember(lab, name, group, good, takes_s, workers, options, official)
    lab.nursery.start_soon(member.run)
    await member.ready.wait()
    return member


async def make_topic(lab: Cluster, queues: int) -> None:
    await lab.create_topic(queues)
    for group in lab.groups:
        lab.note(TopicCreated(TOPIC, group, queues, trio.current_time()))


def note_copies(lab: Cluster) -> None:
    """Add an event for each record in the masters' logs."""
    for group, node in lab.masters.items():
        log = lab.logs[node]
        now = trio.current_time()
        for stored in log.records():
            message = decode_record(log.read(stored.phy_offset, stored.size))
            known = message.properties
            lab.note(
                CopyStored(
                    node,
                    group,
                    known.get(UNIQ_KEY, "?"),
                    stored.queue,
                    stored.queue_offset,
                    message.reconsume_times,
                    message_id(encode_host(message.store_host), stored.phy_offset),
                    known.get(ORIGIN_MESSAGE_ID, ""),
                    known.get(RETRY_TOPIC, ""),
                    zlib.crc32(message.body),
                    now,
                )
            )


async def end(lab: Cluster) -> None:
    """Record the contents of the logs and finish the run."""
    await trio.sleep(2)
    note_copies(lab)
    await lab.finish()
