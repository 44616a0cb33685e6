"""Tables on disk: one write at a time, never durable before the log that they refer to, and no long step on the loop."""

from __future__ import annotations

from typing import Any

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import CONFIG, bodies, running
from simulated.broker.pair import pair
from trmq.broker.base.turns import PIECE_BYTES
from trmq.broker.service import Broker
from trmq.broker.tables import deletion, mappings
from trmq.broker.tables.metadata import Metadata
from trmq.config import BrokerConfig
from trmq.log.base.config_file import load_json_text
from trmq.sim.disk import SimDisk
from trmq.sim.world import World
from trmq.wire.codes import RequestCode as Code
from trmq.wire.headers.pull import QueryConsumerOffset, UpdateConsumerOffset

NEVER_BY_ITSELF = 3_600_000
"""flushIntervalCommitLog, ms: the log becomes durable only on request."""


OWN = {deletion.PATH, mappings.PATH}
"""Files that slaves do not copy: deletions and mappings come with the topics."""


async def test_every_table_of_a_master_is_copied_by_its_slaves() -> None:
    """Otherwise a failover would lose the table."""
    broker = Broker(World(7).host("broker"), BrokerConfig(**CONFIG))
    assert set(broker.metadata.paths) - OWN == set(broker.tables.by_path), "make the new file a `Table`, or say why not in OWN"


async def test_a_write_at_stop_waits_for_the_one_under_way(autojump_clock: trio.abc.Clock) -> None:
    """Both writes use the same temporary file. Regression: they ran at the same time, and the slower one missed the file."""
    disk = SimDisk()
    disk.latency = 0.5
    metadata = Metadata(disk, trio.lowlevel.checkpoint)
    metadata.register("config/a.json", lambda: [b"{}"])
    metadata.mark("config/a.json")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(metadata.run)
        await trio.sleep(0.1)
        await metadata.write(everything=True)
        nursery.cancel_scope.cancel()
    assert load_json_text(disk, "config/a.json") == b"{}"


async def test_other_tasks_run_between_the_pieces_of_a_large_table(autojump_clock: trio.abc.Clock) -> None:
    disk, turns = SimDisk(), 0
    metadata = Metadata(disk, trio.lowlevel.checkpoint)
    metadata.register("config/a.json", lambda: [b'{"a":"', *[b"x" * 1000] * 500, b'"}'])
    metadata.mark("config/a.json")

    async def neighbour() -> None:
        nonlocal turns
        while True:
            turns += 1
            await trio.lowlevel.checkpoint()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(neighbour)
        await metadata.write()
        nursery.cancel_scope.cancel()
    assert turns >= 500_000 // PIECE_BYTES
    assert load_json_text(disk, "config/a.json") == b'{"a":"' + b"x" * 500_000 + b'"}'


async def test_no_table_takes_its_place_before_the_log_is_durable(autojump_clock: trio.abc.Clock) -> None:
    disk = SimDisk()
    seen: list[bytes | None] = []

    async def flush() -> None:
        await trio.lowlevel.checkpoint()
        seen.append(load_json_text(disk, "config/a.json"))

    metadata = Metadata(disk, flush)
    metadata.register("config/a.json", lambda: [b'{"n":%d}' % len(seen)])
    for _ in range(2):
        metadata.mark("config/a.json")
        await metadata.write()
    assert seen == [None, b'{"n":0}']


async def consumed(client: Any, count: int) -> None:
    for number in range(count):
        assert (await client.send("T", b"%d" % number)).code == 0
    assert len(bodies(await client.pull("T"))) == count
    assert (await client.ask(Code.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, count))).code == 0


async def test_after_a_power_cut_a_group_is_given_every_new_message(autojump_clock: MockClock) -> None:
    """P-OFF-5. Regression: the group's offset was durable before the messages below it, and new messages reused their offsets."""
    world = World(7)
    async with running(world, flush_interval_commit_log=NEVER_BY_ITSELF) as lab:
        await consumed(await lab.client(), 5)
        await trio.sleep(6)
        world.host("broker").crash("power", kept="none")
    async with running(world) as lab:
        client = await lab.client()
        for number in range(3):
            assert (await client.send("T", b"new %d" % number)).code == 0
        at = int((await client.ask(Code.QUERY_CONSUMER_OFFSET, QueryConsumerOffset("g", "T", 0))).ext["offset"])
        assert bodies(await client.pull("T", at))[-3:] == [b"new 0", b"new 1", b"new 2"]


async def test_offsets_behind_the_end_of_a_queue_are_lowered_to_it(autojump_clock: MockClock) -> None:
    """Apache, or an earlier version, can leave a store with offsets that are ahead of the log."""
    world = World(7)
    async with running(world) as lab:
        await consumed(await lab.client(), 5)
    file = world.host("broker").disk.open("config/consumerOffset.json")
    file.truncate(0)
    file.write_at(0, b'{"dataVersion":{"counter":1},"offsetTable":{"T@g":{0:9,1:4},"U@g":{0:3}}}')
    await file.sync()
    async with running(world) as lab:
        assert lab.broker.offsets.table == {"T@g": {0: 5, 1: 0}, "U@g": {0: 0}}


@pytest.mark.slow
@pytest.mark.parametrize("ask", ["offsets", "delay"])
async def test_a_slaves_copies_of_tables_are_durable_after_its_log(ask: str, autojump_clock: MockClock) -> None:
    async with pair(
        slave={"flush_interval_commit_log": NEVER_BY_ITSELF, "flush_delay_offset_interval": 1000}, flush_delay_offset_interval=1000
    ) as two:
        client, host = await two.client(), two.lab.world.host("broker-a1")
        if ask == "offsets":
            await consumed(client, 5)
        else:
            assert (await client.send("T", b"later", {"DELAY": "1"})).code == 0
        await trio.sleep(75)
        host.crash("power", kept="none")
        slave = await two.slave(1, broker_role="ASYNC_MASTER", broker_id=0, broker_name="b")
        queue = slave.store.queue("T", 0)
        assert queue is not None
        if ask == "offsets":
            assert (slave.offsets.query("g", "T", 0), queue.max_offset) == (5, 5)
        else:
            assert (slave.opened.delay.levels[0].offset, queue.max_offset) == (1, 1)


async def test_the_first_offset_of_a_group_survives_a_crash(autojump_clock: MockClock) -> None:
    """Without it the group would be unknown, and begin at the end of a queue whose first messages have expired."""
    world = World(3)
    async with running(world) as lab:
        client = await lab.client()
        await client.send("T", b"x")
        await client.heartbeat("g", {"T": "*"})
        await client.ask(Code.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 1))
        await trio.sleep(0.2)
        world.host("broker").crash("kill")
    async with running(world) as lab:
        assert lab.broker.offsets.query("g", "T", 0) == 1


async def test_a_reset_that_nobody_has_heard_of_survives_a_restart(autojump_clock: MockClock) -> None:
    """Otherwise a consumer that continues after the restart commits its old offset again."""
    world = World(3)
    async with running(world) as lab:
        client = await lab.client()
        await client.heartbeat("g", {"T": "*"})
        for _ in range(5):
            await client.send("T", b"x")
        lab.broker.offsets.commit("g", "T", 0, 5)
        lab.broker.offsets.reset("g", "T", 0, 2)
        await trio.sleep(0.2)
        world.host("broker").crash("kill")
    async with running(world) as lab:
        assert not lab.broker.offsets.commit("g", "T", 0, 5)
        assert lab.broker.offsets.take_reset("g", "T", 0) == 2
        await trio.sleep(0.2)
        world.host("broker").crash("kill")
    async with running(world) as lab:
        assert lab.broker.offsets.take_reset("g", "T", 0) is None, "they have been told"
