"""The fast paths of half messages and timers store and answer what the general path does."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from simulated.broker.harness import running
from simulated.broker.transacting import begin, bodies, end, producer
from trmq import kernel
from trmq.broker.features.transactions import half, service
from trmq.broker.serving.handlers.produce import send
from trmq.common.record import decode_records
from trmq.log import Store
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.message import HALF_TOPIC, OP_HALF_TOPIC, TIMER_TOPIC, StoredMessage
from trmq.sim.world import World

HALF = {"TRAN_MSG": "true", "PGROUP": "p"}
CASES: dict[str, tuple[dict[str, str], bool]] = {
    "half": (HALF, True),
    "half with keys": (HALF | {"TAGS": "t", "KEYS": "a b", "WAIT": "false", "名": "值\x01"}, True),
    "half that was sent before": (HALF | {"__transactionId__": "old"}, False),
    "half with a delay": (HALF | {"TIMER_DELAY_MS": "1500"}, False),
    "half with a held delay": (HALF | {"TRMQ_HELD_DELAY": "1"}, False),
    "timer": ({"TIMER_DELAY_MS": "1500", "TAGS": "t", "KEYS": "a b"}, True),
    "two times": ({"TIMER_DELAY_MS": "1", "TIMER_DELAY_SEC": "2"}, True),
    "past": ({"TIMER_DELIVER_MS": "17"}, True),
    "too late": ({"TIMER_DELAY_SEC": "259201"}, True),
    "rolled before": ({"TIMER_DELAY_MS": "1500", "TIMER_ROLL_TIMES": "1"}, False),
    "delivered before": ({"TIMER_DELAY_MS": "1500", "TIMER_OUT_MS": "1"}, False),
}


async def outcome(properties: dict[str, str]) -> list[Any]:
    """The answer, and the records and codes of each queue."""
    async with running(World(1)) as lab:
        client, store = await producer(lab), lab.broker.store
        await trio.sleep(1)
        sent = await client.send("T", b"x", {"UNIQ_KEY": "K", **properties}, queue_id=1, sys_flag=4 * ("TRAN_MSG" in properties))
        if "TRAN_MSG" in properties:
            assert (await end(client, sent)).code == 0
        await trio.sleep(4)
        found: list[Any] = [sent.code, sent.remark, sent.ext, dict(lab.broker.stats.topic_puts)]
        for topic, queue_id in ("T", 1), (HALF_TOPIC, 0), (OP_HALF_TOPIC, 0), (TIMER_TOPIC, 0):
            for part in store.pull(topic, queue_id, 0, 10, 1 << 20).slices:
                found += [replace(message, born_host=("", 0)) for message in decode_records(part)]
            found += [queue and queue.unit(0) for queue in [store.queue(topic, queue_id)]]
            found += [len(store.query(topic, key, 10, 0, 1 << 62)[0]) for key in ("K", "b", "T#t", "T#d")]
        return found


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_a_fast_path_changes_nothing(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    properties, is_short = CASES[name]

    async def takes_a_fast_path() -> bool:
        async with running() as lab:
            text = "".join(f"{key}\x01{value}\x02" for key, value in properties.items())
            return send._summarise(text, lab.broker.opened.put_hooks).fast_path is not None

    assert trio.run(takes_a_fast_path, clock=MockClock(autojump_threshold=0)) == is_short
    short = trio.run(outcome, properties, clock=MockClock(autojump_threshold=0))
    monkeypatch.setattr(send, "fast_path_for", lambda *_: None)
    assert short == trio.run(outcome, properties, clock=MockClock(autojump_threshold=0))


async def test_only_the_newest_half_messages_are_committed_from_memory(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    read, reads = half.read, list[int]()

    def counted(store: Store, queue: QueueIndex | None, offset: int) -> StoredMessage | None:
        reads.append(offset)
        return read(store, queue, offset)

    monkeypatch.setattr(kernel, "compiled", False)  # it finds half messages among the log's recent writes
    monkeypatch.setattr(service, "RECENT_MAX", 2)
    monkeypatch.setattr(half, "read", counted)
    async with running() as lab:
        client = await producer(lab)
        await trio.sleep(1)
        sent = [await begin(client, key) for key in "ABC"]
        first = read(lab.broker.store, lab.broker.store.queue(HALF_TOPIC, 0), 2)
        assert first is not None
        assert lab.broker.opened.transactions._recent[0].identity() == half.identity(first)
        for one in *sent, sent[1]:
            assert (await end(client, one)).code == 0
        assert (bodies(lab), reads) == ([b"A", b"B", b"C"], [0, 1])


@pytest.mark.parametrize("wrong", [{"producer_group": "q"}, {"commit_log_offset": 7}, {"msg_id": "L"}, {"topic": "U"}], ids=str)
async def test_a_half_message_in_memory_is_checked_too(autojump_clock: MockClock, wrong: dict[str, Any]) -> None:
    async with running() as lab:
        client = await producer(lab)
        await trio.sleep(1)
        assert (await end(client, await begin(client), **wrong)).code != 0
        assert bodies(lab) == []
