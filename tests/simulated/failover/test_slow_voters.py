"""Voters whose disks or promotions are slow."""

from __future__ import annotations

import json

import pytest
import trio

from simulated.failover.group import OK, group
from trmq.broker.membership.failover.vote import PATH
from trmq.broker.services.fitness.check import FitnessCheck
from trmq.errors import DiskFull
from trmq.raft.vote_file import VoteFile
from trmq.replica.standing.assignment import Failover
from trmq.replica.standing.voter import QUORUM_TIMEOUT_S


async def test_voters_elect_although_each_vote_takes_longer_than_an_election_timeout(autojump_clock, seed):
    async with group("vote", seed=seed) as made:
        old = await made.master()
        for name in made.names:
            made[name].host.disk.latency = 0.35
        made.crash(old)
        assert await made.send(await made.master(within=60), b"1") == [OK]


async def test_a_longer_election_timeout_keeps_a_master_that_stalls_but_not_a_dead_one(autojump_clock, seed):
    async with group("vote", seed=seed, voter_election_timeout_ms=8000) as made:
        old = await made.master()
        epoch = made[old].failover.assignment.epoch
        made[old].host.pause()
        await trio.sleep(6)
        made[old].host.resume()
        assert await made.send(old, b"1") == [OK]
        assert {made[name].failover.assignment.epoch for name in made.names} == {epoch}
        made.crash(old)
        await made.master(within=1)


async def epochs_with_a_slow_preferred_voter(seed: int) -> int:
    async with group("vote", seed=seed, preferred_leader_id="n1") as made:
        await trio.sleep(2)
        made.crash("1")
        await made.master()
        made.world.host("broker-1").disk.latency = 0.7
        await made.start("1")
        first = made["0"].failover.assignment.epoch
        await trio.sleep(60)
        epochs = made["0"].failover.assignment.epoch - first
        if not epochs:
            made.world.host("broker-1").disk.latency = 0
            await trio.sleep(15)
            assert await made.master() == "1"
        return epochs


@pytest.mark.slow
async def test_a_preferred_voter_that_loses_its_votes_tries_less_and_less_often(autojump_clock, seed, monkeypatch):
    monkeypatch.setattr(FitnessCheck, "may_be_slower_than", lambda *_: False)  # the voter does not know why it loses
    assert 0 < await epochs_with_a_slow_preferred_voter(seed) <= 9


@pytest.mark.slow
async def test_a_preferred_voter_with_a_slow_disk_leaves_the_master_alone(autojump_clock, seed):
    assert await epochs_with_a_slow_preferred_voter(seed) == 0


@pytest.mark.slow
async def test_a_group_whose_promotions_are_all_slow_gets_a_master(autojump_clock, seed, monkeypatch):
    open_epoch = Failover.open_epoch

    async def slowly(self: Failover, epoch: int) -> int:
        await trio.sleep(QUORUM_TIMEOUT_S + 2)
        return await open_epoch(self, epoch)

    async with group("vote", seed=seed) as made:
        old = await made.master()
        monkeypatch.setattr(Failover, "open_epoch", slowly)
        made.crash(old)
        assert await made.send(await made.master(within=60), b"1") == [OK]


async def test_a_voter_saves_the_term_that_it_learned_while_its_vote_file_had_no_room(autojump_clock, seed, monkeypatch):
    settle = VoteFile.settle

    async def full_at_first(self: VoteFile) -> None:
        if trio.current_time() < room_at:
            raise DiskFull("no room")
        await settle(self)

    def saved_term(name: str) -> int:
        return json.loads(made[name].host.disk.peek(PATH, durable=True))["vote"]["term"]

    async with group("vote", seed=seed) as made:
        old = await made.master()
        made.crash(old)
        new = await made.master(within=60)
        room_at = trio.current_time() + 3
        monkeypatch.setattr(VoteFile, "settle", full_at_first)
        await made.start(old)
        await trio.sleep(10)
        assert saved_term(old) == saved_term(new) > 1


async def test_a_longer_election_timeout_lets_the_master_keep_a_slow_link(autojump_clock, caplog):
    async with group("vote", voter_election_timeout_ms=5000) as voters:
        master = await voters.master(within=30)
        caplog.set_level("INFO", "trmq.replica")
        caplog.clear()
        for tenths in range(1, 7):
            voters.lab.nodes.delay_links(lambda rng, tenths=tenths: tenths / 10)
            await trio.sleep(2)
        await trio.sleep(20)
        assert not voters[master].is_slave
        assert "elected as the master" not in caplog.text
