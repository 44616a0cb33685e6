"""Steps of the tests of compacted topics."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import trio

from simulated.broker.harness import BrokerRig, Client
from trmq.broker.service import Broker
from trmq.common.record import decode_records
from trmq.message import KEYS, TAGS
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.admin import CreateTopic

SEGMENT = 4096
SMALL: dict[str, Any] = {"mapped_file_size_commit_log": SEGMENT, "max_message_size": 2000, "enable_property_filter": True}


async def create(client: Client, attributes: str = "+cleanup.policy=COMPACTION", topic: str = "S") -> Command:
    return await client.ask(
        RequestCode.UPDATE_AND_CREATE_TOPIC, CreateTopic(topic, "TBW102", 1, 1, 6, "SINGLE_TAG", False, attributes=attributes)
    )


async def send(client: Client, keys: Iterable[str]) -> None:
    for key in keys:
        assert (await client.send("S", key.encode(), {KEYS: key, TAGS: key.upper()})).code == ResponseCode.SUCCESS


async def fill(client: Client) -> None:
    for _ in range(5):
        await client.send("Other", bytes(1000))


async def expire(client: Client, *brokers: Broker) -> None:
    """Fill the segment with other messages, and let retention remove all that was stored before."""
    end = brokers[0].store.max_phy
    await fill(client)
    for broker in brokers:
        for _ in range(20):
            if broker.store.min_phy < end:
                await broker.opened.store_service.cleaner.clean(broker.now_ms(), at_once=True)
                await trio.sleep(1)
        assert broker.store.min_phy >= end


async def with_snapshot(lab: BrokerRig) -> Client:
    """A new client. The messages "1a 2b" of its topic are only in a snapshot."""
    client = await lab.client()
    await create(client)
    await send(client, "aab")
    await expire(client, lab.broker)
    return client


async def read(client: Client, offset: int = 0, **header: Any) -> str:
    """Offset and body of each message."""
    found = []
    while (answer := await client.pull("S", offset, max_msg_nums=2, **header)).code != ResponseCode.PULL_NOT_FOUND:
        assert answer.code in (ResponseCode.SUCCESS, ResponseCode.PULL_RETRY_IMMEDIATELY), answer.remark
        found += [f"{one.queue_offset}{one.body.decode()}" for one in decode_records(answer.body)]
        assert offset < int(answer.ext["nextBeginOffset"])
        offset = int(answer.ext["nextBeginOffset"])
    return " ".join(found)


async def late_slave(made):
    """A client of the master, and a slave whose log begins after the messages."""
    client = await made.client()
    await create(client)
    await send(client, "aab")
    await fill(client)
    slave = await made.slave(sync_from_last_file=True, slave_read_enable=True, **SMALL)
    await trio.sleep(60)
    return client, slave
