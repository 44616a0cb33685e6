"""`trmq bench`: a load generator for any cluster, with latencies up to the 99.9th percentile.

By default, each sender sends again as soon as it has an answer (closed loop). With `--rate` (open loop), latency counts from the time at
which a message was *due*. So a stall shows in the result, although the senders waited for it.

Each message has one of four tags, a key of its own, and user properties with values of their own, as an application's messages do.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from functools import partial
from typing import Any, Literal

import attrs
import trio

from trmq.cli.base.options import Format, NameServer
from trmq.cli.base.output import Output, show_one
from trmq.cli.base.progress import note_progress
from trmq.cli.base.session import addresses, with_client
from trmq.client import Client, Consumer, FromWhere, Producer, SendStatus
from trmq.client.values.messages import Message, MessageOptions
from trmq.errors import ConfigError, RemoteRefused, TrmqError
from trmq.wire.retention import RESERVE_TIME, TRIAL_GROUP_PREFIX

now = trio.current_time
TAGS = ("created", "paid", "shipped", "closed")
CHINESE_TAGS = ("已创建", "已支付", "已发货", "已完成")
FIRST_RESULT_S = 10.0
"""A measured window without any result is extended by at most this time."""


@attrs.define
class Load:
    """The messages of one run."""

    topic: str
    body: bytes
    properties: int
    tags: tuple[str, ...]
    number: int = 0

    def options(self) -> MessageOptions:
        """The tag, key and properties of the next message."""
        self.number += 1
        # Hash the number. Messages go to the queues in turn, so `number % 4` would give each queue only one tag.
        mixed = self.number * 0x9E3779B97F4A7C15 % 2**64
        properties = {f"field{n}" if n else "trace": f"{mixed + n:x}" for n in range(self.properties)}
        return {"tag": self.tags[mixed >> 62], "keys": f"order-{self.number}", "properties": properties}

    def batch(self, producer: Producer, count: int) -> list[Message]:
        return [producer.prepare(self.topic, self.body, **self.options()) for _ in range(count)]


@attrs.define
class Measurements:
    """The results of one run. Latencies are in seconds. Results count only while `measuring` is set, so not during the warm-up."""

    latencies: list[float] = attrs.field(factory=list)
    errors: dict[str, int] = attrs.field(factory=dict)
    messages: int = 0
    measuring: bool = False
    has_result: trio.Event = attrs.field(factory=trio.Event)

    def ok(self, begin: float, count: int = 1) -> None:
        """Record a success of `count` messages. Its latency counts from `begin`, a time of Trio's clock."""
        if self.measuring:
            self.latencies.append(now() - begin)
            self.messages += count
            self.has_result.set()

    def failed(self, what: str) -> None:
        if self.measuring:
            self.errors[what] = self.errors.get(what, 0) + 1
            self.has_result.set()

    def report(self, seconds: float) -> dict[str, Any]:
        """The throughput, latencies and errors of a window of `seconds`. These latencies are in microseconds, or None without a success."""
        found = sorted(self.latencies)

        def quantile(q: float) -> float | None:
            return round(found[min(len(found) - 1, int(len(found) * q))] * 1e6, 1) if found else None

        return {
            "seconds": round(seconds, 3),
            "messages": self.messages,
            "per_s": round(self.messages / seconds, 1) if seconds else 0.0,
            "p50_us": quantile(0.5),
            "p99_us": quantile(0.99),
            "p999_us": quantile(0.999),
            "max_us": quantile(1.0),
            "failed": sum(self.errors.values()),
            "errors": self.errors,
        }


def bench(
    scenario: Literal["send", "batch", "oneway", "consume", "e2e"] = "send",
    *,
    topic: str | None = None,
    concurrency: int = 64,
    size: int = 1024,
    properties: int = 1,
    chinese: bool = False,
    batch: int = 32,
    rate: float | None = None,
    seconds: float = 5.0,
    warm: float = 1.0,
    count: int = 100_000,
    namesrv: NameServer = None,
    output: Format = Output.table,
) -> int:
    """Measure a cluster: throughput, p50, p99, p99.9.

    Example: trmq bench send --concurrency 256
    Example: trmq bench e2e --rate 1000 -o json

    Parameters
    ----------
    scenario
        send, batch, oneway (closed loop, or open with --rate), consume (a backlog of --count), e2e (send to receive).
    topic
        Default: bench_<scenario>, created when missing.
    concurrency
        Number of concurrent senders.
    size
        Bytes per message body.
    properties
        User properties per message, besides its tag and its key.
    chinese
        Use Chinese tags.
    batch
        Messages per batch.
    rate
        Messages per second, open loop. Default for e2e: 1000.
    seconds
        Length of the measured window, after --warm seconds. A window without a result waits up to 10 s more for one.
    count
        Messages of the backlog that consume reads.
    """
    if min(concurrency, size, batch, count) < 1 or seconds <= 0 or warm < 0 or (rate is not None and rate <= 0):
        raise ConfigError("--concurrency, --size, --batch, --count, --seconds and --rate must be positive, --warm not negative")
    if properties < 0:
        raise ConfigError("--properties must not be negative")
    name = topic or f"bench_{scenario}"
    run = Measurements()
    load = Load(name, b"x" * size, properties, CHINESE_TAGS if chinese else TAGS)

    async def work(mq: Client) -> int:
        await ensure(mq, name)
        if scenario == "consume":
            took = await consume(mq, load, count, run)
        else:
            async with mq.producer(group="trmq_bench") as producer:
                pace = rate or (1000.0 if scenario == "e2e" else None)
                kinds: dict[str, Any] = {"batch": partial(send_batch, count=batch), "oneway": send_oneway}
                one = kinds.get(scenario, send)
                if scenario == "e2e":
                    took = await end_to_end(mq, producer, load, float(pace or 0), warm, seconds, run)
                else:
                    took = await drive(partial(one, producer, load, run), concurrency, pace, warm, seconds, run)
        report = {"scenario": scenario, "namesrv": addresses(namesrv), "topic": name, "size": size, "concurrency": concurrency}
        report |= {"rate": rate, **run.report(took)}  # a rate of None means a closed loop
        show_one(report, output)
        if not run.messages:
            print("no message got through in the measured window; check the cluster with `trmq ha status`", file=sys.stderr)
        return 0 if run.messages else 1

    return with_client(work, namesrv)


async def ensure(mq: Client, topic: str) -> None:
    """Create the topic if it does not exist. Its messages expire after an hour, so that they keep no later ones in the log."""
    if topic in await mq.admin.topics():
        return
    await mq.admin.create_topic(topic, queues=4)
    with suppress(RemoteRefused):  # Apache's broker has no such time, and deletes unread messages anyway
        await mq.admin.create_topic(topic, queues=4, attributes={RESERVE_TIME: "1"})


def trial_group() -> str:
    """A new consumer group, for which no broker keeps messages."""
    return f"{TRIAL_GROUP_PREFIX}bench_{int(now() * 1000)}"


async def send(producer: Producer, load: Load, run: Measurements, begin: float) -> None:
    result = await producer.send(load.topic, load.body, **load.options())
    if result.status is SendStatus.SEND_OK:
        run.ok(begin)
    else:
        run.failed(result.status.name)


async def send_batch(producer: Producer, load: Load, run: Measurements, begin: float, *, count: int) -> None:
    await producer.send_batch(load.topic, load.batch(producer, count))
    run.ok(begin, count)


async def send_oneway(producer: Producer, load: Load, run: Measurements, begin: float) -> None:
    await producer.send_oneway(load.topic, load.body, **load.options())
    run.ok(begin)


async def drive(one: Any, concurrency: int, rate: float | None, warm: float, seconds: float, run: Measurements) -> float:
    """Call `one(begin)` again and again in `concurrency` tasks, and return the measured seconds.

    With a rate, each call waits until it is due, and `begin` is that due time. Without one, `begin` is the time of the call.
    """
    start = now()
    number = 0

    async def worker() -> None:
        nonlocal number
        while True:
            begin = now()
            if rate is not None:
                begin = start + number / rate
                number += 1
                await trio.sleep_until(begin)
            try:
                await one(begin)
            except TrmqError as error:
                run.failed(type(error).__name__)

    async with trio.open_nursery() as nursery:
        for _ in range(concurrency):
            nursery.start_soon(worker)
        await trio.sleep(warm)
        begin = now()
        run.measuring = True
        await trio.sleep(seconds)
        with trio.move_on_after(FIRST_RESULT_S):
            await run.has_result.wait()
        took = now() - begin
        run.measuring = False
        nursery.cancel_scope.cancel()
    return took


async def consume(mq: Client, load: Load, count: int, run: Measurements) -> float:
    """Fill the topic up to `count` messages, then read them with a new group. Returns the seconds from the first message to the last."""
    topic = load.topic
    missing = count - sum(s.max_offset - s.min_offset for s in await mq.admin.topic_stats(topic))
    async with mq.producer(group="trmq_bench") as producer:
        for at in range(0, max(0, missing), 32):
            await producer.send_batch(topic, load.batch(producer, min(32, missing - at)))
            note_progress(f"filling {topic}: {at:,} of {missing:,}")
    note_progress(f"reading {topic}")
    run.measuring = True
    async with mq.consumer(topic, group=trial_group(), from_where=FromWhere.FIRST) as consumer:
        started = now()
        first = None
        for _ in range(count):
            async with await consumer.__anext__():
                first = now() if first is None else first
                run.messages += 1
        # This scenario has a single latency: the wait for the first message.
        run.latencies.append((first or started) - started)
    return now() - (first or started)


async def end_to_end(mq: Client, producer: Producer, load: Load, rate: float, warm: float, seconds: float, run: Measurements) -> float:
    """Send at a fixed rate and receive in the same process. Latency is the time from when a message is due until it arrives."""

    async def receive(consumer: Consumer) -> None:
        async for message in consumer:
            async with message:
                text, _, _ = message.body.partition(b" ")
                run.ok(float(text))

    async def one(begin: float) -> None:
        # The body begins with the due time, from which `receive` computes the latency.
        await producer.send(load.topic, (b"%f " % begin).ljust(len(load.body), b"x"), **load.options())

    async with mq.consumer(load.topic, group=trial_group(), from_where=FromWhere.LAST) as consumer, trio.open_nursery() as nursery:
        await consumer.assigned()
        nursery.start_soon(receive, consumer)
        took = await drive(one, max(64, int(rate / 10)), rate, warm, seconds, run)
        nursery.cancel_scope.cancel()
    return took
