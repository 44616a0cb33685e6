"""Owed messages. If the story is alone, each broker has a tiny disk, and its retention time is 0.

The group of a busy topic fails some messages, and stops for a while, so that the disk fills. One group pops, and leaves some messages
without an ack. One is stopped until the end.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import count

import trio

import trmq
from trmq_lab.features.play import Feature, Run
from trmq_specs.features import owed
from trmq_specs.features.owed import RESUMES_S, CaughtUp, Finished, Owed, SentLater

BUSY = "OwedBusy"
JOBS = "OwedJobs"
QUIET = "OwedQuiet"
GROUPS = {BUSY: "owed-eager", JOBS: "owed-pops", QUIET: "owed-stopped"}

# The kinds of messages.
PLAIN = "plain"
DELAYED = "delayed"
RETRIED = "retried"
DEAD = "dead"
FORGOTTEN = "forgotten"

SEGMENT = 16 << 10
DISK_BYTES = 40 * SEGMENT
LARGE = SEGMENT // 3 - 400
CONFIG = {
    "file_reserved_time": 0,
    "clean_file_forcibly_enable": True,
    "clean_resource_interval": 1000,
    "mapped_file_size_commit_log": SEGMENT,
    "max_message_size": 2 * LARGE,
}
TEN_SECONDS = 3
"""The delay level."""
INVISIBLE_S = 20
PAUSE_S = 25.0
CATCH_UP_S = 240.0


class Shop:
    """The application: its producer, its three groups, and what they are still owed."""

    def __init__(self, run: Run, mq: trmq.Client, producer: trmq.Producer) -> None:
        self._run = run
        self._mq = mq
        self._producer = producer
        self._ids = count()
        self._finished: set[int] = set()
        self._owed: dict[int, str] = {}
        self._paused_until = 0.0

    async def send(self, topic: str, kind: str = PLAIN, size: int = 0) -> bool:
        id = next(self._ids)
        body = (b"%d %b " % (id, kind.encode())) + self._run.rng.randbytes(0 if self._run.others else size)
        with suppress(trmq.TrmqError):
            sent = await self._producer.send(topic, body, delay_level=TEN_SECONDS if kind == DELAYED else 0)
            if sent.status is trmq.SendStatus.SEND_OK:
                self._owed[id] = topic
                self._run.note(Owed(trio.current_time(), id, GROUPS[topic], kind))
                return True
        return False

    def _finish(self, body: bytes, topic: str) -> None:
        self._finished.add(id := int(body.split()[0]))
        self._run.note(Finished(trio.current_time(), id, GROUPS[topic]))

    def owes(self, topic: str) -> bool:
        return any(of == topic and id not in self._finished for id, of in self._owed.items())

    async def consume(self, topic: str, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with self._mq.consumer(topic, group=GROUPS[topic]) as consumer:
            task_status.started()
            async for message in consumer:
                await trio.sleep_until(self._paused_until)
                kind = message.body.split()[1].decode()
                with suppress(trmq.TrmqError):
                    if kind == DEAD or (kind == RETRIED and not message.reconsume_times):
                        await message.nack(delay_level=-1 if kind == DEAD else TEN_SECONDS)
                    else:
                        self._finish(message.body, topic)
                        await message.ack()

    async def pop(self, *, task_status: trio.TaskStatus[None]) -> None:
        seen = set[bytes]()
        async with self._mq.simple_consumer(JOBS, group=GROUPS[JOBS], invisible=INVISIBLE_S) as consumer:
            task_status.started()
            while True:
                with suppress(trmq.TrmqError):
                    for message in await consumer.receive(8, timeout=5):
                        id, kind = message.body.split()[:2]
                        if kind.decode() != FORGOTTEN or id in seen:
                            self._finish(message.body, JOBS)
                            await message.ack()
                        seen.add(id)
                await trio.sleep(0.05)

    async def read_dead_letters(self) -> None:
        with suppress(trmq.TrmqError):
            async for letter in self._mq.admin.dead_letters_of(GROUPS[BUSY]):
                self._finish(letter.body, BUSY)

    async def keep_sending(self) -> None:
        rng = self._run.rng
        while self._run.striking:
            dice = rng.random()
            if dice < 0.6:
                await self.send(BUSY, size=LARGE)
            elif dice < 0.75:
                await self.send(BUSY, rng.choice((DELAYED, RETRIED, DEAD)))
            elif dice < 0.95:
                await self.send(JOBS, rng.choice((PLAIN, PLAIN, PLAIN, FORGOTTEN)))
            else:
                await self.send(QUIET)
            await self._run.pace(rng.random() * 0.1)

    async def pause_once(self) -> None:
        await self._run.stage.began.wait()
        self._paused_until = trio.current_time() + self._run.rng.choice((0, PAUSE_S))

    async def send_later(self, messages: int) -> None:
        for _ in range(messages):
            began = trio.current_time()
            is_accepted = await self.send(BUSY, size=LARGE)
            while not is_accepted and trio.current_time() < began + RESUMES_S - 5:
                await trio.sleep(1)
                is_accepted = await self.send(BUSY, size=LARGE)
            self._run.note(SentLater(began, trio.current_time(), is_accepted))
            if not is_accepted:
                return
            await trio.sleep(0.1)


async def keep_disks_small(run: Run) -> None:
    """A fault may fill a disk, free it, or replace it. Afterwards it gets its small size again."""
    sizes: dict[str, int] = {}
    while True:
        for servers in run.groups:
            for node, broker in list(servers.serving.items()):
                if not (host := run.bed.world.hosts[node]).dead and host.disk.capacity is None:
                    size = sizes.setdefault(node, host.disk.used + DISK_BYTES)
                    host.disk.capacity = max(size, host.disk.used + 4 * SEGMENT)
                run.sometimes["a send would be refused"] += broker.store.refuse_writes is not None
                run.sometimes["a message was carried"] += broker.store.carried.count > 0
        await trio.sleep(1)


async def story(run: Run) -> None:
    for topic in GROUPS:
        await run.create_topic(topic)
    mq = await run.connect()
    async with mq.producer(group="owed", timeout=3.0) as producer, trio.open_nursery() as nursery:
        shop = Shop(run, mq, producer)
        await nursery.start(shop.consume, BUSY)
        await nursery.start(shop.pop)
        async with mq.consumer(QUIET, group=GROUPS[QUIET]):
            await trio.sleep(6)  # each broker group learns of the three groups
        if not run.others:
            nursery.start_soon(keep_disks_small, run)
        for topic, kind in (QUIET, PLAIN), (BUSY, DEAD), (BUSY, DELAYED), (BUSY, RETRIED), (JOBS, FORGOTTEN):
            await shop.send(topic, kind)
        fillings = 0 if run.others else len(run.groups) * DISK_BYTES // LARGE
        await shop.send_later(fillings * 3 // 4)
        nursery.start_soon(shop.keep_sending)
        nursery.start_soon(shop.pause_once)
        await run.strike()
        await shop.send_later(max(1, fillings))
        nursery.start_soon(shop.consume, QUIET)
        with trio.move_on_after(CATCH_UP_S):
            while any(map(shop.owes, GROUPS)):
                await shop.read_dead_letters()
                await trio.sleep(3)
        run.note(CaughtUp(trio.current_time()))
        nursery.cancel_scope.cancel()


FEATURE = Feature(story, page=owed, config_alone=CONFIG)
