"""The worker of the delay levels, and the order of the put hooks."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio
from trio.testing import MockClock

from simulated.broker.harness import running
from trmq.broker.features.delay.delay_level import Level
from trmq.broker.features.delay.worker import BATCH_MAX, DelayWorker
from trmq.broker.service import Broker
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.common.record import decode_records
from trmq.errors import DiskFull
from trmq.message import DELAY, SCHEDULE_TOPIC, TIMER_DELAY_SEC, TRAN_MSG


class FirstLevel:
    """Replaces the broker's worker with one whose commits can fail, and whose saves are noted. Its level waits for one second."""

    def __init__(self, broker: Broker) -> None:
        self.broker = broker
        self.level = Level(1, 1000)
        self.saved: list[int] = []
        self.disk_is_full = False
        broker.opened.delay.stop()
        self.worker = broker.opened.delay.worker = DelayWorker(
            broker.opened.delay.handle, broker.opened.store_service, self.commit, self.save, lambda: 5
        )
        self.worker.levels[0] = self.level

    def save(self) -> None:
        self.saved.append(self.level.offset)

    async def commit(self) -> None:
        if self.disk_is_full:
            self.broker.store.rollback()
            raise DiskFull("full")
        await self.broker.opened.commit()

    async def send(self, *bodies: bytes) -> None:
        for body in bodies:
            self.broker.opened.appender.put(PutRequest("T", 0, body, {DELAY: "1"}))
        await self.broker.opened.commit()

    @asynccontextmanager
    async def working(self) -> AsyncIterator[None]:
        self.worker.fit_to_queues()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.worker.run)
            await trio.sleep(2)
            yield
            nursery.cancel_scope.cancel()


def stored(broker: Broker, topic: str) -> list[bytes]:
    return [message.body for part in broker.store.pull(topic, 0, 0, 1000, 1 << 20).slices for message in decode_records(part)]


async def test_messages_come_out_in_order_and_the_progress_is_saved_once(autojump_clock: MockClock) -> None:
    sent = [b"%d," % number for number in range(2 * BATCH_MAX + 1)]
    async with running() as lab, (delay := FirstLevel(lab.broker)).working():
        await delay.send(*sent)
        await trio.sleep(2)
        assert stored(lab.broker, "T") == sent
        await trio.sleep(20)
        assert delay.saved == [len(sent)]


async def test_a_refused_commit_moves_no_offset(autojump_clock: MockClock) -> None:
    async with running() as lab, (delay := FirstLevel(lab.broker)).working():
        delay.disk_is_full = True
        await delay.send(b"a")
        await trio.sleep(10)
        assert (delay.level.offset, delay.saved, delay.worker.needed_from()) == (0, [], 0)
        delay.disk_is_full = False
        await trio.sleep(2)
        assert stored(lab.broker, "T") == [b"a"]
        assert delay.worker.needed_from() == lab.broker.store.max_phy


async def test_a_stopped_worker_runs_again_from_within_its_queue(autojump_clock: MockClock) -> None:
    async with running() as lab:
        delay = FirstLevel(lab.broker)
        await delay.send(b"a")
        async with delay.working():
            assert stored(lab.broker, "T") == [b"a"]
        delay.level.offset = 9  # the progress of a master with a longer log
        async with delay.working():
            await delay.send(b"b")
            await trio.sleep(2)
        assert stored(lab.broker, "T") == [b"a", b"b"]


async def test_a_message_without_a_real_topic_is_passed_over(autojump_clock: MockClock, caplog) -> None:
    async with running() as lab, (delay := FirstLevel(lab.broker)).working():
        lab.broker.opened.appender.put(PutRequest(SCHEDULE_TOPIC, 0, b"stray", {}))
        await delay.send(b"a")
        await trio.sleep(2)
        assert (delay.level.offset, stored(lab.broker, "T")) == (2, [b"a"])
        assert "is dropped: its properties contain no valid destination topic" in caplog.text


async def test_the_first_put_hook_decides(autojump_clock: MockClock) -> None:
    async with running() as lab:
        lab.broker.opened.appender.put(PutRequest("T", 0, b"half", {TRAN_MSG: "true", DELAY: "1", "PGROUP": "p"}))
        lab.broker.opened.appender.put(PutRequest("T", 0, b"level", {TIMER_DELAY_SEC: "500", DELAY: "1"}))
        lab.broker.opened.appender.put(PutRequest("T", 0, b"retry of a committed one", {TRAN_MSG: "true", DELAY: "1"}, again=True))
        await lab.broker.opened.commit()
        await trio.sleep(2)
        assert stored(lab.broker, "T") == [b"level", b"retry of a committed one"]
