"""The window over UNIQ_KEY follows the replicated log."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from broker.harness import bodies
from broker.pair import LATE, NO_SLAVE, OK, pair
from broker.test_duplicates import ON, put, put_batch
from broker.test_role_change import members, switch
from trmq.broker import recent_keys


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
        assert old.duplicates is not None
        assert len(old.duplicates.window) == 2
        client = await two.client("a")
        assert (await put(client, "kept", b"kept"), (await put(client, "o1", b"new"))[1:]) == (kept, other[1:])
        await put(client, "c1", b"cut")
        assert bodies(await client.pull()) == [b"kept", b"new", b"cut"]
