"""`trmq consume` takes over the offsets of the default group of earlier releases."""

from __future__ import annotations

import pytest
from trio.testing import MockClock

from simulated.broker.secured import ROOT, SECURED, member, user
from simulated.client.lab import pair, running, take
from trmq.cli.tools.consume import FORMER_GROUP, inherit_offsets


async def test_offsets_are_taken_while_the_former_group_consumes_another_topic(autojump_clock: MockClock) -> None:
    async with pair() as lab, lab.connect() as mq, mq.producer() as producer:
        for topic in "old", "busy", "new":
            await mq.admin.create_topic(topic, queues=1)
            await producer.send(topic, b"one")
        await mq.admin.create_group(FORMER_GROUP)
        await mq.admin.reset_offset(FORMER_GROUP, "old", to_ms=-1)
        async with mq.consumer("busy", group=FORMER_GROUP, from_where="first") as consumer:
            await take(consumer, 1)
            for topic in "old", "new", "absent":
                await inherit_offsets(mq, f"for_{topic}", topic)
        assert [one.consumer_offset for one in await mq.admin.progress("for_old")] == [1]
        assert await mq.admin.progress("for_new") == []


async def test_a_cluster_without_a_broker_stops_nothing(autojump_clock: MockClock, capsys: pytest.CaptureFixture[str]) -> None:
    async with running("a") as lab, lab.connect() as mq:
        await mq.admin.create_group(FORMER_GROUP)
        lab.crash()
        await inherit_offsets(mq, "mine", "orders")
    assert f"--group {FORMER_GROUP}" in capsys.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(("rights", "told"), [("Group:mine Sub", False), ("Group:* Get", True)])
async def test_a_missing_right_stops_nothing(
    rights: str, told: bool, autojump_clock: MockClock, capsys: pytest.CaptureFixture[str]
) -> None:
    async with pair(slave=SECURED, **SECURED) as lab, lab.connect("admin", credentials=ROOT) as root:
        await member(lab, "shop", rights)
        await root.admin.create_topic("orders", queues=1)
        await root.admin.create_group(FORMER_GROUP)
        await root.admin.reset_offset(FORMER_GROUP, "orders", to_ms=-1)
        async with lab.connect(credentials=user("shop")) as mq:
            await inherit_offsets(mq, "mine", "orders")
    assert (f"--group {FORMER_GROUP}" in capsys.readouterr().err) == told
