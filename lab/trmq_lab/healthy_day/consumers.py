"""The kinds of consumer of a day without a fault. Each has a host and a group of its own, and finishes a message at once."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial

import trio

import trmq
from trmq.message import MessageQueue, StoredMessage
from trmq.sim.world import SimHost
from trmq_lab.features.play import Run
from trmq_lab.official.consumer import PushConsumer
from trmq_lab.official.habits import GO, JAVA_4, JAVA_5, Habits
from trmq_lab.official.link import Link
from trmq_lab.official.pull_consumer import PullConsumer
from trmq_lab.official.queue_reader import Observer, Settings
from trmq_specs.healthy_day import PROMPT_S, ConsumerRuns, OffsetGiven, PlaceChosen

TOPIC = "Day"


class Application:
    """A subclass has the program. `saved` is the application's own record of its place, which outlasts a restart."""

    can_seek = keeps_its_offsets = False
    uses_its_groups_offset = False

    def __init__(self, run: Run, name: str) -> None:
        self.run = run
        self.name = name
        self.saved = 0
        self.queue = MessageQueue(TOPIC, run.servers.name, 0)
        self._stopping = trio.Event()
        self._stopped = trio.Event()
        run.host(name)

    def running(self, host: SimHost) -> AbstractAsyncContextManager[None]:
        """It consumes during the block, and leaves its group in order."""
        raise NotImplementedError

    async def seek(self, offset: int) -> None:
        raise NotImplementedError

    async def check_point(self) -> None:
        """A consumer that does not commit by itself commits its place, and reads that back."""

    def chose(self, offset: int) -> None:
        self.saved = offset
        self.run.note(PlaceChosen(self.name, offset, trio.current_time()))

    def got(self, offset: int) -> None:
        self.saved = offset + 1
        self.run.note(OffsetGiven(self.name, offset, trio.current_time()))

    async def start(self) -> None:
        self._stopping = trio.Event()
        self._stopped = trio.Event()
        self.run.note(ConsumerRuns(self.name, trio.current_time()))
        await self.run.nursery.start(self._live)

    async def stop(self) -> None:
        self._stopping.set()
        await self._stopped.wait()

    async def _live(self, *, task_status: trio.TaskStatus[None]) -> None:
        async def program(host: SimHost) -> None:
            async with self.running(host):
                task_status.started()
                await self._stopping.wait()

        host = self.run.bed.world.host(self.name)
        await host.run(program)
        host.crash()  # the end of a process closes its connections
        self._stopped.set()


class OfficialPush(Application):
    def __init__(self, habits: Habits, run: Run, name: str, *, broadcasting: bool = False) -> None:
        super().__init__(run, name)
        self.uses_its_groups_offset = not broadcasting
        self._habits = habits
        self._file = dict[MessageQueue, int]() if broadcasting else None

    async def _handle(self, queue: MessageQueue, message: StoredMessage) -> bool:
        self.got(message.queue_offset)
        return True

    @asynccontextmanager
    async def running(self, host: SimHost) -> AsyncIterator[None]:
        async def consume() -> None:
            await consumer.run()
            nursery.cancel_scope.cancel()

        name = self.name
        settings = Settings(client_id=name, group=name, topic=TOPIC, handle=self._handle, one_thread=True, from_first=True, file=self._file)
        async with trio.open_nursery() as nursery:
            link = Link(host, nursery, self._habits, self.run.bed.entrance)
            consumer = PushConsumer(link, settings, Observer(saw=lambda what: None), self.run.rng)
            nursery.start_soon(consume)
            yield
            consumer.stop()


class OfficialPull(Application):
    """It keeps its own offsets. At a start it may commit its place before its first pull."""

    can_seek = keeps_its_offsets = True

    def __init__(self, habits: Habits, run: Run, name: str, *, is_lite: bool) -> None:
        super().__init__(run, name)
        self._habits = habits
        self._is_lite = is_lite

    def _handle(self, message: StoredMessage) -> None:
        self.got(message.queue_offset)

    @asynccontextmanager
    async def running(self, host: SimHost) -> AsyncIterator[None]:
        async with trio.open_nursery() as nursery:
            link = Link(host, nursery, self._habits, self.run.bed.entrance)
            self._consumer = PullConsumer(link, self.name, self.queue, self._handle, is_lite=self._is_lite)
            await self._consumer.open()
            if self.run.rng.random() < 0.5:
                await self.check_point()
            await self.seek(self.saved)
            nursery.start_soon(self._consumer.keep_pulling)
            yield
            await self._consumer.close()
            nursery.cancel_scope.cancel()

    async def seek(self, offset: int) -> None:
        self.chose(offset)
        self._consumer.seek(offset)

    async def check_point(self) -> None:
        await self._consumer.commit(self.saved)
        await trio.sleep(PROMPT_S)
        await self._consumer.committed()


class OwnPush(Application):
    can_seek = True

    def __init__(self, run: Run, name: str, *, broadcasting: bool = False) -> None:
        super().__init__(run, name)
        self.uses_its_groups_offset = not broadcasting

    @asynccontextmanager
    async def running(self, host: SimHost) -> AsyncIterator[None]:
        async with (
            trmq.connect(self.run.bed.entrance, host=host) as mq,
            mq.consumer(TOPIC, group=self.name, broadcasting=not self.uses_its_groups_offset, from_where="first") as self._consumer,
            trio.open_nursery() as nursery,
        ):
            nursery.start_soon(self._consume)
            yield
            self._consumer.stop()

    async def _consume(self) -> None:
        async for message in self._consumer:
            async with message:
                self.got(message.offset)

    async def seek(self, offset: int) -> None:
        await self._consumer.assigned()
        with suppress(trmq.ConnectionLost):
            await self._consumer.seek(self.queue, offset)
            self.chose(offset)


class OwnReader(Application):
    """It keeps its own offsets, as `OfficialPull` does."""

    can_seek = keeps_its_offsets = True

    def __init__(self, run: Run, name: str) -> None:
        super().__init__(run, name)
        self._reading = trio.CancelScope()

    @asynccontextmanager
    async def running(self, host: SimHost) -> AsyncIterator[None]:
        async with (
            trmq.connect(self.run.bed.entrance, host=host) as mq,
            mq.reader(TOPIC, group=self.name) as self._reader,
            trio.open_nursery() as nursery,
        ):
            if self.run.rng.random() < 0.5:
                await self.check_point()
            await self.seek(self.saved)
            nursery.start_soon(self._read)
            yield
            nursery.cancel_scope.cancel()

    async def _read(self) -> None:
        while True:
            self._reading = trio.CancelScope()
            with self._reading, suppress(trmq.TrmqError):
                for message in await self._reader.getmany(timeout=20):
                    self.got(message.offset)

    async def seek(self, offset: int) -> None:
        self.chose(offset)
        self._reading.cancel()  # a reader serves one call at a time
        self._reader.seek(self.queue, offset)

    async def check_point(self) -> None:
        with suppress(trmq.ConnectionLost):
            await self._reader.commit({self.queue: self.saved})
            await trio.sleep(PROMPT_S)
            await self._reader.committed(self.queue)


KINDS: dict[str, Callable[[Run, str], Application]] = {
    **{f"{habits.name}-push": partial(OfficialPush, habits) for habits in (JAVA_5, JAVA_4, GO)},
    **{f"{habits.name}-broadcast": partial(OfficialPush, habits, broadcasting=True) for habits in (JAVA_5, GO)},
    **{f"{habits.name}-lite": partial(OfficialPull, habits, is_lite=True) for habits in (JAVA_5, JAVA_4)},
    **{f"{habits.name}-pull": partial(OfficialPull, habits, is_lite=False) for habits in (JAVA_5, JAVA_4)},
    "trmq-push": OwnPush,
    "trmq-broadcast": partial(OwnPush, broadcasting=True),
    "trmq-reader": OwnReader,
}
