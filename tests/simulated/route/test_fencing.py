"""A name server hides standbys and the brokers of earlier generations. Plain brokers with marks stand for the voters."""

from __future__ import annotations

import pytest
import trio

from simulated.client.lab import running
from trmq.broker.services.cluster.registration import Marks
from trmq.cli.tools.ha_cluster import forget_group
from trmq.errors import ConfigError, ConnectionLost
from trmq.grpc.access import KEPT_S, Access
from trmq.route.fencing import GENERATIONS_MAX, Fencing
from trmq.wire.codes import RequestCode
from trmq.wire.roster import ROSTER, RosterEntry


async def mark(broker, **marks) -> None:
    broker.registration.marks = lambda: Marks(**marks)
    broker.registration.follow_marks()
    await trio.sleep(0.5)


async def test_a_group_of_standbys_is_down_for_clients_but_tools_find_it(autojump_clock) -> None:
    async with running() as lab, lab.connect() as mq:
        registry = lab.name_servers["names"].registry
        await mark(await lab.start_slave(), is_standby=True)
        assert registry.route("TBW102").broker_datas[0].broker_addrs == {0: lab.address("a")}
        lab.crash("a")
        await trio.sleep(2)
        assert registry.route("TBW102") is None
        assert await mq.admin.cluster() == []
        assert [(one.address, one.standby) for one in await mq.admin.cluster(with_standbys=True)] == [(lab.address("a1"), True)]
        lab.crash("a1")
        await trio.sleep(1)
        assert await mq.admin.cluster(with_standbys=True) == []
        assert registry.fencing.hidden_bytes == 0


async def test_a_registered_master_is_hidden_and_told_when_a_newer_generation_appears(autojump_clock) -> None:
    async with running() as lab, lab.connect() as mq:
        await mark(await lab.start_slave(), generation=3)
        assert [one.broker_id for one in await mq.admin.cluster()] == [1]
        assert lab.brokers["a"].registration.routed_generation() == 3
        assert lab.name_servers["names"].registry.route("TBW102").broker_datas[0].generation == 3


async def test_a_generation_outlasts_its_brokers_and_a_restart_until_the_group_is_retired(autojump_clock) -> None:
    async with running() as lab:
        await mark(lab.brokers["a"], generation=3)
        lab.crash("a")
        lab.nodes.halt("names", "power")
        await lab.start_names()
        names = lab.name_servers["names"]
        names.kv.put(ROSTER, "a", entry := RosterEntry("C", {"New": 1}).encode())
        broker = await lab.start_broker("a")
        assert names.registry.route("TBW102") is None
        assert names.kv.get(ROSTER, "a") == entry
        async with lab.connect() as mq:
            assert await mq.admin.generations() == {"a": 3}
            with pytest.raises(ConfigError, match="outdated log"):
                await forget_group(mq, "a")
            await forget_group(mq, "a", force=True)
            await trio.sleep(1)
            assert (await mq.admin.route("TBW102")).masters() == {"a": lab.address("a")}
        assert broker.registration.routed_generation() == 0


async def test_a_generation_that_no_switch_could_exceed_is_refused(autojump_clock) -> None:
    async with running() as lab:
        await mark(lab.brokers["a"], generation=1 << 20)
        assert lab.name_servers["names"].registry.fencing.generation("a") == 0


async def test_the_grpc_proxy_asks_no_fenced_broker_for_users(autojump_clock) -> None:
    async with running() as lab, lab.connect() as mq:
        await mark(standby := await lab.start_slave(), is_standby=True)
        access = Access(standby.config, mq.admin._instance, None, None)
        assert b"brokerId=0" in bytes((await access._ask(RequestCode.GET_BROKER_CONFIG, {})).body)
        await mark(standby, generation=3)
        assert b"brokerId=1" in bytes((await access._ask(RequestCode.GET_BROKER_CONFIG, {})).body)
        await mark(standby, generation=4, is_standby=True)
        await trio.sleep(KEPT_S)
        with pytest.raises(ConnectionLost, match="no usable broker"):
            await access._ask(RequestCode.GET_BROKER_CONFIG, {})


def test_a_full_table_forgets_the_oldest_switch() -> None:
    fencing = Fencing()
    for number in range(GENERATIONS_MAX):
        fencing.begin(str(number), 1)
    assert fencing.begin("0", 2) is None
    assert fencing.begin("new", 1) == "1"
