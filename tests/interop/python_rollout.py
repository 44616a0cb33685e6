"""One version of a service, with a consumer of each kind. `rollouts.py` describes it. Arguments: NAMESRV TOPIC TAGS USER PASSWORD."""

from __future__ import annotations

import sys
from contextlib import AsyncExitStack

import trio

import trmq


async def handle(kind: str, consumer: trmq.Consumer | trmq.SimpleConsumer) -> None:
    async for message in consumer:
        async with message:
            print("received", kind, message.body.decode(), flush=True)


async def main(address: str, topic: str, tags: str, user: str, password: str) -> None:
    async with trmq.connect(address, credentials=trmq.Credentials(user, password)) as mq, AsyncExitStack() as stack:
        producer = await stack.enter_async_context(mq.producer())
        kinds = {
            "push": mq.consumer(topic, group=f"{topic}-push", filter=tags),
            "orderly": mq.consumer(topic, group=f"{topic}-orderly", filter=tags, orderly=True),
            "simple": mq.simple_consumer(topic, group=f"{topic}-simple", filter=tags),
        }
        consumers = {kind: await stack.enter_async_context(opened) for kind, opened in kinds.items()}
        async with trio.open_nursery() as nursery:
            for kind, consumer in consumers.items():
                nursery.start_soon(handle, kind, consumer)
            print("ready", flush=True)
            while key := (await trio.to_thread.run_sync(sys.stdin.readline)).strip():
                sent = await producer.send(topic, key, tag=key.partition("-")[0])
                print("sent", key, sent.status.name, flush=True)
            for consumer in consumers.values():
                consumer.stop()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
