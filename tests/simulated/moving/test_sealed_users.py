"""A new broker group gets the users without their plain passwords, and stays out of the routes until then."""

from contextlib import asynccontextmanager

import pytest
import trio

from simulated.broker.secured import DENIED, ROOT, SECURED, member, signing
from simulated.client.lab import pair
from trmq.cluster_ops.moving import MoveContext, add_group
from trmq.cluster_ops.moving.drain import DrainOptions, drain_groups
from trmq.cluster_ops.moving.order import Ordered
from trmq.errors import ConfigError, RemoteRefused
from trmq.wire.codes import RequestCode
from trmq_lab.reporter import Lines


@asynccontextmanager
async def in_use():
    async with pair(slave=SECURED, **SECURED) as lab, lab.connect(credentials=ROOT) as mq:
        await member(lab, "shop", "Topic:T Pub")
        await mq.admin.create_topic("T")
        yield lab, mq


async def test_a_user_comes_with_both_passwords_its_rights_and_its_limit(autojump_clock):
    async with in_use() as (lab, mq):
        await mq.admin.access.add_password("shop", "new")
        await mq.admin.access.limit_user("shop", 7)
        new = await lab.start_broker("b", **SECURED)
        await add_group(MoveContext(mq, Lines()), "b")
        assert (new.users.table, new.users.send_rates) == (lab.brokers["a"].users.table, {"shop": 7})


async def test_a_group_with_another_secret_gets_no_topic(autojump_clock):
    async with in_use() as (lab, mq):
        new = await lab.start_broker("b", **SECURED | {"inner_client_authentication_credentials": '{"accessKey":"inner","secretKey":"x"}'})
        with pytest.raises(RemoteRefused, match="give both broker groups the same value"):
            await add_group(MoveContext(mq, Lines()), "b")
        assert "T" not in new.topics


async def test_a_user_about_which_the_others_disagree_is_not_copied(autojump_clock):
    async with in_use() as (lab, mq):
        await lab.start_broker("b", **SECURED)
        await mq.admin.create_topic("T")
        await lab.start_broker("c", **SECURED)
        with pytest.raises(ConfigError, match="lacks the users shop"):
            await add_group(MoveContext(mq, Lines()), "c")


async def test_only_a_super_user_may_bring_a_sealed_user(autojump_clock):
    async with in_use() as (lab, mq):
        root, manager = await signing(lab, ROOT), await member(lab, "manager", "* All")
        sealed = bytes((await root.ask(RequestCode.TRMQ_GET_USERS)).body)
        await mq.admin.access.delete_user("shop")
        assert [(await one.ask(RequestCode.TRMQ_COPY_USER, {"username": "shop"}, sealed)).code for one in (manager, root)] == [DENIED, 0]


async def test_a_group_with_messages_stays_in_the_routes_whatever_users_it_lacks(autojump_clock):
    async with in_use() as (lab, mq):
        await lab.start_broker("b", **SECURED)
        await (await signing(lab, ROOT, "b")).send("T")
        lab.crash("b")
        await lab.start_broker("b", await_users_of="a", **SECURED)
        assert "b" in (await mq.admin.route("T")).brokers


async def test_no_group_waits_for_a_user_that_is_deleted(autojump_clock):
    async with in_use() as (lab, mq):
        await lab.start_broker("b", await_users_of="a", **SECURED)
        assert "b" not in (await mq.admin.route("TBW102")).brokers
        await mq.admin.access.delete_user("shop")
        await trio.sleep(11)
        assert "b" in (await mq.admin.route("TBW102")).brokers


@pytest.mark.parametrize("waiting", ["b", "bc"])
async def test_an_ordered_topic_from_the_time_of_waiting_stays_where_it_is(autojump_clock, waiting):
    async def homes(topic):
        return {queue.broker_name for queue in (await mq.admin.route(topic)).publish}

    async with in_use() as (lab, mq):
        for name in waiting:
            await lab.start_broker(name, await_users_of="a", **SECURED)
        await mq.admin.create_topic("ordered", attributes={"message.type": "FIFO"})
        await mq.admin.create_topic("plain")
        with pytest.raises(ConfigError, match="sharding keys"):
            await add_group(MoveContext(mq, Lines()), "b")
        await add_group(MoveContext(mq, Lines()), "b", ordered=Ordered.later)
        await trio.sleep(1)
        assert [await homes(topic) for topic in ("ordered", "plain", "T")] == [{"a"}, {"a", "b"}, {"a", "b"}]


async def test_consumers_find_a_topic_from_the_time_of_waiting_before_producers_do(autojump_clock):
    async with in_use() as (lab, mq):
        await lab.start_broker("b", await_users_of="a", **SECURED)
        await mq.admin.create_topic("meanwhile")
        async with mq.consumer("meanwhile", group="g"), trio.open_nursery() as nursery:
            nursery.start_soon(add_group, MoveContext(mq, Lines()), "b")
            await trio.sleep(10)
            route = await mq.admin.route("meanwhile")
            assert (set(route.brokers), {queue.broker_name for queue in route.publish}) == ({"a", "b"}, {"a"})


async def test_a_group_that_has_been_in_the_routes_never_waits_again(autojump_clock):
    async with in_use() as (lab, mq):
        await lab.start_broker("b", await_users_of="a", **SECURED)
        await add_group(MoveContext(mq, Lines()), "b")
        assert (await (await signing(lab, ROOT, "b")).ask(RequestCode.AUTH_DELETE_USER, {"username": "shop"})).code == 0
        await trio.sleep(10)
        lab.crash("b")
        await lab.start_broker("b", await_users_of="a", **SECURED)
        assert "b" in (await mq.admin.route("T")).brokers


async def test_a_drain_does_not_count_a_group_that_awaits_its_users(autojump_clock):
    async with in_use() as (lab, mq):
        await lab.start_broker("b", await_users_of="a", **SECURED)
        await mq.admin.create_topic("T")
        with trio.fail_after(60), pytest.raises(ConfigError, match="trmq cluster add"):
            await drain_groups(MoveContext(mq, Lines()), ["a"], DrainOptions())
        assert (await mq.admin.route("T")).publish
