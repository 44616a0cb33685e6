"""The report of `trmq produce` when some lines were not sent. The command runs with a simulated client and input."""

from __future__ import annotations

import errno
import io
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest
import trio
import trio.testing

import trmq
from simulated.client.consume.records import store
from simulated.client.lab import ClusterRig, running
from trmq.cli.base.output import Output
from trmq.cli.tools import consume, produce
from trmq.cli.tools.input_lines import Line, parse
from trmq.cli.tools.produce import LineTracker, spans
from trmq.message import COMPRESSED

Work = Callable[[trmq.Client], Awaitable[int | None]]


def test_spans() -> None:
    assert spans([]) == ""
    assert spans([7, 3, 1, 4, 5]) == "1, 3-5, 7"


def test_the_report_names_every_line_once() -> None:
    sent = LineTracker()
    for number in range(1, 9):
        sent.read(number)
    for number in range(1, 7):
        sent.begin(number)
    for number in (1, 2, 4):
        sent.arrived(number)
    sent.failed(3, trmq.SendFailed("refused", "k", unknown=False))
    sent.failed(5, trmq.SendFailed("silence", "k", unknown=True))
    assert sent.report("T") == "3 lines were sent to T; not sent: 3, 7-8 and all after 8; perhaps sent: 5-6"
    assert isinstance(sent.problem, trmq.SendFailed)
    assert sent.problem.unknown
    sent.whole = True
    assert "not sent: 3, 7-8;" in sent.report("T")


@pytest.mark.parametrize("quiet", [False, True])
async def test_a_dead_broker_ends_produce_and_the_missing_lines_are_told(
    quiet: bool, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    given: list[Work] = []
    monkeypatch.setattr(produce, "with_client", lambda work, namesrv: given.append(work) or 0)
    async with running() as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=2)
        monkeypatch.setattr(produce, "lines", lambda: lines(lab))
        assert produce.produce("T", quiet=quiet) == 0
        with pytest.raises(trmq.SendFailed, match="; 5 lines were sent to T; not sent: 6-8 and all after 8") as failure:
            await given[0](mq)
        assert not failure.value.unknown
    told = capsys.readouterr()
    assert len(told.out.splitlines()) == (0 if quiet else 5)


@pytest.mark.slow
@pytest.mark.parametrize("crash", [False, True])
async def test_each_queue_has_its_lines_in_order_and_a_dead_broker_is_passed_over(
    crash: bool, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async def numbers() -> AsyncIterator[bytes]:
        for number in range(700):
            if crash and number == 300:
                await trio.sleep(1)
                lab.crash("b")
            keyed = {} if crash or number % 5 else {"sharding_key": f"k{number % 30}"}
            yield json.dumps({"body": str(number), **keyed}).encode()

    given: list[Work] = []
    monkeypatch.setattr(produce, "with_client", lambda work, namesrv: given.append(work) or 0)
    monkeypatch.setattr(produce, "lines", numbers)
    async with running("a", "b") as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=2)
        produce.produce("T", jsonl=True, output=Output.jsonl)
        await given[0](mq)
    offsets: dict[tuple[str, int], list[int]] = {}
    printed = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    for place in printed[: 300 if crash else None]:
        offsets.setdefault((place["broker"], place["queue"]), []).append(place["offset"])
    assert (len(printed), len(offsets)) == (700, 4)
    assert all(found == list(range(len(found))) for found in offsets.values())


@pytest.mark.slow
@pytest.mark.parametrize("brokers", ["a", "ab"])
async def test_produce_outlives_a_restart_of_each_broker(
    brokers: str, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each broker dies with lines in flight. In the end all brokers get lines again."""

    async def numbers() -> AsyncIterator[bytes]:
        for name in ["", *brokers, ""]:
            for number in range(20):
                yield b"%d" % number
            if name:
                lab.world.host(f"broker-{name}").pause()
                await trio.sleep(0.5)
                lab.crash(name)
                await trio.sleep(0.5)
                await lab.start_broker(name)
            await trio.sleep(60)

    given: list[Work] = []
    monkeypatch.setattr(produce, "with_client", lambda work, namesrv: given.append(work) or 0)
    monkeypatch.setattr(produce, "lines", numbers)
    async with running(*brokers) as lab, lab.connect() as mq:
        await mq.admin.create_topic("T", queues=2)
        produce.produce("T", output=Output.jsonl)
        await given[0](mq)
    printed = [json.loads(line)["broker"] for line in capsys.readouterr().out.splitlines()]
    assert (len(printed), set(printed[-20:])) == (20 * (len(brokers) + 2), set(brokers))


async def lines(lab: ClusterRig) -> AsyncIterator[bytes]:
    """Eight lines, and then none for an hour. The broker dies after the fifth."""
    for number in range(1, 9):
        yield b"%d" % number
        if number == 5:
            await trio.sleep(1)
            lab.crash()
            await trio.sleep(1)
    await trio.sleep(3600)


async def test_two_topics_are_consumed_side_by_side_without_naming_groups(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    given: list[Work] = []
    monkeypatch.setattr(consume, "with_client", lambda work, namesrv: given.append(work) or 0)
    topics = ("T", "U" * 127)
    async with running() as lab, lab.connect("one") as one, lab.connect("two") as two, trio.open_nursery() as nursery:
        for mq, topic in zip((one, two), topics, strict=True):
            await mq.admin.create_topic(topic, queues=4)
            consume.consume(topic)
            nursery.start_soon(given.pop(), mq)
        await trio.sleep(5)
        async with one.producer() as producer:
            for topic in topics:
                await producer.send_many(topic, [topic[0]] * 4)
        await trio.sleep(60)
        assert sorted(capfd.readouterr().out.split()) == list("TTTTUUUU")
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("line", "why"),
    [
        (b'{"body": null}', "with a body"),
        (rb'{"body": "\ud800"}', "UTF-8"),
        (b'{"body": 5}', "body is 5: give a string"),
        (b'{"body": "hex:z"}', "not hexadecimal"),
        (b'{"body": "a", "keys": ["k", 1]}', r'keys is \["k", 1\]: give a list of strings'),
        (b'{"body": "a", "properties": {"n": 1}}', "give an object of strings"),
        (b'{"body": "a", "delay_level": true}', "delay_level is true: give a number"),
    ],
)
async def test_a_line_with_a_wrong_field_is_named(line: bytes, why: str, autojump_clock: trio.testing.MockClock) -> None:
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        with pytest.raises(trmq.MessageIllegal, match=f"line 7.*{why}"):
            parse(producer, "T", line, 7, True, Line(""))


async def test_a_peek_begins_where_it_is_told_to(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    given: list[Work] = []
    monkeypatch.setattr(consume, "with_client", lambda work, namesrv: given.append(work) or 0)
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send("T", "old")
        await trio.sleep(10)
        between = lab.world.host("broker-a").wall_ms()
        await producer.send("T", "new")
        for start, expected in (str(between), ["new"]), ("last", []), (None, ["old", "new"]):
            consume.consume("T", peek=True, from_=start)
            await given.pop()(mq)
            assert capfd.readouterr().out.split() == expected


class SmallDisk(io.RawIOBase):
    """A write stores the bytes that fit; only the next write fails."""

    room = 10_000

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        if not self.room:
            raise OSError(errno.ENOSPC, "No space left on device")
        taken = min(len(data), self.room)
        self.room -= taken
        return taken


class FullPipe(SmallDisk):
    """A full pipe that the parent process made non-blocking."""

    def write(self, data: Any) -> Any:
        return super().write(data) if self.room else None


@pytest.mark.parametrize(("output", "file"), [(Output.table, SmallDisk), (Output.jsonl, FullPipe)])
async def test_a_message_that_was_printed_in_part_is_not_acknowledged(
    output: Output, file: type[SmallDisk], autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    given: list[Work] = []
    monkeypatch.setattr(consume, "with_client", lambda work, namesrv: given.append(work) or 0)
    monkeypatch.setattr(consume, "until_output_closes", lambda scope: trio.sleep_forever())
    monkeypatch.setattr("sys.stdout", io.TextIOWrapper(file(), write_through=True))  # as with PYTHONUNBUFFERED=1
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send_batch("T", [b"x" * 6000] * 3)
        consume.consume("T", group="g", count=3, output=output)
        with pytest.RaisesGroup(OSError):
            await given[0](mq)
        assert [place.consumer_offset for place in await mq.admin.progress("g", "T")] == [1]


async def test_the_copy_of_a_committed_message_begins_no_transaction(autojump_clock: trio.testing.MockClock) -> None:
    line = b'{"body": "paid", "properties": {"TRAN_MSG": "true", "PGROUP": "shop"}}'
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        assert "TRAN_MSG" not in parse(producer, "T", line, 1, True, Line("")).properties


@pytest.mark.parametrize("how", ["plain", "orderly", "peek"])
async def test_a_body_that_cannot_be_unpacked_keeps_no_other_from_being_printed(
    how: str, autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    given: list[Work] = []
    monkeypatch.setattr(consume, "with_client", lambda work, namesrv: given.append(work) or 0)
    async with running() as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1)
        store(lab.brokers["a"], b"no zlib", {}, COMPRESSED)
        await producer.send("T", "good")
        consume.consume("T", group="g", count=1, orderly=how == "orderly", peek=how == "peek")
        assert await given[0](mq) == 7
        told = capfd.readouterr()
        assert told.out == "good\n"
        assert "T a/0@0> is not printed" in told.err
        await trio.sleep(1)
        assert await mq.admin.dead_letters("g") == (how != "peek")
