"""A broker repairs its queues and its key index by itself, and its clients get whole answers."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from simulated.broker.harness import BrokerRig, bodies, running
from simulated.log.harms import Harm, cut, flip, remove, zero
from trmq.broker.membership.roles.offset_fit import lower_offsets
from trmq.common.damage_report import DamageReport
from trmq.errors import ConnectionLost
from trmq.log.consumequeue.log_units import LogUnits
from trmq.log.index.index_file import HEADER_SIZE
from trmq.log.index.key_index import key_hash
from trmq.log.mending.index_scrubber import IndexScrubber
from trmq.sim.world import World
from trmq.wire.codes import RequestCode
from trmq.wire.headers.pull import QueryMessage

QUEUE = f"consumequeue/T/0/{0:020d}"
SENT = [b"0", b"1", b"2"]


async def fill(lab: BrokerRig) -> None:
    client = await lab.client()
    for body in SENT:
        await client.send("T", body, {"KEYS": "k"})
    await lab.broker.latest_store.value.store_service.flush()  # type: ignore[union-attr]
    await lab.broker.latest_store.value.store_service.durability.checkpoint()  # type: ignore[union-attr]


@pytest.mark.parametrize("harm", [flip(QUEUE, 27), zero(QUEUE, 20, 512), cut(QUEUE, 30), remove(QUEUE)])
@pytest.mark.parametrize("is_running", [True, False])
async def test_a_queue(harm: Harm, is_running: bool, autojump_clock: object) -> None:
    async with running(world := World(7)) as lab:
        await fill(lab)
    if not is_running:
        harm(world.host("broker").disk)
    async with running(world) as lab:
        if is_running:
            harm(lab.disk)
        client = await lab.client()
        await client.send("T", b"3")
        assert bodies(await client.pull()) == [*SENT, b"3"]
        damage = lab.broker.damage
        assert (damage.found, damage.repaired, damage.findings) == (1, 1, {})


@pytest.mark.parametrize("is_log_damaged", [False, True])
async def test_offsets_are_compared_with_a_damaged_queue_in_steps(
    is_log_damaged: bool, monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    piece = LogUnits.piece
    may_block: list[bool] = []

    def noted(source: LogUnits, key: tuple[str, int], phy: int, end: int) -> object:
        may_block.append(not source.log.disk.memory_only)
        return piece(source, key, phy, end)

    monkeypatch.setattr(LogUnits, "piece", noted)
    async with running(world := World(7)) as lab:
        await fill(lab)
    disk = world.host("broker").disk
    if is_log_damaged:
        flip(f"commitlog/{0:020d}", int.from_bytes(disk.peek(QUEUE)[20:28]) + 5)(disk)
    remove(QUEUE)(disk)
    async with running(world) as lab:
        broker = lab.broker
        broker.offsets.table["T@g"] = {0: 9}
        broker.offsets.log_end = 0
        await lower_offsets(broker.store, broker.offsets, broker.metadata, trusted="none", is_slave=False)
        assert broker.offsets.table["T@g"] == {0: 9 if is_log_damaged else 0}
    assert may_block
    assert not any(may_block)


INDEX_HARMS = ["slot flipped", "slot zeroed", "hash flipped", "log offset flipped", "link flipped", "link shortened", "time flipped"]
INDEX_HARMS += ["header's time flipped", "entry zeroed", "truncated", "removed"]


def index_harm(lab: BrokerRig, name: str) -> Harm:
    assert lab.broker.store.index is not None
    file = lab.broker.store.index.files[0]
    slot = HEADER_SIZE + key_hash("T", "k") % file.slots * 4
    entry = HEADER_SIZE + file.slots * 4 + (file.count - 1) * 20
    return {
        "slot flipped": flip(file.path, slot + 2),
        "slot zeroed": zero(file.path, slot, 4),
        "hash flipped": flip(file.path, entry + 3),
        "log offset flipped": flip(file.path, entry + 11),
        "link flipped": flip(file.path, entry + 18),
        "time flipped": flip(file.path, entry + 12),
        "link shortened": zero(file.path, entry + 16, 4),
        "header's time flipped": flip(file.path, 2),
        "entry zeroed": zero(file.path, entry, 20),
        "truncated": cut(file.path, entry),
        "removed": remove(file.path),
    }[name]


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("is_newest", [True, False])
@pytest.mark.parametrize("name", INDEX_HARMS)
async def test_the_key_index(name: str, is_newest: bool, is_running: bool, autojump_clock: object) -> None:
    async def found(lab: BrokerRig) -> list[bytes]:
        while True:
            with suppress(ConnectionLost):  # the store is being opened again
                client = await lab.client()
                query = QueryMessage("T", "k", 10, 0, sent_ms + 1000)
                return sorted(bodies(await client.ask(RequestCode.QUERY_MESSAGE, query)))
            await trio.sleep(1)

    async with running(world := World(7)) as lab:
        await fill(lab)
        if not is_newest:  # only the newest file has its slots in memory
            lab.broker.store.index._add_file()
            await (await lab.client()).send("T", b"later", {"KEYS": "other"})
            await lab.broker.latest_store.value.store_service.flush()
            await lab.broker.latest_store.value.store_service.durability.checkpoint()
        sent_ms = lab.broker.store.index.last_store_ms
        harm = index_harm(lab, name)
        if is_running:
            harm(lab.disk)
            assert await found(lab) == SENT
    if not is_running:
        harm(world.host("broker").disk)
    async with running(world) as lab:
        assert await found(lab) == SENT
        assert not lab.broker.damage.findings


async def test_the_scrubber_finds_a_damaged_entry_of_the_key_index(autojump_clock: object) -> None:
    async with running(World(7)) as lab:
        await fill(lab)
        store = lab.broker.store
        problems: list[str] = []
        store.index.watch(lambda _path, problem: problems.append(problem))
        scrubber = IndexScrubber(store, DamageReport(), lambda _size: trio.lowlevel.checkpoint(), lambda: True)
        await scrubber.run_pass()
        assert not problems
        index_harm(lab, "time flipped")(lab.disk)
        await scrubber.run_pass()
        assert "contradict their checksum" in problems[0]
