"""Plain sends and a consumer, with the default settings of trmq's client. `applications.py` describes its lines.

Arguments: NAMESRV NAME PAUSE_MS WAYS USER PASSWORD [CA_FILE]. It ends with its standard input. A line there names further consumers, which
replace those of the line before. A new consumer group begins at the first message.

A message that differs from what was sent gets the line `altered CONSUMER MESSAGE`, and does not count as received.
"""

from __future__ import annotations

import sys
import time
from itertools import count

import trio

import trmq

BODY_REPEATS = 60


def now_ms() -> int:
    return int(time.time() * 1000)


def body_of(key: str) -> bytes:
    return key.encode() * BODY_REPEATS


def is_as_sent(message: trmq.Received) -> bool:
    key = " ".join(message.keys)
    return message.body == body_of(key) and message.tag == "paid" and message.properties.get("receipt") == f"for-{key}"


async def keep_sending(mq: trmq.Client, topic: str, pause_ms: int) -> None:
    async with mq.producer() as producer:
        for number in count():
            key, began = f"sync-{number}", now_ms()
            try:
                result = await producer.send(topic, body_of(key), tag="paid", keys=[key], properties={"receipt": f"for-{key}"})
                outcome = "ok null" if result.status.name == "SEND_OK" else f"failed {result.status.name}"
            except trmq.TrmqError as error:
                outcome = f"failed {error!r}"
            print("sent", key, now_ms(), began, outcome, flush=True)
            await trio.sleep((pause_ms - now_ms() % pause_ms) / 1000)


async def consume(mq: trmq.Client, name: str, kind: str) -> None:
    async with mq.consumer(f"{name}-plain", group=f"{name}-{kind}", filter="paid", from_where="first") as consumer:
        async for message in consumer:
            async with message:
                if is_as_sent(message):
                    print("received", *message.keys, now_ms(), kind, flush=True)
                else:
                    print("altered", kind, message.as_dict(), flush=True)


async def next_line() -> str:
    return await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True)


async def follow_input(mq: trmq.Client, name: str) -> None:
    line = await next_line()
    while line:
        async with trio.open_nursery() as further:
            for kind in line.split():
                further.start_soon(consume, mq, name, kind)
            line = await next_line()
            further.cancel_scope.cancel()


async def main(address: str, name: str, pause_ms: str, _ways: str, user: str, password: str, ca_file: str = "") -> None:
    tls = trmq.Tls(trust=ca_file) if ca_file else False
    async with trmq.connect(address, credentials=trmq.Credentials(user, password), tls=tls) as mq, trio.open_nursery() as nursery:
        nursery.start_soon(consume, mq, name, "push")
        nursery.start_soon(keep_sending, mq, f"{name}-plain", int(pause_ms))
        await follow_input(mq, name)
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
