"""Records each disk call of a real broker and simulates power cuts between them. Acknowledged messages must survive."""

from __future__ import annotations

import os
import random
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import attrs
import pytest
import trio

import trmq
from chaos.store_faults.image import Sent, id_of
from process.rig.cluster import Cluster
from process.rig.probes import slaves_at
from process.rounds.recorded import Call, read
from process.rounds.replayed import Crash, TimedAck, crashes, history_of, lost, recover
from support.waiting import wait_until
from trmq.broker.base.settings import store_config
from trmq.common.record import MAGIC_BLANK, decode_record
from trmq.config import load_broker
from trmq.log import StoreConfig
from trmq_specs.clause import Verdict
from trmq_specs.history import PutAccepted

SEGMENT = 1 << 14
SETTINGS = {
    "mappedFileSizeCommitLog": SEGMENT,
    "mappedFileSizeConsumeQueue": 400,
    "maxHashSlotNum": 20,
    "maxIndexNum": 60,
    "flushDiskType": "SYNC_FLUSH",
    "maxMessageSize": 8_000,
}
CLAUSES = ("P-FLUSH-1", "P-REC-3", "P-REC-5", "P-REC-7", "P-LOG-1", "P-LOG-2", "P-LOG-4", "P-LOG-7", "P-LOG-8")
SENDERS = 4


@attrs.frozen
class Recording:
    calls: list[Call]
    heard: list[TimedAck]
    puts: list[PutAccepted]
    sent: dict[str, Sent]
    config: StoreConfig
    now_ms: int


def record(folder: Path, bug: str, seed: int, count: int, *, slave: bool = False) -> Recording:
    """A broker stores `count` messages per sender and stops cleanly. The recording is of that broker or, with `slave`, of the slave of a
    SYNC_MASTER. The recorded process has the seeded `bug` ("-": none)."""
    root = Path(__file__).parents[3]
    group = Cluster("trmq", folder / "g", groups=0)
    master = group.add("master", **SETTINGS, brokerRole="SYNC_MASTER" if slave else "ASYNC_MASTER")
    broker = group.add("slave", **SETTINGS, brokerRole="SLAVE", brokerId=1) if slave else master
    broker.command = [
        sys.executable,
        "-m",
        "process.rounds.recorded",
        str(folder / "calls"),
        bug,
        *broker.command[broker.command.index("serve") :],
    ]
    broker.env = {"PYTHONPATH": os.pathsep.join(str(root / folder) for folder in ("src", "specs", "lab", "tests"))}
    try:
        group.start()
        if slave:
            wait_until(lambda: slaves_at(master.port), "the slave is connected")
        heard = trio.run(load, group.name_server, random.Random(seed), count)
        assert broker.stop() == 0, broker.output()
    finally:
        group.stop()
    config = store_config(load_broker(broker.conf.read_text()).config, b"")
    puts, sent = stored(broker.store)
    assert len(puts) >= len(heard)
    return Recording(read(folder / "calls"), heard, puts, sent, config, int(time.time() * 1000))


async def load(name_server: str, rng: random.Random, count: int) -> list[TimedAck]:
    heard: list[TimedAck] = []

    async def send(producer: trmq.Producer, sender: int) -> None:
        for number in range(count):
            body = b"%d.%d " % (sender, number) + rng.randbytes(rng.randrange(10, 3_000))
            result = await producer.send("T", body, tag="t", keys=[f"k{sender}.{number}"])
            if result.status is trmq.SendStatus.SEND_OK:
                place = int(result.offset_message_id[-16:], 16)
                heard.append(TimedAck(result.message_id, ("T", result.queue.queue_id), result.offset, place, time.monotonic()))

    async with (
        trmq.connect(name_server) as client,
        client.producer(group="p", compress_over=None) as producer,
        trio.open_nursery() as nursery,
    ):
        await client.admin.create_topic("T", queues=2)
        for sender in range(SENDERS):
            nursery.start_soon(send, producer, sender)
    return heard


def stored(store: Path) -> tuple[list[PutAccepted], dict[str, Sent]]:
    """The messages in the log of a closed store, in order."""
    puts, sent = [], {}
    for path in sorted((store / "commitlog").iterdir()):
        data, at = path.read_bytes(), 0
        while at + 8 <= SEGMENT and int.from_bytes(data[at + 4 : at + 8], "big") not in (0, MAGIC_BLANK):
            m = decode_record(data[at:])
            id, queue = id_of(m), (m.topic, m.queue_id)
            puts.append(PutAccepted(id, queue, m.queue_offset, m.phy_offset, m.size))
            sent[id] = Sent(id, *queue, m.body, dict(m.properties), m.flag, m.born_ms, m.reconsume_times)
            at += m.size
    return puts, sent


def judge(recording: Recording, points: set[int], seed: int, verdict: Verdict, kept: tuple[str, ...]) -> tuple[int, list[str]]:
    """Returns the number of crash states and the violations in them."""
    states, wrong = 0, list[str]()
    for crash in crash_states(recording, points, seed, kept):
        states += 1
        image = recover(crash, recording.config, recording.sent, recording.now_ms)
        if isinstance(image, str):
            wrong.append(f"before call {crash.before}, {crash.kept} kept: refused: {image}")
            continue
        missing = lost(crash, image)
        if missing:
            lost_ones = f"{len(missing)} of {len(crash.heard)} are lost, first {missing[0]}"
            wrong.append(f"before call {crash.before}, {crash.kept} kept: {lost_ones}")
        verdict.judge(history_of(crash, image), CLAUSES)
    return states, wrong


def crash_states(recording: Recording, points: set[int], seed: int, kept: tuple[str, ...]) -> Iterator[Crash]:
    return crashes(recording.calls, recording.heard, recording.puts, SEGMENT, points, random.Random(seed), kept)


@pytest.mark.parametrize("who", ["master", "slave"])
def test_the_power_goes_between_any_two_calls(tmp_path: Path, who: str, seed: int, profile: str) -> None:
    """40 crash points with four outcomes each; every point with `--profile long`. A slave with SYNC_FLUSH reports only durable bytes, so a
    message that a SYNC_MASTER acknowledges is on both disks."""
    recording = record(tmp_path, "-", seed, 50 if profile == "long" else 20, slave=who == "slave")
    total = len(recording.calls)
    points = set(range(total)) if profile == "long" else set(random.Random(seed).sample(range(total), min(40, total)))
    verdict = Verdict()
    states, wrong = judge(recording, points, seed, verdict, ("none", "all", "prefix", "random"))
    kinds = dict(Counter(call.op for call in recording.calls))
    print(f"{who}: {states} crash states of {total} calls {kinds}, {len(recording.heard)} SEND_OK; witnesses {dict(verdict.witnesses)}")
    assert wrong == []
    assert not verdict.violations, verdict.violations[:5]
    assert len(recording.heard) == SENDERS * (50 if profile == "long" else 20)
    assert all(verdict.witnesses[id] for id in CLAUSES), "held only because nothing happened"
    assert sum(call.op == "open" and call.path.startswith("commitlog/") for call in recording.calls) > 5, "segments rolled"


BUGS = [("ack_before_fsync", "master"), ("no_directory_sync", "master"), ("report_before_write", "slave")]


@pytest.mark.parametrize(("bug", "who"), BUGS)
def test_a_seeded_bug_loses_what_was_acknowledged(tmp_path: Path, bug: str, who: str, seed: int) -> None:
    verdict, wrong = Verdict(), list[str]()
    for attempt in range(4):  # real processes: on a busy machine the moment may pass between two calls
        recording = record(tmp_path / str(attempt), bug, seed, 10, slave=who == "slave")
        points = set(range(0, len(recording.calls), 4))
        states, wrong = judge(recording, points, seed, verdict, ("none",))
        print(f"{bug}: {len(wrong)} of {states} crash states are wrong; {wrong[:1]}")
        if wrong:
            break
    assert any("are lost" in each for each in wrong)
    assert "P-FLUSH-1" in {id for id, _, _ in verdict.violations}


def test_the_recording_makes_the_disk_again(tmp_path: Path, seed: int) -> None:
    """Replayed to its end, the simulated disk has the same files with the same bytes as the real one."""
    recording = record(tmp_path, "-", seed, 10)
    (last,) = crash_states(recording, {len(recording.calls) - 1}, seed, ("all",))
    assert isinstance(last, Crash)
    store = tmp_path / "g" / "master" / "store"
    real = {str(path.relative_to(store)): path for path in store.rglob("*") if path.is_file()}
    print(sorted(real))
    assert set(last.disk.paths()) - {"abort"} == set(real) - {"abort"}
    for name, path in real.items():
        assert last.disk.peek(name) == path.read_bytes(), name
