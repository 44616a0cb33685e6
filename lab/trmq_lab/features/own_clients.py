"""trmq's own producer and consumer, with their defaults, in the place of `SteadyClients`. So the proxy's clauses judge them."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager

import trio

import trmq
from trmq.sim.pipe import Pipe
from trmq_lab.features.play import Run
from trmq_lab.features.proxy_clients import BODY, NAME, ProxyTap, SteadyClients
from trmq_lab.group_clients.clients import id_of
from trmq_specs import proxy as page

CLAUSES = ("P-PXY-1", "P-PXY-5", "P-PXY-6", "P-PXY-7", "P-PXY-8", "P-PXY-9")
"""The others are about the proxy's ports, and about the frames of official clients."""


class ClientTap(ProxyTap):
    """Notes each send that the client writes, with the time of its call."""

    def __init__(self, run: Run, began_at: dict[str, float]) -> None:
        super().__init__(run)
        self._began_at = began_at

    def sent(self, pipe: Pipe, data: bytes) -> None:
        if pipe.name[0] == NAME:
            for id in map(id_of, BODY.findall(data)):
                self._run.note(page.SendPassedOn(id, self._began_at[id], trio.current_time()))


class OwnClients(SteadyClients):
    """The application never retries. Its sends have a fixed queue, and count as those of one connection."""

    def __init__(self, run: Run, pause_s: float, name_server: str) -> None:
        super().__init__(run, pause_s)
        self._name_server = name_server
        self._tap = ClientTap(run, self._began_at)

    def _client(self) -> AbstractAsyncContextManager[trmq.Client]:
        return trmq.connect(self._name_server, host=self._host)

    async def _produce(self) -> None:
        with self._sending:
            async with self._client() as mq, mq.producer() as producer, trio.open_nursery() as sends:
                queue = (await producer.queues(NAME))[0]
                while True:
                    message = producer.prepare(NAME, id := f"<steady{next(self._numbers)}>")
                    self._began_at[id] = trio.current_time()
                    self._undelivered.add(id)
                    for _ in range(self._rng.choice((1, 1, 2))):  # some are sent twice on purpose
                        sends.start_soon(self._send_with, producer, message, queue)
                    with trio.CancelScope() as self._pause:
                        await self._run.pace(self._rng.random() * self._pause_s)

    async def _send_with(self, producer: trmq.Producer, message: trmq.Message, queue: trmq.MessageQueue) -> None:
        id = id_of(message.body)
        began = trio.current_time()
        offset = None
        error = ""
        self._run.note(page.TryBegan(id, 0, began))
        try:
            result = await producer.send(message, queue=queue)
        except trmq.TrmqError as failure:
            error = str(failure)
        else:
            if result.status is trmq.SendStatus.SEND_OK:
                offset = result.offset
                self._acknowledged.add(id)
        self._run.note(page.TryEnded(id, began, trio.current_time(), offset, error))
        self._run.note(page.SendEnded(id, began, trio.current_time(), error))

    async def _consume(self) -> None:
        async with self._client() as mq, mq.consumer(NAME, group=NAME, from_where="first") as consumer:
            async for message in consumer:
                async with message:
                    self._note_delivered((id_of(message.body),))
