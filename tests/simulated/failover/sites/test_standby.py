"""A standby inside the brokers: what it costs, what it refuses, what it reports, and what consumers find after a switch."""

from __future__ import annotations

from itertools import product

import pytest
import trio

from process.metrics.scraping import scrape
from simulated.broker.harness import bodies, numbers
from simulated.broker.transacting import begin, end
from simulated.failover.group import OK, group, until
from trmq.broker.services.access.users import User
from trmq.broker.serving.switching.hand_over import COPY_S, transfer
from trmq.metrics.broker.source import BrokerSource
from trmq.replica.master import STANDBY_BATCH_S
from trmq.replica.standing.committed_marks import SAVE_S
from trmq.wire.bodies import decode_body
from trmq.wire.bodies.sites import SiteState
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import QueryConsumerOffset, UpdateConsumerOffset
from trmq.wire.names import TOOLS_GROUP

pytestmark = pytest.mark.slow
SECRET = {"inner_client_authentication_credentials": '{"accessKey":"servers","secretKey":"hush"}'}


async def state(made, name):
    return decode_body((await (await made.client(name)).ask(RequestCode.TRMQ_GET_SITE_STATE)).body, SiteState)


async def send(made, master, body, count=1):
    assert await made.send(master, *[body] * count) == [OK] * count


async def with_two_messages(made):
    master = await made.master()
    await trio.sleep(2)
    await send(made, master, b"old", 2)
    await made.settled()
    return master


def part(made, some, others):
    for one, other in product(some, others):
        made.lab.nodes.part(f"broker-{one}", f"broker-{other}")


def ids(names):
    return tuple(f"n{name}" for name in names)


async def switch(made, master, names):
    await made[master].failover.sites.begin(ids(names))
    sites = made[names[0]].failover.sites
    await until(lambda: tuple(sites.state().voters) == ids(names) and not sites.state().goal, 60)
    return await made.master()


async def lose_the_site(made):
    for name in made.names:
        made.crash(name)
    await trio.sleep(5)
    await made["3"].failover.sites.force(ids(made.standbys), 0)
    return await made.master(within=30)


async def bring_it_back(made):
    made.lab.nodes.heal()
    for name in made.names:
        await made.start(name)
    await trio.sleep(10)
    await made.settled()


# --- what it costs


async def test_a_silent_standby_delays_neither_a_deletion_nor_a_hand_over(autojump_clock):
    async with group("vote", standbys=1) as made:
        master = await with_two_messages(made)
        made.cut("3")
        with trio.fail_after(COPY_S * 0.9):
            assert (await (await made.client(master)).ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == OK
            await transfer(made[master].round, int(made.others(master)[0]) + 1)


async def test_a_standby_is_neither_counted_nor_suggested(autojump_clock):
    async with group("vote", standbys=1) as made:
        replication = made[await with_two_messages(made)].round.replication
        assert 4 in replication.replicas.identified
        assert replication.policy.in_sync() == 3
        assert replication.busy_suggestion(4) != 4


async def test_a_standby_gets_batches_until_it_is_a_voter(autojump_clock):
    async def writes_for_twenty_sends():
        ends = []
        with made["3"].opened.store_service.written.watching(ends.append):
            for _ in range(20):
                await send(made, master, b"x")
                await trio.sleep(STANDBY_BATCH_S / 10)
            await trio.sleep(2 * STANDBY_BATCH_S)
        assert made.log("3") == made.log(master)
        return len(ends)

    async with group("vote", standbys=1) as made:
        master = await with_two_messages(made)
        assert await writes_for_twenty_sends() < 10
        await switch(made, master, [*made.names, "3"])
        assert await writes_for_twenty_sends() >= 20


async def test_the_clocks_of_the_standbys_do_not_outvote_the_voters(autojump_clock):
    async with group("vote", standbys=3) as made:
        master = await with_two_messages(made)
        made.crash(made.others(master)[0])
        for name in made.standbys:
            made[name].host.clock.skew_ms = 3_600_000
        await trio.sleep(35)
        assert made[master].opened.store_service.clock.corrections.count == 0


# --- what it refuses and reports


async def test_a_standby_serves_tools_but_no_consumer(autojump_clock):
    async with group("vote", standbys=1) as made:
        await (await made.client(await with_two_messages(made))).pull()
        await made.settled()
        client = await made.client("3")
        assert (await client.pull()).code == ResponseCode.SYSTEM_BUSY
        answer = await client.ask(RequestCode.QUERY_CONSUMER_OFFSET, QueryConsumerOffset("g", "T", 0))
        assert answer.code == ResponseCode.SERVICE_NOT_AVAILABLE
        await client.commit("g", "T", 0, 2)
        assert made["3"].offsets.query("g", "T", 0) is None
        assert bodies(await client.pull(consumer_group=TOOLS_GROUP)) == [b"old"] * 2


async def test_the_lag_of_a_dead_standby_grows_from_the_first_record_that_it_lacks(autojump_clock):
    async with group("vote", standbys=1) as made:
        master = await with_two_messages(made)
        assert (await state(made, master)).connected_standbys == ["n3"]
        made.crash("3")
        await trio.sleep(5)
        assert (await state(made, master)).behind_s == {"n3": 0}
        await send(made, master, b"x")
        await trio.sleep(10)
        found = await scrape(BrokerSource(made[master]))
        assert found("trmq_standby_lag_seconds", standby="n3") == pytest.approx(10, abs=1)
        assert found("trmq_standby_connected", standby="n3") == 0


async def test_a_log_is_complete_until_its_last_committed_record_also_after_a_restart(autojump_clock):
    async with group("vote", standbys=1) as made:
        master = await with_two_messages(made)
        await send(made, master, b"committed")
        stored_ms = made[master].store.last_store_ms
        await made.settled()
        made.cut(master, *(f"broker-{name}" for name in made.others(master)))
        part(made, ["3"], made.others(master))
        with trio.move_on_after(0.5):
            await made.send(master, b"diverged")
        await trio.sleep(3 * SAVE_S)
        assert b"diverged" in made.log("3")
        assert (await state(made, "3")).complete_until_ms == stored_ms
        made.crash("3")
        await made.start("3")
        assert (await state(made, "3")).complete_until_ms == stored_ms


# --- after a switch


async def test_users_offsets_timers_and_open_transactions_go_along(autojump_clock):
    async with group("vote", standbys=3, **SECRET) as made:
        old = await with_two_messages(made)
        client = await made.client(old)
        made[old].users.save(User("shop"), b"password")
        await client.pull()
        await client.commit("g", "T", 0, 1)
        assert (await client.send("T", b"timer", {"TIMER_DELAY_SEC": "15"})).code == OK
        half = await begin(client)
        new = await switch(made, old, made.standbys)
        assert made[new].users.account("shop").secret == b"password"
        assert made[new].offsets.query("g", "T", 0) == 1
        client = await made.client(new)
        assert (await end(client, half)).code == OK
        await trio.sleep(16)
        assert bodies(await client.pull(queue_id=1)) == [b"K"]
        assert await made.read(new) == [b"old", b"old", b"timer"]


@pytest.mark.parametrize("later", ["at once", "after a failover", "after the switch back"])
async def test_a_consumer_of_lost_messages_skips_no_new_one(autojump_clock, later):
    async with group("vote", standbys=3) as made:
        old = await with_two_messages(made)
        part(made, made.names, made.standbys)
        await send(made, old, b"lost", 3)
        client = await made.client(old)
        await client.pull()
        await client.commit("g", "T", 0, 5)
        await trio.sleep(6)
        master = await lose_the_site(made)
        await send(made, master, b"new", 6)
        if later != "at once":
            await bring_it_back(made)
            for broker in made.lab.brokers.values():
                broker.host.clock.skew_ms = 1_200_000
            await trio.sleep(35)  # the group's clock follows
        if later == "after a failover":
            made.crash(master)
            master = await made.master()
        elif later == "after the switch back":
            master = await switch(made, master, made.names)
        client = await made.client(master)
        await client.heartbeat()
        await client.commit("g", "T", 0, 5)
        answer = await client.pull(offset=5, sys_flag=4 | 2)
        assert (answer.code, numbers(answer)[1]) == (ResponseCode.PULL_OFFSET_MOVED, 0)


async def test_a_late_commit_of_lost_messages_passes_neither_through_a_slave_nor_as_a_tools(autojump_clock):
    async with group("vote", standbys=3) as made:
        await (await made.client(await with_two_messages(made))).pull()
        await made.settled()
        master = await lose_the_site(made)
        await send(made, master, b"new", 6)
        for broker in made.lab.brokers.values():
            broker.host.clock.skew_ms = 1_200_000
        await trio.sleep(35)  # the group's clock follows
        slave = next(name for name in made.standbys if name != master)
        made.crash(slave)
        await made.start(slave)
        await trio.sleep(3)
        client = await made.client(slave)
        await client.commit("g", "T", 0, 5)
        assert (await client.pull(offset=5)).code != OK
        assert not made[slave].offsets.query("g", "T", 0)

        client = await made.client(master)
        await client.heartbeat("other")
        (conn,) = made[master].clients.consumers["other"].members
        conn.language = "JAVA"
        answer = await client.ask(RequestCode.UPDATE_CONSUMER_OFFSET, UpdateConsumerOffset("g", "T", 0, 5))
        assert answer.code == ResponseCode.SYSTEM_BUSY
        assert not made[master].offsets.query("g", "T", 0)


async def test_an_offset_below_the_winners_end_may_be_of_another_sites_log(autojump_clock):
    """The winner cannot tell whether a site that it has never heard had other messages there."""
    async with group("vote", standbys=3) as made:
        old = await with_two_messages(made)
        client = await made.client(old)
        await client.pull()
        await client.commit("g", "T", 0, 1)
        await send(made, old, b"unread", 4)
        await trio.sleep(6)
        master = await lose_the_site(made)
        for name, model, safe in ("g", "CLUSTERING", 1), ("all", "BROADCASTING", 0):
            client = await made.client(master)
            await client.heartbeat(name, model=model)
            answer = await client.pull(offset=4, sys_flag=4 | 2, consumer_group=name)
            assert (answer.code, numbers(answer)[1]) == (ResponseCode.PULL_OFFSET_MOVED, safe)


async def test_a_lost_deletion_does_not_survive_on_a_broker_without_a_tail(autojump_clock):
    async with group("vote", standbys=3) as made:
        await with_two_messages(made)
        part(made, made.names, made.standbys)
        await made["5"].opened.deletion_copy().forget({"T": made["5"].store.max_phy + 100})  # its table was ahead of its log
        await made["5"].metadata.saved()
        made.crash("5")
        for name in made.names:
            made.crash(name)
        await trio.sleep(5)
        await made["3"].failover.sites.force(ids("34"), 0)
        await made.master(within=30)
        await made.start("5")
        await trio.sleep(10)
        await made.settled()
        assert bodies(await (await made.client("5")).pull(consumer_group=TOOLS_GROUP)) == [b"old"] * 2


async def test_a_former_voter_without_a_tail_hands_back_no_offset_of_lost_messages(autojump_clock):
    async with group("vote", standbys=3) as made:
        old = await with_two_messages(made)
        await (await made.client(old)).pull()
        await made.settled()
        slave = made.others(old)[0]
        made.cut(slave)
        await (await made.client(slave)).pull(offset=5, sys_flag=4 | 1, commit_offset=5)
        assert made[slave].offsets.owed == {"T@g": {0: 5}}
        await trio.sleep(6)
        new = await lose_the_site(made)
        await send(made, new, b"new", 6)
        await bring_it_back(made)
        assert (made[new].offsets.query("g", "T", 0) or 0) <= 2


async def test_a_lost_deletion_and_a_lost_user_do_not_return_with_the_old_site(autojump_clock):
    async with group("vote", standbys=3, **SECRET) as made:
        old = await with_two_messages(made)
        part(made, made.names, made.standbys)
        assert (await (await made.client(old)).ask(RequestCode.DELETE_TOPIC_IN_BROKER, {"topic": "T"})).code == OK
        made[old].users.save(User("shop"), b"password")
        await trio.sleep(2)
        new = await lose_the_site(made)
        await bring_it_back(made)
        back = await switch(made, new, made.names)
        assert await made.read(back) == [b"old"] * 2
        assert made[back].users.get("shop") is None
