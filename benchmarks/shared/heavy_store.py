"""The store of an old cluster, for `heavy_group.py`. One broker without slaves fills it, and stops cleanly."""

from __future__ import annotations

import json
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import NamedTuple

from shared.ordinary import ORDINARY
from shared.pairs import BATCH, OK, SEND, SETTINGS, Connection, part, send_fields
from shared.sides import Kind

from process.rig.cluster import Cluster
from process.rig.probes import answer_codes, log_ends, request
from trmq.common.record import decode_records
from trmq.wire.codes import RequestCode

STORE_SETTINGS = SETTINGS | {"mappedFileSizeCommitLog": 1 << 30}
QUEUES, MESSAGES_PER_QUEUE, TOPICS_PER_GROUP, POP_MAX = 8, 46, 10, 32
TRANSACTION_PREPARED = 4
WAIT_S = 36 * 3600
"""No timer is due and no popped message returns before this time."""
REUSE_S = 24 * 3600


class Size(NamedTuple):
    topics: int
    groups: int
    timers: int
    transactions: int
    popped: int


HEAVY = Size(topics=2000, groups=1000, timers=500_000, transactions=5000, popped=20_000)
SIZES = {
    name: Size(*(count * percent // 100 for count in HEAVY))
    for name, percent in (("empty", 0), ("hundredth", 1), ("tenth", 10), ("heavy", 100))
}


def topic_name(size: Size, number: int) -> str:
    return f"topic-{number % size.topics}"


def message(size: Size, number: int, sys_flag: int = 0, **more: object) -> bytes:
    properties = ORDINARY.encoded() + "".join(f"{name}\x01{value}\x02" for name, value in more.items())
    fields = send_fields(topic_name(size, number), number // size.topics % QUEUES, properties)
    return request(SEND, fields | {"d": str(QUEUES), "f": str(sys_flag)}, bytes(200))


def topics(size: Size) -> Iterator[bytes]:
    """A topic's first message creates it."""
    return (message(size, number) for number in range(size.topics))


def batches(size: Size) -> Iterator[bytes]:
    for queue, number in product(range(QUEUES), range(size.topics)):
        body = b"".join(part(ORDINARY.encoded().encode(), bytes(ORDINARY.body)) for _ in range(MESSAGES_PER_QUEUE))
        yield request(BATCH, send_fields(topic_name(size, number), queue, "WAIT\x01true\x02", batch=True), body)


def groups(size: Size) -> Iterator[bytes]:
    for number in range(size.groups):
        yield request(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, body=json.dumps({"groupName": f"group-{number}"}).encode())


def offsets(size: Size) -> Iterator[bytes]:
    for group, nth, queue in product(range(size.groups), range(TOPICS_PER_GROUP), range(QUEUES)):
        place = {"consumerGroup": f"group-{group}", "topic": topic_name(size, group * TOPICS_PER_GROUP + nth), "queueId": str(queue)}
        yield request(RequestCode.UPDATE_CONSUMER_OFFSET, place | {"commitOffset": str(MESSAGES_PER_QUEUE // 2)})


def timers(size: Size) -> Iterator[bytes]:
    return (message(size, number, TIMER_DELAY_SEC=WAIT_S + number % 36_000) for number in range(size.timers))


def transactions(size: Size) -> Iterator[bytes]:
    """Their producer never returns."""
    return (message(size, number, TRANSACTION_PREPARED, TRAN_MSG="true", PGROUP="bench") for number in range(size.transactions))


def pop_without_acks(size: Size, port: int) -> None:
    terms = {"consumerGroup": "popping", "queueId": "-1", "invisibleTime": str(WAIT_S * 1000), "pollTime": "0", "initMode": "0"}
    left, number = size.popped, 0
    with Connection(port) as connection:
        while left > 0:
            wanted = {"topic": topic_name(size, number), "maxMsgNums": str(min(left, POP_MAX))}
            code, answer, body = connection.call(RequestCode.POP_MESSAGE, terms | wanted)
            assert body, f"a pop got no message: {code} {answer['remark']}"
            left -= len(list(decode_records(body)))
            number += 1


def filled_store(kept: Path, name: str, kind: Kind) -> Path:
    """The store of this size in the folder `kept`. It is filled unless an earlier run has left one."""
    folder, size = kept / f"filled-{name}", SIZES[name]
    complete = folder / "complete"
    if complete.exists() and time.time() < complete.stat().st_mtime + REUSE_S:
        return folder / "store"
    shutil.rmtree(folder, ignore_errors=True)
    began = time.monotonic()
    with Cluster("trmq", folder, **STORE_SETTINGS) as single:
        kind.apply(*single.nodes)
        single.start()
        for step in topics, batches, groups, offsets, timers, transactions:
            codes = Counter(answer_codes(single.port, step(size)))
            assert set(codes) <= {OK}, f"the answers to the {step.__name__} have the codes {codes}"
            log_mb = log_ends(single.port)[1] / 1e6
            print(f"{name}: {codes[OK]:,} {step.__name__} after {time.monotonic() - began:.0f} s, {log_mb:.0f} MB of log", flush=True)
        pop_without_acks(size, single.port)
        assert single.broker.end(seconds=600) == 0, single.broker.output()[-2000:]
    complete.touch()
    return single.store
