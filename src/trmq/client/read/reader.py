"""`Reader`: reads a topic's queues by offset, like files. It does not join a consumer group.

Brokers are read in parallel, so a silent one causes only a short delay. **Reading moves a position only in the step in which `getmany`
returns the messages.** Messages that were fetched but not returned (a cancellation, an error, a full batch) are read again. While a master
does not answer, its slaves are read.

The names follow aiokafka: `getmany`, `seek`, `position`, `committed`. Offsets are queue offsets, and end offsets are exclusive.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence

import trio

from trmq.client.core.instance import Instance
from trmq.client.core.parallel import ask_each, ask_together
from trmq.client.fetch.filter_check import check_filters
from trmq.client.fetch.offsets import BrokerOffsets
from trmq.client.fetch.pull_source import READER_GROUP
from trmq.client.values.filters import Subscription
from trmq.client.values.messages import Received
from trmq.client.values.options import whole_ms
from trmq.client.values.process_queue import by_broker
from trmq.errors import ConfigError, ConnectionLost
from trmq.message import MessageQueue
from trmq.wire.codes import RequestCode

from .batch import Batch, BrokerTurns
from .batch_fetch import BatchFetch
from .positions import Positions
from .reader_puller import ReaderPuller

logger = logging.getLogger("trmq.client")


class Reader:
    """Made by `Client.reader`. Starts at the beginning of every queue. For one task at a time."""

    def __init__(self, instance: Instance, subscription: Subscription, group: str | None) -> None:
        self._instance = instance
        self._subscription = subscription
        self._group = group
        self._offsets = None if group is None else BrokerOffsets(instance, group, by_hand=True)
        """The committed offsets of the reader's group. None without a group."""
        self._positions = Positions(instance, subscription.topic)
        self._puller = ReaderPuller(instance, subscription, group or READER_GROUP, self._positions)
        self._turns = BrokerTurns()
        self.closed = False

    @property
    def topic(self) -> str:
        """The topic's name."""
        return self._subscription.topic

    async def open(self) -> None:
        """Learn the queues and go to the beginning of each. Raises `RouteNotFound`, or `ConfigError` for a refused filter."""
        await self.refresh()
        await check_filters(self._instance, [self._subscription], self._puller.group)

    async def refresh(self) -> None:
        """Add the topic's new queues. The other queues keep their positions.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq:
        ...         await mq.admin.create_topic("orders", queues=1)
        ...         async with mq.reader("orders") as reader:
        ...             await mq.admin.create_topic("orders", queues=3)
        ...             await reader.refresh()
        ...             print(reader.topic, [queue.queue_id for queue in reader.queues()])
        >>> trio.run(main)
        orders [0, 1, 2]
        """
        await self._instance.refresh(self.topic)
        await self._add_queues(self._positions.new())

    async def _add_queues(self, queues: Iterable[MessageQueue]) -> None:
        """Give the queues their first offsets as positions, all in one step.

        A queue whose broker does not answer starts at 0, and the first pull corrects that.
        """
        new = by_broker(queues, self._instance.home)
        if not new:
            return
        begins = {queue: 0 for some in new.values() for queue in some}

        async def begin(queue: MessageQueue) -> None:
            begins[queue] = await self.min_offset(queue)

        _, failures = await ask_each(new, lambda name: ask_together(new[name], begin))
        for name, error in failures.items():
            logger.info(
                "the first offsets of topic %s at broker %s are unknown; the reader starts these queues at their oldest messages when "
                "that broker answers: %s",
                self.topic,
                name,
                error,
            )
        self._positions.add(begins)

    def queues(self) -> tuple[MessageQueue, ...]:
        """The topic's readable queues, as far as this reader knows them."""
        return self._positions.queues()

    def _check_open(self) -> None:
        if self.closed:
            raise ConnectionLost("this reader is closed: read inside its `with` block, or open another", definite=True)

    def _check(self, queue: MessageQueue) -> MessageQueue:
        """Return the queue. Raises `ConfigError` if this reader does not know it, or if the topic has lost it."""
        if queue not in self._positions.offsets or self._positions.is_gone(queue):
            raise ConfigError(f"{queue} is not a readable queue of topic {self.topic!r}; queues() lists them")
        return queue

    # --- positions

    def position(self, queue: MessageQueue) -> int:
        """The offset of the next message `getmany` returns of this queue."""
        return self._positions.offsets[self._check(queue)]

    def seek(self, queue: MessageQueue, offset: int) -> None:
        """Go to `offset`. Below the queue's start, reading begins at the first message. Beyond the end, the broker moves it to the end.
        After a loss or the topic's deletion, trmq's broker moves it back to that event instead, so that nothing is skipped.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await mq.admin.create_topic("orders", queues=1)
        ...         queue = (await producer.send_batch("orders", [b"a", b"b", b"c"])).queue
        ...         async with mq.reader("orders") as reader:
        ...             reader.seek(queue, 1)
        ...             first, second = await reader.getmany(timeout=30)
        ...             reader.put_back([second])
        ...             print(first.body, reader.position(queue))
        ...             await reader.seek_to_beginning(queue)
        ...             print(reader.position(queue), await reader.min_offset(queue))
        ...             await reader.seek_to_end(queue)
        ...             print(reader.position(queue), await reader.max_offset(queue))
        ...             await reader.seek_to_time(0, queue)
        ...             print(reader.position(queue), await reader.offset_at(queue, 0))
        >>> trio.run(main)
        b'b' 2
        0 0
        3 3
        0 0
        """
        if offset < 0:
            raise ConfigError(f"offset {offset} is negative; use seek_to_beginning or seek_to_end")
        self._positions.offsets[self._check(queue)] = offset
        self._positions.trails.pop(queue, None)
        self._positions.chosen[queue] = offset
        self._positions.seeks += 1
        self._positions.chosen_ms[queue] = self._instance.host.wall_ms()

    async def _go(self, queue: MessageQueue, offset: int) -> None:
        """Seek to an offset that a broker returned. Unlike `seek`, it keeps a trail that shows to which log the offset belongs."""
        self._positions.trails[queue] = await self._puller.trail_to(queue, offset)
        self._positions.offsets[queue] = offset
        self._positions.seeks += 1
        self._positions.chosen.pop(queue, None)

    async def seek_to_beginning(self, *queues: MessageQueue) -> None:
        """Go to the oldest message of these queues, or of all."""
        for queue in queues or self.queues():
            await self._go(self._check(queue), await self.min_offset(queue))

    async def seek_to_end(self, *queues: MessageQueue) -> None:
        """Go past the newest message of these queues, or of all."""
        for queue in queues or self.queues():
            await self._go(self._check(queue), await self.max_offset(queue))

    async def seek_to_time(self, ms: float, *queues: MessageQueue) -> None:
        """Go to the first message stored at or after `ms` (since the epoch) in each queue."""
        for queue in queues or self.queues():
            await self._go(self._check(queue), await self.offset_at(queue, ms))

    async def seek_to_committed(self) -> None:
        """Go to the group's committed offsets. A queue without one keeps its position."""
        for queue in self.queues():
            if (offset := await self.committed(queue)) is not None:
                await self._go(queue, offset)

    async def min_offset(self, queue: MessageQueue) -> int:
        """The offset of the oldest message that the queue still has."""
        return await self._offset(RequestCode.GET_MIN_OFFSET, queue)

    async def max_offset(self, queue: MessageQueue) -> int:
        """Exclusive: the offset the next stored message gets."""
        return await self._offset(RequestCode.GET_MAX_OFFSET, queue)

    async def offset_at(self, queue: MessageQueue, ms: float) -> int:
        """The offset of the first message stored at or after `ms` (since the epoch)."""
        return await self._offset(RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, queue, timestamp=str(whole_ms("ms", ms)))

    async def committed(self, queue: MessageQueue) -> int | None:
        """The offset that the reader's group has committed, or None."""
        return await self._own_offsets().read(queue)

    async def commit(self, offsets: Mapping[MessageQueue, int] | None = None) -> None:
        """Store these offsets, or all positions, for the reader's group. A failure at one broker does not stop the others.

        Raises `RemoteRefused` if a broker doesn't know the group, `ConnectionLost` or `RequestTimeout` if it doesn't answer.

        >>> async def main():
        ...     async with trmq.connect(namesrv) as mq, mq.producer() as producer:
        ...         await mq.admin.create_topic("orders", queues=1)
        ...         queue = (await producer.send_batch("orders", [b"a", b"b"])).queue
        ...         async with mq.reader("orders", group="audit") as reader:
        ...             await reader.getmany(1, timeout=30)
        ...             await reader.commit()
        ...         async with mq.reader("orders", group="audit") as reader:
        ...             await reader.seek_to_committed()
        ...             print(await reader.committed(queue), [message.body for message in await reader.getmany(timeout=30)])
        >>> trio.run(main)
        1 [b'b']
        """
        kept = self._own_offsets()
        told = {queue: self._positions.offsets[queue] for queue in self.queues()} if offsets is None else dict(offsets)
        some = by_broker(told, self._instance.home)

        async def store(queue: MessageQueue) -> None:
            # An offset that the application chose goes without a trail. So the broker does not take it for an offset of an older log.
            chosen = offsets is not None or self._positions.chosen.get(queue) == told[queue]
            await kept.store(queue, told[queue], None if chosen else self._positions.trails[queue])

        _, failures = await ask_each(some, lambda name: ask_together(some[name], store))
        for error in failures.values():
            raise error

    def _own_offsets(self) -> BrokerOffsets:
        """The offsets of the reader's group. Raises `ConfigError` without a group, and `ConnectionLost` if the reader is closed."""
        self._check_open()
        if self._offsets is None:
            raise ConfigError(f"this reader has no group to keep its offsets; give one: mq.reader({self.topic!r}, group=...)")
        return self._offsets

    async def _offset(self, code: int, queue: MessageQueue, **more: str) -> int:
        self._check_open()
        return await self._instance.ask_queue_offset(queue, code, **more)

    # --- reading

    async def getmany(self, max_records: int = 32, *, timeout: float = 0.0, queues: Iterable[MessageQueue] = ()) -> list[Received]:
        """Return up to `max_records` messages, and move the positions past them. Waits up to `timeout` seconds, then returns [].

        The messages of one queue are in order, and the queues take turns. New queues are read from their beginning. A broker that refuses
        or does not answer is skipped while others have messages. Otherwise its `RemoteRefused`, `ConnectionLost` or `RequestTimeout` is
        raised, after at most 3 s or `timeout`.
        """
        self._check_open()
        if max_records < 1:
            raise ConfigError(f"max_records={max_records}: must be at least 1")
        chosen = [self._check(queue) for queue in queues]
        deadline = trio.current_time() + timeout
        while True:
            if not chosen:
                await self._add_queues(self._positions.added())
            batch = Batch(self._positions.offsets, max_records)
            seeks = self._positions.seeks
            await BatchFetch(self._puller, self._rotated(chosen or self.queues()), batch, deadline, all=not chosen).run(self._turns)
            if self._positions.seeks != seeks:  # another task has chosen a position meanwhile, which this batch would undo
                if trio.current_time() >= deadline:
                    return []
                continue
            self._positions.advance(batch)
            # An empty batch is fetched again only if time is left and the topic has got new queues meanwhile.
            if batch.messages or trio.current_time() >= deadline or not (self._positions.offsets and self._positions.added()):
                if (report := self._instance.on_delivered) is not None:
                    for message in batch.messages:
                        report(self._group, message)
                return batch.messages

    def put_back(self, messages: Sequence[Received]) -> None:
        """Move the positions back before these messages of the last `getmany`, so that they are read again."""
        for message in reversed(messages):
            self._positions.offsets[message.queue] = message.offset

    def _rotated(self, queues: Sequence[MessageQueue]) -> list[MessageQueue]:
        """The queues in their order, beginning at a random one, so that no queue is always the first."""
        if not queues:
            return []
        start = self._instance.host.random.randrange(len(queues))
        return [*queues[start:], *queues[:start]]
