"""The first mistakes of a newcomer. Each error or warning must say what to do."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from trio.testing import MockClock

import trmq
from simulated.client.lab import NAMES, running, take

Caught = pytest.LogCaptureFixture


@pytest.mark.parametrize("address", [f"{NAMES}:9877", "nowhere:9876"])
async def test_a_wrong_host_or_port(address: str, autojump_clock: MockClock, caplog: Caught) -> None:
    async with running() as lab, trmq.connect(address, host=lab.world.host("client")) as mq, mq.producer() as producer:
        with pytest.raises(trmq.SendFailed, match=f"{address}.*check the host and the port") as caught:
            await producer.send("T", b"x")
        assert "brokerIP1" not in str(caught.value)
        with trio.move_on_after(5):
            async with mq.consumer("T", group="g"):
                pytest.fail("the consumer has no cluster")
        assert "check the host and the port" in caplog.text


async def test_the_port_of_the_broker_in_place_of_the_name_servers(autojump_clock: MockClock) -> None:
    async with running() as lab, trmq.connect(lab.address("a"), host=lab.world.host("client")) as mq, mq.producer() as producer:
        with pytest.raises(trmq.ConfigError, match=r"is a broker, not a name server.*9876"):
            await producer.send("T", b"x")


async def test_a_broker_that_registered_the_address_of_its_container(autojump_clock: MockClock) -> None:
    async with running() as lab:
        await lab.start_broker("b", broker_ip1="172.17.0.2")
        async with lab.connect() as mq, mq.producer() as producer, mq.reader("b") as reader:
            for call in lambda: producer.send("b", b"x"), reader.getmany, lambda: mq.admin.create_topic("T"):
                with pytest.raises(trmq.TrmqError, match=r"172\.17\.0\.2.*set its brokerIP1.*Docker"):
                    await call()

            await producer.send("a", b"x")
            lab.crash("a")
            await trio.sleep(0.1)
            with pytest.raises(trmq.SendFailed) as caught:
                await producer.send("a", b"x")
            assert "brokerIP1" not in str(caught.value), "this address has worked"


async def test_no_such_topic(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer(create_topics=False) as producer:
        with pytest.raises(trmq.RouteNotFound, match="trmq topic create ordres"):
            await producer.send("ordres", b"x")
        with pytest.raises(trmq.RouteNotFound, match="trmq topic create ordres"):
            async with mq.reader("ordres"):
                pass


async def test_str_and_bytes(autojump_clock: MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        for send in producer.send_many, producer.send_batch:
            with pytest.raises(TypeError, match="give a list of bodies"):
                await send("T", "abc")
        wrong: list[dict[str, Any]] = [{"tag": b"paid"}, {"keys": b"k"}, {"keys": [17]}, {"sharding_key": 0}]
        for options in wrong:
            with pytest.raises(TypeError, match=r"(tag|key) must be a str, not (bytes|int)"):
                await producer.send("T", b"x", **options)
        await producer.send("T", "grüß")
        async with mq.reader("T") as reader:
            assert [message.body for message in await reader.getmany()] == ["grüß".encode()]


async def test_use_after_close(autojump_clock: MockClock, caplog: Caught) -> None:
    async with running() as lab:
        async with lab.connect() as mq:
            async with mq.producer() as producer:
                await producer.send("T", b"x")
            with pytest.raises(trmq.SendFailed, match="this producer is closed: send inside"):
                await producer.send("T", b"x")

            async with mq.consumer("T", group="g", from_where="first") as consumer:
                message = await anext(consumer)
            with pytest.raises(trmq.ConnectionLost, match="this consumer is closed: receive inside"):
                await take(consumer, 1)
            await message.ack()
            await trio.sleep(0.1)  # trmq.sync does not wait for the client's thread
            assert "acknowledged after its consumer had closed, so group g gets it again" in caplog.text

            async with mq.reader("T", group="g") as reader:
                pass
            for call in reader.getmany, reader.commit, reader.seek_to_end:
                with pytest.raises(trmq.ConnectionLost, match="this reader is closed: read inside"):
                    await call()

        for opening in mq.producer(), mq.consumer("T", group="g"), mq.reader("T"):
            with pytest.raises(trmq.ConnectionLost, match="this client is closed: use it inside"):
                async with opening:
                    pass
        with pytest.raises(trmq.ConnectionLost, match="this client is closed: use it inside"):
            await mq.admin.topics()


async def test_different_filters_in_one_group(autojump_clock: MockClock, caplog: Caught) -> None:
    def warnings() -> list[str]:
        return [record.getMessage() for record in caplog.records if record.name == "trmq.client" and record.levelname == "WARNING"]

    async with running() as lab, lab.connect("one") as one, lab.connect("two") as two:
        await one.admin.create_topic("T")
        async with one.consumer("T", group="g", filter="paid"):
            async with two.consumer("T", group="g", filter="refunded"):
                await trio.sleep(1)
            assert ["different filters (T)" in text and "a group of its own" in text for text in warnings()] == [True, True]
            await trio.sleep(40)
            async with two.consumer("T", group="g", filter="paid"):
                await trio.sleep(40)
            assert len(warnings()) == 2, "the mistake was mended"
