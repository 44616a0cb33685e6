"""Finds the offset at which a consumer starts a queue: the committed offset, or the start of a new group.

**A group consumes a topic from the time when its first member subscribed.** Every broker remembers that time. A member passes the earliest
known time to each broker, because a broker may be new or may have been down. A queue without an offset starts at that time. So the group
misses no message that is sent after a consumer has opened, whichever member gets the queue.

**While all brokers that know the time are down**, the group looks new, and does not wait. When one of them returns, a member that started a
queue too late goes back (`Rebalancer`). That member may have closed by then. So each member also tells the earliest time to each master.
The master remembers which starts were only its default, and resets those queues.

**Apache's brokers do not remember this time**, and broadcasting members keep their own (`local_offsets`). With "last", a new group then
starts one minute before its consumer opened, because another member may have just opened. A broadcasting member starts at the very end.
That offset is committed at once (`new`). Otherwise the queue's next owner would choose again, and skip the messages in between.

Source: `RebalancePushImpl#computePullFromWhere`; ref:client#5.
"""

from __future__ import annotations

from collections.abc import Iterable

import trio

from trmq.client.core.instance import Instance
from trmq.client.fetch.offsets import Offsets
from trmq.client.values.options import ConsumerOptions, FromWhere
from trmq.message import RETRY_PREFIX, MessageQueue
from trmq.wire.codes import RequestCode
from trmq.wire.trail import newest_ms

CLOCKS_APART_MS = 60_000
"""The clocks of brokers and consumers may differ by this much, and no message is skipped."""


class StartOffsets:
    """Finds the start offsets of one consumer, and remembers those that may have been too late."""

    def __init__(self, instance: Instance, options: ConsumerOptions, offsets: Offsets) -> None:
        self._instance = instance
        self._options = options
        self._offsets = offsets
        self._opened_ms = instance.host.wall_ms() - CLOCKS_APART_MS
        self.opening = True
        """The consumer is still opening, so the application does not expect new messages yet."""
        self.new: set[MessageQueue] = set()
        """The queues whose start offset this consumer chose itself. `Rebalancer` commits and removes them."""
        self._since_ms: dict[str, int | None] = {}
        """Topic -> since when the group consumes it, as the brokers said."""
        self._asking = trio.Lock()
        self.begun: dict[str, dict[MessageQueue, tuple[int, int]]] = {}
        """Topic -> queue that this member started after its first message -> (start offset, the time in ms that gave this offset)."""

    async def find(self, queue: MessageQueue) -> int:
        """The queue's start offset. Raises `TrmqError` if the brokers cannot tell it now."""
        stored = await self._offsets.read(queue)
        if stored is not None:
            return await self._unless_recreated(queue, stored)
        if queue.topic.startswith(RETRY_PREFIX):
            return 0
        since_ms = await self._group_since_ms(queue.topic)
        begins = await self._offsets.begin(queue, since_ms)
        if begins is None:
            self.new.add(queue)
            begins = await self._choose(queue, since_ms)
        if begins and not self._options.broadcasting:
            self.begun.setdefault(queue.topic, {})[queue] = begins, self._opened_ms if since_ms is None else since_ms
        return begins

    def may_be_late(self, topic: str, brokers: int) -> bool:
        """Whether this member or an earlier one may have started a queue too late. `brokers` is the topic's number of broker groups."""
        at_end = self._options.from_where is FromWhere.LAST and not self._options.broadcasting and not topic.startswith(RETRY_PREFIX)
        return bool(self.begun.get(topic)) or (at_end and brokers > 1)

    def moved(self, queues: Iterable[MessageQueue]) -> None:
        """These queues were moved to new offsets: forget their start offsets."""
        for queue in queues:
            self.begun.get(queue.topic, {}).pop(queue, None)

    async def refresh_since_ms(self, topic: str) -> int | None:
        """Since when the group consumes the topic. Asks the brokers that have not answered this question yet, and tells the others."""
        since_ms = self._since_ms[topic] = await self._offsets.since_ms(topic)
        if since_ms is not None:
            await self._offsets.share_since(topic, since_ms)
        return since_ms

    async def _unless_recreated(self, queue: MessageQueue, stored: int) -> int:
        """The `stored` offset, or the queue's first offset if the topic was deleted and created again.

        A first message that is newer than the commit shows that.
        """
        noted_ms = self._offsets.unproven_ms(queue)
        if noted_ms is None or not stored:
            return stored
        read_ms = newest_ms(self._offsets.trail(queue).text(1))
        since = await self.since(queue, max(noted_ms - CLOCKS_APART_MS, read_ms + 1))
        if since >= stored or since > await self._instance.ask_queue_offset(queue, RequestCode.GET_MIN_OFFSET):
            return stored
        end = await self._instance.ask_queue_offset(queue, RequestCode.GET_MAX_OFFSET)
        return since if since < end else stored  # a slave may have nothing yet

    async def _group_since_ms(self, topic: str) -> int | None:
        """Since when the group consumes the topic. None if no time is known and the consumer is still opening."""
        async with self._asking:
            if topic not in self._since_ms:
                self._since_ms[topic] = await self._offsets.since_ms(topic)
        known = self._since_ms[topic]
        if self.opening:
            return known
        return self._opened_ms if known is None else min(known, self._opened_ms)

    async def _choose(self, queue: MessageQueue, since_ms: int | None) -> int:
        """Choose a start offset by `from_where`, for a queue whose broker has chosen none. An earlier `since_ms` moves the start back."""
        where = self._options.from_where
        if where is FromWhere.FIRST:
            return 0
        if where is FromWhere.LAST and since_ms is None and self._options.broadcasting:
            end = await self._instance.ask_queue_offset(queue, RequestCode.GET_MAX_OFFSET)
            if self.opening:
                return end
        wanted = self._options.from_ms if where is FromWhere.TIMESTAMP else self._opened_ms
        return await self.since(queue, wanted if since_ms is None else min(wanted, since_ms))

    async def since(self, queue: MessageQueue, ms: int) -> int:
        """The offset of the first message that was stored at `ms` or later."""
        return await self._instance.ask_queue_offset(queue, RequestCode.SEARCH_OFFSET_BY_TIMESTAMP, timestamp=str(max(0, ms)))
