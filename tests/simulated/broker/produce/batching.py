"""Creates topics of batches, and fills them."""

from __future__ import annotations

from typing import Any

from simulated.broker.harness import Client
from trmq.message import encode_properties
from trmq.wire.batch import encode_batch
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command

JAVA_5: dict[str, Any] = {"max_msg_bytes": 1 << 20}


async def create(client: Client, attributes: str = "+queue.type=BatchCQ", topic: str = "T") -> Command:
    fields = {"topic": topic, "defaultTopic": "TBW102", "readQueueNums": "1", "writeQueueNums": "1", "perm": "6", "order": "false"}
    return await client.ask(RequestCode.UPDATE_AND_CREATE_TOPIC, fields | {"topicFilterType": "SINGLE_TAG", "attributes": attributes})


async def batch(client: Client, first: int, count: int, own: dict[str, str] | None = None, **header: Any) -> Command:
    """Each message has its number as its body."""
    properties = [{"UNIQ_KEY": f"id{n}", "TAGS": f"t{n % 3}", "n": str(n)} | (own or {}) for n in range(first, first + count)]
    body = encode_batch([(n, b"%d" % n, encode_properties(one)) for n, one in enumerate(properties, first)])
    return await client.send("T", body, {"UNIQ_KEY": f"batch{first}"}, code=320, batch=True, **header)


async def filled(client: Client) -> Command:
    """Messages 0 to 9: a batch, a single message, and another batch."""
    await create(client)
    await batch(client, 0, 4)
    await client.send("T", b"4", {"TAGS": "t1", "n": "4"})
    return await batch(client, 5, 5)
