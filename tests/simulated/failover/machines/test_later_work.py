"""An operator's later work on three machines with users and TLS. No send may fail."""

import pytest
import trio

from simulated.broker.secured import INNER, ROOT, SECURED
from simulated.failover.machines.layout import machines
from simulated.tls.certificates import Authority
from trmq import Credentials
from trmq.cluster_ops.moving import MoveContext, add_group
from trmq.cluster_ops.survey.cluster import survey
from trmq.errors import RemoteRefused
from trmq_lab.reporter import Lines

pytestmark = pytest.mark.slow
SECRET, FIRST_USER = "inner_client_authentication_credentials", "init_authentication_user"


@pytest.fixture
def secured(seed, tmp_path):
    return machines(seed, authority=Authority(tmp_path / "ca"))


async def is_admitted(made, credentials):
    async with made.connect(credentials) as mq:
        try:
            return bool(await mq.admin.access.users())
        except RemoteRefused:
            return False


async def test_the_brokers_secret_changes_in_three_rolling_restarts(autojump_clock, secured):
    old, new = SECURED[SECRET], '{"accessKey":"inner","secretKey":"new"}'
    async with secured as (made, mq):
        async with made.sending():
            for first, second in (old, new), (new, old), (new, ""):
                made.keys |= {SECRET: first, f"second_{SECRET}": second}
                await made.restart_each(mq)
                assert await is_admitted(made, INNER) == bool(second)
            await made.lose(0, "replace")  # it copies records that have the old seal
            await made.start(0)
            await made.healthy(mq)
        assert all(broker.users.account("shop") for brokers in made.brokers.values() for broker in brokers.values())


async def test_roots_password_changes_in_two_rolling_restarts(autojump_clock, secured):
    async with secured as (made, mq), made.sending(), made.connect(Credentials("root", "new")) as renewed:
        made.keys |= {FIRST_USER: '{"username":"root","password":"new"}', f"second_{FIRST_USER}": SECURED[FIRST_USER]}
        await made.restart_each(mq)
        del made.keys[f"second_{FIRST_USER}"]
        await made.restart_each(renewed)
        assert not await is_admitted(made, ROOT)


async def test_both_passwords_of_a_user_outlast_restarts_and_failovers(autojump_clock, secured):
    async with secured as (made, mq):
        async with made.sending():
            await mq.admin.access.add_password("shop", "new")
            await made.restart_each(mq)
        async with made.sending(Credentials("shop", "new")):
            await mq.admin.access.drop_old_password("shop")
        assert {broker.users.account("shop").secrets for brokers in made.brokers.values() for broker in brokers.values()} == {(b"new",)}


async def test_a_third_group_is_in_no_route_until_it_is_added(autojump_clock, secured):
    async def homes(topic):
        return sorted((await mq.admin.route(topic)).brokers)

    async with secured as (made, mq), made.sending():
        await mq.admin.create_group("billing", retryMaxTimes=3)
        made.groups = 3
        await made.restart_each(mq)
        await made.healthy(mq)
        await mq.admin.create_topic("meanwhile")
        await mq.admin.access.create_user("meanwhile", "secret")
        await trio.sleep(12)
        assert [await homes(topic) for topic in ("TBW102", "C_REPLY_TOPIC", "meanwhile")] == [["a", "a-g2"]] * 3
        assert "trmq cluster add a-g3" in (await survey(mq, "a-g3"))[0]["warnings"][0]
        await add_group(MoveContext(mq, Lines()), "a-g3")
        assert [await homes(topic) for topic in ("TBW102", "orders", "meanwhile")] == [["a", "a-g2", "a-g3"]] * 3
        assert made.brokers[0]["a-g3"].groups.get("billing").retry_max_times == 3
        async with made.sending() as results:
            await trio.sleep(2)
        assert "a-g3" in {result.queue.broker_name for result in results}


@pytest.mark.parametrize("away_s", [0, 5])
async def test_an_empty_machine_takes_the_name_of_a_dead_one_and_gets_its_masters(autojump_clock, secured, away_s):
    async with secured as (made, mq):
        await trio.sleep(12)
        async with made.sending():
            await made.lose(0, "replace")
            await trio.sleep(away_s)
            await made.start(0)
            await made.healthy(mq)
            await trio.sleep(15)
        assert made.masters() == {"a": 0, "a-g2": 1}


async def test_a_client_hears_of_a_new_master_just_after_all_name_servers_have_restarted(autojump_clock, secured):
    async with secured as (made, mq), made.sending():
        await made.restart_each(mq)
        await made.lose(made.masters()["a"], "power")
