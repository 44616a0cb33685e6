"""The worker for system queues and the list of detours, with a second feature: half messages that commit by themselves."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
from trio.testing import MockClock

from broker.harness import running
from trmq.broker.base.queue_cursor import Cursor, QueueUnit
from trmq.broker.delay.queue_worker import BATCH_MAX, QueueWork, QueueWorker
from trmq.broker.state import BrokerState
from trmq.broker.write.put_hooks import PutRequest, RealTopics
from trmq.common.record import decode_records
from trmq.errors import DiskFull
from trmq.message import DELAY, HALF_TOPIC, OP_HALF_TOPIC, TIMER_DELAY_SEC, TRAN_MSG, StoredMessage


class Halves(QueueWork[Cursor]):
    """Delivers each half message, and writes its op record in the same commit."""

    def __init__(self, broker: BrokerState) -> None:
        self.broker = broker
        self.real_topics = RealTopics(broker.topics, broker.deleted, broker.put)
        self.cursor = Cursor(HALF_TOPIC, 0)
        self.saved: list[int] = []
        self.disk_is_full = False
        self.worker = QueueWorker(self, broker.store_service, self.commit, lambda: self.saved.append(self.cursor.offset), lambda: 5)
        self.worker.cursors[0] = self.cursor
        broker.transactions.stop()
        broker.put_hooks._hooks.insert(0, self.detour)
        broker.system_queues[HALF_TOPIC] = self.worker.arrived

    def detour(self, request: PutRequest) -> PutRequest | None:
        return request.via(HALF_TOPIC, 0, request.properties) if TRAN_MSG in request.properties and not request.again else None

    def handle(self, cursor: Cursor, unit: QueueUnit, message: StoredMessage) -> bool:
        delivered = self.real_topics.deliver(message, message.properties)
        self.broker.put(PutRequest(OP_HALF_TOPIC, 0, b"%d," % unit.offset, {}))
        return delivered

    async def commit(self) -> None:
        if self.disk_is_full:
            self.broker.store.rollback()
            raise DiskFull("full")
        await self.broker.commit()

    async def send(self, *bodies: bytes) -> None:
        for body in bodies:
            self.broker.put(PutRequest("T", 0, body, {TRAN_MSG: "true"}))
        await self.broker.commit()

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        self.worker.fit_to_queues()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.worker.run)
            await trio.sleep(1)
            yield
            nursery.cancel_scope.cancel()


def stored(broker: BrokerState, topic: str) -> list[bytes]:
    return [message.body for part in broker.store.pull(topic, 0, 0, 1000, 1 << 20).slices for message in decode_records(part)]


async def test_messages_come_out_in_order_and_the_progress_is_saved_once(autojump_clock: MockClock) -> None:
    sent = [b"%d," % number for number in range(2 * BATCH_MAX + 1)]
    async with running() as lab, (halves := Halves(lab.broker)).working():
        await halves.send(*sent)
        await trio.sleep(1)
        assert stored(lab.broker, "T") == stored(lab.broker, OP_HALF_TOPIC) == sent
        await trio.sleep(20)
        assert halves.saved == [len(sent)]


async def test_a_refused_commit_moves_no_cursor(autojump_clock: MockClock) -> None:
    async with running() as lab, (halves := Halves(lab.broker)).working():
        halves.disk_is_full = True
        await halves.send(b"a")
        await trio.sleep(10)
        assert (halves.cursor.offset, halves.saved, halves.worker.needed_from()) == (0, [], 0)
        halves.disk_is_full = False
        await trio.sleep(2)
        assert stored(lab.broker, "T") == [b"a"]
        assert halves.worker.needed_from() == lab.broker.store.max_phy


async def test_a_stopped_worker_runs_again_from_within_its_queue(autojump_clock: MockClock) -> None:
    async with running() as lab:
        halves = Halves(lab.broker)
        await halves.send(b"a")
        async with halves.working():
            assert stored(lab.broker, "T") == [b"a"]
        halves.cursor.offset = 9  # the progress of a master with a longer log
        async with halves.working():
            await halves.send(b"b")
            await trio.sleep(1)
        assert stored(lab.broker, "T") == [b"a", b"b"]


async def test_a_message_without_a_real_topic_is_counted_and_passed_over(autojump_clock: MockClock) -> None:
    async with running() as lab, (halves := Halves(lab.broker)).working():
        lab.broker.put(PutRequest(HALF_TOPIC, 0, b"stray", {}))
        await halves.send(b"a")
        await trio.sleep(1)
        assert (halves.worker.handled, halves.worker.lost, stored(lab.broker, "T")) == (1, 1, [b"a"])


async def test_the_first_detour_decides(autojump_clock: MockClock) -> None:
    async with running() as lab:
        lab.broker.put(PutRequest("T", 0, b"half", {TRAN_MSG: "true", DELAY: "1", "PGROUP": "p"}))
        lab.broker.put(PutRequest("T", 0, b"level", {TIMER_DELAY_SEC: "500", DELAY: "1"}))
        lab.broker.put(PutRequest("T", 0, b"retry of a committed one", {TRAN_MSG: "true", DELAY: "1"}, again=True))
        await lab.broker.commit()
        await trio.sleep(2)
        assert stored(lab.broker, "T") == [b"level", b"retry of a committed one"]
