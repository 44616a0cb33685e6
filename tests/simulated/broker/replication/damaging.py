"""Test rig: fills the small segments of a manual group, and damages them."""

from __future__ import annotations

import trio

from simulated.broker.pair import OK, put
from trmq.log.commitlog.segment import segment_name

SIZE = 4096
SMALL = {"mapped_file_size_commit_log": SIZE, "max_message_size": 1024, "scrub_pause_ms": 20_000}
SENT = [b"order %03d " % number * 10 for number in range(60)]


def path(number):
    return f"commitlog/{segment_name(number * SIZE)}"


def disk_of(two, name):
    return two.lab.world.host(f"broker-{name}").disk


def log_of(disk):
    return {name: disk.head(f"commitlog/{name}", SIZE) for name in disk.names("commitlog")}


def flip(disk, file_path, text):
    at = disk.head(file_path, SIZE).index(text)
    disk.open(file_path).write_at(at, bytes([text[0] ^ 1]))


async def fill(two):
    client = await two.client()
    for body in SENT:
        assert (await put(client, body, amount="EUR-1")).code == OK
    await trio.sleep(10)
    return client
