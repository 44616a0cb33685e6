"""Random use of one consumer group through the public API, checked against docs/client.md.

Several tasks take messages from the same consumer and ack them, let them fail, put them back, are cancelled while they handle one or while
they wait, and decide twice or too late. Meanwhile the consumer is left and opened again, a second member comes and goes, the group is reset
and the topic enlarged.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress

import attrs
import trio

import trmq
from trmq.client.values.delivery import OPEN
from trmq.message import RETRY_PREFIX
from trmq.sim.determinism import run_seeded

from .lab import ClusterRig, running

STEPS = 25
SHOWN = 60
"""The number of earlier events that a failure prints."""
SETTLED = 45.0
"""A queue may change its owner for this many seconds after a member joins or leaves."""
RETRIES = 130.0
Place = tuple[trmq.MessageQueue, int]


class Broken(AssertionError):
    """The client broke a documented promise."""


@attrs.define
class Record:
    """The state of one stored message. `since`: the time of its last delivery."""

    state: str = "new"
    since: float = 0.0
    incarnation: int = 0


class Ledger:
    """The sent messages and their states."""

    def __init__(self, *, orderly: bool) -> None:
        self.orderly = orderly
        self.sent: dict[str, Place] = {}
        self.done: set[str] = set()
        self.records: defaultdict[Place, Record] = defaultdict(Record)
        self.changed_at = -1000.0
        """The time at which the last rebalance may have begun."""
        self.era = 0
        """The number of offset resets of the group."""
        self.log: list[str] = []
        self.taken = 0

    def note(self, what: str) -> None:
        self.log.append(f"{trio.current_time():8.2f} {what}")

    def changes(self, what: str) -> None:
        self.note(what)
        self.changed_at = trio.current_time()

    def fail(self, what: str) -> None:
        self.note(f"BROKEN: {what}")
        raise Broken("\n".join([what, *self.log[-SHOWN:]]))

    def got(self, who: str, message: trmq.Delivery) -> int:
        """Record a delivery. Returns the number of resets so far."""
        self.taken += 1
        record = self.records[message.queue, message.offset]
        self.note(f"{who} got {name_of(message)} ({record.state})")
        calm = record.since > self.changed_at + SETTLED
        if calm and record.state in ("in hand", "done"):
            self.fail(f"{name_of(message)} was {record.state}, and {who} gets it again")
        if calm and record.state == "failed" and not self.orderly:
            self.fail(f"{name_of(message)} was given back, and {who} gets it again from its old place")
        if self.orderly and trio.current_time() > self.changed_at + SETTLED:
            for (queue, offset), other in self.records.items():
                if queue == message.queue and offset < message.offset and other.state != "done" and other.since > self.changed_at + SETTLED:
                    self.fail(f"{who} gets {name_of(message)}, and {offset} is {other.state}")
        record.state, record.since = "in hand", trio.current_time()
        return self.era

    def decided(self, era: int, message: trmq.Delivery, state: str) -> None:
        if era != self.era:
            return
        self.note(f"{name_of(message)} {state}")
        record = self.records[message.queue, message.offset]
        record.state = state
        if state == "done":
            self.done.add(message.message_id)


def name_of(message: trmq.Delivery) -> str:
    retry = "retry/" if message.queue.topic.startswith(RETRY_PREFIX) else ""
    return f"{message.body.decode()}={retry}{message.queue.broker_name}{message.queue.queue_id}@{message.offset}"


class ConsumerRun:
    def __init__(self, lab: ClusterRig, rng: random.Random, book: Ledger, mq: trmq.Client, producer: trmq.Producer) -> None:
        self.lab, self.rng, self.book, self.mq, self.producer = lab, rng, book, mq, producer
        self.count = 0
        self.queues = rng.choice((1, 2, 4))
        self.scopes: dict[str, trio.CancelScope] = {}
        """The cancel scope of each member."""
        self.tasks: list[trio.CancelScope] = []
        self.ended: dict[str, trio.Event] = {}
        self.good = False
        """If true, all workers handle their messages correctly."""

    # --- one member

    async def member(self, name: str, nursery: trio.Nursery) -> None:
        rng, book = self.rng, self.book
        self.scopes[name] = scope = trio.CancelScope()
        self.ended[name] = trio.Event()
        try:
            with scope:
                book.changes(f"{name} joins")
                async with (
                    self.lab.connect(name) as mq,
                    mq.consumer(
                        "T",
                        group="g",
                        from_where="first",
                        orderly=book.orderly,
                        pull_batch=rng.choice((1, 3, 32)),
                        prefetch_messages=rng.choice((2, 10, 1000)),
                    ) as consumer,
                ):
                    book.changes(f"{name} is in")
                    async with trio.open_nursery() as inner:
                        for number in range(rng.choice((1, 2, 4))):
                            (inner if rng.random() < 0.7 else nursery).start_soon(self.worker, f"{name}/{number}", consumer)
                        await trio.sleep(rng.choice((5.0, 60.0, 300.0, 2000.0)))
                        if self.good:
                            await trio.sleep_forever()
                        book.changes(f"{name} leaves")
                        if rng.random() < 0.5:
                            inner.cancel_scope.cancel()
                        else:
                            consumer.stop()
        finally:
            book.changes(f"{name} left")
            self.scopes.pop(name, None)
            self.ended[name].set()

    async def worker(self, name: str, consumer: trmq.Consumer) -> None:
        """A new worker replaces a cancelled one."""
        while True:
            with trio.CancelScope() as scope:
                self.tasks.append(scope)
                try:
                    await self.work(name, consumer)
                    return
                finally:
                    self.tasks.remove(scope)
            self.book.note(f"{name} was cancelled")

    async def work(self, name: str, consumer: trmq.Consumer) -> None:
        rng, book = self.rng, self.book
        while True:
            message = None
            with trio.move_on_after(float("inf") if self.good else rng.choice((0.0, 0.01, 1.0, 1000.0))):
                try:
                    message = await consumer.__anext__()
                except StopAsyncIteration:
                    return
                era = book.got(name, message)
            if message is None:
                await trio.sleep(rng.choice((0.0, 0.1)))
                continue
            try:
                await self.handle(name, message, era)
            except trio.Cancelled as cancelled:
                if message.state == OPEN:  # it was not in an `async with`
                    await message.__aexit__(type(cancelled), cancelled, None)
                if book.records[message.queue, message.offset].state == "in hand":
                    book.decided(era, message, "failed")
                raise

    async def handle(self, name: str, message: trmq.Delivery, era: int) -> None:
        rng, book = self.rng, self.book
        act = "ack" if self.good else rng.choice(ACTS)
        pause = 0.0 if self.good else rng.choice((0.0, 0.0, 0.01, 0.5, 3.0))

        def decide(state: str) -> None:
            book.decided(era, message, state)

        if act == "ack":
            await trio.sleep(pause)
            decide("done")
            await message.ack()
        elif act == "body":
            async with message:
                await trio.sleep(pause)
                decide("done")
        elif act == "fail":
            with suppress(LookupError):
                async with message:
                    await trio.sleep(pause)
                    decide("failed")
                    raise LookupError("as told")
        elif act == "nack":
            await trio.sleep(pause)
            decide("failed")
            await message.nack(delay_level=rng.choice((0, 1, 2)))
        elif act == "back":
            await trio.sleep(pause)
            decide("back")
            await message.put_back()
        elif act == "back inside":
            async with message:
                decide("back")
                await message.put_back()
                await trio.sleep(pause)
        elif act == "limit":
            with trio.move_on_after(pause / 2) as limit:
                async with message:
                    await trio.sleep(pause)
                    decide("done")
            if limit.cancelled_caught:
                decide("failed")
        else:
            async with message:
                decide("done")
                await message.ack()
                await message.nack()
                await message.put_back()
                await message.ack()

    # --- actions

    async def send(self, count: int = 0) -> None:
        queues = [queue for queue in await self.producer.queues("T") if queue.queue_id < self.queues]
        for _ in range(count or self.rng.choice((1, 5, 40))):
            self.count += 1
            with suppress(trmq.SendFailed):
                result = await self.producer.send("T", str(self.count), queue=self.rng.choice(queues))
                self.book.sent[result.message_id] = result.queue, result.offset
        self.book.note(f"sent up to {self.count}")

    async def cancel(self) -> None:
        if self.tasks:
            self.rng.choice(self.tasks).cancel()

    async def wait(self) -> None:
        await trio.sleep(self.rng.choice((0.001, 0.1, 1.0, 6.0, 20.0, 60.0)))

    async def join(self, nursery: trio.Nursery) -> None:
        names = [name for name in ("c1", "c2") if name not in self.scopes and (name not in self.ended or self.ended[name].is_set())]
        if names:
            nursery.start_soon(self.member, names[0], nursery)
            await trio.sleep(self.rng.choice((0.0, 1.0)))

    async def leave(self) -> None:
        if self.scopes:
            name = self.rng.choice(sorted(self.scopes))
            self.book.changes(f"{name} is cancelled")
            self.scopes[name].cancel()

    async def reset(self) -> None:
        book = self.book
        if trio.current_time() < book.changed_at + SETTLED:
            return  # if two members share a queue, the one that learns of the reset last may undo it
        book.changes("reset")
        for _ in range(self.rng.choice((1, 1, 2))):
            try:
                await self.mq.admin.reset_offset("g", "T", to_ms=0)
            except trmq.RemoteRefused:
                return  # the group never had a member
        book.era += 1
        book.done -= set(book.sent)
        book.records.clear()
        book.changes("was reset: everything comes again")

    async def enlarge(self) -> None:
        if self.queues < 6:
            self.queues += 1
            self.book.changes(f"{self.queues} queues")
            await self.mq.admin.create_topic("T", queues=self.queues)

    async def broker(self) -> None:
        """The broker dies or is silent for a while."""
        name, book = self.rng.choice(sorted(self.lab.brokers)), self.book
        pause = self.rng.choice((0.1, 3.0, 12.0))
        if self.rng.random() < 0.5:
            book.changes(f"{name} is silent")
            self.lab.world.net.clog(f"broker-{name}")
            await trio.sleep(pause)
            self.lab.world.net.heal()
        else:
            book.changes(f"{name} dies")
            self.lab.crash(name)
            await trio.sleep(pause)
            await self.lab.start_broker(name)
        book.changes(f"{name} is there")

    async def slow(self) -> None:
        self.lab.world.net.delay = self.rng.choice((0.0, 0.001, 0.2))


ACTS = ("ack", "ack", "body", "body", "body", "fail", "nack", "back", "back inside", "limit", "twice")
VERBS = ("send", "send", "send", "cancel", "cancel", "cancel", "wait", "wait", "wait", "join", "leave", "reset", "enlarge", "slow")
ROUGH = (*VERBS, "broker", "broker")


def consumer_run(seed: object, verbs: tuple[str, ...] = VERBS, *, orderly: bool | None = None) -> Ledger:
    """Raises `Broken`."""
    rng = random.Random(f"consumer/{seed}")
    book = Ledger(orderly=rng.random() < 0.3 if orderly is None else orderly)

    async def main() -> None:
        names = rng.choice((("a",), ("a", "b")))
        async with running(*names, seed=rng.getrandbits(30)) as lab, lab.connect("sender") as mq, mq.producer(group="p") as producer:
            run = ConsumerRun(lab, rng, book, mq, producer)
            await mq.admin.create_topic("T", queues=run.queues)
            await run.send(25)  # the random steps may send very few messages
            async with trio.open_nursery() as nursery:
                await run.join(nursery)
                for _ in range(STEPS):
                    verb: Callable[..., object] = getattr(run, name := rng.choice(verbs))
                    await (run.join(nursery) if name == "join" else verb())  # type: ignore[misc]
                book.note("from now on all is well")
                run.good = True
                lab.world.net.delay = 0.0
                await run.join(nursery)
                await trio.sleep(SETTLED)
                await run.join(nursery)
                await trio.sleep(RETRIES)
                await run.send()
                await trio.sleep(2.0)
                late = [id for id in book.sent if id not in book.done]
                if late:
                    dead = await mq.admin.dead_letters("g")
                    book.fail(f"{len(late)} messages never came or were never done: {[book.sent[id] for id in late[:5]]}, {dead} dead")
                nursery.cancel_scope.cancel()

    run_seeded(main, seed)
    return book
