"""A master with an empty store takes no message while another broker may have its group's log. Its look-alikes need no operator."""

from __future__ import annotations

from functools import partial

import pytest
import trio

from simulated.broker.harness import bodies, numbers
from simulated.broker.pair import OK, pair, put
from simulated.failover.group import until
from trmq.cli.tools.ha_cluster import forget_group
from trmq.cluster_ops.survey.cluster import survey
from trmq.errors import ConnectionLost
from trmq.sim.disk import SimDisk
from trmq.wire.codes import ResponseCode

REFUSED = ResponseCode.SERVICE_NOT_AVAILABLE


def wipe(two, *names):
    for name in names:
        two.lab.crash(name)
        two.lab.world.host(f"broker-{name}").disk = SimDisk()


async def forget_all_at_the_name_server(two):
    two.lab.nodes.halt("names")
    two.lab.world.host("names").disk = SimDisk()
    await two.lab.start_names()


async def sent(two):
    """The answer to a send, from a producer that still has the master's address."""
    return await put(await two.client(), b"new")


@pytest.mark.parametrize("role", ["SYNC_MASTER", "ASYNC_MASTER"])
async def test_it_waits_beside_a_slave_with_messages_which_can_then_be_promoted(autojump_clock, role):
    async with pair(broker_role=role) as two, two.lab.connect("operator") as mq, trio.open_nursery() as nursery:
        await put(await two.client(), b"old")
        await trio.sleep(20)
        wipe(two, "a")
        nursery.start_soon(partial(two.master, broker_role=role))
        await trio.sleep(100)
        answer = await sent(two)
        assert (answer.code, "mount its volume" in answer.remark) == (REFUSED, True)
        assert any("trmq ha promote" in problem and "waits at its start" in problem for problem in (await survey(mq, "a"))[0]["problems"])
        await two.lab.brokers["a1"].change_role("ASYNC_MASTER")
        await trio.sleep(10)
        assert (await sent(two)).code == REFUSED
        assert bodies(await (await two.client("a1")).pull()) == [b"old"]
        nursery.cancel_scope.cancel()


async def test_a_name_server_speaks_for_a_stopped_slave_until_the_group_is_retired(autojump_clock):
    async with pair() as two, two.lab.connect("operator") as mq, trio.open_nursery() as nursery:
        await put(await two.client(), b"old")
        await trio.sleep(0.5)
        two.lab.crash("a1")
        wipe(two, "a")
        nursery.start_soon(two.master)
        await trio.sleep(100)
        assert (await sent(two)).code == REFUSED
        await forget_group(mq, "a", force=True)
        await trio.sleep(5)
        assert (await sent(two)).code == ResponseCode.SLAVE_NOT_AVAILABLE


async def test_the_first_send_waits_for_a_slave_of_which_no_name_server_knows(autojump_clock):
    async with pair() as two, trio.open_nursery() as nursery:
        await put(await two.client(), b"old")
        await trio.sleep(1)
        wipe(two, "a")
        two.lab.nodes.cut("broker-a1", "names")
        await forget_all_at_the_name_server(two)
        await trio.sleep(5)
        old = two.lab.brokers["a"]
        two.lab.nodes.cut("broker-a1", "broker-a")
        nursery.start_soon(two.master)
        await until(lambda: two.lab.brokers["a"] is not old, 5)
        two.lab.nodes.heal("broker-a1", "broker-a")
        with pytest.raises(ConnectionLost):
            await sent(two)
        await trio.sleep(1)
        assert (await sent(two)).code == REFUSED
        assert not two.lab.brokers["a"].opened.origin.has_messages


async def test_a_name_server_that_returns_late_still_stops_it(autojump_clock):
    async with pair(broker_role="ASYNC_MASTER") as two:
        await put(await two.client(), b"old")
        await trio.sleep(1)
        two.lab.crash("a1")
        wipe(two, "a")
        two.lab.nodes.cut("broker-a", "names")
        await two.master(broker_role="ASYNC_MASTER")
        two.lab.nodes.heal()
        await trio.sleep(30)
        assert (await sent(two)).code == REFUSED


async def test_a_stray_slave_does_not_stop_a_working_master(autojump_clock):
    async with pair(broker_role="ASYNC_MASTER") as two:
        await put(await two.client(), b"old")
        await trio.sleep(1)
        two.lab.crash("a1")
        wipe(two, "a")
        await forget_all_at_the_name_server(two)
        await two.master(broker_role="ASYNC_MASTER")
        assert (await sent(two)).code == OK
        await trio.sleep(61)
        await two.slave()
        await trio.sleep(10)
        assert (await sent(two)).code == OK


async def test_a_lone_broker_begins_again_and_doubts_only_the_old_offsets(autojump_clock):
    async with pair(slaves=0, broker_role="ASYNC_MASTER") as one:
        await put(await one.client(), b"old")
        await trio.sleep(1)
        wipe(one, "a")
        with trio.fail_after(2):
            await one.master(broker_role="ASYNC_MASTER")
        assert [(await sent(one)).code for _ in range(3)] == [OK] * 3
        restarted = await one.client()
        await restarted.heartbeat(model="BROADCASTING")
        answer = await restarted.pull(offset=1, sys_flag=4 | 2)
        assert (answer.code, numbers(answer)[1]) == (ResponseCode.PULL_OFFSET_MOVED, 0)


async def test_a_pair_begins_again_if_both_are_empty(autojump_clock):
    async with pair() as two, trio.open_nursery() as nursery:
        await put(await two.client(), b"old")
        await trio.sleep(1)
        wipe(two, "a", "a1")
        nursery.start_soon(two.master)
        await trio.sleep(3)
        await two.slave()
        await trio.sleep(5)
        assert (await sent(two)).code == OK


@pytest.mark.parametrize("slave_runs", [True, False])
async def test_a_log_without_a_message_holds_no_master_back(autojump_clock, slave_runs):
    async with pair(broker_role="ASYNC_MASTER") as two, two.lab.connect("operator") as mq:
        await mq.admin.create_topic("T")
        await trio.sleep(40)
        assert two.lab.brokers["a1"].store.max_phy
        if not slave_runs:
            two.lab.crash("a1")
        wipe(two, "a")
        with trio.fail_after(3):
            await two.master(broker_role="ASYNC_MASTER")
        await trio.sleep(10)
        assert (await sent(two)).code == OK


@pytest.mark.parametrize("idle_s", [0, 70])
async def test_a_master_that_has_begun_empty_does_not_wait_for_its_own_slave_when_its_role_changes(autojump_clock, idle_s):
    async with pair(broker_role="ASYNC_MASTER") as two:
        await trio.sleep(idle_s)
        await put(await two.client(), b"old")
        await trio.sleep(5)
        with trio.fail_after(20):
            await two.lab.brokers["a"].change_role("SYNC_MASTER")
        await trio.sleep(5)
        assert (await sent(two)).code == OK


async def test_a_master_that_was_stopped_with_a_few_messages_still_waits_after_a_restart(autojump_clock):
    async with pair(broker_role="ASYNC_MASTER") as two, trio.open_nursery() as nursery:
        await put(await two.client(), b"old")
        await trio.sleep(1)
        two.lab.crash("a1")
        wipe(two, "a")
        await forget_all_at_the_name_server(two)
        await two.master(broker_role="ASYNC_MASTER")
        assert (await sent(two)).code == OK
        await two.slave()
        await trio.sleep(10)
        assert (await sent(two)).code == REFUSED

        two.lab.crash("a")
        nursery.start_soon(partial(two.master, broker_role="ASYNC_MASTER"))
        await trio.sleep(100)
        assert (await sent(two)).code == REFUSED

        two.lab.crash("a1")
        await trio.sleep(10)
        assert (await sent(two)).code == OK
        assert two.lab.brokers["a"].opened.group_file.known.stopped_for is None
