"""Helpers for the tests of owed messages: subscriptions, and days on a small disk."""

from __future__ import annotations

import trio

from simulated.broker.disk.filling import SMALL
from simulated.broker.disk.retaining import define
from simulated.broker.harness import BrokerRig, Client, bodies, numbers
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.route import KVTable
from trmq.wire.codes import RequestCode as Code
from trmq.wire.codes import ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.send import ConsumerSendMsgBack

DISK_BYTES = 3 << 20
FILE_BYTES = SMALL["mapped_file_size_commit_log"]


async def subscribe(client: Client, group: str, topic: str = "T", offset: int = 0) -> None:
    await client.pull(topic, consumer_group=group)  # this creates the group
    await client.commit(group, topic, 0, offset)


async def busy_day(client: Client, files: int, pause_s: float = 0.1) -> None:
    """Send to the topic Busy, whose group keeps up. No send may fail."""
    await define(client, topic="Busy")
    await subscribe(client, "eager", "Busy", int((await client.ask(Code.GET_MAX_OFFSET, {"topic": "Busy", "queueId": "0"})).ext["offset"]))
    for _ in range(3 * files):
        sent = await client.send("Busy", bytes(20_000))
        assert sent.code == 0, sent.remark
        await client.commit("eager", "Busy", 0, int(sent.ext["queueOffset"]) + 1)
        await trio.sleep(pause_s)


async def small_disk(lab: BrokerRig) -> Client:
    client = await lab.client()
    await define(client)
    await trio.sleep(6)
    lab.disk.capacity = lab.disk.used + DISK_BYTES
    await trio.sleep(10)
    return client


async def until_refused(client: Client, topic: str = "T") -> tuple[int, Command]:
    for count in range(1000):
        if (sent := await client.send(topic, b"%04d" % count + bytes(20_000))).code:
            return count, sent
        await trio.sleep(0.1)
    raise AssertionError("no send was refused")


async def read_all(client: Client, topic: str = "T", offset: int = 0, **header) -> list[bytes]:
    found = []
    while (answer := await client.pull(topic, offset, **header)).code != ResponseCode.PULL_NOT_FOUND:
        assert answer.code in (0, ResponseCode.PULL_RETRY_IMMEDIATELY), (offset, answer.code, answer.remark)
        found += bodies(answer)
        offset = numbers(answer)[1]
    return found


def log_offset(sent: Command) -> int:
    return int(sent.ext["msgId"][-16:], 16)


async def nack(client: Client, sent: Command, level: int, group: str = "g") -> Command:
    return await client.ask(Code.CONSUMER_SEND_MSG_BACK, ConsumerSendMsgBack(log_offset(sent), group, level, None, "T", False, 16))


async def runtime(client: Client) -> dict[str, str]:
    return decode_body((await client.ask(Code.GET_BROKER_RUNTIME_INFO)).body, KVTable).table
