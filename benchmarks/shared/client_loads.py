"""One load from one Python client, as a process of its own. `clients.py` starts it, and reads the last line of its output.

    PYTHONPATH=benchmarks python -m shared.client_loads CLIENT LOAD ADDRESS TOPIC COUNT

Each client is used as its own documentation shows. This file imports only the standard library, `ordinary.py` and the chosen client,
because it also runs in the environments of the official clients.
"""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

from shared.ordinary import ORDINARY

BODY = os.urandom(512).hex().encode()
GROUP = os.environ.get("BENCH_GROUP", "bench")
"""A new consumer group, which exists: the proxy creates none."""
IN_FLIGHT = 64
WARM = 200
"""Messages before the clock starts."""


class Meter:
    """Counts finished messages from any thread. After `count` of them, it prints the figures and ends the process."""

    def __init__(self, count: int, warm: int) -> None:
        self._count, self._warm, self._done = count, warm, 0
        self._lock = threading.Lock()
        self._latencies: list[float] = []
        self._began = self._last = time.perf_counter()
        self._cpu = time.process_time()

    def tick(self) -> None:
        with self._lock:
            self._done += 1
            now = time.perf_counter()
            if self._done == self._warm:
                self._began, self._cpu = now, time.process_time()
            elif self._done > self._warm:
                self._latencies.append(now - self._last)
            self._last = now
            if self._done == self._count:
                self._report(now)

    def received(self, message: Any) -> None:
        assert len(message.body) == len(BODY)
        self.tick()

    def _report(self, now: float) -> None:
        count, cpu, latencies = self._count - self._warm, time.process_time() - self._cpu, sorted(self._latencies)
        with open("/proc/self/status") as status:
            peak = next(int(line.split()[1]) for line in status if line.startswith("VmHWM"))
        figures = {"per_s": count / (now - self._began), "cpu_us": cpu / count * 1e6, "memory_mb": peak / 1024, "ended": time.time()}
        figures |= {"p50_us": latencies[count // 2] * 1e6, "p99_us": latencies[count * 99 // 100] * 1e6}
        print(json.dumps(figures), flush=True)
        os._exit(0)  # the stop is not measured, and the C++ client may abort in its destructors


def in_threads(work: Callable[[], None], count: int) -> None:
    for _ in range(count - 1):
        threading.Thread(target=work, daemon=True).start()
    work()


async def with_await(connect: Any, spawn: Any, load: str, address: str, topic: str, meter: Meter) -> None:
    async with connect(address) as mq, mq.producer(group="bench") as producer:
        if load == "consume":
            async with mq.consumer(topic, group=GROUP, from_where="first") as consumer:
                async for message in consumer:
                    async with message:
                        assert len(message.body) == len(BODY)
                    meter.tick()

        async def handle(message: Any) -> None:
            meter.received(message)

        async def send() -> None:
            while True:
                await producer.send(topic, BODY, **ORDINARY.options())
                meter.tick()

        if load == "serve":
            await mq.serve(topic, handle, group=GROUP, from_where="first")
        await spawn(send, IN_FLIGHT if load == "many" else 1)


def on_trio(*arguments: Any) -> None:
    import trio

    import trmq

    async def spawn(work: Any, count: int) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(work)

    trio.run(with_await, trmq.connect, spawn, *arguments)


def on_asyncio(*arguments: Any) -> None:
    import asyncio

    import trmq.aio

    async def spawn(work: Any, count: int) -> None:
        await asyncio.gather(*[work() for _ in range(count)])

    asyncio.run(with_await(trmq.aio.connect, spawn, *arguments))


def blocking(load: str, address: str, topic: str, meter: Meter) -> None:
    import trmq.sync

    def send() -> None:
        while True:
            producer.send(topic, BODY, **ORDINARY.options())
            meter.tick()

    with trmq.sync.connect(address) as mq, mq.producer(group="bench") as producer:
        if load == "consume":
            with mq.consumer(topic, group=GROUP, from_where="first") as consumer:
                for message in consumer:
                    with message:
                        meter.received(message)
        if load == "serve":
            mq.serve(topic, meter.received, group=GROUP, from_where="first")
        in_threads(send, IN_FLIGHT if load == "many" else 1)


def over_grpc(load: str, address: str, topic: str, meter: Meter) -> None:
    import rocketmq
    from rocketmq.v5.util import Misc

    Misc.get_local_ip = lambda: "127.0.0.1"  # otherwise it asks the kernel for the route to a public address
    settings = rocketmq.ClientConfiguration(address, rocketmq.Credentials(), request_timeout=10)

    class Listener(rocketmq.MessageListener):
        def consume(self, message: Any) -> Any:
            meter.received(message)
            return rocketmq.ConsumeResult.SUCCESS

    def message() -> Any:
        made, own = rocketmq.Message(), ORDINARY.options()
        made.topic, made.body, made.tag, made.keys = topic, BODY, own["tag"], own["keys"]
        for name, value in own["properties"].items():
            made.add_property(name, value)
        return made

    def sent(future: Any) -> None:
        future.result()
        meter.tick()
        room.release()

    if load == "serve":
        rocketmq.PushConsumer(settings, GROUP, Listener(), {topic: rocketmq.FilterExpression()}).startup()
        threading.Event().wait()
    producer, room = rocketmq.Producer(settings, (topic,)), threading.Semaphore(IN_FLIGHT)
    producer.startup()
    while load == "many":
        room.acquire()
        producer.send_async(message()).add_done_callback(sent)
    while True:
        producer.send(message())
        meter.tick()


def over_cpp(load: str, address: str, topic: str, meter: Meter) -> None:
    from rocketmq.client import Message, Producer, PushConsumer

    def send() -> None:
        while True:
            message, own = Message(topic), ORDINARY.options()
            message.set_body(BODY)
            message.set_tags(own["tag"])
            message.set_keys(own["keys"])
            for name, value in own["properties"].items():
                message.set_property(name, value)
            assert producer.send_sync(message).status == 0
            meter.tick()

    if load == "serve":
        consumer = PushConsumer(GROUP)
        consumer.set_namesrv_addr(address)
        consumer.subscribe(topic, meter.received)
        consumer.start()
        threading.Event().wait()
    producer = Producer("bench")
    producer.set_namesrv_addr(address)
    producer.start()
    in_threads(send, IN_FLIGHT if load == "many" else 1)


CLIENTS: dict[str, Callable[..., None]] = {"trio": on_trio, "aio": on_asyncio, "sync": blocking, "grpc": over_grpc, "cpp": over_cpp}

if __name__ == "__main__":
    client, load, address, topic, count = sys.argv[1:]
    warm = 0 if load == "start" else WARM
    CLIENTS[client](load, address, topic, Meter(int(count) + warm, warm))
