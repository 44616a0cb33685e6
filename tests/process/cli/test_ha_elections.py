"""What `trmq ha status` says about a simulated group that elects its master."""

from __future__ import annotations

import pytest
import trio

from simulated.controller.rig import start_controller
from simulated.failover.group import OK, group
from trmq.client import Client
from trmq.cluster_ops.survey.elections import ask_controllers, voter_problems
from trmq.cluster_ops.survey.replication import describe
from trmq.cluster_ops.survey.reports import ask_all, members_of
from trmq.errors import ConfigError, RemoteRefused
from trmq.wire.codes import RequestCode


async def problems(mq: Client) -> list[str]:
    await trio.sleep(3)
    reports = await ask_all(mq, await members_of(mq, "a"))
    (found,) = describe(reports, 0, await ask_controllers(mq, [report.config for report in reports]))
    return list(found["problems"])


async def test_a_dead_voter_is_a_problem(autojump_clock):
    async with group("vote") as made, made.lab.connect() as mq:
        slave = made.others(await made.master())[0]
        assert await problems(mq) == []
        made.crash(slave)
        (problem,) = await problems(mq)
        assert problem.startswith(f"the voter n{slave}-")


def test_different_lists_of_voters_are_a_problem():
    voters = [
        {"enableDLegerCommitLog": "true", "dLegerPeers": peers, "dLegerSelfId": "n0"} for peers in ("n0-a:1", "n0-b:1; ", "n0-a:1;n1-b:1")
    ]
    assert voter_problems(voters[:2]) == []
    assert "different dLegerPeers" in voter_problems(voters)[0]


@pytest.mark.slow
async def test_a_lost_broker_is_a_problem_until_it_is_forgotten_and_so_is_a_dead_controller(autojump_clock):
    async with group("controller") as made, made.lab.connect() as mq:
        slave = made.others(await made.master())[0]
        broker_id, cluster = made[slave].config.broker_id, made[slave].config.broker_cluster_name
        assert await problems(mq) == []
        with pytest.raises(RemoteRefused, match="still alive"):
            await mq.admin.elections.forget([made.controller], cluster, "a", broker_id)
        made.crash(slave)
        (problem,) = await problems(mq)
        assert f"trmq ha forget a {broker_id}" in problem
        await mq.admin.elections.forget([made.controller], cluster, "a", broker_id)
        assert await problems(mq) == []
        made.world.host("n0").crash()
        silent, no_election = await problems(mq)
        assert silent == f"the controller at {made.controller} does not answer"
        assert f"no node of the controller at {made.controller} answers: " in no_election
        await start_controller(made.world, made.lab.nursery)
        assert await problems(mq) == []


@pytest.mark.slow
@pytest.mark.parametrize(("copies", "too_few"), [("2", True), ("all", True), ("1", False)])
async def test_a_set_that_is_too_small_for_send_ok_is_a_problem(autojump_clock, copies, too_few):
    async with group("controller", 2, start=False, in_sync_replicas=copies) as made, made.lab.connect() as mq:
        await made.start("0")
        await made.start("1", async_learner=True)
        found = await problems(mq)
        assert found == ["SEND_OK needs 2 brokers in the SyncStateSet (inSyncReplicas), and it has 1"] * too_few
        assert (await made.send("0", b"1") != [OK]) == too_few


async def test_after_the_whole_set_is_forgotten_the_status_names_the_command_that_elects(autojump_clock):
    async with group("controller", 2, start=False) as made, made.lab.connect() as mq:
        cluster = (await made.start("0")).config.broker_cluster_name
        await trio.sleep(1)
        made.crash("0")
        address = (await made.start("1")).public_address
        assert (await problems(mq))[-1].endswith("so it cannot be elected")
        await mq.admin.elections.forget([made.controller], cluster, "a", 1)
        assert f"`trmq ha elect {address}`" in (await problems(mq))[-1]
        await mq.admin.elections.elect(address)


async def test_a_transfer_from_apaches_master_names_the_command_that_works(autojump_clock):
    async with group("controller", 2) as made, made.lab.connect() as mq:
        master = made[name := await made.master()]
        master.round.handlers = {
            code: handler for code, handler in master.round.handlers.items() if code != RequestCode.TRMQ_TRANSFER_MASTER
        }
        with pytest.raises(ConfigError, match="trmq ha elect"):
            await mq.admin.elections.transfer(master.public_address, made[made.others(name)[0]].public_address)


@pytest.mark.slow
async def test_a_wiped_broker_that_is_back_is_no_problem(autojump_clock):
    async with group("controller") as made, made.lab.connect() as mq:
        old = await made.master()
        await trio.sleep(1)
        made.crash(old, "disk")
        await made.start(old)
        await trio.sleep(5)
        assert await problems(mq) == []
