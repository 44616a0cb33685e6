"""Writes `format-<number>.tar.xz`: the stores of a voter, of a controller and its broker, and of a compaction topic.
Never write an existing one again.

    <the release's python> tests/unit/golden/release/write.py tests/unit/golden/release/format-2.tar.xz

With `--kill` after the path, the servers end by SIGKILL.
The release needs the extras [cli,acl]. `test_release_store.py` reads what this program stores.
"""

import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
from contextlib import contextmanager, suppress
from itertools import cycle
from pathlib import Path

import trio

import trmq

ROOT_USER = "root", "a long secret"
DELAY_S = 60
SETTINGS = {
    "brokerName": "a",
    "brokerIP1": "127.0.0.1",
    "bindAddress": "127.0.0.1",
    "mappedFileSizeCommitLog": 65536,
    "mappedFileSizeConsumeQueue": 1000,
    "maxHashSlotNum": 100,
    "maxIndexNum": 400,
    "messageDelayLevel": f"1s {DELAY_S}s",
    "fileReservedTime": 1_000_000,
    "diskSpaceWarningLevelRatio": 100,
    "diskMaxUsedSpaceRatio": 100,
    "cleanFileForciblyEnable": "false",
    "transactionTimeOut": 1000,
    "transactionCheckInterval": 1000,
    "transactionCheckMax": 1000,
    "enablePropertyFilter": "true",
}
USERS = {
    "authenticationEnabled": "true",
    "authorizationEnabled": "true",
    "innerClientAuthenticationCredentials": json.dumps(dict(zip(("accessKey", "secretKey"), ROOT_USER, strict=True))),
}
PORTS = cycle(random.SystemRandom().sample(range(10_002, 10_800, 4), 200))
"""Below the servers' default ports, and those of the other tests. They take turns, because a server gets several before it binds one."""


def free_port():
    """A broker also takes the port two below its own."""
    while True:
        port = next(PORTS)
        with suppress(OSError), socket.create_server(("127.0.0.1", port)), socket.create_server(("127.0.0.1", port - 2)):
            return port


def voter():
    return SETTINGS | USERS | {"enableDLegerCommitLog": "true", "dLegerSelfId": "n0", "dLegerPeers": f"n0-127.0.0.1:{free_port()}"}


def elected(controller_address):
    return SETTINGS | {"enableControllerMode": "true", "controllerAddr": controller_address}


@contextmanager
def server(words, settings, ready, end):
    """Yields the match of `ready` in the server's output."""
    command = [sys.executable, "-m", "trmq", *map(str, words), *(f"--set={key}={value}" for key, value in settings.items())]
    environment = {name: value for name, value in os.environ.items() if not re.match("TRMQ_(?!PURE_PYTHON$)|NAMESRV_ADDR", name)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment) as process:
        try:
            yield next(found for line in process.stdout if (found := re.search(ready, line)))
        finally:
            process.send_signal(end)
    assert process.returncode == (0 if end == signal.SIGTERM else -end)


@contextmanager
def broker(store, settings, end=signal.SIGTERM):
    """Yields the address of its name server."""
    names, ports = {"bindAddress": "127.0.0.1", "listenPort": 0}, {"haListenPort": free_port()}
    with (
        server(["namesrv", "--store", f"{store}-names"], names, r"boot success.* address ([\d.:]+)", end) as found,
        server(["serve", "--store", store, "--listen-port", free_port(), "--namesrv", found[1]], settings | ports, "boot success", end),
    ):
        yield found[1]


@contextmanager
def controller(store, end=signal.SIGTERM):
    address = f"127.0.0.1:{free_port()}"
    with server(["controller"], {"controllerDLegerPeers": f"n0-{address}", "controllerStorePath": store}, "boot success", end):
        yield address


async def master_of(mq):
    with trio.fail_after(60):
        while True:
            with suppress(trmq.TrmqError):
                await mq.admin.create_topic("orders", queues=2)
                return (await mq.admin.route("orders")).address("a")
            await trio.sleep(0.1)


async def undecided(message):
    return None


async def write(namesrv):
    async with trmq.connect(namesrv, credentials=trmq.Credentials(*ROOT_USER)) as mq, mq.producer(group="shop", checker=undecided) as shop:
        admin, address = mq.admin, await master_of(mq)
        for topic in "gone", "work", "failing", "later", "timed", "paid", "jobs":
            await admin.create_topic(topic, queues=1)
        await admin.create_topic("readings", queues=1, attributes={"queue.type": "BatchCQ"})
        await admin.create_topic("chat", queues=1, attributes={"message.type": "LITE"})
        await admin.create_group("gateways", attributes={"+lite.bind.topic": "chat"})
        await admin.create_group("billing", retryMaxTimes=5)
        await admin.access.create_user("clerk", "s3cret")
        await admin.access.allow("clerk", "Topic:orders", "Pub")
        connection = await admin._instance.remoting.connection(address)
        mode = {"topic": "jobs", "consumerGroup": "workers", "mode": "POP", "popShareQueueNum": 0}
        assert (await connection.request(401, {}, json.dumps(mode).encode(), timeout=5)).code == 0
        assert (await connection.request(353, {"group": "billing", "topic": "jobs", "readable": "false"}, b"", timeout=5)).code == 0

        await shop.send("gone", "deleted")
        await admin.delete_topic("gone")
        for number in range(40):
            await shop.send("orders", str(number).ljust(3000), tag="paid", keys=[f"k{number}"], properties={"colour": "grün"})
        await shop.send("orders", "compressed " * 5000, keys=["large"])
        for topic in "work", "jobs", "readings":
            await shop.send_batch(topic, ["0", "1", "2"])
        await shop.send_batch("failing", ["dead", "retried"])
        for text in "ann 0", "bob 0", "ann 1":
            await shop.send("chat", text, lite_topic=text[:3])
        for end in "commit", "rollback", "leave_open":
            async with shop.transaction("paid", end) as transaction:
                if (result := getattr(transaction, end)()) is not None:
                    await result

        async with mq.lite_consumer("chat", ["ann"], group="gateways") as consumer:
            await consumer.ack(*await consumer.receive(1, timeout=30))
        async with mq.consumer("work", group="billing", from_where="first") as consumer:
            await (await anext(consumer)).ack()
        await shop.send("later", "delivered", delay_level=1)
        await shop.send("timed", "delivered", delay=1)
        for topic, group in ("later", "patient"), ("timed", "clock"):
            async with mq.consumer(topic, group=group, from_where="first") as consumer:
                await (await anext(consumer)).ack()
        async with mq.consumer("failing", group="fragile", from_where="first") as consumer:
            for level in -1, 2:
                await (await anext(consumer)).nack(delay_level=level)
        async with mq.simple_consumer("jobs", group="workers", invisible=DELAY_S, from_where="first") as consumer:
            popped = [message for _ in range(2) for message in await consumer.receive(1, timeout=30)]
            await consumer.ack(popped[1])
        await shop.send("later", "pending", delay_level=2)
        await shop.send("timed", "pending", delay=DELAY_S)
        await shop.recall(await shop.send("timed", "recalled", delay=DELAY_S - 1))
        await trio.sleep(6)  # the master logs its tables at intervals


async def compact(namesrv, first_file):
    """Send until only a snapshot has the prices."""
    async with trmq.connect(namesrv) as mq, mq.producer() as shop:
        await master_of(mq)
        await mq.admin.create_topic("prices", queues=1, attributes={"cleanup.policy": "COMPACTION"})
        for name, price in ("tea", "3"), ("rice", "2"), ("tea", "4"):
            await shop.send("prices", price, keys=[name])
        while first_file.exists():
            await shop.send_batch("orders", ["x" * 1000] * 20)
            await trio.sleep(0.5)


async def elect(namesrv):
    async with trmq.connect(namesrv) as mq:
        await master_of(mq)


def anonymous(member):
    member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
    return None if member.name.endswith("/lock") else member


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name, tarfile.open(sys.argv[1], "x:xz") as archive:
        folder, end = Path(name), signal.SIGKILL if "--kill" in sys.argv else signal.SIGTERM
        with broker(folder / "voter", voter(), end) as namesrv:
            trio.run(write, namesrv)
        with controller(folder / "controller", end) as address, broker(folder / "elected", elected(address), end) as namesrv:
            trio.run(elect, namesrv)
        at_once = {"fileReservedTime": 0, "deleteWhen": ";".join(f"{hour:02}" for hour in range(24)), "cleanResourceInterval": 200}
        with broker(folder / "compacted", SETTINGS | at_once, end) as namesrv:
            trio.run(compact, namesrv, folder / "compacted/commitlog" / ("0" * 20))
        for store in "voter", "controller", "elected", "compacted":
            archive.add(folder / store, store, filter=anonymous)
