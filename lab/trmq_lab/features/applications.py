"""The producers and the consumer groups of the stories `retries` and `order`. They use trmq's client or the habits of an official one."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from itertools import count, islice

import attrs
import trio

import trmq
from trmq.message import UNIQ_KEY, MessageQueue, StoredMessage
from trmq.sim.world import SimHost
from trmq_lab.features.play import INSIST_S, Run
from trmq_lab.official.consumer import PushConsumer
from trmq_lab.official.habits import PRESETS
from trmq_lab.official.link import Link
from trmq_lab.official.producer import Producer, Selector
from trmq_lab.official.queue_reader import Observer, Settings
from trmq_specs.features.applications import HandlerBegan, HandlerEnded, KeyPlaced, Queue, WorkAccepted

OWN = "trmq"
CLIENTS = (OWN, *PRESETS)
MEMBERS_MAX = 3
WORKERS = 8
RETRIES_MAX = 1


def _place(queue: MessageQueue) -> Queue:
    return queue.broker_name, queue.queue_id


@attrs.define
class ByKey:
    """A selector that remembers its last choice."""

    key: int
    queue: Queue = ("", 0)
    among: frozenset[Queue] = frozenset()

    def __call__(self, queues: Sequence[MessageQueue]) -> MessageQueue:
        chosen = queues[self.key % len(queues)]
        self.queue = _place(chosen)
        self.among = frozenset(map(_place, queues))
        return chosen


class Producers:
    """One of each kind of client. They take turns, and each has a key of its own. A body is the number of its message."""

    def __init__(self, run: Run, topic: str, *, keyed: bool) -> None:
        self.accepted: set[int] = set()
        self.ended = trio.Event()
        self._run = run
        self._topic = topic
        self._keyed = keyed
        host = run.host(f"{topic}-producers")
        self._links = {name: Link(host, run.nursery, habits, run.bed.entrance) for name, habits in PRESETS.items()}
        self._official = {name: Producer(link) for name, link in self._links.items()}

    async def keep_sending(self, client: trmq.Client) -> None:
        run = self._run
        numbers = count()
        keys = run.rng.sample(range(6), len(CLIENTS))
        async with client.producer(group=self._topic) as own:
            while run.striking:
                await self._take_turn(own, next(numbers), keys)
                await run.pace(run.rng.choice((0.05, 0.5, 1.0)))
            for link in self._links.values():  # the next poll, without the wait for it
                await link.poll(self._topic)
            await self._send_until_each_succeeds(own, numbers, keys)
            self.ended.set()

    async def _send_until_each_succeeds(self, own: trmq.Producer, numbers: Iterator[int], keys: Sequence[int]) -> None:
        deadline = trio.current_time() + INSIST_S
        while True:
            turns = list(islice(numbers, len(CLIENTS)))
            for number in turns:
                await self._take_turn(own, number, keys)
            failed = [CLIENTS[number % len(CLIENTS)] for number in turns if number not in self.accepted]
            if not failed:
                return
            assert trio.current_time() < deadline, f"the producers of {failed} did not recover from the faults"
            await trio.sleep(5)

    async def _take_turn(self, own: trmq.Producer, number: int, keys: Sequence[int]) -> None:
        turn = number % len(CLIENTS)
        selector = ByKey(keys[turn]) if self._keyed else None
        if await self._send(own, CLIENTS[turn], number, selector):
            self.accepted.add(number)
            self._run.note(WorkAccepted(number, trio.current_time()))
            if selector is not None:
                self._run.note(KeyPlaced(number, selector.key, selector.queue, selector.among, trio.current_time()))

    async def _send(self, own: trmq.Producer, client: str, number: int, selector: Selector | None) -> bool:
        """Returns whether the answer was SEND_OK."""
        topic = self._topic
        body = b"%d" % number
        if client != OWN:
            sent = await self._official[client].send(topic, body, {UNIQ_KEY: f"{topic}-{number}"}, selector)
            return sent.is_ok
        with suppress(trmq.SendFailed, trmq.RouteNotFound):
            result = await own.send(topic, body, selector=None if selector is None else lambda queues, _: selector(queues), timeout=3.0)
            return result.status is trmq.SendStatus.SEND_OK
        return False


@attrs.frozen
class Process:
    """One member. It leaves its group when `stopped` is set."""

    name: str
    host: SimHost
    stopped: trio.Event = attrs.Factory(trio.Event)


@attrs.define
class ConsumerGroup:
    """All members use one kind of `client`. `work(number, failures so far)` is the handler, and returns whether it succeeded."""

    run: Run
    topic: str
    client: str
    work: Callable[[int, int], Awaitable[bool]]
    orderly: bool = False
    before_handler: Callable[[], None] = lambda: None
    handled: set[int] = attrs.Factory(set)
    failures: Counter[int] = attrs.Factory(Counter)
    _processes: dict[int, Process] = attrs.Factory(dict)
    """By the number of the host."""

    @property
    def name(self) -> str:
        return f"{self.topic}-{self.client}"

    def join(self) -> None:
        """Does nothing while all hosts are in use."""
        if free := [number for number in range(MEMBERS_MAX) if number not in self._processes]:
            host = self.run.host(f"{self.name}-{free[0]}")
            self._processes[free[0]] = Process(f"{host.name}@{host.incarnation}", host)
            self.run.nursery.start_soon(self._live, free[0])

    async def keep_changing(self, pauses_s: Sequence[float]) -> None:
        """Members join, leave and crash while the faults strike. One always stays."""
        run = self.run
        rng = self.run.rng
        await run.pace(rng.choice(pauses_s))
        while run.striking:
            members = [one for one in self._processes.values() if not one.stopped.is_set() and not one.host.crashed]
            if len(members) < 2 or rng.random() < 0.3:
                self.join()
            elif rng.random() < 0.6:
                run.sometimes["a member left its group"] += 1
                rng.choice(members).stopped.set()
            else:
                run.sometimes["a member crashed"] += 1
                rng.choice(members).host.crash("power" if rng.random() < 0.2 else "kill")
            await run.pace(rng.choice(pauses_s))

    async def _live(self, host_number: int) -> None:
        process = self._processes[host_number]
        await process.host.run(partial(self._own if self.client == OWN else self._official, process))
        process.host.crash()  # the end of a process closes its connections
        del self._processes[host_number]

    async def _handle(self, process: Process, queue: MessageQueue, body: bytes) -> bool:
        await trio.lowlevel.checkpoint_if_cancelled()  # a crashed member begins nothing
        number = int(body)
        outcome = "crash"
        self.before_handler()
        self.run.note(began := HandlerBegan(process.name, self.name, self.orderly, number, _place(queue), trio.current_time()))
        try:
            if await self.work(number, self.failures[number]):
                outcome = "success"
                self.handled.add(number)
            else:
                outcome = "failure"
                self.failures[number] += 1
        finally:
            self.run.note(HandlerEnded(began, outcome, trio.current_time()))
        return outcome == "success"

    async def _official(self, process: Process, host: SimHost) -> None:
        async def handle(queue: MessageQueue, message: StoredMessage) -> bool:
            return await self._handle(process, queue, message.body)

        async def stop_when_told() -> None:
            await process.stopped.wait()
            consumer.stop()

        run = self.run
        settings = Settings(
            client_id=process.name, group=self.name, topic=self.topic, handle=handle, orderly=self.orderly, retries_max=RETRIES_MAX
        )
        observer = Observer(saw=lambda what: run.sometimes.update([what]))
        async with trio.open_nursery() as nursery:
            link = Link(host, nursery, PRESETS[self.client], run.bed.entrance)
            consumer = PushConsumer(link, settings, observer, run.bed.world.rng(process.name))
            nursery.start_soon(stop_when_told)
            await consumer.run()
            nursery.cancel_scope.cancel()

    async def _own(self, process: Process, host: SimHost) -> None:
        async def work(consumer: trmq.Consumer) -> None:
            async for message in consumer:
                succeeded = await self._handle(process, message.queue, message.body)
                await (message.ack() if succeeded else message.nack())

        async with trmq.connect(self.run.bed.entrance, host=host) as client, AsyncExitStack() as stack:
            consumer = await self._open(client, stack)
            async with trio.open_nursery() as nursery:
                for _ in range(WORKERS):
                    nursery.start_soon(work, consumer)
                await process.stopped.wait()
                consumer.stop()

    async def _open(self, client: trmq.Client, stack: AsyncExitStack) -> trmq.Consumer:
        """While all brokers are down, the topic has no route. The application then tries again, as its supervisor would."""
        retries_max = None if self.orderly else RETRIES_MAX
        while True:
            with suppress(trmq.RouteNotFound):
                opening = client.consumer(self.topic, group=self.name, orderly=self.orderly, max_reconsume_times=retries_max)
                return await stack.enter_async_context(opening)
            await trio.sleep(3)
