"""Helpers for the tests of delayed delivery."""

from __future__ import annotations

from typing import Any

from simulated.broker.harness import BrokerRig, Client
from trmq.common.record import decode_records
from trmq.message import StoredMessage
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command
from trmq.wire.headers.send import ConsumerSendMsgBack

QUICK = {"message_delay_level": "1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h"}


def lateness(lab: BrokerRig, queue_id: int, delay_s: float) -> list[float]:
    """Seconds from due to delivered, for each message of topic T in `queue_id`; negative is early. By the broker's clock."""
    store, found = lab.broker.store, []
    pull = store.pull("T", queue_id, 0, 1000, 1 << 20, None)
    for part in pull.slices:
        for message in decode_records(part):
            sent_ms = int(message.properties["SENT"])
            found.append((message.store_ms - sent_ms) / 1000 - delay_s)
    return found


async def send_delayed(lab: BrokerRig, client: Client, level: int | str, queue_id: int = 0, body: bytes = b"later") -> None:
    properties = {"DELAY": str(level), "TAGS": "a", "KEYS": "k", "UNIQ_KEY": f"U{level}", "SENT": str(lab.broker.now_ms())}
    answer = await client.send("T", body, properties, queue_id=queue_id)
    assert answer.code == 0, answer.remark


async def give_back(client: Client, message: StoredMessage, level: int = 0, group: str = "g", **fields: Any) -> Command:
    header = ConsumerSendMsgBack(
        offset=message.phy_offset,
        group=group,
        delay_level=level,
        origin_msg_id=message.properties.get("UNIQ_KEY"),
        origin_topic=message.topic,
        **fields,
    )
    return await client.ask(RequestCode.CONSUMER_SEND_MSG_BACK, header)
