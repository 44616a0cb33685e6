"""`trmq.testing.broker` in this process."""

from __future__ import annotations

import os
import socket
import unittest
from pathlib import Path

import pytest
import trio

import trmq
from host.testing.users import held, listens, round_trip
from trmq.broker.tables.topics import TopicTable
from trmq.testing import BrokerCrashed, broker


async def queues(namesrv: str, topic: str) -> int:
    async with trmq.connect(namesrv) as mq:
        return len((await mq.admin.route(topic)).publish)


async def test_the_fixture_gives_each_test_its_own_broker(trmq_broker) -> None:
    assert await round_trip(trmq_broker.namesrv, b"one") == b"one"
    with broker() as other:
        assert await round_trip(other.namesrv, b"two") == b"two"


@pytest.mark.trmq_broker(topics={"orders": 3}, maxMessageSize=10, broker_name="own")
async def test_the_marker_gives_topics_and_settings(trmq_broker) -> None:
    trmq_broker.create_topics(["later"])
    assert [await queues(trmq_broker.namesrv, topic) for topic in ("orders", "later")] == [3, 4]
    async with trmq.connect(trmq_broker.namesrv) as mq, mq.producer() as producer:
        with pytest.raises(trmq.TrmqError, match="10"):
            await producer.send("orders", b"x" * 11)


@pytest.mark.slow
@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_a_failed_block_keeps_its_error_and_leaves_nothing(error: type[BaseException], tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    before = held()
    with pytest.raises(error), broker(topics=["orders"]) as running:  # noqa: PT012
        trio.run(round_trip, running.namesrv)
        raise error
    assert not held() - before
    assert not listens(running.namesrv)
    assert not os.listdir()


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"maxMesageSize": 1}, "did you mean maxMessageSize"),
        ({"topics": ["no spaces"]}, "no spaces"),
        ({"listen_port": 1}, "listen_port cannot"),
    ],
)
def test_a_bad_option_is_one_error_and_leaves_nothing(options: dict[str, object], named: str) -> None:
    before = held()
    with pytest.raises(trmq.TrmqError, match=named), broker(**options):
        pass
    assert not held() - before


def test_a_crash_is_raised_at_the_end_with_its_cause(monkeypatch) -> None:
    def bug(*_: object) -> None:
        raise AssertionError("a bug")

    monkeypatch.setattr(TopicTable, "update", bug)
    monkeypatch.setattr("trmq.testing.nodes.SETTLE_S", 60.0)  # the crash takes long on a stalled machine
    with pytest.raises(BrokerCrashed, match=r"a-0 .*a bug") as caught, broker() as running:
        running.create_topics(["orders"])
    assert isinstance(caught.value.__cause__, AssertionError)


def test_the_variable_points_at_an_outside_cluster(trmq_broker, monkeypatch) -> None:
    monkeypatch.setenv("TRMQ_TEST_NAMESRV", trmq_broker.namesrv)
    with broker(topics={"orders": 2}) as outside:
        assert outside.namesrv == trmq_broker.namesrv
        assert outside.unique("orders") != outside.unique("orders")
    assert trio.run(queues, trmq_broker.namesrv, "orders") == 2
    with pytest.raises(unittest.SkipTest, match="maxMessageSize"), broker(maxMessageSize=10):
        pass


def test_a_client_that_stays_connected_does_not_delay_the_end() -> None:
    with broker() as running:
        client = socket.create_connection(("127.0.0.1", int(running.namesrv.rpartition(":")[2])))
        trio.run(round_trip, running.namesrv)
    with client:
        assert client.recv(1) == b""
    with pytest.raises(RuntimeError, match="inside its `with` block"):
        running.create_topics(["late"])


def test_a_broadcasting_consumer_leaves_no_offsets_to_the_next_broker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with trmq.testing.broker(topics={"a": 1}) as running, trmq.sync.connect(running.namesrv) as mq:
        with mq.consumer("a", group="cache", broadcasting=True):
            pass
        assert list(tmp_path.rglob("offsets.json"))
    assert not list(tmp_path.iterdir())
