"""Sends from many connections share one write. A write that blocks in the kernel does not delay other requests."""

from __future__ import annotations

import errno
from contextlib import nullcontext
from itertools import count
from typing import Any, cast
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from simulated.broker.harness import CONFIG, BrokerRig, Client, bodies, running
from trmq.broker.base.commit import batcher as commits
from trmq.broker.base.commit.pending_acks import PendingBatch
from trmq.broker.service import Broker
from trmq.common.record import decode_records
from trmq.config import BrokerConfig
from trmq.errors import DiskFailed
from trmq.host import WouldBlock
from trmq.remoting import RemotingClient
from trmq.replica.quorum import Quorum
from trmq.sim.world import World
from trmq.wire.batch import encode_batch
from trmq.wire.codes import ResponseCode


async def all_send(lab: BrokerRig, clients: list[Client], text: str) -> list[int]:
    """All clients send one message at the same time. Returns the response codes in the order of the clients."""
    codes = dict[int, int]()

    async def send(number: int) -> None:
        codes[number] = (await clients[number].send("T", f"{text}{number}".encode(), queue_id=0)).code

    async with trio.open_nursery() as nursery:
        for number in range(len(clients)):
            nursery.start_soon(send, number)
    return [codes[number] for number in range(len(clients))]


def count_writes(lab: BrokerRig) -> list[int]:
    """A list that grows by one with each group written to the log."""
    ends: list[int] = []
    told: Any = lab.broker.store.on_commit

    def on_commit(end: int) -> None:
        ends.append(end)
        told(end)

    lab.broker.store.on_commit = on_commit
    return ends


async def test_what_many_store_in_one_round_is_one_write(autojump_clock: object) -> None:
    async with running() as lab:
        clients = [await lab.client(f"c{number}") for number in range(20)]
        await clients[0].send("T")
        writes = count_writes(lab)
        for _ in range(10):
            assert await all_send(lab, clients, "x") == [0] * 20
        assert len(writes) < 100, "twenty producers at a time"
        assert lab.broker.store.open_queue("T", 0).index.max_offset == 201


async def test_each_batch_of_a_shared_write_reads_the_clock(autojump_clock):
    """The process may be paused between two reads. The second send must not get a store time from before it was sent."""
    async with running() as lab:
        clients = [await lab.client(f"c{number}") for number in range(20)]
        for _ in range(10):  # the broker learns that writes are worth sharing
            await all_send(lab, clients, "x")
        lab.broker.store.now_ms = count(lab.broker.store.now_ms() + 1).__next__
        writes = count_writes(lab)
        await all_send(lab, clients, "x")
        answer = await clients[0].pull("T", offset=200)
        assert len(writes) < len({message.store_ms for message in decode_records(answer.body)}) == 20


async def send_in_a_row(clients: list[Client], pause_s: float) -> list[int]:
    """The clients send one after the other, and none waits for the answer before it. Returns the response codes."""
    codes = []

    async def send(client: Client) -> None:
        codes.append((await client.send("T", queue_id=0)).code)

    async with trio.open_nursery() as nursery:
        for client in clients:
            nursery.start_soon(send, client)
            await trio.sleep(pause_s)
    return codes


@pytest.mark.parametrize(("flush", "expected_writes"), [("SYNC_FLUSH", 2), ("ASYNC_FLUSH", 4)])
async def test_the_sends_during_a_flush_share_one_write(autojump_clock: object, flush: str, expected_writes: int) -> None:
    async with running(flush_disk_type=flush) as lab:
        clients = [await lab.client(f"c{number}") for number in range(4)]
        await all_send(lab, clients, "x")
        lab.disk.latency = sync_s = commits.FLUSH_WAIT_S / 2
        writes = count_writes(lab)
        began = trio.current_time()
        assert await send_in_a_row(clients, sync_s / 5) == [0] * 4
        assert len(writes) == expected_writes
        assert trio.current_time() - began < 2.5 * sync_s, "the second flush begins when the first ends"


@pytest.mark.parametrize("slow", ["sync", "write"])
async def test_a_send_that_joins_a_waiting_group_gets_the_present_store_time(autojump_clock: object, slow: str) -> None:
    """With the time of the group's first record, a consumer that starts at the time of this send would skip it."""
    async with running(flush_disk_type="SYNC_FLUSH") as lab:
        clients = [await lab.client(f"c{number}") for number in range(4)]
        await all_send(lab, clients, "x")
        if slow == "sync":
            lab.disk.latency = commits.FLUSH_WAIT_S
        else:
            lab.disk.hold = lambda: commits.FLUSH_WAIT_S
        assert await send_in_a_row(clients, commits.FLUSH_WAIT_S / 4) == [0] * 4
        answer = await clients[0].pull("T", offset=4)
        assert len({message.store_ms for message in decode_records(answer.body)}) == 4


async def test_a_send_that_waits_for_no_flush_is_answered_during_one(autojump_clock: object) -> None:
    async with running(flush_disk_type="SYNC_FLUSH") as lab, trio.open_nursery() as nursery:
        patient, hasty = [await lab.client(name) for name in ("patient", "hasty")]
        await patient.send("T")
        lab.disk.latency = commits.FLUSH_WAIT_S
        nursery.start_soon(patient.send, "T")
        await trio.sleep(commits.FLUSH_WAIT_S / 4)
        assert (await hasty.send("T", b"x", {"WAIT": "false"})).code == 0
        assert lab.broker.opened.store_service.is_flushing
        assert nursery.child_tasks, "the first flush has not ended"


async def test_settle_writes_the_sends_that_wait_for_a_flush(autojump_clock: object) -> None:
    """A hand-over and a new slave look only at written records. They must not miss these."""
    async with running(flush_disk_type="SYNC_FLUSH") as lab, trio.open_nursery() as nursery:
        clients = [await lab.client(f"c{number}") for number in range(2)]
        await all_send(lab, clients, "x")
        lab.disk.latency = commits.FLUSH_WAIT_S
        nursery.start_soon(send_in_a_row, clients, commits.FLUSH_WAIT_S / 4)
        await trio.sleep(commits.FLUSH_WAIT_S / 2)
        log = lab.broker.store.log
        assert log.next_phy > log.max_phy
        await lab.broker.opened.batcher.settle()
        assert log.next_phy == log.max_phy
        assert len(lab.broker.opened.latest_acks.require().pending) == 2


async def test_a_flush_that_hangs_holds_up_neither_writes_nor_timeouts(autojump_clock: object) -> None:
    async with running(flush_disk_type="SYNC_FLUSH", sync_flush_timeout=500) as lab:
        clients = [await lab.client(f"c{number}") for number in range(4)]
        await all_send(lab, clients, "x")
        lab.disk.latency = 3
        writes = count_writes(lab)
        assert await send_in_a_row(clients, 2 * commits.FLUSH_WAIT_S) == [ResponseCode.FLUSH_DISK_TIMEOUT] * 4
        assert len(writes) == 4
        lab.disk.latency = 0


async def test_a_full_disk_is_told_to_everybody_in_the_group(autojump_clock: object) -> None:
    async with running() as lab:
        clients = [await lab.client(f"c{number}") for number in range(8)]
        await clients[0].send("T")
        end = 1
        for _ in range(20):
            lab.disk.fail("write", errno.ENOSPC, path="commitlog/*")
            codes = await all_send(lab, clients, "x")
            assert set(codes) <= {0, ResponseCode.SERVICE_NOT_AVAILABLE}
            assert ResponseCode.SERVICE_NOT_AVAILABLE in codes
            accepted = [b"x%d" % number for number, code in enumerate(codes) if code == 0]
            if accepted:
                assert sorted(bodies(await clients[0].pull("T", offset=end))) == accepted
                end += len(accepted)


@pytest.mark.parametrize("flush", ["ASYNC_FLUSH", "SYNC_FLUSH"])
async def test_a_held_write_keeps_only_senders_waiting(autojump_clock: object, flush: str) -> None:
    async with running(flush_disk_type=flush) as lab:
        one, two, reader = [await lab.client(name) for name in ("one", "two", "reader")]
        for text in (b"first", b"again"):
            assert (await one.send("T", text)).code == 0
        answered: list[tuple[bytes, float]] = []
        began = trio.current_time()

        async def send(client: Client, text: bytes) -> None:
            assert (await client.send("T", text)).code == 0
            answered.append((text, trio.current_time() - began))

        async with trio.open_nursery() as nursery:
            lab.disk.hold = lambda: 3.0
            nursery.start_soon(send, one, b"held")
            await trio.sleep(1)
            lab.disk.hold = None
            nursery.start_soon(send, two, b"behind it")
            await trio.sleep(0.5)
            assert bodies(await reader.pull("T")) == [b"first", b"again"]
            assert trio.current_time() - began < 1.6
        assert sorted(text for text, _ in answered) == [b"behind it", b"held"]
        assert all(3 <= after < 3.6 for _, after in answered)
        assert bodies(await reader.pull("T")) == [b"first", b"again", b"held", b"behind it"]


async def test_a_held_write_that_is_refused_is_told_to_all_that_came_after(autojump_clock: object) -> None:
    async with running() as lab:
        clients = [await lab.client(f"c{number}") for number in range(4)]
        assert (await clients[0].send("T", b"first")).code == 0
        codes: list[int] = []

        async def send(client: Client) -> None:
            codes.append((await client.send("T", b"no")).code)

        async with trio.open_nursery() as nursery:
            lab.disk.hold = lambda: 3.0
            for client in clients:
                nursery.start_soon(send, client)
                await trio.sleep(0.5)
            lab.disk.hold = None
            lab.disk.fail("write", errno.ENOSPC, path="commitlog/*")
        assert codes == [ResponseCode.SERVICE_NOT_AVAILABLE] * 4
        assert (await clients[0].send("T", b"second")).code == 0
        assert bodies(await clients[0].pull("T")) == [b"first", b"second"]


async def test_delayed_messages_go_on_after_a_held_write(autojump_clock: object) -> None:
    async with running() as lab:
        client = await lab.client()
        assert (await client.send("T", b"at once")).code == 0
        for number in range(5):
            assert (await client.send("T", b"%d" % number, {"DELAY": "1"})).code == 0
        lab.disk.hold = lambda: 2.0
        await trio.sleep(10)
        lab.disk.hold = None
        await trio.sleep(5)
        assert bodies(await client.pull("T")) == [b"at once", b"0", b"1", b"2", b"3", b"4"]


async def test_who_has_to_wait_for_a_held_write_is_not_refused(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.log.commitlog.commit_log.HELD_BYTES_MAX", 500)
    async with running(mapped_file_size_commit_log=4096) as lab:
        clients = [await lab.client(f"c{number}") for number in range(5)]
        assert (await clients[0].send("T")).code == 0
        lab.disk.hold = lambda: 0.1
        for _ in range(20):
            assert await all_send(lab, clients, "x" * 100) == [0] * 5
        batch = encode_batch([(0, b"y" * 100, b"")] * 10)
        assert (await clients[0].send("T", batch, code=320)).code == 0
        lab.disk.hold = None
        assert lab.broker.store.open_queue("T", 0).index.max_offset == 111


async def test_a_delayed_message_whose_delivery_was_refused_comes_later(autojump_clock: object) -> None:
    async with running() as lab:
        client = await lab.client()
        assert (await client.send("T", b"late", {"DELAY": "1"})).code == 0
        lab.disk.fail("write", errno.ENOSPC, path="commitlog/*")
        await trio.sleep(10)
        assert bodies(await client.pull("T")) == [b"late"]


@pytest.mark.parametrize("fails", [False, True])
async def test_a_broker_ends_although_a_delivery_is_held(autojump_clock: object, fails: bool) -> None:
    world = World(7)
    broker = Broker(world.host("broker"), BrokerConfig(**CONFIG))
    ends = pytest.raises(BaseExceptionGroup, check=lambda group: group.split(DiskFailed)[1] is None) if fails else nullcontext()
    with ends:
        await _deliver_and_stop(world, broker, fails)


async def _deliver_and_stop(world: World, broker: Broker, fails: bool) -> None:
    async with trio.open_nursery() as nursery:
        await nursery.start(broker.run)
        told = RemotingClient(world.host("client"), nursery)
        client = Client(await told.connection((world.host("broker").ip, broker.address[1])), [], "client")
        assert (await client.send("T", b"late", {"DELAY": "1"})).code == 0
        disk = world.host("broker").disk
        disk.hold = lambda: 4.0
        await trio.sleep(1.5)
        disk.hold = None
        await told.aclose()
        if fails:
            disk.fail("write", errno.EIO, path="commitlog/*")
        broker.stop()


async def test_a_large_group_is_answered_before_what_was_stored_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    """The broker answers the group in steps. A message stored between two steps comes after the group in the log."""
    monkeypatch.setattr(commits, "ANSWERS_A_STEP", 2)
    answered: list[int] = []
    held: list[WouldBlock] = []

    class Peer:
        def post(self, frame: bytes, *, soon: bool) -> None: ...
        def flush_now(self) -> None: ...

    def commit() -> int:
        if held:
            raise held.pop()
        return 0

    def settle(batch: PendingBatch) -> list[bytes]:
        answered.append(batch.quorum.size)
        return []

    def store(number: int) -> None:
        one.add(cast(Any, Peer()), [], Quorum(number))

    never_flushing = Mock(config=Mock(sync_flush=False))
    one = commits.WriteBatcher(never_flushing, commit, settle, lambda batch, error: [])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(one.run)
        store(0)
        await trio.testing.wait_all_tasks_blocked()
        over = trio.Event()
        held.append(WouldBlock(over.wait))
        for number in range(1, 10):
            store(number)
        over.set()
        for number in range(10, 30):
            await trio.lowlevel.checkpoint()
            if number % 3:
                store(number)
            else:
                await one.commit()
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert answered == [number for number in range(30) if number < 10 or number % 3]
