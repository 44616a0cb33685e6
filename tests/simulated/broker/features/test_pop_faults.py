"""Pop consumption over restarts, power cuts, full disks, resets and deletions."""

from __future__ import annotations

import gc
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from simulated.broker.harness import BrokerRig, Client, running
from simulated.broker.limits.large import Reader
from simulated.broker.popping import STALE, ack, ask, change, fill, misdirect, pop, seen
from support.patching import wrap
from trmq.broker.features.pop.journal import QUEUE_ID, READER, UNUSABLE_PAUSE_S, Replay, record_at
from trmq.broker.features.pop.search import Search
from trmq.broker.tables.deletion import GROUP
from trmq.common.record import decode_record
from trmq.errors import Unreadable
from trmq.host import NotInMemory
from trmq.log import Pull, PullStatus
from trmq.sim.world import World
from trmq.wire.bodies.group import SubscriptionGroupConfig
from trmq.wire.codes import RequestCode

Step = Callable[[Client], Awaitable[None]]


@pytest.mark.parametrize("idle_s", [0, 25])
async def test_handles_deadlines_and_attempts_survive_a_kill(autojump_clock: MockClock, idle_s: int) -> None:
    """After 25 s, the next master reads only a snapshot."""
    world = World(3)
    async with running(world) as lab:
        client = await lab.client()
        await fill(client, 70)
        await pop(client, invisibleTime=0, maxMsgNums=1)
        await trio.sleep(0.1)
        began, popped = trio.current_time(), [one for _ in range(3) for one in await pop(client, invisibleTime=60_000)]
        for one in popped[2:68]:
            assert await ack(client, one) == 0
        longer = await change(client, popped[1], 90_000)
        await trio.sleep(idle_s)
        assert bool(lab.broker.offsets.query(READER, lab.broker.opened.pops.topic, QUEUE_ID)) == bool(idle_s)
        world.host("broker").crash("kill")
    async with running(world) as lab:
        client = await lab.client()
        assert await pop(client) == []
        assert (await ack(client, popped[69]), await ack(client, popped[1])) == (0, STALE)
        await trio.sleep_until(began + 59)
        assert await pop(client) == []
        await trio.sleep(2)
        assert seen(await pop(client)) == [(0, 2), (68, 1)]
        assert await ack(client, longer) == 0


async def test_a_power_cut_may_repeat_messages_but_skips_none(autojump_clock: MockClock) -> None:
    world = World(3)
    async with running(world) as lab:
        client = await lab.client()
        await fill(client, 4)
        await lab.broker.opened.store_service.flush()
        await fill(client, 4, 4)
        for one in (await pop(client))[1:]:
            await ack(client, one)
        world.host("broker").crash("power")
    async with running(world) as lab:
        client = await lab.client()
        await fill(client, 8, 100)
        await trio.sleep(11)
        assert {0, *range(100, 108)} <= {number for number, _ in seen(await pop(client))}


async def test_consumers_go_on_with_a_full_disk_and_the_gap_loses_nothing(autojump_clock: MockClock) -> None:
    world = World(3)
    async with running(world) as lab:
        client = await lab.client()
        await fill(client, 6)
        await pop(client, maxMsgNums=1)
        lab.broker.store.refuse_writes = "full"
        unrecorded = await pop(client, maxMsgNums=2)
        assert await ack(client, unrecorded[1]) == 0
        lab.broker.store.refuse_writes = None
        assert await ack(client, (await pop(client, maxMsgNums=1))[0]) == 0
        world.host("broker").crash("kill")
    async with running(world) as lab:
        await trio.sleep(11)
        assert {0, 1, 4, 5} <= {number for number, _ in seen(await pop(await lab.client()))}


async def test_a_spent_message_stays_until_its_dead_letter_is_stored(autojump_clock: MockClock) -> None:
    async with running() as lab:
        lab.broker.groups.update(SubscriptionGroupConfig("g", retry_max_times=0))
        client = await lab.client()
        await fill(client, 1)
        await pop(client, invisibleTime=500)
        await trio.sleep(0.3)
        lab.disk.capacity = lab.disk.used
        assert await pop(client, pollTime=1500) == []
        assert lab.broker.offsets.query("g", "T", 0) == 0
        lab.disk.capacity = None
        await trio.sleep(2)
        assert (lab.broker.offsets.query("g", "T", 0), (await client.pull("%DLQ%g")).ext["maxOffset"]) == (1, "1")


async def test_the_highest_retry_count_fits_into_a_dead_letter(autojump_clock: MockClock) -> None:
    async with running() as lab:
        lab.broker.groups.update(SubscriptionGroupConfig("g", retry_max_times=0))
        client, highest = await lab.client(), 2**31 - 1
        await fill(client, 1, reconsume_times=highest)
        await pop(client, invisibleTime=500)
        await trio.sleep(5)
        assert seen(await pop(client, topic="%DLQ%g")) == [(0, highest)]


async def test_a_broken_journal_causes_no_second_dead_letter(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as lab:
        lab.broker.groups.update(SubscriptionGroupConfig("g", retry_max_times=0))
        client = await lab.client()
        await fill(client, 1)
        monkeypatch.setattr(lab.broker.opened.pops.writer.journal, "append", Mock(side_effect=Unreadable("a bad sector")))
        await pop(client, invisibleTime=500)
        await trio.sleep(5)
        assert (lab.broker.offsets.query("g", "T", 0), (await client.pull("%DLQ%g")).ext["maxOffset"]) == (1, "1")


async def test_messages_that_left_the_memory_come_again_without_blocking_the_loop(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await fill(client, 3)
        await pop(client, invisibleTime=50_000)
        await trio.sleep(40)
        for path in lab.disk.paths():
            if path.startswith(("commitlog", "consumequeue/T")):
                lab.disk.evict(path)
        trio.lowlevel.add_instrument(reader := Reader(lab.disk))
        assert seen(await pop(client, pollTime=15_000))[0] == (0, 1)
        assert reader.count == 0


async def test_a_pop_that_reads_from_the_disk_waits_for_a_log_that_pauses_meanwhile(autojump_clock, monkeypatch):
    async with running() as lab:
        client, store, load, pauses = await lab.client(), lab.broker.store, lab.broker.host.disk.load, []
        await fill(client, 1)
        await trio.sleep(40)
        for path in lab.disk.paths():
            if path.startswith(("commitlog", "consumequeue/T")):
                lab.disk.evict(path)

        async def resume():
            store.paused = None
            pauses.append("ended")

        async def load_and_pause(missing):
            await load(missing)
            store.paused = resume

        monkeypatch.setattr(lab.broker.host.disk, "load", load_and_pause)
        assert seen(await pop(client)) == [(0, 0)]
        assert pauses


async def reset(client: Client, timestamp: str = "0") -> None:
    fields = {"topic": "T", "group": "g", "timestamp": timestamp, "isForce": "true"}
    assert (await client.ask(RequestCode.INVOKE_BROKER_TO_RESET_OFFSET, fields)).code == 0


async def delete_group(client: Client) -> None:
    assert (await client.ask(RequestCode.DELETE_SUBSCRIPTIONGROUP, {"groupName": "g", "cleanOffset": "true"})).code == 0


async def delete_topic(client: Client) -> None:
    assert (await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == 0
    await fill(client, 4)


@pytest.mark.slow
@pytest.mark.parametrize("kill", ["never", "before the pop", "after the pop"])
@pytest.mark.parametrize("begin_again", [reset, delete_group, delete_topic])
async def test_earlier_acks_and_handles_do_not_count_after_a_new_beginning(autojump_clock: MockClock, begin_again: Step, kill: str) -> None:
    world, everything = World(3), [(number, 0) for number in range(4)]
    async with running(world) as lab:
        client = await lab.client()
        await fill(client, 4)
        old = await pop(client)
        for one in old[1:]:
            await ack(client, one)
        await begin_again(client)
        if kill != "before the pop":
            assert await ack(client, old[0]) == STALE
            assert seen(await pop(client, maxMsgNums=1, invisibleTime=0)) == [(0, 0)]
            everything[0] = 0, 1
            await trio.sleep(1)
        if kill == "never":
            assert seen(await pop(client)) == everything
            return
        world.host("broker").crash("kill")
    async with running(world) as lab:
        await trio.sleep(1)
        assert seen(await pop(await lab.client())) == everything


async def test_a_group_that_is_deleted_while_the_journal_is_read_leaves_no_acks_to_its_namesake(autojump_clock, monkeypatch) -> None:
    async with running(world := World(7)) as lab:
        await fill(client := await lab.client(), 2)
        for popped in await pop(client):
            await ack(client, popped)
    has_read = trio.Event()
    is_deleted = trio.Event()

    async def read_and_wait(read, *given):
        found = await read(*given)
        has_read.set()
        await is_deleted.wait()
        return found

    wrap(monkeypatch, Replay, "read", read_and_wait)
    async with running(world) as lab:
        client = await lab.client()
        await has_read.wait()
        await delete_group(client)
        is_deleted.set()
        assert seen(await pop(client)) == [(0, 0), (1, 0)]


async def test_a_new_group_that_commits_first_gets_what_its_deleted_namesake_has_acked(autojump_clock):
    async with running(World(3)) as lab:
        client = await lab.client()
        await fill(client, 4)
        await ack(client, (await pop(client))[2])
        await delete_group(client)
        await client.heartbeat("g")
        fields = {"consumerGroup": "g", "topic": "T", "queueId": "0", "commitOffset": "1"}
        assert (await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, fields)).code == 0
        assert seen(await pop(client)) == [(1, 0), (2, 0), (3, 0)]


@pytest.mark.parametrize(("resets_again", "expected"), [(False, [2, 3]), (True, [0, 1, 2, 3])])
async def test_a_reset_that_a_pop_has_followed_is_not_repeated_after_a_kill(autojump_clock, resets_again, expected):
    world = World(3)
    async with running(world) as lab:
        client = await lab.client()
        await fill(client, 4)
        await pop(client)
        await reset(client)
        await trio.sleep(1)
        for one in await pop(client, maxMsgNums=2):
            assert await ack(client, one) == 0
        if resets_again:
            await reset(client)
            await trio.sleep(1)
        world.host("broker").crash("kill")
    async with running(world) as lab:
        assert [number for number, _ in seen(await pop(await lab.client()))] == expected


async def test_a_reset_that_replaces_a_pending_one_after_a_restart_outlasts_the_next(autojump_clock):
    world = World(3)
    async with running(world) as lab:
        client = await lab.client()
        await fill(client, 10)
        await ack(client, (await pop(client, maxMsgNums=1))[0])
        await reset(client, timestamp="-1")
    async with running(world) as lab:
        client = await lab.client()
        await trio.sleep(1)
        await reset(client)
        for offset in 5, 0:  # a consumer that pulls is told of the reset, and follows it
            await client.pull("T", offset)
        await client.commit("g", "T", 0, 2)
    async with running(world) as lab:
        assert [number for number, _ in seen(await pop(await lab.client()))] == list(range(2, 10))


async def test_a_reset_whose_span_a_full_disk_has_refused_outlasts_a_restart(autojump_clock):
    world = World(3)
    async with running(world) as lab:
        client = await lab.client()
        await fill(client, 10)
        await ack(client, (await pop(client, maxMsgNums=1))[0])
        await trio.sleep(60)  # the snapshots forget the idle queue
        await reset(client, timestamp="-1")
        lab.broker.store.refuse_writes = "full"
        await reset(client)
        lab.broker.store.refuse_writes = None
        for offset in 5, 0:
            await client.pull("T", offset)
        await trio.sleep(30)
    async with running(world) as lab:
        assert [number for number, _ in seen(await pop(await lab.client()))] == list(range(10))


async def test_a_commit_back_counts_also_if_no_pop_has_seen_the_one_before(autojump_clock):
    async with running(World(3)) as lab:
        client = await lab.client()
        await fill(client, 4)
        await ack(client, (await pop(client))[2])
        for offset in 4, 1:
            lab.broker.offsets.commit("g", "T", 0, offset)
        assert seen(await pop(client)) == [(1, 0), (2, 0), (3, 0)]


async def test_a_commit_by_another_consumer_moves_the_group(autojump_clock: MockClock) -> None:
    async with running() as lab:
        client = await lab.client()
        await fill(client, 4)
        await pop(client, maxMsgNums=1)
        for offset in 3, 1:
            lab.broker.offsets.commit("g", "T", 0, offset)
            assert seen(await pop(client, maxMsgNums=1)) == [(offset, 0)]


def damage(lab: BrokerRig, patch: pytest.MonkeyPatch, change: Callable[[Pull], Pull]) -> None:
    pull = lab.broker.store.pull
    patch.setattr(type(lab.broker.store), "pull", lambda _, *place: change(pull(*place)))


async def test_a_damaged_offset_field_does_not_move_the_group(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    def with_wrong_offset(pull: Pull) -> Pull:
        data = bytearray(b"".join(pull.slices))
        data[24] ^= 1
        return replace(pull, slices=[memoryview(data)])

    async with running() as lab:
        client = await lab.client()
        await fill(client, 2, properties={"TAGS": "a"})
        damage(lab, monkeypatch, with_wrong_offset)
        assert (await ask(client, exp="a")).code == 1
        monkeypatch.undo()
        assert seen(await pop(client, exp="a")) == [(0, 0), (1, 0)]


async def test_a_missing_unit_does_not_finish_a_popped_message(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as lab:
        client = await lab.client()
        await fill(client, 1)
        await pop(client, invisibleTime=0)
        await trio.sleep(1)
        damage(lab, monkeypatch, lambda pull: Pull(PullStatus.OFFSET_FOUND_NULL, 0, 0, 1, [], 0, 0, -1))
        await ask(client)
        monkeypatch.undo()
        assert seen(await pop(client)) == [(0, 1)]


async def test_a_unit_that_points_behind_the_log_hides_no_other_queue(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as lab:
        client = await lab.client()
        await fill(client, 1)
        await fill(client, 2, 1, queue_id=1)
        misdirect(lab, monkeypatch, "T", 0)
        assert seen(await pop(client)) == [(1, 0), (2, 0)]
        assert (await ask(client)).code == 1
        monkeypatch.undo()
        assert seen(await pop(client)) == [(0, 0)]


async def test_an_ack_that_the_slave_has_not_confirmed_is_no_success(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running() as lab:
        client = await lab.client()
        await fill(client, 1)
        (one,) = await pop(client)
        monkeypatch.setattr(lab.broker.opened.batcher, "_committed", lambda batch: batch.frames(flushed=1 << 62, held=0))
        assert await ack(client, one) == 1
        monkeypatch.undo()
        assert await ack(client, one) == 0


async def test_a_damaged_log_offset_in_a_spent_message_does_not_stop_the_broker(autojump_clock: MockClock) -> None:
    async with running() as lab:
        lab.broker.groups.update(SubscriptionGroupConfig("g", retry_max_times=0))
        client = await lab.client()
        await fill(client, 1)
        (one,) = await pop(client, invisibleTime=500)
        lab.disk.flip(f"commitlog/{0:020d}", one.message.phy_offset + 28, 7)  # the sign of that field
        lab.broker.store.log.blocks.clear()
        await trio.sleep(2)
        assert lab.broker.store.queue("%DLQ%g", 0) is None
        lab.disk.flip(f"commitlog/{0:020d}", one.message.phy_offset + 28, 7)
        await trio.sleep(UNUSABLE_PAUSE_S + 2)
        assert (await client.pull("%DLQ%g")).ext["maxOffset"] == "1"


@pytest.mark.parametrize("end", ["ack", "time", "stop"])
async def test_the_deferred_pop_of_a_push_consumer_reaches_the_next_master(autojump_clock: MockClock, monkeypatch, end: str) -> None:
    monkeypatch.setattr("trmq.broker.features.pop.journal_writer.DEFERRED_S", 3)
    world = World(3)
    async with running(world) as lab:
        client = await lab.client()
        await fill(client, 3)
        await ack(client, (await pop(client, maxMsgNums=1))[0])
        await trio.sleep(1)
        before = lab.broker.opened.pops.writer.journal.end
        popped = await pop(client, trmqHolder=7, invisibleTime=60_000)
        assert lab.broker.opened.pops.writer.journal.end == before
        if end == "ack":
            assert await ack(client, popped[1]) == 0
        elif end == "time":
            await trio.sleep(4)
        if end != "stop":
            assert lab.broker.opened.pops.writer.journal.end == before + 1
            world.host("broker").crash("kill")
    async with running(world) as lab:
        client = await lab.client()
        assert await pop(client) == []
        await trio.sleep(65)
        assert seen(await pop(client)) == ([(1, 1)] if end == "ack" else [(1, 1), (2, 1)])


async def test_an_ack_is_recorded_behind_more_deferred_pops_than_a_segment_holds(autojump_clock, no_snapshots, monkeypatch) -> None:
    monkeypatch.setattr("trmq.broker.features.pop.journal_writer.DEFERRED_S", 30)
    world, group, small = World(3), "g" * 100, {"mapped_file_size_commit_log": 4096, "max_message_size": 2000}
    async with running(world, **small) as lab:
        client = await lab.client()
        await fill(client, 28)
        popped = [await pop(client, consumerGroup=group, maxMsgNums=1, trmqHolder=7) for _ in range(28)]
        await trio.sleep(1)
        assert await ack(client, popped[-1][0], consumerGroup=group) == 0
        world.host("broker").crash("kill")
    async with running(world, **small) as lab:
        await trio.sleep(15)
        assert sorted(seen(await pop(await lab.client(), consumerGroup=group))) == [(number, 1) for number in range(27)]


@pytest.fixture
def no_snapshots(monkeypatch: pytest.MonkeyPatch) -> None:
    """One would close a gap."""
    monkeypatch.setattr("trmq.broker.features.pop.snapshots.Snapshots.run", lambda _: trio.sleep_forever())


@asynccontextmanager
async def blocked_log(lab: BrokerRig) -> AsyncIterator[Client]:
    """Sends the messages 0 to 27. The write of message 28 then takes 3 s, and no record has room behind it. Yields another client."""
    producer, consumer = await lab.client("producer"), await lab.client()
    await fill(producer, 28)
    await trio.sleep(1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("trmq.log.commitlog.commit_log.HELD_BYTES_MAX", 0)
        async with trio.open_nursery() as nursery:
            lab.disk.hold = lambda: 3.0
            nursery.start_soon(producer.send, "T", b"28")
            await trio.sleep(0.1)
            lab.disk.hold = None
            yield consumer
    await trio.sleep(1)


@pytest.mark.parametrize(("holder", "acked"), [(0, 0), (0, 1), (7, 1)])
async def test_pops_behind_a_blocked_write_and_their_ack_survive_a_kill(autojump_clock, no_snapshots, holder: int, acked: int) -> None:
    """Their spans also exceed a segment."""
    world, group, small = World(3), "g" * 100, {"mapped_file_size_commit_log": 4096, "max_message_size": 2000}
    async with running(world, **small) as lab:
        async with blocked_log(lab) as client:
            popped = [await pop(client, consumerGroup=group, maxMsgNums=1, trmqHolder=holder) for _ in range(28)]
            if acked:
                assert await ack(client, popped[-1][0], consumerGroup=group) == 0
        world.host("broker").crash("kill")
    async with running(world, **small) as lab:
        await trio.sleep(15)
        assert sorted(seen(await pop(await lab.client(), consumerGroup=group))) == [*((number, 1) for number in range(28 - acked)), (28, 0)]


async def test_a_pop_waits_when_many_spans_wait_for_a_blocked_write(autojump_clock, monkeypatch) -> None:
    monkeypatch.setattr("trmq.broker.features.pop.journal_writer.BLOCKED_SPANS_MAX", 2)
    async with running() as lab, blocked_log(lab) as client:
        await pop(client, maxMsgNums=1)
        assert lab.broker.store.log.blocked is not None
        assert seen(await pop(client, maxMsgNums=1)) == [(1, 0)]
        assert lab.broker.store.log.blocked is None


async def test_a_span_that_has_waited_is_not_written_behind_its_groups_deletion(autojump_clock, no_snapshots) -> None:
    async with running() as lab:
        async with blocked_log(lab) as client:
            await pop(client)
            lab.broker.deleted.note(GROUP + "g", lab.broker.store.max_phy)
        assert decode_record(record_at(lab.broker.store, lab.broker.opened.pops.topic, QUEUE_ID, 0)).body == b"[]"


async def test_settling_behind_a_blocked_write_waits_for_a_visible_record(autojump_clock) -> None:
    async with running() as lab, blocked_log(lab):
        await lab.broker.opened.pops.writer.settle([])
        assert lab.broker.opened.pops.writer.journal.visible.value == 1


async def test_a_dead_letter_whose_span_was_blocked_is_not_repeated_after_a_kill(autojump_clock, monkeypatch) -> None:
    """The two messages are equal, and only the first one's dead letter has room behind the blocked write."""
    monkeypatch.setattr("trmq.log.commitlog.commit_log.HELD_BYTES_MAX", 300)
    async with running(world := World(3)) as lab:
        lab.broker.groups.update(SubscriptionGroupConfig("g", retry_max_times=0))
        client = await lab.client()
        for _ in range(2):
            await client.send("T", b"0", {"UNIQ_KEY": "K"})
        await pop(client, invisibleTime=2000)
        await trio.sleep(1)
        lab.disk.hold = lambda: 3.0
        await client.send("T", b"1")
        with trio.fail_after(30):
            while (queue := lab.broker.store.queue("%DLQ%g", 0)) is None or not queue.max_offset:
                await trio.sleep(0.1)
        assert queue.max_offset == 1
        lab.disk.hold = None
        world.host("broker").crash("kill")
    async with running(world) as lab:
        lab.broker.groups.update(SubscriptionGroupConfig("g", retry_max_times=0))
        await trio.sleep(5)
        dead = await (await lab.client()).pull("%DLQ%g")
        assert (lab.broker.offsets.query("g", "T", 0), dead.ext["maxOffset"]) == (2, "2")


async def test_a_dead_letter_from_before_a_reset_does_not_replace_the_next(autojump_clock) -> None:
    async with running(world := World(3)) as lab:
        lab.broker.groups.update(SubscriptionGroupConfig("g", retry_max_times=0))
        await (client := await lab.client()).send("T", b"0", {"UNIQ_KEY": "K"})
        await pop(client, invisibleTime=500)
        await trio.sleep(5)
        lab.broker.offsets.commit("g", "T", 0, 0)
        assert seen(await pop(client, invisibleTime=20_000)) == [(0, 0)]
    async with running(world) as lab:
        await trio.sleep(25)
        assert (await (await lab.client()).pull("%DLQ%g")).ext["maxOffset"] == "2"


async def test_a_pop_that_has_waited_for_the_disk_leaves_no_reference_cycle(autojump_clock: MockClock, monkeypatch) -> None:
    errors, run = [NotInMemory(Mock(path="cold"), 0, 1)], Search.run
    error = weakref.ref(errors[0])

    def cold_at_first(*arguments) -> None:
        if errors:
            raise errors.pop()
        run(*arguments)

    monkeypatch.setattr(Search, "run", cold_at_first)
    async with running() as lab:
        client = await lab.client()
        await fill(client, 1)
        gc.disable()
        try:
            assert seen(await pop(client)) == [(0, 0)]
            await trio.sleep(1)
            assert error() is None
        finally:
            gc.enable()
