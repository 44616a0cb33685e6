"""A damaged record in a broker's log does not block the messages after it. (Seed 1005 found this with a misdirected sector write.)"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import pytest
import trio

import trmq
from simulated.client.consume.records import DAMAGED, DAMAGES, SENT, serve_unchecked
from trmq.message import MessageQueue
from trmq.sim.determinism import run_seeded
from trmq_lab.clients import TOPIC
from trmq_lab.cluster import Cluster, running
from trmq_specs.history import MessageDelivered, OffsetCommitted

QUEUE = MessageQueue(TOPIC, "a", 0)


@pytest.fixture(autouse=True)
def brokers_check_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    serve_unchecked(monkeypatch)


def damage(lab: Cluster, node: str, change: Callable[[bytes], bytes]) -> str:
    """Damage a record directly on the disk. Returns the message id."""
    log = lab.logs[node]
    record = log.records()[DAMAGED]
    lab.world.host(node).disk.rot(
        log._path(record.phy_offset), record.phy_offset % log.segment_size, change(log.read(record.phy_offset, record.size))
    )
    return record.id


def played(story: Callable[[Cluster], Awaitable[None]], slaves: int = 0) -> Cluster:
    made: list[Cluster] = []

    async def main() -> None:
        async with running("damaged", {"a": slaves}, flush="SYNC_FLUSH", slave_read_enable=True) as lab:
            made.append(lab)
            await lab.create_topic(1)
            await story(lab)

    run_seeded(main, "damaged")
    return made[0]


def given(lab: Cluster) -> list[int]:
    return [event.queue_offset for event in lab.events if isinstance(event, MessageDelivered)]


@pytest.mark.slow
@pytest.mark.parametrize("name", DAMAGES)
def test_a_group_passes_over_a_damaged_record_and_gets_all_others(name: str) -> None:
    ids: list[str] = []

    async def story(lab: Cluster) -> None:
        ids[:] = [await lab.send(f"body {number}", queue=QUEUE) for number in range(SENT)]
        ids.remove(damage(lab, "a0", DAMAGES[name]))
        await lab.nursery.start(lab.clients.consume, "consumer")
        await trio.sleep(40)

    lab = played(story)
    assert [event.id for event in lab.events if isinstance(event, MessageDelivered)] == ids
    assert given(lab) == [number for number in range(SENT) if number != DAMAGED]
    assert max(event.offset for event in lab.events if isinstance(event, OffsetCommitted)) == SENT


@pytest.mark.slow
@pytest.mark.parametrize("name", DAMAGES)
def test_an_observer_reads_past_it_as_well(name: str) -> None:
    ids: list[str] = []

    async def story(lab: Cluster) -> None:
        ids[:] = [await lab.send(f"body {number}", queue=QUEUE) for number in range(SENT)]
        ids.remove(damage(lab, "a0", DAMAGES[name]))
        assert await lab.read_all() == ids

    played(story)


def test_a_slave_that_has_it_sound_is_asked_before_it_is_passed_over() -> None:
    async def story(lab: Cluster) -> None:
        for number in range(SENT):
            await lab.send(f"body {number}", queue=QUEUE)
        await trio.sleep(10)
        damage(lab, "a0", DAMAGES["a size of nothing"])
        await lab.nursery.start(lab.clients.consume, "consumer")
        await trio.sleep(60)

    assert given(played(story, slaves=1)) == list(range(SENT))


def test_what_a_filter_leaves_out_lies_before_and_behind_it() -> None:
    """The record that is damaged is the second that the filter lets through, not the second of its queue."""
    found: list[int] = []

    async def story(lab: Cluster) -> None:
        for number in range(40):
            await lab.send(f"body {number}", queue=QUEUE, tag="wanted" if number in (DAMAGED, 20, 35) else "other")
        damage(lab, "a0", DAMAGES["all of it"])
        client = await lab.clients.client("consumer")
        async with client.consumer(TOPIC, group="g", filter="wanted", from_where=trmq.FromWhere.FIRST) as consumer:
            with trio.move_on_after(40):
                async for message in consumer:
                    async with message:
                        found.append(message.offset)

    played(story)
    assert found == [20, 35]


@pytest.mark.slow
@pytest.mark.parametrize("name", DAMAGES)
def test_a_reader_gets_what_stands_before_it_and_is_told_where_to_go_on(name: str) -> None:
    found: list[int] = []

    async def story(lab: Cluster) -> None:
        for number in range(SENT):
            await lab.send(f"body {number}", queue=QUEUE)
        damage(lab, "a0", DAMAGES[name])
        client = await lab.clients.client("reader")
        async with client.reader(TOPIC) as reader:
            found.extend(message.offset for message in await reader.getmany())
            for _ in range(2):
                with pytest.raises(trmq.TrmqError, match=rf"damaged message before offset {DAMAGED + 1} .* seek"):
                    await reader.getmany()
            reader.seek(QUEUE, DAMAGED + 1)
            found.extend(message.offset for message in await reader.getmany())

    played(story)
    assert found == [offset for offset in range(SENT) if offset != DAMAGED]
