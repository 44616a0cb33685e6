"""The three objects of a broker: what a new round replaces, and what must not outlive the old one."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest
import trio

from simulated.broker.harness import CONFIG, running
from trmq.broker.service import Broker
from trmq.broker.services.clients.holds import Hold
from trmq.broker.services.clients.housekeeping import AT_ONCE
from trmq.broker.services.write.put_hooks import PutRequest
from trmq.broker.serving.handlers.cold import run_after
from trmq.broker.state.round import Round
from trmq.config import BrokerConfig
from trmq.host import NotInMemory
from trmq.sim.world import World


async def test_a_broker_has_no_store_and_no_round_before_it_runs() -> None:
    broker = Broker(World(7).host("broker"), BrokerConfig(**CONFIG))
    assert broker.latest_store.value is None
    assert broker.latest_round.value is None
    assert broker.failover is None
    assert (broker.handlers, broker.accepts_sends) == ({}, False)
    await broker.drain()


@pytest.mark.parametrize("repairs", [False, True])
async def test_a_round_finds_no_hold_of_the_former(autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch, repairs: bool) -> None:
    """One step removes only some holds of a closed connection. The others would read the former round, or a closed store."""
    async with running() as lab:
        broker = lab.broker
        former = broker.round
        await lab.client()
        await trio.sleep(1)
        (conn,) = broker.housekeeping.histories
        for _ in range(20 * AT_ONCE):
            assert broker.holds.hold(Hold(conn, ("T", 0), 0, trio.current_time() + 60, Mock(), 1))
        holds_at_begin = []

        def counting(*arguments: Any, **options: Any) -> Round:
            holds_at_begin.append(len(broker.holds.holds))
            return Round(*arguments, **options)

        monkeypatch.setattr("trmq.broker.service.Round", counting)
        if repairs:
            broker.rounds.repair()
        else:
            broker.rounds.restart_role()
        await trio.sleep(5)
        assert holds_at_begin == [0]
        assert (broker.opened is not former.opened) == repairs


@pytest.mark.parametrize("cancelled_load", [1, 2])
async def test_a_handler_does_not_run_again_if_its_job_was_cancelled_during_a_load(cancelled_load: int) -> None:
    """A thread cannot be interrupted, so the load returns normally. The handler could then hold a request beyond the round."""
    loads = []

    async def load(*missing: NotInMemory) -> None:
        loads.append(missing)
        if len(loads) == cancelled_load:
            job.cancel()

    round_ = Mock()
    round_.opened.store.disk.load = load
    handler = Mock(side_effect=[NotInMemory.__new__(NotInMemory), None])
    with trio.CancelScope() as job:
        await run_after(load, handler, round_, Mock(), Mock())
    assert handler.call_count == cancelled_load - 1


async def test_a_subclass_for_release_0_4_still_gets_its_hooks_and_members(autojump_clock: trio.abc.Clock) -> None:
    seen = []

    class Watched(Broker):
        def attach(self, service):
            super().attach(service)
            seen.append(self.store is service.store)

        def begin_round(self):
            super().begin_round()
            seen.append(self.acks)

    async def serve(host) -> None:
        broker = Watched(host, BrokerConfig(**CONFIG))
        async with trio.open_nursery() as nursery:
            await nursery.start(broker.run)
            broker.put(PutRequest("T", 0, b"body", {}))
            await broker.commit()
            assert broker.store.find_queue("T", 0).committed_next == 1
            first = broker.acks
            broker.rounds.restart_role()
            await trio.sleep(5)
            assert seen == [True, first, broker.round.acks]
            assert first is not broker.acks
            broker.stop()

    await World(7).host("broker").run(serve)
    assert len(seen) == 3
