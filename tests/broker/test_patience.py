"""A new master derives its transactions, timers and pops from the log. A read that fails for a while changes nothing of them."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock

from broker.harness import BrokerRig, running
from broker.popping import ack, fill, pop, seen
from broker.test_transactions import begin, bodies, end, producer, stored
from broker.timed import after, later, recall
from trmq.broker.patience import PATIENCE_S
from trmq.broker.truncation import end_tables
from trmq.message import HALF_TOPIC, OP_HALF_TOPIC
from trmq.wire.names import TRANSACTION_GROUP

LOG = f"commitlog/{0:020d}"


async def promote_with_a_bad_log(lab: BrokerRig) -> None:
    await lab.broker.change_role("SLAVE", 1)
    lab.disk.spoil(LOG, 0, lab.broker.store.max_phy)
    await lab.broker.change_role("ASYNC_MASTER", 0)


async def heal_soon(lab: BrokerRig) -> None:
    await trio.sleep(3)
    lab.disk.heal()
    await trio.sleep(1)


async def test_a_committed_transaction_is_not_opened_again(autojump_clock: MockClock) -> None:
    async with running() as lab:
        await begin(client := await producer(lab), "open")
        await end(client, sent := await begin(client))
        await promote_with_a_bad_log(lab)
        await heal_soon(lab)
        await end(await producer(lab, "second"), sent)
        assert bodies(lab) == [b"K"]


async def test_a_delivered_timer_does_not_come_again(autojump_clock: MockClock) -> None:
    async with running() as lab:
        await later(await lab.client(), 1)
        assert await after(lab.broker, 2) == [b"x"]
        await promote_with_a_bad_log(lab)
        await heal_soon(lab)
        assert await after(lab.broker, 30) == [b"x"]


async def test_a_recall_holds_although_it_is_unreadable_when_its_timer_is_due(autojump_clock: MockClock) -> None:
    async with running() as lab:
        handle = await later(client := await lab.client(), 2)
        recall_at = lab.broker.store.max_phy
        assert (await recall(client, handle)).code == 0
        lab.disk.spoil(LOG, recall_at)
        await heal_soon(lab)
        assert await after(lab.broker, 30) == []


@pytest.mark.parametrize("heals", [True, False])
async def test_an_ack_holds_unless_the_journal_stays_unreadable(autojump_clock: MockClock, heals: bool) -> None:
    async with running() as lab:
        await fill(client := await lab.client(), 2, queue_id=0)
        assert await ack(client, (await pop(client, invisibleTime=1000))[1]) == 0
        await promote_with_a_bad_log(lab)
        await trio.sleep(0 if heals else PATIENCE_S)
        await heal_soon(lab)
        assert seen(await pop(await lab.client("second"))) == ([(0, 1)] if heals else [(0, 0), (1, 0)])


@pytest.mark.parametrize("fault", ["spoil", "flip"])
async def test_a_truncation_opens_a_transaction_whose_op_record_is_unusable(autojump_clock: MockClock, fault: str) -> None:
    async with running() as lab:
        sent = await begin(client := await producer(lab))
        at = lab.broker.store.max_phy
        await end(client, sent)
        await trio.sleep(2)
        assert lab.broker.offsets.query(TRANSACTION_GROUP, HALF_TOPIC, 0) == 1
        getattr(lab.disk, fault)(LOG, stored(lab, OP_HALF_TOPIC)[0].phy_offset + 8)
        await (lab.broker.transactions.position.end_with(at) if fault == "spoil" else end_tables(lab.broker, at))
        assert lab.broker.offsets.query(TRANSACTION_GROUP, HALF_TOPIC, 0) == 0


async def test_one_bad_sector_does_not_end_the_patience_with_later_recalls(autojump_clock: MockClock) -> None:
    async with running() as lab:
        for key, heals in (b"lost", False), (b"held", True):
            handle = await later(client := await lab.client(key.decode()), 2, key)
            recall_at = lab.broker.store.max_phy
            assert (await recall(client, handle)).code == 0
            lab.disk.spoil(LOG, recall_at)
            await trio.sleep(0 if heals else 2 * PATIENCE_S)
            await heal_soon(lab)
            assert await after(lab.broker, 100) == [b"lost"]
