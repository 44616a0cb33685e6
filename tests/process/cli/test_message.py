"""`trmq message` shows the readable parts of a message whose body cannot be unpacked."""

from __future__ import annotations

import pytest
import trio.testing

from simulated.client.consume.records import store
from simulated.client.lab import running
from trmq.cli.base.output import Output
from trmq.cli.tools import message
from trmq.message import COMPRESSED


@pytest.mark.parametrize("output", [Output.table, Output.jsonl])
async def test_a_message_is_shown_without_a_body_that_cannot_be_unpacked(
    output: Output, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    given = []
    monkeypatch.setattr(message, "with_client", lambda work, namesrv: given.append(work) or 0)
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        store(lab.brokers["a"], b"no zlib", {"KEYS": "k", "UNIQ_KEY": "SPOILT"}, COMPRESSED)
        await producer.send("T", "good", keys="k")
        (spoilt,) = await mq.admin.message_by_unique_key("T", "SPOILT")
        message.get_message("SPOILT", topic="T", output=output)
        message.get_message(spoilt.offset_message_id, output=output)
        message.query_message("T", "k", output=output)
        for work in given:
            assert await work(mq) == 7
            told = capfd.readouterr()
            assert "SPOILT" in told.out
            assert "cannot be read" in told.err
        assert "good" in told.out
