"""The broker of `commands.py` and `cleaner.py`: its tables are written as files, and its messages are sent in batches."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from shared.ordinary import Shape
from shared.pairs import BATCH, OK, SEND, Connection, messages_in, part, send_fields

from process.server import Command, Server
from support.waiting import wait_until

QUEUES = 4
BATCH_SIZE = 500
SHAPE = Shape(body=128)
BODY = b"x" * SHAPE.body
RETRIES = "%RETRY%billing"
DEAD = "%DLQ%billing"
FILES = {"mappedFileSizeCommitLog": 256 << 20, "maxHashSlotNum": 5_000_000, "maxIndexNum": 20_000_000}
"""The key index has its default size, because its chains decide what a query costs."""


@contextmanager
def large_broker(topics: int, groups: int, **settings: object) -> Iterator[Server]:
    """Run `trmq serve` with the topics `topic0`... and the groups `group0`..., and with the topic `orders` and its group `billing`.

    Each group has a retry topic, and offsets in an equal share of the topics.
    """
    readers = {f"topic{number}": f"group{number % groups}" for number in range(topics)} | {"orders": "billing"}
    retry_topics = {f"%RETRY%{group}": group for group in readers.values()}
    queues = dict.fromkeys(readers, QUEUES) | dict.fromkeys([*retry_topics, DEAD], 1)
    configs = {name: {"topicName": name, "readQueueNums": count, "writeQueueNums": count, "perm": 6} for name, count in queues.items()}
    offsets = {f"{topic}@{group}": dict.fromkeys(range(queues[topic]), 0) for topic, group in (readers | retry_topics).items()}
    tables = {
        "topics": {"topicConfigTable": configs},
        "subscriptionGroup": {"subscriptionGroupTable": {group: {"groupName": group} for group in retry_topics.values()}},
        "consumerOffset": {"offsetTable": offsets},
    }
    with TemporaryDirectory(prefix="bench-") as folder, Server(Path(folder), flushDiskType="ASYNC_FLUSH", **FILES | settings) as server:
        (server.store / "config").mkdir(parents=True)
        for name, table in tables.items():
            (server.store / "config" / f"{name}.json").write_text(json.dumps(table))
        yield server.start()


@contextmanager
def empty_broker(server: Server, name: str) -> Iterator[None]:
    """Run a further broker group, which registers with the name server of `server`."""
    folder = server.folder / name
    places = "--store", folder / "store", "--listen-port", 0, "--namesrv", server.name_server
    with Command(folder, "serve", *places, "--set", f"brokerName={name}").start() as broker:
        broker.line("boot success")
        yield


def fill(server: Server, topic: str, count: int) -> None:
    """Send `count` ordinary messages to the topic's queues in turn."""
    with Connection(server.port) as connection:
        for number, first in enumerate(range(0, count, BATCH_SIZE)):
            _send_batch(connection, topic, number % QUEUES, [SHAPE.encoded() for _ in range(min(BATCH_SIZE, count - first))])


def bury(server: Server, count: int, retries: int) -> None:
    """Store what `count` messages of `orders` leave when they fail in `billing`: the message, its retries and its dead letter."""
    with Connection(server.port) as connection:
        for number, first in enumerate(range(0, count, BATCH_SIZE)):
            messages = [SHAPE.encoded(wait=False) for _ in range(min(BATCH_SIZE, count - first))]
            failed = [f"{properties}RETRY_TOPIC\x01orders\x02" for properties in messages]
            _send_batch(connection, "orders", number % QUEUES, messages)
            for properties in failed * retries:  # a retry topic takes no batch
                assert connection.call(SEND, send_fields(RETRIES, 0, properties), BODY)[0] == OK
            _send_batch(connection, DEAD, 0, failed)
        wait_until(lambda: messages_in(connection, DEAD, 1) == count, "all dead letters are stored")


def _send_batch(connection: Connection, topic: str, queue: int, messages: Sequence[str]) -> None:
    batch = b"".join(part(properties.encode(), BODY) for properties in messages)
    code, answer, _ = connection.call(BATCH, send_fields(topic, queue, "", batch=True), batch)
    assert code == OK, answer
