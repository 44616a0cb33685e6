"""A feature has state in the client, answers a broker's request, and has plain methods as its calls."""

from __future__ import annotations

import pydoc
from unittest.mock import create_autospec

import pytest
from trio.testing import MockClock

from trmq.client.core.instance import Instance
from trmq.client.send import producer
from trmq.remoting import Connection
from trmq.wire.command import Command, encode_response

from .lab import running


class Checks:
    def __init__(self, instance: Instance) -> None:
        self.count = 0
        instance.handle(9999, self.check)

    def check(self, connection: Connection, command: Command) -> bytes:
        self.count += 1
        return encode_response(command, 0)


async def test_a_feature_keeps_state_and_answers_brokers(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(group="p") as one, mq.producer() as other:
        await one.send("T", "x")
        await mq._instance.heartbeats.send()
        (connection,) = lab.brokers["a"].clients.producers["p"]
        assert (await connection.request(9999, timeout=1)).code == 3
        assert one._instance.feature(Checks).count == 0
        assert (await connection.request(9999, timeout=1)).code == 0
        assert other._instance.feature(Checks).count == 1


async def test_help_and_autospec_find_the_calls() -> None:
    assert all(f"async {name}(" in pydoc.plain(pydoc.render_doc(producer.Producer)) for name in ("request", "reply"))
    mock = create_autospec(producer.Producer, instance=True)
    await mock.request("T", b"x", timeout=1)
    mock.request.assert_awaited_once_with("T", b"x", timeout=1)
    with pytest.raises(TypeError, match="body"):
        await mock.request("T")
