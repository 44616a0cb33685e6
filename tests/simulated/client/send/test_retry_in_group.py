"""With `retry_in_group`, a send with an unknown outcome waits for its broker group's next master."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.client.lab import ClusterRig, Scripted, pair, running
from trmq.errors import ConfigError, SendFailed

ON: dict[str, Any] = {"duplicate_window_keys": 100}


def copies(lab: ClusterRig, name: str, body: bytes) -> int:
    store = lab.brokers[name].store
    return bytes(store.log.read(0, store.max_phy) or b"").count(body)


@asynccontextmanager
async def next_send_goes_to_a(**options: Any) -> AsyncIterator[tuple[ClusterRig, trmq.Producer]]:
    """Groups "a" with a slave and "b" without. The answers of a's master do not reach the client."""
    async with pair("b", slave=ON, **ON) as lab, lab.connect() as mq, mq.producer(**options) as producer:
        await mq.admin.create_topic("T", queues=1)
        while (await producer.send("T", "earlier")).queue.broker_name != "a":
            pass
        await producer.send("T", "earlier")
        lab.world.net.cut("broker-a", "client", one_way=True)
        yield lab, producer


@pytest.mark.parametrize("how", ["kill", "power", "demotion"])
async def test_the_send_waits_out_an_election_and_is_stored_once(autojump_clock: MockClock, how: str) -> None:
    async def fail_over() -> None:
        await trio.sleep(0.5)
        if how == "demotion":
            await lab.brokers["a"].change_role("SLAVE", 2)
        else:
            lab.world.host("broker-a").crash("kill" if how == "kill" else "power")
        await trio.sleep(7.3)
        await lab.brokers["a1"].change_role("ASYNC_MASTER")
        limit.relative_deadline = 0.1

    async with next_send_goes_to_a(retry_in_group=10) as (lab, producer):
        lab.nursery.start_soon(fail_over)
        with trio.fail_after(60) as limit:
            result = await producer.send("T", "the message")
        assert (result.queue.broker_name, result.offset) == ("a", 1)
        assert (copies(lab, "a1", b"the message"), copies(lab, "b", b"the message")) == (1, 0)


async def test_without_a_new_master_the_send_fails_and_goes_nowhere_else(autojump_clock: MockClock) -> None:
    async with next_send_goes_to_a(retry_in_group=10) as (lab, producer):
        began = trio.current_time()
        with pytest.raises(SendFailed) as failed:
            await producer.send("T", "the message")
        assert failed.value.unknown
        assert trio.current_time() - began == pytest.approx(3 + 10, abs=0.1)
        assert (copies(lab, "a", b"the message"), copies(lab, "b", b"the message")) == (1, 0)
        assert (await producer.send("T", "the next")).queue.broker_name == "b"


async def test_then_other_groups_get_the_send(autojump_clock: MockClock) -> None:
    async with next_send_goes_to_a(retry_in_group=10, then_other_groups=True) as (_, producer):
        began = trio.current_time()
        assert (await producer.send("T", "the message")).queue.broker_name == "b"
        assert trio.current_time() - began >= 13


async def test_a_send_that_stored_nothing_goes_to_another_group_at_once(autojump_clock: MockClock) -> None:
    async with running("b") as lab, lab.connect() as mq, mq.producer(retry_in_group=10) as producer:
        await mq.admin.create_topic("T", queues=1)
        refusing = Scripted(lab, "a", 0, lambda offset: (19, 0, offset))
        refusing.send_code = 14
        await refusing.start("T")
        await trio.sleep(31)
        began = trio.current_time()
        assert {(await producer.send("T", "x")).queue.broker_name for _ in range(4)} == {"b"}
        assert refusing.sends
        assert trio.current_time() - began < 1


@pytest.mark.parametrize(("code", "tries"), [(14, range(5, 15)), (1, range(5, 15)), (12, range(5, 15)), (13, [1])])
async def test_the_only_master_is_asked_again_with_pauses_unless_its_refusal_is_final(
    autojump_clock: MockClock, code: int, tries: range
) -> None:
    async def recover() -> None:
        await trio.sleep(5)
        master.send_code = 0

    async with running("other") as lab, lab.connect() as mq:
        master = Scripted(lab, "a", 0, lambda offset: (19, 0, offset))
        master.send_code = code
        await master.start("T")
        lab.nursery.start_soon(recover)
        async with mq.producer(retry_in_group=10, retry_other_broker_when_not_stored_ok=True) as producer:
            if code == 13:
                with pytest.raises(SendFailed):
                    await producer.send("T", "x")
            else:
                assert (await producer.send("T", "x")).status is trmq.SendStatus.SEND_OK
        assert len(master.sends) in tries


@pytest.mark.parametrize("options", [{"retry_in_group": 0}, {"then_other_groups": True}], ids=str)
async def test_options_that_cannot_work_are_refused(autojump_clock: MockClock, options: dict[str, Any]) -> None:
    async with running() as lab, lab.connect() as mq:
        with pytest.raises(ConfigError, match="retry_in_group"):
            async with mq.producer(**options):
                pass
