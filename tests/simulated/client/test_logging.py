"""What the client logs about an outage and a rebalance: each event once, at its level."""

from __future__ import annotations

import logging
from functools import partial

import pytest
import trio
from trio.testing import MockClock

import trmq

from .lab import running


def told(caplog: pytest.LogCaptureFixture) -> list[str]:
    """The client's lines since the last call."""
    lines = [f"{each.levelname} {each.message}" for each in caplog.records if each.name == "trmq.client"]
    caplog.clear()
    return lines


async def handle(message: trmq.Delivery) -> None: ...


@pytest.mark.parametrize("orderly", [False, True])
async def test_a_long_outage_is_told_once_and_so_is_its_end(
    autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, orderly: bool
) -> None:
    caplog.set_level(logging.INFO, "trmq")
    async with running() as lab, lab.connect() as mq, trio.open_nursery() as nursery:
        await mq.admin.create_topic("T", queues=8)
        nursery.start_soon(partial(mq.serve, "T", handle, group="g", orderly=orderly))
        await trio.sleep(10)
        assert told(caplog) == ["INFO group g: 8 of 8 queues of T are consumed here: " + " ".join(f"a/{n}" for n in range(8))]
        address = lab.address("a")
        lab.crash("a")
        await trio.sleep(70)
        lost, silent, *others = told(caplog)
        assert lost == f"INFO the connection to broker {address} is lost"
        assert silent.startswith(f"WARNING broker {address} does not answer")
        assert [line[:28] for line in others] == ["WARNING group g: the lock of"] * orderly
        await lab.start_broker("a")
        await trio.sleep(25)
        assert told(caplog) == [f"WARNING broker {address} answers again"]
        mq.stop()


async def test_a_rebalance_and_a_short_reconnect_are_no_warnings(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "trmq")
    async with running() as lab, lab.connect() as mq, lab.connect("second") as second:
        await mq.admin.create_topic("T", queues=2)
        async with mq.consumer("T", group="g"):
            await trio.sleep(10)
            caplog.clear()
            lab.world.net.reset("client", "broker-a")
            await trio.sleep(10)
            address = lab.address("a")
            assert told(caplog) == [f"INFO the connection to broker {address} is lost", f"INFO broker {address} answers again"]
            async with second.consumer("T", group="g"):
                await trio.sleep(45)
                assert sorted(told(caplog)) == [f"INFO group g: 1 of 2 queues of T are consumed here: a/{n}" for n in range(2)]


async def test_a_missing_topic_is_told_once(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "trmq")
    async with running() as lab, lab.connect() as mq, mq.consumer("T", group="g"):
        await trio.sleep(60)
        waits = "topic T does not exist (yet); the consumer of group g waits for it"
        assert told(caplog) == [f"WARNING {waits}"]
        assert len((await mq.health()).warnings) == 1


@pytest.mark.parametrize("kind", ["consumer", "simple_consumer"])
async def test_only_a_topic_that_stays_missing_is_told(autojump_clock: MockClock, caplog: pytest.LogCaptureFixture, kind: str) -> None:
    async with running() as lab, lab.connect() as mq, getattr(mq, kind)("Typo", group="h"), getattr(mq, kind)("T", group="g"):
        await mq.admin.create_topic("T")
        await trio.sleep(10)
        assert [line.split()[2] for line in told(caplog) if "does not exist" in line] == ["Typo"]
