"""Scenarios of the replication stream: peers that speak Apache's plain protocol, and a stream that TCP cuts anywhere."""

from __future__ import annotations

import itertools
import random
import zlib
from collections.abc import Iterator, Sequence
from contextlib import suppress

import trio

from chaos.bare import BareSlave
from chaos.scenarios import cluster, forgiving, scenario
from trmq.common import record
from trmq.replica.transfer import MasterEnd, SlaveEnd, encode_header, encode_report
from trmq_lab.cluster import Cluster
from trmq_specs.history import AckReceived, BrokerStarted, Event, History, LogSent, SlaveConnected, StreamReplayed

SEGMENT, BATCH = 1024, 300
PEER = "a9"


async def register_peer(lab: Cluster) -> None:
    """The master counts the reports of `PEER` once the name server has listed it as a slave."""
    await lab.create_topic()
    await lab.send_many(2)
    await BareSlave(lab, PEER).register()
    await trio.sleep(11)


async def report(offset: int, *links: trio.abc.Stream) -> None:
    for link in links:
        with suppress(trio.BrokenResourceError):
            await link.send_all(encode_report(offset))
    await trio.sleep(0.1)


@scenario
def one_slave_twice(seed: str, patient: bool) -> Iterator[History]:
    """Three holders are needed. The only slave is connected twice, and both connections report the record."""

    async def story(lab: Cluster) -> None:
        await register_peer(lab)
        links = [await lab.dial_ha("a0", PEER) for _ in range(2)]
        await report(lab.logs["a0"].end, *links)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lab.send)
            await trio.sleep(0.1)
            await report(lab.logs["a0"].end, *links)

    yield cluster({"a": 0}, story, seed, patient, sync=True, in_sync_replicas="3")


@scenario
def false_reports(seed: str, patient: bool) -> Iterator[History]:
    """A slave's further connections report an offset beyond the log, and a falling one. The report on its first connection still counts."""

    async def story(lab: Cluster) -> None:
        await register_peer(lab)
        honest = await lab.dial_ha("a0", PEER)
        await report(0, honest)
        await lab.send("x" * 600)
        for false_offset in 1 << 62, 0:
            lying = await lab.dial_ha("a0", PEER)
            await report(lab.logs["a0"].end, honest, lying)
            await report(false_offset, lying)
            await lab.send()

    yield cluster({"a": 0}, story, seed, patient, sync=True, min_in_sync_replicas=2, ha_max_gap_not_in_sync=600)


@scenario
def longer_slave_returns(seed: str, patient: bool) -> Iterator[History]:
    """A master loses records that its slave has. The slave reports its end without asking first, as Apache's does."""

    async def story(lab: Cluster) -> None:
        await lab.create_topic()
        await lab.send_many(3)
        lab.power("a0", kept="none")
        await lab.start_broker("a0")
        await report(lab.logs["a1"].end, await lab.dial_ha("a0", "a1"))
        await lab.send_many(4)
        lab.look()

    yield cluster({"a": 1}, story, seed, patient, sync=True)


@scenario
def half_open_slave(seed: str, patient: bool) -> Iterator[History]:
    """A slave loses power, so its connection stays half-open. Its next connection replaces that one."""

    async def story(lab: Cluster) -> None:
        await lab.create_topic()
        await lab.send_many(2)
        lab.power("a1")
        await lab.start_broker("a1")
        await trio.sleep(1)
        await lab.send_many(2)
        await lab.finish()

    yield cluster({"a": 2}, story, seed, patient, sync=True, in_sync_replicas="3")


@scenario
def small_pieces(seed: str, patient: bool) -> Iterator[History]:
    """A peer continues in the middle of a log of three segments, each of which takes several pieces."""
    middle, end = SEGMENT // 2, 3 * SEGMENT
    events: list[Event] = [
        BrokerStarted("a0", "a", 0, "ASYNC_MASTER", False, segment_size=SEGMENT),
        SlaveConnected(1, "a0", PEER, BATCH, 0.0),
        AckReceived(1, middle, end, 0.0),
    ]
    sender = MasterEnd(BATCH)
    sender.receive(encode_report(middle), end)
    sender.begin(0, end, SEGMENT)
    while (piece := sender.next_slice(end, SEGMENT)) is not None:
        events.append(LogSent(1, *piece, 0, end, 0.0))
    yield History(tuple(events), origin="small_pieces")


@scenario
def stream_cut_anywhere(seed: str, patient: bool) -> Iterator[History]:
    for die in range(20):
        sizes = [37 * number % 500 + die for number in range(1, 2 + die % 11)]
        with forgiving(patient):
            yield History(tuple(fed(f"{seed}/{die}", 4096 * (die % 2), sizes, 3 + 40 * die)), origin=f"fed {seed}/{die}")


def log_of(start: int, sizes: Sequence[int]) -> bytes:
    """The bytes of a commit log from offset `start` on, with a record for each size of a body."""
    log = b""
    for number, size in enumerate(sizes):
        room = SEGMENT - len(log) % SEGMENT
        if record.record_size(size, 1, 0) + record.BLANK_SIZE_MIN > room:
            log += (room.to_bytes(4) + record.MAGIC_BLANK.to_bytes(4)).ljust(room, b"\0")
        body = random.Random(number).randbytes(size)
        log += record.encode_record(b"T", 0, number, start + len(log), body, b"", 0, 0, 1, bytes(8), 2, bytes(8))
    return log


def fed(seed: object, start: int, sizes: Sequence[int], pieces: int) -> Iterator[StreamReplayed]:
    """Feed the frames and reports of a whole log to both ends: first in one piece, then in `pieces` random ones."""
    rng = random.Random(f"fed/{seed}")
    log = log_of(start, sizes)
    sender = MasterEnd(BATCH)
    sender.next_offset = start
    frames = reports = b""
    while (found := sender.next_slice(start + len(log), SEGMENT)) is not None:
        offset, size = found
        frames += encode_header(offset, size) + log[offset - start :][:size]
        reports += encode_report(offset + size)
        if rng.random() < 0.3:
            frames += encode_header(offset + size, 0)
    for count in 1, pieces:
        slave = SlaveEnd(None, SEGMENT)
        copy = b"".join(bytes(records[1]) for piece in cut(rng, frames, count) if (records := slave.feed(piece)))
        master = MasterEnd(BATCH)
        for piece in cut(rng, reports, count):
            master.receive(piece, start + len(log))
        yield StreamReplayed(count, zlib.crc32(copy), master.acked)


def cut(rng: random.Random, data: bytes, count: int) -> list[bytes]:
    """`data` in `count` pieces; with many, most are a byte or two."""
    edges = sorted({0, len(data), *(rng.randrange(len(data) + 1) for _ in range(count - 1))})
    return [data[low:high] for low, high in itertools.pairwise(edges)]
