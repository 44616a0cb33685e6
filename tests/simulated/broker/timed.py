"""Helpers for the tests of timer messages."""

from __future__ import annotations

import trio

from simulated.broker.harness import BrokerRig, Client
from trmq.broker.service import Broker
from trmq.common.record import decode_records
from trmq.message import StoredMessage
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.headers.send import RecallMessage

RESTFUL = {"clean_resource_interval": 600_000}
"""For tests that let hours pass."""


async def later(client: Client, seconds: float, body: bytes = b"x", **properties: str) -> str:
    """Send a timer message to queue 0 of T. Returns its recall handle."""
    answer = await client.send("T", body, {"TIMER_DELAY_MS": str(int(seconds * 1000)), **properties})
    assert answer.code == 0, answer.remark
    return answer.ext["recallHandle"]


async def set_clock_back(lab: BrokerRig, ms: int) -> None:
    """The broker will take the step that undoes this one for a correction, and not for a pause."""
    await (await lab.client()).send("Other")
    lab.world.host("broker").clock.skew_ms -= ms
    await trio.sleep(10)


async def recall(client: Client, handle: str, topic: str = "T") -> Command:
    return await client.ask(RequestCode.RECALL_MESSAGE, RecallMessage(topic, handle, "p"))


def messages(broker: Broker) -> list[StoredMessage]:
    store, found = broker.store, list[StoredMessage]()
    queue = store.queue("T", 0)
    while queue is not None and (offset := queue.min_offset + len(found)) < queue.max_offset:
        found += decode_records(b"".join(store.pull("T", 0, offset, 1000, 1 << 30, None).slices))
    return found


async def after(broker: Broker, seconds: float) -> list[bytes]:
    """The bodies in queue 0 of T after so many seconds."""
    await trio.sleep(seconds)
    return [message.body for message in messages(broker)]
