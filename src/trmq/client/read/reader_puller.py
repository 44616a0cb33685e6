"""`ReaderPuller`: a reader's pulls. It asks the master or a slave for one queue, and follows the broker's corrections of the offset."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import trio

from trmq.client.core.broker_health import BrokerChoice
from trmq.client.core.instance import Instance
from trmq.client.fetch.pull_source import READER_GROUP, Damaged, Empty, Found, Moved, Outcome, PullSource, Refused, pull_fields, start_trail
from trmq.client.values.filters import Subscription
from trmq.client.values.messages import Received
from trmq.errors import ConnectionLost, CorruptRecord, RemoteRefused, RequestTimeout, TrmqError
from trmq.message import MessageQueue
from trmq.wire.codes import ResponseCode
from trmq.wire.headers.pull import CHOSEN_AGO_MS, LAST_READ, OFFSET_CHOSEN, OWN_PLACE
from trmq.wire.trail import Trail

from .batch import Batch
from .positions import Positions

LATE = 1.0
"""Seconds to wait for a lost broker. Other brokers also get only this long once the batch has messages."""
ANSWER = 3.0
"""The time limit, in seconds, of a pull that the broker does not hold."""


class ReaderPuller:
    """Makes the pulls of one reader. It writes only into the `Batch`: the positions move when `getmany` returns that."""

    def __init__(self, instance: Instance, subscription: Subscription, group: str, positions: Positions) -> None:
        self._instance = instance
        self._subscription = subscription
        self.group = group
        self.positions = positions
        self._sources: dict[MessageQueue, PullSource[Received]] = {}

    async def pull(self, batch: Batch, queue: MessageQueue, hold_ms: int) -> bool:
        """Pull one queue into `batch`, and say whether a broker answered. With `hold_ms`, the broker may hold the pull that long.

        If the broker moves the offset without giving messages, this pulls again from there. Raises `CorruptRecord` for a damaged record,
        `RemoteRefused`, and the errors of `_ask`.
        """
        source = self._sources.get(queue) or self._sources.setdefault(
            queue, PullSource(self._instance, queue, self._subscription, Received)
        )
        damaged = doubted = False
        while batch.room:
            started = trio.current_time()
            position = batch.position(queue)
            source.trail = batch.trails.get(queue) or self.positions.trails[queue]
            fields = self._fields(queue, position, 1 if damaged else batch.room, hold_ms)
            fields[LAST_READ] = source.trail.text(1)  # always sent: a broker cannot tell apart the readers of one connection
            chosen = self.positions.chosen.get(queue) == position and queue not in batch.trails
            if chosen:
                fields[OFFSET_CHOSEN] = "true"
                fields[CHOSEN_AGO_MS] = str(self._instance.host.wall_ms() - self.positions.chosen_ms[queue])
            found = await self._ask(source, fields, hold_ms)
            if found is None:
                return False
            choice, outcome = found
            match outcome:
                case Refused(code, remark):
                    if source.refused(choice, code) and not choice.alone and source.choose() is not None:
                        continue
                    if await self._lost(queue):
                        return True
                    if code == ResponseCode.NOT_LEADER_FOR_QUEUE and choice.address not in {one.address for one in source.order()}:
                        continue  # the queue of a static topic has moved
                    raise RemoteRefused(code, remark)
                case Damaged(problem, told):
                    if damaged:
                        raise CorruptRecord(
                            f"{queue} has a damaged message before offset {told} ({problem}); to skip it, go on with seek(queue, {told})"
                        )
                    damaged = True  # request the record alone, to learn the offset after it
                    continue
                case Found(messages, told) if messages:
                    return batch.add(queue, messages, told)
            told = outcome.next_offset
            empty = outcome.code if isinstance(outcome, Empty) else None
            outside = isinstance(outcome, Moved) or empty == ResponseCode.PULL_OFFSET_MOVED
            moved = told != position
            # The broker has corrected the offset. Ask once more even if it has not moved, because a reset may name the same position.
            corrected = outside and not doubted
            # After a correction, each move needs a new trail. Otherwise the broker would undo the move.
            doubted = doubted or corrected
            if (moved and (doubted or not fields[LAST_READ])) or (chosen and told == source.max_offset):
                batch.trails[queue] = await self.trail_to(queue, told)
            batch.moved[queue] = told
            if hold_ms:
                await source.back_off(choice, started, moved=moved)
            if not (moved or corrected) or empty == ResponseCode.PULL_NOT_FOUND:
                return True
        return True

    async def trail_to(self, queue: MessageQueue, offset: int) -> Trail:
        """The trail for a position that was reached without reading. It is empty if no broker shows the message before."""
        trail = Trail()
        if offset > 0:
            with suppress(TrmqError):
                await start_trail(self._instance, queue, offset, trail)
        return trail

    async def _lost(self, queue: MessageQueue) -> bool:
        """Refresh the route, and say whether a refused queue is gone."""
        with suppress(TrmqError):
            await self._instance.refresh(self._subscription.topic)
        return self.positions.is_gone(queue)

    async def _ask(
        self, source: PullSource[Received], fields: Mapping[str, str], hold_ms: int
    ) -> tuple[BrokerChoice, Outcome[Received]] | None:
        """The first broker that answers, and the outcome.

        A held pull skips lost brokers, and gives None after a pause if no broker is left. Any other pull asks the lost brokers too, and
        then raises `ConnectionLost` or `RequestTimeout`.
        """
        health = self._instance.health
        problem: TrmqError | None = None
        tried: set[str] = set()
        while True:
            left = [choice for choice in source.order() if choice.address not in tried]
            if hold_ms:
                left = [choice for choice in left if not health.is_lost(choice.address)]
            if not left:
                break
            choice = left[0]
            patience = hold_ms / 1000 + 15.0 if hold_ms else LATE if health.is_lost(choice.address) else ANSWER
            try:
                outcome = await source.fetch(choice, fields, patience)
            except (ConnectionLost, RequestTimeout) as error:
                problem = error
                tried.add(choice.address)
                continue
            if outcome is not None:
                return choice, outcome
            if health.is_lost(choice.address):
                tried.add(choice.address)
        if hold_ms:
            await source.wait_for_broker()
            return None
        raise problem or ConnectionLost(f"no master or slave of broker {source.queue.broker_name!r} answers", definite=True)

    def _fields(self, queue: MessageQueue, position: int, count: int, hold_ms: int) -> dict[str, str]:
        # a broker tracks trail checks and resets per group and connection, so do not use the group of an open consumer
        group = READER_GROUP if self.group in self._instance.consumers else self.group
        kind = self._subscription.kind
        expression = self._subscription.expression
        return pull_fields(group, queue, position, count, hold_ms, kind, expression) | {OWN_PLACE: "true"}

    def suspect(self, broker_name: str) -> None:
        """The broker did not answer during `getmany`: check whether it is alive."""
        address = self._instance.master(self._subscription.topic, broker_name)
        if address is not None:
            self._instance.health.suspect(address)
