"""Helpers for the tests of pop: requests on a bare connection."""

from __future__ import annotations

from typing import Any, NamedTuple

import pytest

from simulated.broker.harness import BrokerRig, Client
from trmq.common.record import decode_records
from trmq.log.base.index_files import UNIT_SIZE
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.message import StoredMessage
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command
from trmq.wire.headers.pop import PopMessageResponse
from trmq.wire.pop import Handle, flag_of

STALE = ResponseCode.NO_MESSAGE


class Popped(NamedTuple):
    message: StoredMessage
    handle: Handle


async def ask(client: Client, code: int = RequestCode.POP_MESSAGE, **fields: Any) -> Command:
    usual = {"consumerGroup": "g", "topic": "T", "queueId": -1, "maxMsgNums": 32, "invisibleTime": 10_000, "pollTime": 0, "initMode": 0}
    return await client.ask(code, {name: str(value) for name, value in (usual | fields).items()})


async def pop(client: Client, **fields: Any) -> list[Popped]:
    answer = await ask(client, **fields)
    assert answer.code in (0, ResponseCode.POLLING_TIMEOUT), answer.remark
    head = answer.header(PopMessageResponse)
    terms = head.pop_time, head.invisible_time, head.revive_qid
    return [Popped(one, Handle(0, *terms, flag_of(one.topic), "b", one.queue_id, one.queue_offset)) for one in decode_records(answer.body)]


async def ack(client: Client, popped: Popped, code: int = RequestCode.ACK_MESSAGE, **fields: Any) -> int:
    return (await settle(client, popped, code, **fields)).code


async def settle(client: Client, popped: Popped, code: int, **fields: Any) -> Command:
    named = {"topic": popped.message.topic, "queueId": popped.handle.queue_id, "offset": popped.handle.offset, "extraInfo": popped.handle}
    return await ask(client, code, **(named | fields))


async def change(client: Client, popped: Popped, invisible_ms: int, **fields: Any) -> Popped:
    answer = await settle(client, popped, RequestCode.CHANGE_MESSAGE_INVISIBLETIME, invisibleTime=invisible_ms, **fields)
    assert answer.code == 0, answer.remark
    return Popped(popped.message, popped.handle._replace(pop_ms=int(answer.ext["popTime"])))


async def fill(client: Client, count: int, first: int = 0, **header: Any) -> None:
    for number in range(first, first + count):
        assert (await client.send("T", b"%d" % number, **header)).code == 0


def seen(popped: list[Popped]) -> list[tuple[int, int]]:
    """The number in each body, and its retry count."""
    return [(int(one.message.body), one.message.reconsume_times) for one in popped]


def misdirect(lab: BrokerRig, patch: pytest.MonkeyPatch, topic: str, queue_id: int) -> None:
    """Flip a bit in each unit of a queue, so that it points behind the log's end."""
    damaged, sound = lab.broker.store.queue(topic, queue_id), QueueIndex.units

    def units(index: QueueIndex, offset: int, count: int) -> bytes:
        data = bytes(sound(index, offset, count))
        return bytes(byte ^ (index is damaged and at % UNIT_SIZE == 1) for at, byte in enumerate(data))

    patch.setattr(QueueIndex, "units", units)
