"""The work of a master ends with its assignment."""

from __future__ import annotations

from contextlib import suppress

import pytest
import trio

from simulated.broker.timed import later
from simulated.failover.group import MODES, OK, group
from trmq.errors import TrmqError
from trmq.wire.codes import RequestCode


@pytest.mark.slow
async def test_messages_that_fall_due_in_a_transfer_leave_no_diverged_tail(autojump_clock, seed):
    async with group("vote", seed=seed) as made:
        old = await made.master()
        await made.settled()
        client, new = await made.client(old), made.others(old)[0]
        await later(client, 1, b"timer")
        await client.send("T", b"delayed", {"DELAY": "1"})
        await trio.sleep(0.9)
        made[new].host.disk.latency = 0.08  # its vote takes until both are due
        await made[old].failover.elector.transfer(int(new) + 1)
        assert await made.master(but=old) == new
        await made.settled()
        assert sorted(await made.read(new)) == [b"delayed", b"timer"]
        assert not [name for name in made[old].host.disk.names("trmq") if name.startswith("tail-")]


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("copied", [0, 1])
async def test_a_master_that_dies_in_a_deletion_agrees_with_its_group(autojump_clock, monkeypatch, mode, copied, seed):
    """`copied`: how many records of the deletion reach the slaves."""
    async with group(mode, seed=seed) as made:
        old = await made.master()
        assert await made.send(old, b"1", b"2") == [OK, OK]
        await (client := await made.client(old)).heartbeat()
        await client.commit("g", "T", 0, 1)
        await trio.sleep(12)
        assert made[old].offsets.query("g", "T", 0) == 1
        append, records = made[old].round.changes.writer.append, []

        def cutting(texts):
            records.extend(texts[:1])
            if len(records) > copied:
                made.cut(old)
            return append(texts)

        monkeypatch.setattr(made[old].round.changes.writer, "append", cutting)
        with trio.move_on_after(0.5), suppress(TrmqError):
            await client.ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})
        made.crash(old, "power", kept="all")
        new = await made.master(but=old)
        made.world.net.heal()
        await made.start(old)
        await made.settled()
        assert await made.send(new, b"3") == [OK]
        await trio.sleep(10)
        for name in made.names:
            assert await made.read(name) == ([b"3"] if copied else [b"1", b"2", b"3"])
            assert made[name].offsets.query("g", "T", 0) == (None if copied else 1)


@pytest.mark.slow
async def test_a_master_that_is_cut_off_in_a_deletion_keeps_the_topic(autojump_clock, monkeypatch, seed):
    """Under a controller, nothing tells it that it was replaced."""
    async with group("controller", seed=seed) as made:
        old = await made.master()
        assert await made.send(old, b"1", b"2") == [OK, OK]
        await trio.sleep(2)
        append = made[old].round.changes._append_deletion

        async def cutting(topic):
            made.cut(old)
            return await append(topic)

        monkeypatch.setattr(made[old].round.changes, "_append_deletion", cutting)
        with suppress(TrmqError):
            assert (await (await made.client(old)).ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code != OK
        await made.master(but=old)
        made.world.net.heal()
        await made.settled()
        await trio.sleep(10)
        assert await made.read(old) == [b"1", b"2"]
