"""`BatchFetch`: asks the brokers in parallel for one `getmany` of a reader, and decides when to stop."""

from __future__ import annotations

from collections.abc import Iterable

import trio

from trmq.client.core.parallel import NO_ANSWER, ask_each
from trmq.client.values.process_queue import by_broker
from trmq.errors import CorruptRecord, TrmqError
from trmq.message import MessageQueue

from .batch import Batch, BrokerTurns
from .reader_puller import LATE, ReaderPuller

HOLD_MS_MAX = 15_000
"""How long a broker may hold one pull."""


class BatchFetch:
    """Pulls every queue once. If that finds no message, it long-polls all queues until `deadline`."""

    def __init__(self, puller: ReaderPuller, queues: Iterable[MessageQueue], batch: Batch, deadline: float, *, all: bool) -> None:
        self._puller = puller
        self._all = all
        """All queues are read, so the fetch ends early when the topic gets more queues."""
        self._batch = batch
        self._deadline = deadline
        self._scope = trio.CancelScope()
        self._queues = by_broker(queues, puller.positions.home)
        self._looking = {name for name in self._queues if puller.positions.answers(name)}
        """Brokers that have not answered the first pulls yet. A lost broker is asked too, but the fetch does not wait for it."""
        self._silent: dict[str, TrmqError] = {}
        self._refusal: TrmqError | None = None
        self._damage: CorruptRecord | None = None
        self._first: str | None = None
        """The broker group with a head start, if any (`BrokerTurns`). The others are asked when it has answered or is late."""
        self._looked = trio.Event()

    async def run(self, turns: BrokerTurns) -> None:
        """Fill the batch. Raises `CorruptRecord`. If the batch stays empty, it also raises a broker's refusal or failure to answer."""
        first = next(iter(self._queues), "")
        if first in self._looking and turns.begin(first, trio.current_time()):
            self._first = first
        try:
            with self._scope:
                await ask_each(self._queues, self._read)
        finally:
            turns.end(self._batch)
            if self._batch.room:
                for name in self._looking:
                    self._puller.suspect(name)
        if self._damage is not None:
            raise self._damage
        if not self._batch.messages:
            if self._refusal is not None:
                raise self._refusal
            for error in self._silent.values():
                raise error

    async def _read(self, broker_name: str) -> None:
        """Pull each queue of one broker group once. If the batch is still empty, long-poll them all until the deadline."""
        queues = self._queues[broker_name]
        if self._first not in (None, broker_name):
            with trio.move_on_after(LATE):
                await self._looked.wait()
        try:
            for queue in queues:
                await self._puller.pull(self._batch, queue, 0)
        except NO_ANSWER as error:
            self._silent[broker_name] = error
        except TrmqError as error:
            self._refused(error)
        self._looking.discard(broker_name)
        self._looked.set()
        self._found()
        if not self._batch.messages and self._refusal is None and self._deadline > trio.current_time():
            with trio.move_on_at(self._deadline):
                async with trio.open_nursery() as nursery:
                    for queue in queues:
                        nursery.start_soon(self._hold, broker_name, queue)

    async def _hold(self, broker_name: str, queue: MessageQueue) -> None:
        """Long-poll one queue until the batch has messages, the queue is gone, or a pull fails."""
        try:
            while not self._batch.messages:
                if await self._puller.pull(self._batch, queue, HOLD_MS_MAX):
                    self._silent.pop(broker_name, None)
                if self._puller.positions.is_gone(queue):
                    return
                # The topic has new queues, which this fetch does not read. End it without an error.
                if self._all and self._puller.positions.added():
                    self._silent.clear()
                    self._scope.cancel()
        except TrmqError as error:
            self._refused(error)
        self._found()

    def _refused(self, error: TrmqError) -> None:
        self._refusal = error
        if isinstance(error, CorruptRecord):  # only the application can skip the record
            self._damage = error
            self._scope.cancel()

    def _found(self) -> None:
        """End the fetch if it has messages or a refusal. Brokers that have not answered yet get `LATE` seconds more."""
        if self._batch.messages or self._refusal is not None:
            late = LATE if self._looking and self._batch.room else 0.0
            self._scope.deadline = min(self._scope.deadline, trio.current_time() + late)
