"""The cluster of `trmq cluster init` on disks that fill ten times: `python -m interop.small_disks busy_day`.

Only the sizes of the files differ from the defaults.
"""

from __future__ import annotations

import random
import re
import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import cycle, islice

from process.server import ANY_DISK_ENV, SMALL_STORE_ENV
from support.waiting import now_ms, wait_until
from trmq import SendStatus
from trmq.sync import Client, connect

from .applications import program
from .logins import STATE
from .lost_machine import Shop
from .protected_machines import open_shop, seen_since
from .whole_machines import WholeMachines, play

DISK_BYTES = 128 << 20
FILE_BYTES = 2 << 20
BODY_BYTES = 100_000
BYTES_A_SECOND = 4 << 20
FILLINGS = 10
LARGE_MESSAGES = (FILLINGS * DISK_BYTES // BODY_BYTES // 8 + 1) * 8
ENVIRONMENT = {key: value for key, value in SMALL_STORE_ENV.items() if key not in ANY_DISK_ENV}
ENVIRONMENT["TRMQ_mappedFileSizeCommitLog"] = str(FILE_BYTES)


def leave_remains(mq: Client) -> None:
    """A dead letter, a message for a stopped group, and one in a topic without a group."""
    for topic in "orders", "quiet":
        mq.admin.create_topic(topic, queues=1)
    with mq.producer(timeout=30) as producer:
        with mq.consumer("orders", group="billing") as consumer:
            producer.send("orders", b"dead")
            consumer.receive(timeout=60).nack(delay_level=-1)
            wait_until(lambda: list(mq.admin.dead_letters_of("billing")), "the dead letter is stored")
        producer.send("orders", b"unread")
        producer.send("quiet", b"quiet")


def check_remains(mq: Client) -> None:
    assert [letter.body for letter in mq.admin.dead_letters_of("billing")] == [b"dead"]
    for topic, body in ("orders", b"unread"), ("quiet", b"quiet"):
        with mq.consumer(topic, group="billing") as consumer:
            assert consumer.receive(timeout=60).body == body


def fill(mq: Client, shops: Sequence[Shop]) -> None:
    """Send large messages to the shops' own topics, so that their consumers must keep up. Their filters reject half of these."""
    body = random.Random(1).randbytes(BODY_BYTES)
    began = time.monotonic()
    with mq.producer(timeout=30) as producer:
        for number, shop in enumerate(islice(cycle(shops), LARGE_MESSAGES)):
            tag = "paid" if number // len(shops) % 2 else "other"
            assert producer.send(f"{shop.name}-plain", body, tag=tag, keys=f"large-{number}").status is SendStatus.SEND_OK
            time.sleep(max(0, began + number * BODY_BYTES / BYTES_A_SECOND - time.monotonic()))  # the rate of the load


def busy_day(cluster: WholeMachines) -> None:
    with ExitStack() as stack:
        for machine in cluster:
            machine.environment = ENVIRONMENT
            machine.path(STATE).mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", machine.path(STATE)], check=True)
        cluster.set_up()
        cluster.start_proxy()
        mq = stack.enter_context(connect(config=cluster.operator_file))
        leave_remains(mq)
        ways = ("java", "beside"), ("go", "beside"), ("grpc", "beside"), ("python", "names")
        shops = [open_shop(cluster, stack, *shop) for shop in ways]
        began = now_ms()
        fill(mq, shops)
        assert not any(one.failed for one in seen_since(shops, began).values())
        wait_until(lambda: sum(map(large_messages, shops)) == LARGE_MESSAGES // 2, "each large message is delivered", 120)
        cluster.wait_until_healthy()
        cluster[cluster.master_of("a")].kill()
        check_remains(mq)


def large_messages(shop: Shop) -> int:
    """Python's application reports each message that it has not sent itself as altered, so those lines count too."""
    shop.read()
    delivered = {key for keys in shop.deliveries.values() for key in keys if key.startswith("large-")}
    return len(delivered.union(*(re.findall(r"large-\d+", line) for line in shop.altered)))


if __name__ == "__main__":
    for client in "java", "go", "grpc":
        program(client)  # it needs the machine's network
    play([busy_day])
