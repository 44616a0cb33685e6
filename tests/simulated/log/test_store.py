"""Putting and pulling: the state after a successful or failed `commit`, and the answers of `pull`."""

from __future__ import annotations

import struct
from collections.abc import Sequence

import attrs
import pytest
import trio

from simulated.log.store_world import BORN, SMALL, Machine, everything, put, serving
from trmq.common.message_filter import Filter
from trmq.errors import DiskFailed, MessageIllegal, StoreLocked, Unreadable
from trmq.host import File
from trmq.log import PullStatus, StoreConfig, index_keys, open_store
from trmq.log.batch import Batch
from trmq.log.consumequeue.queue_table import REMOVED, QueueIndexSet
from trmq.log.entries import DISPATCHED_AT_ONCE
from trmq.message import tags_code

WIDE = StoreConfig(segment_size=64 << 10, queue_units=100, index_slots=100, index_entries=1000)


async def test_nothing_is_visible_before_commit(autojump_clock: object) -> None:
    async with serving(Machine()) as service:
        put(service, "A", 0, b"one")
        assert everything(service) == {}
        service.store.commit()
        assert everything(service) == {("A", 0): [b"one"]}


async def test_sync_flush_shows_a_message_only_when_it_is_durable(autojump_clock: object) -> None:
    async with serving(Machine(), attrs.evolve(SMALL, sync_flush=True)) as service:
        arrived: list[tuple[str, int, int]] = []
        service.store.on_arrival = lambda *what: arrived.append(what)
        put(service, "A", 0, b"one")
        put(service, "A", 0, b"two")
        end = service.store.commit()
        assert everything(service) == {}
        assert not arrived
        await service.flushed.reach(end)
        assert everything(service) == {("A", 0): [b"one", b"two"]}
        assert arrived == [("A", 0, 2)]  # once per queue, not per message


async def test_what_is_committed_is_in_its_queue_whatever_those_who_are_told_run_into(autojump_clock: object) -> None:
    """A master's push reads the log at once; its disk fails. The same queue offset must not be given out again."""
    async with serving(Machine()) as service:
        told = service.store.on_commit

        def fails(end: int) -> None:
            raise DiskFailed("the log cannot be read")

        put(service, "A", 0, b"one")
        service.store.on_commit = fails
        with pytest.raises(DiskFailed):
            service.store.commit()
        service.store.on_commit = told
        put(service, "A", 0, b"two")
        service.store.commit()
        assert everything(service) == {("A", 0): [b"one", b"two"]}


async def test_what_waits_for_dispatch_shrinks_while_many_messages_come(autojump_clock: object) -> None:
    """Else consumers fall behind further and further until the producers pause."""
    async with serving(Machine(), StoreConfig(segment_size=1 << 22)) as service:
        store, count = service.store, 2 * DISPATCHED_AT_ONCE
        store.confirm_limit = 0
        for _ in range(count):
            put(service, "A", 0, b"before")
        store.commit()
        store.confirm_limit = None
        for _ in range(10):  # rounds of the event loop
            for _ in range(DISPATCHED_AT_ONCE):
                put(service, "A", 0, b"x")
            store.commit()
            await trio.lowlevel.checkpoint()
        assert len(store._backlog.waiting) <= count


@pytest.mark.slow
async def test_what_waited_for_a_slave_that_hung_is_dispatched_in_steps(autojump_clock: object) -> None:
    """Regression: a million messages were dispatched in one step, which blocked the broker for four seconds."""
    machine = Machine()
    async with serving(machine, StoreConfig(segment_size=1 << 20)) as service:
        store, seen = service.store, []
        store.on_arrival = lambda topic, queue_id, max_offset: seen.append(max_offset)
        store.confirm_limit = 0
        count = 2 * DISPATCHED_AT_ONCE + 10
        for number in range(count):
            put(service, "A", 0, b"%d" % number)
        store.commit()
        store.confirm_limit = None
        store.set_confirm(store.max_phy)
        assert seen == [DISPATCHED_AT_ONCE]
        await trio.sleep(1)
        assert seen == [DISPATCHED_AT_ONCE, 2 * DISPATCHED_AT_ONCE, count]
        assert store.confirm == store.max_phy
        store.confirm_limit = 0
        for number in range(count):
            put(service, "A", 0, b"%d" % number)
        store.commit()
    async with serving(machine, StoreConfig(segment_size=1 << 20)) as service:
        assert service.report.how == "clean"
        assert len(everything(service)["A", 0]) == 2 * count


async def test_a_log_may_have_more_segments_than_the_process_may_open_files(autojump_clock: object) -> None:
    """Regression: with as many segments as its limit of open files, a broker accepted no more messages or connections."""
    machine = Machine()
    for _ in range(2):
        machine.disk.handles = 60
        async with serving(machine) as service:
            for _ in range(100):
                put(service, "A", 0, b"x" * 600)
                service.store.commit()
                await service.flush()
            await service.cleaner.clean(machine.now_ms, due=True)  # visits each segment
            messages = everything(service)["A", 0]
        machine.disk = machine.disk.crash("kill")
    assert len(messages) == 200


async def test_who_still_holds_a_removed_segment_does_not_bring_it_back(autojump_clock: object) -> None:
    async with serving(Machine()) as service:
        log = service.store.log
        while len(log.segments) < 2:
            put(service, "A", 0, b"x" * 500)
            service.store.commit()
        first = log.segments[0]
        log.drop_first()
        with pytest.raises(Unreadable, match="removed"):
            _ = first.file
        assert not service.host.disk.exists(first.path)


@pytest.mark.parametrize("topic", ["A", "%RETRY%" + "g" * 200])
async def test_a_message_that_cannot_be_encoded_leaves_no_gap(topic: str, autojump_clock: object) -> None:
    """Regression: after a send-back with a retry count of 2^31 - 1, all later messages were stored at wrong offsets."""
    machine = Machine()
    async with serving(machine, close=False) as service:
        put(service, topic, 0, b"first")
        for queue_id in (0, 1):
            with pytest.raises(struct.error):
                service.store.append(topic, queue_id, b"odd", b"", 0, 0, 0, BORN, 1 << 31, 0, ())
        put(service, topic, 0, b"second")
        service.store.commit()
    async with serving(machine) as service:
        assert everything(service)[topic, 0] == [b"first", b"second"]


async def test_a_batch_is_in_one_segment_or_nowhere(autojump_clock: object) -> None:
    async with serving(Machine()) as service:
        put(service, "A", 0, b"x" * 600)
        parts = [(0, b"b%d" % i * 20, b"", 0, ()) for i in range(3)]
        batch = Batch(service.store.config, "A", 0, 0, 1, BORN, 0).add(parts)
        whole = service.store.append_prepared(batch)
        assert (whole.queue_offset, whole.phy_offset, whole.size) == (1, 1024, 3 * 132)
        assert batch.offsets == [1024, 1024 + 132, 1024 + 2 * 132]
        with pytest.raises(MessageIllegal, match="segment"):
            service.store.append_prepared(batch.add(parts * 3))
        service.store.commit()
        assert len(everything(service)["A", 0]) == 4


async def test_pull_answers_as_apache_does(autojump_clock: object) -> None:
    async with serving(Machine(), WIDE) as service:
        store = service.store
        for number in range(10):
            put(service, "A", 0, b"%d" % number, TAGS="odd" if number % 2 else "even")
        store.commit()
        put(service, "B", 3, b"else")

        def pull(offset: int, count: int = 32, size: int = 1 << 18, tags: frozenset[int] | None = None) -> tuple[PullStatus, int, int]:
            answer = store.pull("A", 0, offset, count, size, None if tags is None else Filter(tags))
            assert answer.size == sum(len(part) for part in answer.slices)
            return answer.status, answer.next_offset, answer.count

        assert pull(0) == (PullStatus.FOUND, 10, 10)
        assert len(store.pull("A", 0, 0, 32, 1 << 18).slices) == 1  # adjacent records form one slice
        assert pull(2, 3) == (PullStatus.FOUND, 5, 3)
        assert pull(0, 32, 1) == (PullStatus.FOUND, 1, 1)  # one message at least, whatever its size
        assert pull(10) == (PullStatus.OFFSET_OVERFLOW_ONE, 10, 0)
        assert pull(11) == (PullStatus.OFFSET_OVERFLOW_BADLY, 10, 0)
        assert pull(-1) == (PullStatus.OFFSET_TOO_SMALL, 0, 0)
        assert pull(0, 2, tags=frozenset({tags_code("odd")})) == (PullStatus.FOUND, 4, 2)
        assert pull(0, tags=frozenset({1})) == (PullStatus.NO_MATCHED_MESSAGE, 10, 0)
        assert store.pull("Z", 0, 7, 32, 1 << 18).status is PullStatus.NO_MATCHED_LOGIC_QUEUE
        assert store.queue("Z", 0) is None


async def test_queries_drop_hash_collisions_and_hide_nothing(autojump_clock: object) -> None:
    async with serving(Machine(), WIDE) as service:
        for number in range(80):
            put(service, "T", 0, b"%d" % number, KEYS="Aa" if number == 3 else "BB")  # equal String.hashCode
        service.store.commit()
        found, _, _ = service.store.query("T", "Aa", 32, 0, 1 << 60)
        assert len(found) == 1
        assert service.store.query("T", "BB", 200, 0, 1 << 60)[0].__len__() == 64
        assert service.store.query("U", "Aa", 32, 0, 1 << 60)[0] == []


async def test_a_start_has_what_the_next_messages_keys_need_in_memory(autojump_clock: object) -> None:
    """After a reboot the page cache is empty. Each message needs two or more hash slots, and reading them blocks the event loop."""
    machine, loaded = Machine(), []

    def latency(op: str, path: str) -> float:
        loaded.append((op, path.partition("/")[0]))
        return 0.0

    async with serving(machine) as service:
        put(service, "T", 0, b"x", KEYS="k")
        service.store.commit()
    machine.disk = machine.disk.crash("power")
    machine.disk.latency = latency
    async with serving(machine) as service:
        assert ("load", "index") in loaded
        for number in range(2):  # the slots are also cold after other files have filled the page cache
            for name in machine.disk.names("index"):
                machine.disk.evict(f"index/{name}")
            put(service, "T", 1, b"x", KEYS=f"k{number}")
            service.store.commit()
            await service.durability.checkpoint()
        assert not machine.disk.struck["cold-read"]


async def test_store_time_never_goes_back_and_is_searched(autojump_clock: object) -> None:
    machine = Machine(now_ms=1000)
    async with serving(machine, WIDE) as service:
        store = service.store
        for now in (1000, 1010, 900, 1010, 1020):
            machine.now_ms = now
            put(service, "A", 0, b"x")
            store.commit()
        assert [store.store_time("A", 0, i) for i in range(6)] == [1000, 1010, 1010, 1010, 1020, None]
        assert [store.offset_by_time("A", 0, ms) for ms in (0, 1000, 1001, 1010, 1011, 1021)] == [0, 0, 1, 1, 4, 5]
        assert [store.offset_by_time("A", 0, ms, "UPPER") for ms in (0, 1000, 1009, 1010, 1019, 5000)] == [0, 0, 0, 3, 3, 4]


async def test_transactions_get_no_queue_unit(autojump_clock: object) -> None:
    async with serving(Machine(), WIDE, close=True) as service:
        store = service.store
        half = store.append("A", 0, b"half", b"KEYS\x01k\x02", 0, 0x4, 1, BORN, 0, 0, ["k"])
        assert half.queue_offset == 0
        commit = store.append("A", 0, b"done", b"", 0, 0x8, 1, BORN, 0, 0, (), half.phy_offset)
        assert commit.queue_offset == 0
        store.append("A", 0, b"gone", b"KEYS\x01r\x02", 0, 0xC, 1, BORN, 0, 0, ["r"])
        store.commit()
        assert everything(service) == {("A", 0): [b"done"]}
        assert len(store.query("A", "k", 9, 0, 1 << 60)[0]) == 1
        assert store.query("A", "r", 9, 0, 1 << 60)[0] == []


async def test_only_the_start_of_a_record_is_a_record(autojump_clock: object) -> None:
    async with serving(Machine(), WIDE) as service:
        store = service.store
        placed = put(service, "A", 0, bytes(range(200)))
        inner = bytes(store.log.parts[0])  # a record inside a message's body, as an attacker would send it
        put(service, "A", 0, inner * 2)
        end = store.commit()
        assert [phy for phy in range(end) if store.record(phy) is not None] == [0, placed.size]


async def test_two_processes_never_share_a_store(autojump_clock: object) -> None:
    machine = Machine()
    async with serving(machine):
        with pytest.raises(StoreLocked):
            await open_store(Machine(machine.disk.another_process()), SMALL)  # type: ignore[arg-type]


@pytest.mark.parametrize(("topic", "queue_id"), [("", 0), ("a/b", 0), ("..", 0), ("x" * 256, 0), ("A", -1)])
async def test_a_topic_that_is_no_folder_name_is_refused(topic: str, queue_id: int, autojump_clock: object) -> None:
    async with serving(Machine()) as service:
        with pytest.raises(MessageIllegal):
            put(service, topic, queue_id, b"x")
        assert put(service, "A", 0, b"x").queue_offset == 0


def test_keys_are_those_apache_indexes() -> None:
    assert index_keys({"UNIQ_KEY": "u", "KEYS": "a  b", "TAGS": "t"}) == ["u", "a", "b", "T#t"]


async def test_a_message_whose_topic_goes_before_its_commit_leaves_no_queue(autojump_clock: object) -> None:
    """A send and the deletion of its topic in one read: the recreated topic begins at 0, with its own messages only."""
    machine = Machine()
    async with serving(machine, WIDE) as service:
        for body in (b"old0", b"old1"):
            put(service, "A", 0, body)
        service.store.commit()
        await trio.sleep(10)
        put(service, "A", 0, b"old2")
        service.store.delete_topic("A")
        put(service, "A", 0, b"new0")
        service.store.commit()
        assert everything(service) == {("A", 0): [b"new0"]}
    async with serving(machine, WIDE) as service:
        assert everything(service) == {("A", 0): [b"new0"]}
        assert not service.store.indexes.repair.report.found
        assert put(service, "A", 0, b"new1").queue_offset == 1


async def test_the_files_of_a_deleted_topic_go_a_few_at_a_time(autojump_clock: object) -> None:
    """Removing those of 2,000 queues at once blocked the event loop for seconds."""
    machine = Machine()
    async with serving(machine, WIDE) as service:
        for queue_id in range(50):
            put(service, "A", queue_id, b"old")
        service.store.commit()
        await service.flushed.reach(service.store.max_phy)
        await service.durability.checkpoint()
        disk, turns = service.host.disk, 0
        service.store.delete_topic("A")
        assert disk.names("consumequeue") == []
        put(service, "A", 0, b"new")
        service.store.commit()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(service.cleaner.clear_removed)
            while disk.names(REMOVED):
                await trio.lowlevel.checkpoint()
                turns += 1
        assert turns > 50
        assert everything(service) == {("A", 0): [b"new"]}


async def test_a_query_walks_a_long_chain_in_steps(autojump_clock: object) -> None:
    """The key's hash equals that of a frequent key. The query compares a few entries per step, while other tasks put and delete."""
    config = attrs.evolve(WIDE, index_entries=3000, segment_size=1 << 20)
    async with serving(Machine(), config) as service:
        store = service.store
        put(service, "T", 0, b"rare", KEYS="Aa")
        for _ in range(2500):
            put(service, "T", 0, b"", KEYS="BB")
        store.commit()
        search, steps = store.search("T", "Aa", 32, 0, 1 << 60), 1
        while not search.step():
            steps += 1
            put(service, "T", 0, b"", KEYS="BB")
            store.commit()
        assert len(search.found) == 1
        assert steps > 2500 // 64
        search, steps = store.search("T", "Aa", 32, 0, 1), 1  # no entry is in that time range
        while not search.step():
            steps += 1
        assert steps == 1


async def test_closing_has_time_while_it_gets_on(autojump_clock: object, monkeypatch: pytest.MonkeyPatch) -> None:
    """With many queues, closing takes longer than the broker's stop timeout. It is not cancelled while it makes progress."""
    machine = Machine()
    sync_all, write_back = machine.disk.sync_all, QueueIndexSet.write_back

    async def slow(files: Sequence[File], folders: Sequence[str]) -> None:
        await trio.sleep(3)
        await sync_all(files, folders)

    service = await open_store(machine, attrs.evolve(WIDE, open_files_max=2))  # type: ignore[arg-type]  # a partial Host
    for number in range(20):
        put(service, f"T{number}", 0, b"x")
    service.store.commit()
    monkeypatch.setattr(QueueIndexSet, "write_back", lambda self, below, stop: write_back(self, below, 1))
    monkeypatch.setattr(machine.disk, "sync_all", slow)
    began = trio.current_time()
    with trio.CancelScope(shield=True, deadline=began + 10) as grace:
        await service.close(grace)
    assert not grace.cancelled_caught
    assert trio.current_time() - began > 20
    assert not machine.disk.exists("abort")


async def test_the_indexes_rest_while_dispatch_is_far_behind(autojump_clock: object) -> None:
    machine = Machine()
    machine.disk.latency = 0.01
    async with serving(machine, attrs.evolve(SMALL, write_back_bytes=100, write_back_bytes_max=500)) as service:
        service.store.confirm_limit = 0
        put(service, "A", 0, bytes(800))
        service.store.commit()
        await trio.sleep(1)
        before = machine.disk.calls
        await trio.sleep(SMALL.write_back_interval_s)
        assert machine.disk.calls - before < 10
        service.store.confirm_all()
        await trio.sleep(2 * SMALL.write_back_interval_s)
        assert service.durability.indexed == service.store.max_phy
