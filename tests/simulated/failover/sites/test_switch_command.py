"""`trmq ha switch` and `admin.sites`, with a simulated group in two sites."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

import trmq
from simulated.failover.group import OK, Group, group, until
from trmq.cli.tools.ha_switch import plan_groups, switch_confirmed, switch_groups
from trmq.errors import ConfigError, ConnectionLost, RemoteRefused
from trmq.wire.codes import RequestCode, ResponseCode
from trmq_lab.testbed.settings import NAMES

pytestmark = pytest.mark.slow

EAST, WEST = ["n0", "n1", "n2"], ["n3", "n4", "n5"]


@asynccontextmanager
async def two_sites() -> AsyncIterator[tuple[Group, trmq.Client]]:
    """One of the client's two name servers is silent."""
    async with group("vote", standbys=3) as made:
        assert await made.send(await made.master(), b"first") == [OK]
        await made.settled()
        client, silent = made.world.host("client"), made.world.host("silent")
        made.lab.nodes.cut("client", "silent")
        async with trmq.connect(f"{silent.ip}:9876;{NAMES}:9876", host=client) as mq:
            yield made, mq


def silence_east(made: Group) -> None:
    for name in made.names:
        made.cut(name)
        made.cut(name, "client")


async def test_an_interrupted_switch_is_repeated_after_the_death_of_the_master(autojump_clock, capsys):
    async with two_sites() as (made, mq):
        old = await made.master()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(switch_groups, mq, await plan_groups(mq, None, WEST, force=False))
            await until(lambda: bool(made[old].failover.sites.state().goal), 10)
            nursery.cancel_scope.cancel()
        assert "the brokers continue" in capsys.readouterr().err
        made.crash(old)
        assert await switch_groups(mq, await plan_groups(mq, None, WEST, force=False)) == 0
        new = await made.master()
        assert capsys.readouterr().out.splitlines()[-1] == f"a: done: the voters are n3, n4, n5, and the master is n{new}"
        assert await mq.admin.sites.force("a", WEST) is None


async def test_a_silent_site_is_replaced_soon_and_once_although_the_answer_is_lost(autojump_clock, monkeypatch):
    async with two_sites() as (made, mq):
        ask, forced = mq._instance.ask, []

        async def losing(address, code, *args, **options):
            answer = await ask(address, code, *args, **options)
            if code == RequestCode.TRMQ_FORCE_VOTERS:
                forced.append(address)
                raise ConnectionLost("reset")
            return answer

        monkeypatch.setattr(mq._instance, "ask", losing)
        silence_east(made)
        lost_at_ms = made["3"].now_ms()
        with trio.fail_after(8):
            assert 0 < await mq.admin.sites.force("a", WEST) <= lost_at_ms
        assert len(forced) == 1
        assert await made.read(await made.master()) == [b"first"]


async def test_a_site_that_returns_during_the_question_is_not_replaced(autojump_clock):
    async with two_sites() as (made, mq):
        silence_east(made)
        shown = await plan_groups(mq, "a", WEST, force=True)
        made.lab.nodes.heal()
        await made.settled()
        with pytest.raises(ConfigError, match="without --force"):
            await switch_confirmed(mq, shown)


async def test_force_waits_for_the_election_of_a_majority_that_answers(autojump_clock):
    async with two_sites() as (made, mq):
        made.crash(await made.master())
        with pytest.raises(ConfigError, match="without --force"):
            await mq.admin.sites.force("a", WEST)


async def test_refused_commands_change_nothing(autojump_clock, monkeypatch):
    async with two_sites() as (made, mq):
        master, ask = await made.master(), mq._instance.ask

        async def with_earlier_release(address, code, *args, **options):
            if address == made.lab.address("5"):
                raise RemoteRefused(ResponseCode.REQUEST_CODE_NOT_SUPPORTED, None)
            return await ask(address, code, *args, **options)

        with pytest.raises(ConfigError, match="is a standby"):
            await mq.admin.elections.transfer(made.lab.address(master), made.lab.address("3"))
        with pytest.raises(ConfigError, match="no answer from n6"):
            await mq.admin.sites.switch("a", ["n3", "n4", "n6"])
        await made.lab.start_broker("b")
        with pytest.raises(ConfigError, match=r"^b: .* has no voters"):
            await plan_groups(mq, None, WEST, force=False)
        made.crash("b")
        await trio.sleep(1)
        with pytest.raises(ConfigError, match=r"^b: no master answers"):
            await plan_groups(mq, None, WEST, force=False)
        monkeypatch.setattr(mq._instance, "ask", with_earlier_release)
        with pytest.raises(ConfigError, match="earlier release"):
            await mq.admin.sites.switch("a", WEST)
        state = made[master].failover.sites.state()
        assert (state.voters, state.goal) == (EAST, [])
