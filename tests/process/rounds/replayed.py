"""Recorded calls of a real broker replayed into a simulated disk, which then loses power: crash states of the real program.

The power fails between two recorded calls. Of the unsynced data, nothing, everything, a prefix or random sectors survive. The real recovery
starts on that disk and must serve every message whose sender had received SEND_OK by then. (Pillai and others, "All File Systems Are Not
Created Equal": the ALICE method.)
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence

import attrs

from chaos.store_faults.image import Sent, found_in_log, look
from process.rounds.recorded import Call
from trmq.errors import CorruptRecord, StoreMismatch
from trmq.log import StoreConfig
from trmq.log.opening import open_store
from trmq.sim.determinism import run_seeded
from trmq.sim.disk import SimDisk, SimFile
from trmq.sim.platter import KEPT, Change, Node
from trmq_specs.history import Event, History, LogDurable, PutAccepted, PutAnswered, StoreSnapshot, StoreStopped


@attrs.frozen
class TimedAck:
    """A SEND_OK, with the time of its arrival on the machine's monotonic clock."""

    id: str
    queue: tuple[str, int]
    queue_offset: int
    place: int
    at: float


@attrs.frozen
class Crash:
    """The power failed before call number `before` of the recording."""

    before: int
    kept: str
    disk: SimDisk
    heard: tuple[TimedAck, ...]
    events: tuple[Event, ...]


class Replay:
    """`disk` is as it was after the calls that `step` was given."""

    def __init__(self, segment_size: int) -> None:
        self.disk = SimDisk()
        self.segment_size = segment_size
        self.log_end = 0
        self._files: dict[int, SimFile] = {}
        self._syncs: dict[int, tuple[Node, int]] = {}
        self._names: dict[int, list[Change]] = {}

    def step(self, call: Call) -> None:
        disk = self.disk
        platter = disk._platter
        match call.op:
            case "open":
                self._files[call.key] = disk.open(call.path, call.offset)
            case "write":
                self._files[call.key].write_at(call.offset, call.data)
                folder, _, name = call.path.rpartition("/")
                if folder == "commitlog":
                    self.log_end = max(self.log_end, int(name) + call.offset + len(call.data))
            case "truncate":
                self._files[call.key].truncate(call.offset)
            case "sync":
                node = self._files[call.offset]._node
                self._syncs[call.key] = node, node.order
            case "sync done":
                node, order = self._syncs.pop(call.key)
                node.settle(order, lost=False)
            case "remove":
                disk.remove(call.path)
            case "rename":
                disk.rename(call.path, call.data.decode())
            case "sync_directory":
                self._names[call.key] = platter.changes_in(call.path)
            case "sync_directory done":
                platter.settle_names(self._names.pop(call.key))
            case "lock":
                if call.path not in platter.names:
                    disk._create(call.path, 0)
            case _:
                raise AssertionError(call.op)


def crashes(
    calls: Sequence[Call],
    heard: Sequence[TimedAck],
    puts: Sequence[PutAccepted],
    segment_size: int,
    points: set[int],
    rng: random.Random,
    lucks: Sequence[str] = KEPT,
) -> Iterator[Crash]:
    """`puts`: the final content of the log, in order. At each of `points` the power fails once for each outcome in `lucks`."""
    replay = Replay(segment_size)
    waiting, written = sorted(heard, key=lambda each: each.at, reverse=True), 0
    known: list[TimedAck] = []
    events: list[Event] = []
    for number, call in enumerate(calls):
        while written < len(puts) and puts[written].end <= replay.log_end:
            events.append(puts[written])
            written += 1
        while waiting and waiting[-1].at < call.at:
            known.append(waiting.pop())
            events.append(LogDurable(found_in_log(replay.disk, segment_size, replay.log_end)))
            events.append(PutAnswered(known[-1].id, "OK"))
        if number in points:
            for kept in lucks:
                disk = replay.disk.clone().crash("power", random.Random(rng.random()), kept=kept)  # type: ignore[arg-type]
                yield Crash(number, kept, disk, tuple(known), (*events, StoreStopped("power")))
        replay.step(call)


class Host:
    """The parts of a host that a store uses."""

    name, process_id = "replayed", 1

    def __init__(self, disk: SimDisk, now_ms: int) -> None:
        self.disk, self.now_ms = disk, now_ms

    boot_id = ""

    def uptime_ms(self) -> int:
        return self.wall_ms()

    def wall_ms(self) -> int:
        return self.now_ms

    def trace(self, event: object) -> None:
        pass


def recover(crash: Crash, config: StoreConfig, sent: dict[str, Sent], now_ms: int) -> StoreSnapshot | str:
    """Run the real recovery after the power cut. Returns the store's content, or the error text if it refuses to start."""

    async def start() -> StoreSnapshot | str:
        marker = crash.disk.exists("abort")
        try:
            service = await open_store(Host(crash.disk, now_ms), config)  # type: ignore[arg-type]  # a partial Host
        except (CorruptRecord, StoreMismatch) as error:
            return str(error)
        return look(crash.disk, service, sent, marker)

    return run_seeded(start, crash.before)


def lost(crash: Crash, image: StoreSnapshot) -> list[TimedAck]:
    """The acknowledged messages that are not at their offsets."""
    there = {record.position: record for record in image.records}
    missing = []
    for each in crash.heard:
        record = there.get(each.place)
        found = None if record is None or not record.intact else (record.id, record.queue, record.queue_offset)
        if found != (each.id, each.queue, each.queue_offset):
            missing.append(each)
    return missing


def history_of(crash: Crash, image: StoreSnapshot) -> History:
    return History((*crash.events, image), sync_flush=True, origin=f"power lost before call {crash.before}, kept {crash.kept}")
