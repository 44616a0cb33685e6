"""The window over UNIQ_KEY follows the replicated log."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.harness import bodies
from simulated.broker.pair import LATE, NO_SLAVE, OK, members, pair, switch
from simulated.broker.produce.keyed import ON, put, put_batch
from simulated.failover.group import group
from trmq.broker.features.dedup import recent_keys
from trmq.common.record import HEAD_V4, MAGIC_V1, decode_records


async def test_a_retry_is_not_ok_before_a_slave_has_the_first_copy(autojump_clock: MockClock) -> None:
    async with pair(slave=ON, **ON) as two:
        client, slave = await two.client(), two.lab.world.host("broker-a1")
        slave.pause()
        answers = [await put(client, "k"), await put(client, "k")]
        slave.resume()
        answers.append(await put(client, "k"))
        two.lab.crash("a1")
        await trio.sleep(1)
        answers.append(await put(client, "k"))
        assert [answer[0] for answer in answers] == [LATE, LATE, OK, NO_SLAVE]
        assert len({answer[1:] for answer in answers}) == 1


async def test_each_new_master_gives_the_first_answer_and_reads_only_the_newest_records(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with pair(slave=ON, **ON) as two:
        old, new = members(two)
        client = await two.client()
        first = [await put(client, "k"), await put(client, "delayed", DELAY="1"), await put_batch(client, "a", "b")]
        await trio.sleep(2)
        last_begins, starts, keys = old.store.max_phy, list[int](), recent_keys._keys
        monkeypatch.setattr(recent_keys, "_keys", lambda data, base: keys(data, starts.append(base) or base))  # type: ignore[func-returns-value]
        first.append(await put(client, "last"))
        for name in ("a1", "a"):
            await switch(old, new)
            await trio.sleep(3)
            client = await two.client(name)
            again = [await put(client, "k"), await put(client, "delayed", DELAY="1"), await put_batch(client, "a", "b")]
            assert [*again, await put(client, "last")] == first
            old, new = new, old
        assert starts == [last_begins]


async def test_a_truncated_message_leaves_the_window(autojump_clock: MockClock) -> None:
    async with pair(slave=ON, **ON) as two:
        old, new = members(two)
        client = await two.client()
        kept = await put(client, "kept", b"kept")
        two.lab.world.net.cut("broker-a", "broker-a1")
        assert [(await put(client, key, b"cut"))[0] for key in ("c1", "c2", "c3")] == [LATE] * 3
        await switch(old, new)
        two.lab.world.net.reset("broker-a", "broker-a1")
        two.lab.world.net.heal()
        other = await put(await two.client("a1"), "o1", b"new")
        await trio.sleep(30)
        await switch(new, old)
        await trio.sleep(3)
        assert old.opened.duplicates is not None
        assert len(old.opened.duplicates.window) == 2
        client = await two.client("a")
        assert (await put(client, "kept", b"kept"), (await put(client, "o1", b"new"))[1:]) == (kept, other[1:])
        await put(client, "c1", b"cut")
        assert bodies(await client.pull()) == [b"kept", b"new", b"cut"]


async def test_a_body_that_looks_like_a_record_does_not_stop_a_slave(autojump_clock: MockClock) -> None:
    """The last piece begins inside the body. Its record has the right offset, but a topic that is too long for its version."""
    async with pair(slave=ON, **ON) as two:
        client, padding = await two.client(), bytes(recent_keys.PIECE_BYTES)
        tail = bytes([200]) + b"t" * 200 + (10).to_bytes(2) + b"REAL_TOPIC"
        phy = two.lab.brokers["a"].store.max_phy + HEAD_V4.size + len(padding)
        head = HEAD_V4.pack(HEAD_V4.size + len(tail), MAGIC_V1, 0, 0, 0, 0, phy, 0, 0, bytes(8), 0, bytes(8), 0, 0, 0)
        await put(client, "k", padding + head + tail)
        await trio.sleep(1)
        assert (await put(client, "later"))[0] == OK


@pytest.mark.parametrize("restart", [False, True])
async def test_a_retry_is_stored_if_a_new_slave_skipped_its_first_copy(autojump_clock: MockClock, restart: bool) -> None:
    config = ON | {"mapped_file_size_commit_log": 8192}
    async with pair(slaves=0, **config) as two:
        client = await two.client()
        assert (await put(client, "k", b"wanted"))[0] == NO_SLAVE
        for key in "abc":
            await put(client, key, bytes(5000), topic="U")
        await two.slave(sync_from_last_file=True, **config)
        await trio.sleep(3)
        if restart:
            two.lab.crash("a")
            await two.master(**config)
            await trio.sleep(3)
            client = await two.client()
        answer = await put(client, "k", b"wanted")
        assert answer[:3] == (OK, "0", "1")
        assert await put(client, "k", b"wanted") == answer
        assert bodies(await (await two.client("a1")).pull(offset=1)) == [b"wanted"]


async def test_a_new_slave_does_not_answer_a_waiting_retry_whose_first_copy_it_skips(autojump_clock: MockClock) -> None:
    config = ON | {"mapped_file_size_commit_log": 8192}
    async with pair(slave=config, **config) as two, trio.open_nursery() as nursery:
        client, slow = await two.client(), two.lab.world.host("broker-a1")
        await put(client, "earlier")
        slow.pause()
        first = await put(client, "k")
        for key in "abc":
            await put(client, key, bytes(5000), WAIT="false")
        nursery.start_soon(lambda: two.slave(2, sync_from_last_file=True, **config))
        again = await put(client, "k")
        slow.resume()
    assert first[0] == LATE
    assert again == first


@pytest.mark.slow
async def test_a_batch_that_an_election_has_cut_is_completed_once(autojump_clock: MockClock) -> None:
    """The log ends with the batch "a, b". Its bytes are those that a slave keeps of "a, b, c" if the master dies in between."""
    async with group("vote", **ON) as made:
        old = await made.master()
        await put(await made.client(old), "creates the topic", queue_id=3)
        begun = await put_batch(await made.client(old), "a", "b")
        made.crash(old)
        second = await made.master()
        await put(await made.client(second), "between")
        whole = await put_batch(await made.client(second), "a", "b", "c", queue_id=1)
        assert whole[:3] == begun[:3]
        await made.start(old)
        await made.settled()
        made.crash(second)
        client = await made.client(await made.master())
        assert await put_batch(client, "a", "b", "c", queue_id=2) == whole
        assert [message.properties["UNIQ_KEY"] for message in decode_records((await client.pull()).body)] == ["a", "b", "between", "c"]


async def test_a_slave_has_its_window_before_it_can_be_promoted(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recent_keys, "PIECE_BYTES", 300)
    async with pair(slave=ON, **ON) as two:
        await put_batch(await two.client(), *(f"k{number}" for number in range(100)))
        two.lab.crash("a1")
        slave = await two.slave(**ON)
        assert slave.opened.duplicates is not None
        assert len(slave.opened.duplicates.window) == 100


async def test_a_truncated_tail_pushes_no_key_out_of_the_window(autojump_clock: MockClock) -> None:
    async with pair(slave=ON, duplicate_window_keys=2) as two:
        (old, new), client = members(two), await two.client()
        await put(client, "kept", b"kept")
        two.lab.world.net.cut("broker-a", "broker-a1")
        for key in "c1", "c2", "c3":
            await put(client, key, b"cut")
        await switch(old, new)
        two.lab.world.net.reset("broker-a", "broker-a1")
        two.lab.world.net.heal()
        await put(await two.client("a1"), "o1", b"new")
        await trio.sleep(30)
        await switch(new, old)
        await trio.sleep(3)
        await put(client := await two.client(), "kept", b"kept")
        stored = bodies(await client.pull())
    assert stored == [b"kept", b"new"]
