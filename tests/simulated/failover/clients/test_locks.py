"""Under elections, queue locks pass to the next master, and last no longer there than they must."""

from __future__ import annotations

import pytest
import trio

from simulated.broker.stopping import last_words
from simulated.failover.group import MODES, OK, Group, group, until
from trmq.broker.tables.log.changes import LOCK_QUEUE, log_topic
from trmq.client.consume.queue_locks import QueueLocks
from trmq.client.core.instance import Instance
from trmq.message import MessageQueue
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.client import LockBatchRequestBody, LockBatchResponseBody, WireQueue
from trmq.wire.codes import RequestCode

both_modes = pytest.mark.parametrize("mode", MODES)


async def lock(made: Group, name: str, member: str, *ids: int, code: int = RequestCode.LOCK_BATCH_MQ) -> list[int] | str:
    """The queues that the member holds now, or the remark of an error."""
    body = LockBatchRequestBody(consumer_group="g", client_id=member, mq_set=[WireQueue("a", id, "T") for id in ids])
    answer = await (await made.client(name)).ask(code, None, encode_body(body))
    if answer.code != OK:
        return answer.remark
    return [queue.queue_id for queue in decode_body(answer.body, LockBatchResponseBody).lock_ok_mq_set] if answer.body else []


async def whole(made: Group) -> str:
    """The master, when all slaves count."""
    master = await made.master()
    await made.settled()
    return master


async def fail_over(made: Group, old: str) -> str:
    await trio.sleep(0.1)
    made.crash(old)
    return await made.master(but=old)


@pytest.mark.slow
@both_modes
async def test_a_holder_goes_on_at_once_and_a_released_queue_is_free(autojump_clock, mode):
    async with group(mode) as made:
        old = await whole(made)
        assert await lock(made, old, "first", 0, 1, 2) == [0, 1, 2]
        await lock(made, old, "first", 1, 2, code=RequestCode.UNLOCK_BATCH_MQ)
        await lock(made, old, "second", 0, code=RequestCode.UNLOCK_BATCH_MQ)
        assert await lock(made, old, "third", 2) == [2]
        new = await fail_over(made, old)
        assert await lock(made, new, "second", 0, 1, 2, 3) == [1, 3]
        assert await lock(made, new, "first", 0, 1, 2, 3) == [0]


@pytest.mark.slow
@both_modes
async def test_locks_outlive_restarts_of_all_brokers_and_steps_of_their_clocks(autojump_clock, mode):
    async with group(mode) as made:
        assert await lock(made, await whole(made), "first", 0) == [0]
        for _ in range(2):
            for name in made.names:
                made.crash(name)
            for name in made.names:
                made.world.host(f"broker-{name}").clock.skew_ms += 3_600_000
                await made.start(name)
            assert await lock(made, await whole(made), "second", 0, 1) == [1]


@pytest.mark.slow
async def test_a_lock_keeps_its_age_and_a_renewal_makes_it_young(autojump_clock):
    """The journal's time passes while other locks are granted."""
    async with group("vote") as made:
        old = await whole(made)
        assert await lock(made, old, "dead", 0) == [0]
        for new_queue in (2, 3, 4):
            assert await lock(made, old, "alive", 1, new_queue) == [1, new_queue]
            await trio.sleep(18)
        assert await lock(made, old, "alive", 1, 5) == [1, 5]
        new = await fail_over(made, old)
        assert await lock(made, new, "second", 0, 1) == []
        await trio.sleep(7)
        assert await lock(made, new, "second", 0, 1) == [0]


@pytest.mark.slow
async def test_a_new_master_revives_no_expired_lock_and_an_idle_log_does_not_grow(autojump_clock):
    async with group("vote") as made:
        old = await whole(made)
        assert await lock(made, old, "dead", 0) == [0]
        await trio.sleep(125)
        assert made[old].store.queue(log_topic(made[old].config), LOCK_QUEUE).max_offset == 2
        assert await lock(made, await fail_over(made, old), "second", 0) == [0]


@pytest.mark.slow
@both_modes
async def test_renewals_make_no_log_grow_and_still_reach_the_next_master(autojump_clock, mode):
    async with group(mode) as made:
        old, ends = await whole(made), []
        for _ in range(8):
            for queue_id, member in enumerate(("first", "second")):
                assert await lock(made, old, member, queue_id) == [queue_id]
                await trio.sleep(10)
            ends.append(made[old].store.max_phy)
        assert ends[2] == ends[-1]
        assert await lock(made, old, "first", 0) == [0]
        new = await fail_over(made, old)
        await trio.sleep(29)
        assert await lock(made, new, "third", 0, 1, 2) == [2]


@pytest.mark.slow
@both_modes
async def test_a_master_that_is_cut_off_renews_nothing(autojump_clock, mode):
    async with group(mode, slave_timeout=200) as made:
        old = await whole(made)
        assert await lock(made, old, "first", 0) == [0]
        made.cut(old)
        assert "did not confirm" in await lock(made, old, "first", 0)


async def test_a_master_whose_disk_is_too_full_for_sends_grants_locks(autojump_clock):
    async with group("vote") as made:
        master = await whole(made)
        for name in made.names:
            made[name].store.refuse_writes = "the disk is nearly full"
        assert await lock(made, master, "first", 0) == [0]
        assert await made.send(master, b"x") != [OK]


@pytest.mark.slow
async def test_locks_of_many_queues_fit_small_log_files(autojump_clock):
    async with group("vote", mapped_file_size_commit_log=1 << 15) as made:
        old, ids = await whole(made), list(range(3000))
        assert await lock(made, old, "first", *ids) == ids
        assert await lock(made, await fail_over(made, old), "second", *ids, 3000) == [3000]


async def test_a_release_that_waits_for_the_log_does_not_undo_a_later_grant(autojump_clock):
    async with group("vote") as made, trio.open_nursery() as nursery:
        old = await whole(made)
        assert await lock(made, old, "first", 0) == [0]
        resumed, store = trio.Event(), made[old].store
        store.paused = resumed.wait
        nursery.start_soon(lambda: lock(made, old, "first", 0, code=RequestCode.UNLOCK_BATCH_MQ))
        await trio.sleep(0.1)
        store.paused = None
        assert await lock(made, old, "first", 0) == [0]
        resumed.set()
        assert await lock(made, await fail_over(made, old), "second", 0) == []


@pytest.mark.slow
async def test_a_winner_repairs_a_damaged_lock_and_keeps_it(autojump_clock):
    async with group("vote") as made:
        old = await whole(made)
        bad, at = made.others(old)[0], made[old].store.max_phy
        assert await lock(made, old, "first", 0) == [0]
        assert await made.send(old, b"x") == [OK]
        await trio.sleep(1)
        made[bad].host.disk.flip(f"commitlog/{0:020d}", at + 90)
        await made[old].failover.elector.transfer(int(bad) + 1)
        await until(lambda: made[bad].damage.repaired == 1, 10)
        assert await lock(made, await made.master(), "second", 0, 1) == [1]


@pytest.mark.slow
async def test_a_winner_that_cannot_read_the_locks_leaves_them_to_another(autojump_clock, monkeypatch):
    said, path = last_words(monkeypatch), f"commitlog/{0:020d}"
    async with group("vote") as made:
        old = await whole(made)
        bad, at = made.others(old)[0], made[old].store.max_phy
        assert await lock(made, old, "first", 0) == [0]
        assert await made.send(old, b"x") == [OK]
        await trio.sleep(1)
        made[bad].host.disk.spoil(path, at + 90)
        await made[old].failover.elector.transfer(int(bad) + 1)
        await until(lambda: bool(said), 5)
        assert path in said[f"broker-{bad}"]
        assert await lock(made, await made.master(but=bad), "second", 0, 1) == [1]


async def test_a_release_during_a_failover_reaches_the_next_master(autojump_clock):
    async with group("vote") as made, made.lab.connect() as mq:
        old, queue = await whole(made), MessageQueue("T", "a", 0)
        await mq.admin.create_topic("T")
        async with mq.consumer("T", group="keeps-the-route-fresh"):
            locks = QueueLocks(mq.admin._instance, "g")
            assert await locks.take([queue]) == {queue}
            assert "at its master" in await lock(made, made.others(old)[0], "first", 0, code=RequestCode.UNLOCK_BATCH_MQ)
            made.crash(old)
            with trio.fail_after(10):
                await locks.give_back([queue], patient=True)
            assert await lock(made, await made.master(but=old), "second", 0) == [0]


async def test_a_repeated_release_spares_a_queue_that_was_taken_again(autojump_clock, monkeypatch):
    async with group("vote") as made, made.lab.connect() as mq:
        master, queue = await whole(made), MessageQueue("T", "a", 0)
        await mq.admin.create_topic("T")
        await mq.admin._instance.route("T")
        await (locks := QueueLocks(mq.admin._instance, "g")).take([queue])
        async with trio.open_nursery() as nursery:
            with monkeypatch.context() as patch:
                patch.setattr(Instance, "master", lambda *_: None)
                nursery.start_soon(lambda: locks.give_back([queue], patient=True))
                await trio.sleep(0.1)
            assert await locks.take([queue]) == {queue}
        assert (await lock(made, master, "second", 0), locks.asked) == ([], [queue])
