"""A batch topic under either kind of election."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from simulated.broker.popping import ack, pop, seen
from simulated.broker.produce.batching import JAVA_5, batch, filled
from simulated.failover.group import MODES, OK, group
from trmq.common.record import decode_records
from trmq.errors import ConnectionLost
from trmq.log.check.check import check_store

pytestmark = pytest.mark.parametrize("mode", MODES)


@pytest.mark.slow
@pytest.mark.parametrize("how", ["kill", "power"])
async def test_a_new_master_knows_the_kind_the_batches_and_the_loans(autojump_clock: MockClock, mode: str, how: str, seed: int) -> None:
    async with group(mode, seed=seed, duplicate_window_keys=100) as made:
        old = await made.master()
        client = await made.client(old)
        first, popped = await filled(client), await pop(client, maxMsgNums=7)
        assert {await ack(client, one) for one in popped if one is not popped[5]} == {OK}
        await made.settled()
        made.crash(old, how)
        client = await made.client(await made.master())
        assert (await batch(client, 5, 5)).ext == first.ext
        answer = await batch(client, 10, 3)
        assert (answer.code, answer.ext["batchUniqId"], answer.ext["queueOffset"]) == (OK, "batch10", "10")
        await made.start(old)
        await made.settled()
        assert [await made.read(name) for name in made.names] == [[b"%d" % n for n in range(13)]] * 3
        await trio.sleep(10)
        assert sorted(number for number, _ in seen(await pop(client))) == [5, *range(7, 13)]


@pytest.mark.slow
async def test_an_uncommitted_batch_is_not_shown_and_leaves_no_unit(autojump_clock: MockClock, mode: str, seed: int) -> None:
    async def never_succeeds() -> None:
        with pytest.raises((ConnectionLost, AssertionError)):
            assert (await batch(client, 100, 50)).code == OK

    async with group(mode, seed=seed) as made:
        old = await made.master()
        client = await made.client(old)
        assert (await filled(client)).code == OK
        made.cut(old)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(never_succeeds)
            await trio.sleep(0.5)
            assert b"batch100" in made.log(old)
            assert len(await made.read(old)) == 10
            new = await made.master(but=old, within=3)
        assert (await batch(await made.client(new), 10, 3)).code == OK
        made.world.net.heal()
        await made.settled()
        assert await made.read(old) == [b"%d" % n for n in range(13)]
        whole = await (await made.client(old)).pull(**JAVA_5)
        assert [record.queue_offset for record in decode_records(whole.body)] == [0, 4, 5, 10]
        disk = made[old].host.disk
        made.crash(old)
        assert check_store(disk.crash("kill")).ok
