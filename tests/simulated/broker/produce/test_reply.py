"""The broker's side of request-reply, on the wire."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import running, send_header
from trmq.errors import DiskFull
from trmq.host import WouldBlock
from trmq.log.store import Store
from trmq.wire.command import encode_response
from trmq.wire.headers.send import SendMessage

TOPIC, TO = "C_REPLY_TOPIC", "REPLY_TO_CLIENT\x01requester\x02"


async def requester(lab: Any, code: int | None) -> Any:
    """A producer that answers its first push with `code`, or closes its connection (None)."""
    client = await lab.client("requester")
    await client.heartbeat("", producer="p")

    async def answer() -> None:
        await trio.sleep(1)
        if code is None:
            client.conn.close_soon("test")
        else:
            client.conn.post(encode_response(client.told[0], code))

    lab.broker.round.nursery.start_soon(answer)
    return client


@pytest.mark.parametrize("stored", [True, False])
@pytest.mark.parametrize(("confirmed", "answered"), [(0, 0), (3, 1), (None, 1)])
async def test_the_answer_tells_how_the_push_ended(autojump_clock: MockClock, confirmed: int | None, answered: int, stored: bool) -> None:
    async with running(store_reply_message_enable=stored) as lab:
        asking, replier = await requester(lab, confirmed), await lab.client()
        answer = await replier.ask(324, SendMessage(**msgspec.structs.asdict(send_header(TOPIC, TO))), b"reply")
        assert (answer.code, answer.ext["msgId"] != "0") == (answered, stored)
        assert [(push.code, push.body) for push in asking.told] == [(326, b"reply")]
        assert (b"reply" in (await replier.pull(TOPIC)).body) == stored
        assert not lab.broker.clients._asked


@pytest.mark.parametrize("full", [True, False])
async def test_a_reply_is_pushed_once_when_the_disk_is_full_or_busy(
    autojump_clock: MockClock, full: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_once(*args: object) -> None:
        monkeypatch.undo()
        raise DiskFull("full") if full else WouldBlock(trio.lowlevel.checkpoint)

    async with running() as lab:
        asking, replier = await requester(lab, 0), await lab.client()
        monkeypatch.setattr(Store, "append", fail_once)
        answer = await replier.send(TOPIC, b"reply", TO, 325)
        assert (answer.code, answer.ext["msgId"] == "0", len(asking.told), lab.broker.clients._asked) == (0, full, 1, 0)


@pytest.mark.parametrize(
    ("changes", "code", "remark"),
    [
        ({}, 1, "push reply message fail, channel of <requester> not found."),
        ({"properties": ""}, 1, "reply message properties[REPLY_TO_CLIENT] is null"),
        ({"batch": True}, 13, "batch"),
        ({"body": bytes(1001)}, 13, "maxMessageSize"),
        ({"properties": TO + "x" * 40_000}, 13, "properties"),
        ({"topic": "SCHEDULE_TOPIC_XXXX"}, 16, "forbidden"),
    ],
)
async def test_refusals(autojump_clock: MockClock, changes: dict[str, Any], code: int, remark: str) -> None:
    async with running(max_message_size=1000) as lab:
        answer = await (await lab.client()).send(**{"topic": TOPIC, "properties": TO, "code": 325} | changes)
        assert answer.code == code
        assert remark in (answer.remark or "")
