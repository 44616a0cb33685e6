"""The client process of `soak.py`. It keeps no records: each event goes to a journal file, and each body says how to treat its message."""

from __future__ import annotations

import itertools
import json
import logging
import random
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import trio

import trmq

BATCH = 8
RATES = {
    "plain": 18,
    "batch": 2,
    "delay level": 4,
    "timer": 6,
    "recall": 2,
    "commit": 4,
    "rollback": 2,
    "checked commit": 1,
    "checked rollback": 1,
    "pop": 8,
    "pop extend": 2,
    "pop change": 1,
    "pop expire": 1,
    "pop dead": 0.5,
    "selected": 4,
    "filtered": 4,
    "request": 2,
    "retry": 2,
    "dead": 0.5,
    "orderly": 10,
    "pop orderly": 5,
    "lite": 3,
    "lite session": 3,
    "static topic": 3,
    "batch topic": 2,
    "compaction topic": 2,
}
"""Calls a second for each kind of message."""
TOPICS = ("plain", "timers", "transactions", "jobs", "steps", "ledger", "filtered", "requests", "failing")
"""Each has a group of the same name. So have the parents of lite topics."""
STATIC = "accounts"
SPECIAL = {"batch topic": ("readings", {"queue.type": "BatchCQ"}), "compaction topic": ("prices", {"cleanup.policy": "COMPACTION"})}
"""Kind -> its topic, and the topic's attributes."""
LITE = {"chat": {}, "sessions": {"+lite.sub.wildcard": "true"}}
LIMITED = ("failing", "jobs")
"""The groups that make dead letters."""
ORDERED = {"orderly": "ledger", "pop orderly": "steps", "lite": "chat", "lite session": "sessions", "static topic": STATIC}
LANES = ("a", "b", "c")
USER = ("soak", "the soak's secret")
ADMIN = ("root", "the secret of root")
PASSING, PASSING_MESSAGES = "passing topic", 6
"""The kind of the messages in topics that live for seconds, and their number in each."""
Opener = Callable[[], AbstractAsyncContextManager[Any]]


def plan(message: trmq.Received) -> tuple[int, str]:
    number, kind, _ = message.body.decode().split(":")
    return int(number), kind


async def checker(message: trmq.Received) -> bool:
    return plan(message)[1].endswith("commit")


class Load:
    """The file `phase` steers it: in "churn" members come and go, in "calm" they stay, in "drain" nothing is sent, and "stop" ends it."""

    producer: trmq.Producer
    nursery: trio.Nursery

    def __init__(self, folder: Path, name_server: str, seed: int) -> None:
        self.folder, self.name_server, self.random = folder, name_server, random.Random(seed)
        self.journal = (folder / "journal").open("a", buffering=1)
        self.numbers = itertools.count(1)
        self.phase = "calm"

    def note(self, *event: object) -> None:
        self.journal.write(json.dumps(event) + "\n")

    @contextmanager
    def may_fail(self, what: str) -> Iterator[None]:
        try:
            yield
        except* trmq.TrmqError as errors:
            first = errors.exceptions[0]
            self.note("error", f"{what}: {type(first).__name__} {getattr(first, 'code', '')}".strip())
            logging.info("%s: %s", what, first)

    def connect(self, user: tuple[str, str] = USER) -> AbstractAsyncContextManager[trmq.Client]:
        return trmq.connect(self.name_server, credentials=trmq.Credentials(*user), tls=trmq.Tls(trust=str(self.folder / "ca.pem")))

    async def run(self) -> None:
        async with (
            self.connect() as mq,
            mq.producer(group="soak", retry_in_group=15, checker=checker, check_topics=["transactions"]) as self.producer,
            trio.open_nursery() as nursery,
        ):
            self.nursery = nursery
            for group, opener in self.consumers(mq).items():
                nursery.start_soon(self.resident, group, opener)
            nursery.start_soon(self.visitor)
            nursery.start_soon(self.one_off_groups)
            nursery.start_soon(self.passing_topics)
            for kind in RATES:
                for lane in LANES if kind in ORDERED else ("",):
                    nursery.start_soon(self.pace, kind, lane)
            while self.phase != "stop":
                await trio.sleep(0.25)
                self.phase = (self.folder / "phase").read_text()
            nursery.cancel_scope.cancel()

    # --- sending

    async def pace(self, kind: str, lane: str) -> None:
        """Without a lane, up to 20 calls overlap."""
        pause, slots, at = (len(LANES) if lane else 1) / RATES[kind], trio.Semaphore(1 if lane else 20), trio.current_time()

        async def call() -> None:
            with self.may_fail(kind):
                await (self.in_order(kind, lane) if lane else self.sender(kind)(kind))
            slots.release()

        while self.phase in ("churn", "calm"):
            await slots.acquire()
            self.nursery.start_soon(call)
            at = max(at + pause * self.random.uniform(0.5, 1.5), trio.current_time() - 1)
            await trio.sleep_until(at)

    def sender(self, kind: str) -> Callable[[str], Awaitable[None]]:
        if kind.endswith(("commit", "rollback")):
            return self.transaction
        return {"batch": self.batch, "recall": self.recall, "request": self.request}.get(kind, self.single)

    def new(self, kind: str, group: str, **facts: object) -> tuple[int, str]:
        number = next(self.numbers)
        self.note("send", number, {"kind": kind, "group": group, **facts})
        return number, f"{number}:{kind}:" + "x" * self.random.choice((20, 200, 200, 1000, 5000))

    async def send(self, kind: str, topic: str, facts: dict[str, Any], **options: Any) -> None:
        number, body = self.new(kind, "dead" if kind.endswith("dead") else topic, **facts)
        if (await self.producer.send(topic, body, **options)).status == trmq.SendStatus.SEND_OK:
            self.note("ack", number)

    async def single(self, kind: str) -> None:
        if kind == "delay level":
            level = self.random.randint(1, 8)  # the brokers' level n is n seconds
            await self.send(kind, "timers", {"due": time.time() + level}, delay_level=level)
        elif kind == "timer":
            due = time.time() + (delay := self.random.uniform(0.1, 30))
            await self.send(kind, "timers", {"due": due}, **self.random.choice(({"delay": delay}, {"deliver_at": due})))
        elif kind == "selected":
            await self.send(kind, "filtered", {}, properties={"region": "eu", "cents": str(self.random.randint(101, 999))})
        elif kind == "filtered":
            properties = self.random.choice(({"region": "us", "cents": "500"}, {"region": "eu", "cents": "100"}, {"region": "eu"}))
            await self.send(kind, "filtered", {"banned": "filtered out"}, properties=properties)
        elif kind in SPECIAL:
            await self.send(kind, SPECIAL[kind][0], {}, keys=[f"k{self.random.randrange(100)}"])
        else:
            topic = "jobs" if kind.startswith("pop") else "plain" if kind == "plain" else "failing"
            await self.send(kind, topic, {}, tag="t", keys=[f"k{self.random.getrandbits(32)}"])

    async def in_order(self, kind: str, lane: str) -> None:
        topic = ORDERED[kind]
        name = f"{lane}{int(time.time() / 5)}" if kind == "lite session" else lane
        await self.send(kind, topic, {"lane": f"{topic}/{name}"}, **{"lite_topic" if topic in LITE else "sharding_key": name})

    async def batch(self, kind: str) -> None:
        bodies = dict(self.new(kind, "plain") for _ in range(BATCH))
        if (await self.producer.send_batch("plain", bodies.values())).status == trmq.SendStatus.SEND_OK:
            for number in bodies:
                self.note("ack", number)

    async def recall(self, kind: str) -> None:
        """It counts as acknowledged when the recall is. After a failed recall, the message may come or not."""
        number, body = self.new(kind, "timers", due=time.time() + 10)
        sent = await self.producer.send("timers", body, delay=10)
        await trio.sleep(self.random.uniform(0, 3))
        await self.producer.recall(sent)
        self.note("ban", number, "recalled")
        self.note("ack", number)

    async def transaction(self, kind: str) -> None:
        """Once the block begins, the outcome is certain: if the end gets lost, the checker gives the same one."""
        number, body = self.new(kind, "transactions", banned="rolled back" if kind.endswith("rollback") else "")
        async with self.producer.transaction("transactions", body) as transaction:
            self.note("ack", number)
            if kind.startswith("checked"):
                transaction.leave_open()
            elif kind == "rollback":
                await transaction.rollback()

    async def request(self, kind: str) -> None:
        """It counts as acknowledged when the reply is here. A reply is not durable."""
        number, body = self.new(kind, "requests")
        reply = await self.producer.request("requests", body, timeout=5)
        self.note("ack", number)
        if reply.body != b"%d" % number:
            self.note("wrong", "wrong reply", f"request {number} got {reply.body[:40]!r}")

    # --- consuming

    def consumers(self, mq: trmq.Client) -> dict[str, Opener]:
        def pull(group: str, topic: Any = None, **options: Any) -> Opener:
            return lambda: mq.consumer(topic or group, group=group, from_where="first", **options)

        return {
            **{group: pull(group) for group in ("plain", "timers", "transactions", "requests", "failing")},
            **{group: pull(group) for group, _ in SPECIAL.values()},
            **{group: pull(group, orderly=True) for group in ("ledger", STATIC)},
            "filtered": pull("filtered", filter=trmq.Sql("region IN ('eu', 'uk') AND cents > 100")),
            "dead": pull("dead", [f"%DLQ%{group}" for group in LIMITED]),
            "jobs": lambda: mq.simple_consumer("jobs", group="jobs", invisible=5, from_where="first", batch=8),
            "steps": lambda: mq.simple_consumer("steps", group="steps", invisible=5, from_where="first", orderly=True),
            "chat": lambda: mq.lite_consumer("chat", LANES, group="chat", invisible=5),
            "sessions": lambda: mq.lite_consumer("sessions", group="sessions", invisible=5),
        }

    async def until_churn(self, *seconds: float) -> None:
        await trio.sleep(self.random.uniform(*seconds))
        while self.phase != "churn":  # noqa: ASYNC110
            await trio.sleep(1)

    async def resident(self, group: str, opener: Opener) -> None:
        """A member in the client that lives for the whole run. It leaves now and then, and comes back."""
        while True:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.member, group, opener)
                await self.until_churn(10, 180)
                nursery.cancel_scope.cancel()
            await trio.sleep(self.random.uniform(0, 2))

    async def visitor(self) -> None:
        """A second member of some groups, in a new client each time."""
        while True:
            await self.until_churn(1, 4)
            async with self.connect() as mq, trio.open_nursery() as nursery:
                for group, opener in self.random.sample(list(self.consumers(mq).items()), 5):
                    nursery.start_soon(self.member, group, opener)
                end = trio.current_time() + self.random.uniform(3, 15)
                while self.phase == "churn" and trio.current_time() < end:  # noqa: ASYNC110
                    await trio.sleep(0.5)
                nursery.cancel_scope.cancel()

    async def member(self, group: str, opener: Opener) -> None:
        while True:
            with self.may_fail(f"consumer of {group}"):
                async with opener() as consumer:
                    async for message in consumer:
                        with self.may_fail(f"handler of {group}"):
                            await self.handle(group, consumer, message)
            await trio.sleep(1)

    async def handle(self, group: str, consumer: Any, message: trmq.Delivery) -> None:
        number, kind = plan(message)
        again = kind in ("retry", "pop change", "pop expire") and message.reconsume_times == 0
        fails = kind.endswith("dead") and group != "dead"
        self.note("got", number, group, time.time(), not again and not fails)
        if fails or (again and kind == "retry"):
            await message.nack()
        elif again:
            if kind == "pop change":
                await consumer.change_invisible_time(message, 1)
        elif kind == "pop extend" and group == "jobs":
            await consumer.change_invisible_time(message, 10)
            await consumer.ack(message)
        else:
            await message.ack()
            if kind == "request":
                self.nursery.start_soon(self.reply, message, number)

    async def reply(self, request: trmq.Received, number: int) -> None:
        """In a task, or one slow reply would let the next requests time out."""
        with self.may_fail("reply"):
            await self.producer.reply(request, b"%d" % number)

    # --- groups and topics that come and go

    async def one_off_groups(self) -> None:
        """Each pulls or pops for some seconds, in a client of its own. Nobody deletes it."""
        for number in itertools.count():
            await self.until_churn(0, 1)
            group = f"one-off-{number}"
            with self.may_fail("one-off group"):
                async with self.connect() as mq:
                    with trio.move_on_after(self.random.uniform(1, 4)):
                        await self.member(group, partial(mq.consumer if number % 3 else mq.simple_consumer, "plain", group=group))

    async def passing_topics(self) -> None:
        """Each is created, read to its end by a group of the same name, and deleted with that group."""
        for number in itertools.count():
            await self.until_churn(1, 4)
            unread: set[int] = set()
            for step in partial(self.fill, unread), partial(self.read_all, unread), self.delete:
                await self.until_done(partial(step, f"passing-{number}"))

    async def until_done(self, step: Callable[[trmq.Client], Awaitable[None]]) -> None:
        while True:
            with self.may_fail(PASSING):
                async with self.connect(ADMIN) as mq:
                    await step(mq)
                return
            await trio.sleep(1)

    async def fill(self, unread: set[int], name: str, mq: trmq.Client) -> None:
        await mq.admin.create_topic(name, queues=2)
        async with mq.producer(retry_in_group=15) as producer:
            while len(unread) < PASSING_MESSAGES:
                number, body = self.new(PASSING, name)
                if (await producer.send(name, body)).status == trmq.SendStatus.SEND_OK:
                    self.note("ack", number)
                    unread.add(number)

    async def read_all(self, unread: set[int], name: str, mq: trmq.Client) -> None:
        async with mq.consumer(name, group=name, from_where="first") as consumer:
            while unread:
                message = await anext(consumer)
                await self.handle(name, consumer, message)
                unread.discard(plan(message)[0])

    async def delete(self, name: str, mq: trmq.Client) -> None:
        await mq.admin.delete_group(name)
        with suppress(trmq.RouteNotFound):  # an earlier try has lost its answer
            await mq.admin.delete_topic(name)
        self.note("deleted")


def main() -> None:
    folder, name_server, seed = sys.argv[1:]
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    trio.run(Load(Path(folder), name_server, int(seed)).run)
