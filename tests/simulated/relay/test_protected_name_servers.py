"""The proxy before name servers with clusterAuthenticationEnabled. It lends no user, and needs none for its clients' routes."""

from __future__ import annotations

import logging

import pytest
import trio

from simulated.broker.secured import DENIED, PROTECTED, ROOT, SECURED, USERS, as_apache, user
from simulated.relay.rig import BOTH, MASTER_PORT, PORT, SECOND_NAMES, cluster
from trmq.credentials import Credentials
from trmq.errors import ConnectionLost
from trmq.relay import Relay
from trmq.relay.one_port import OnePortRelay
from trmq.relay.signed_requests import NOT_THROUGH_THIS_PROXY
from trmq.remoting import RemotingClient
from trmq.wire.bodies.route import WITH_PROXIES
from trmq.wire.codes import RequestCode
from trmq.wire.roster import PROXY_GROUPS
from trmq.wire.signature import NONCE, STAMP, Signer

PUT = RequestCode.PUT_KV_CONFIG
ENTRY = {"namespace": "n", "key": "k", "value": "v"}
ON_A_MACHINE = SECURED
BESIDE_AN_APPLICATION = {"access_key": "app", "secret_key": user("app").secret_key}


def pool(lab, credentials=None):
    return RemotingClient(lab.world.host("client"), lab.nursery, credentials=credentials)


async def ask(lab, credentials, code, fields=None):
    return (await pool(lab, credentials).request((lab.ip("proxy"), PORT), code, fields)).code


def values(lab):
    return [server.kv.get("n", "k") for server in lab.name_servers.values()]


@pytest.mark.parametrize("keys", [ON_A_MACHINE, BESIDE_AN_APPLICATION, {}])
async def test_only_the_operators_password_changes_the_name_servers(autojump_clock, keys):
    async with cluster(**PROTECTED) as lab:
        await lab.start_names("second", SECOND_NAMES, **PROTECTED)
        await lab.start_proxy(**BOTH, **keys)
        for sender in None, user("app"), Credentials("root", "guess"):
            assert await ask(lab, sender, PUT, ENTRY) == DENIED
            assert await ask(lab, sender, RequestCode.GET_NAMESRV_CONFIG) == DENIED
        assert values(lab) == [None, None]
        assert await ask(lab, None, PUT, as_apache(ENTRY)) == 0, "as mqadmin signs"
        assert values(lab) == ["v", "v"]
        assert await ask(lab, None, RequestCode.GET_KV_CONFIG, ENTRY) == DENIED
        assert await ask(lab, None, RequestCode.GET_KV_CONFIG, as_apache(ENTRY)) == 0


@pytest.mark.parametrize("keys", [ON_A_MACHINE, {"access_key": ROOT.access_key, "secret_key": ROOT.secret_key}])
async def test_trmqs_client_passes_a_proxy_that_knows_its_user(autojump_clock, keys):
    async with cluster(**PROTECTED) as lab:
        await lab.start_names("second", SECOND_NAMES, **PROTECTED)
        await lab.start_proxy(**BOTH, **keys)
        assert await ask(lab, ROOT, PUT, ENTRY) == 0
        assert values(lab) == ["v", "v"]


@pytest.mark.parametrize(("kind", "keys"), [(Relay, BESIDE_AN_APPLICATION), (OnePortRelay, ON_A_MACHINE)])
async def test_the_operator_is_told_to_go_round_a_proxy_that_cannot_check_that_user(autojump_clock, kind, keys):
    """At a shared port, the client has its nonce from the broker."""
    async with cluster(**PROTECTED) as lab:
        await lab.start_broker("a", **SECURED)
        await lab.start_proxy(kind=kind, **keys)
        answer = await pool(lab, ROOT).request((lab.ip("proxy"), PORT), PUT, ENTRY)
        assert (answer.code, NOT_THROUGH_THIS_PROXY in answer.remark) == (DENIED, True)


async def test_name_servers_without_the_key_take_changes_through_a_proxy_with_users_as_before(autojump_clock):
    async with cluster() as lab:
        await lab.start_proxy(**ON_A_MACHINE)
        for sender in None, user("ann"), Credentials("root", "former"), ROOT:
            assert await ask(lab, sender, PUT, ENTRY) == 0


@pytest.mark.parametrize("keys", [ON_A_MACHINE, {}])
@pytest.mark.parametrize(
    ("code", "fields"), [(PUT, ENTRY), (RequestCode.GET_KV_CONFIG, ENTRY), (RequestCode.GET_BROKER_CLUSTER_INFO, {WITH_PROXIES: "true"})]
)
async def test_a_guesser_delays_no_lookup_of_another_client(autojump_clock, keys, code, fields):
    async with cluster(**PROTECTED) as lab:
        await lab.start_broker("a", **SECURED)
        await lab.start_proxy(**keys)
        guesser = await lab.client(PORT)
        for number in range(60):
            guesser.conn.oneway(code, as_apache(fields, who=Credentials("root", f"guess-{number}")))
        for _ in range(10):
            await trio.sleep(0.2)
            with trio.fail_after(0.05):
                assert await lab.ports() == {("a", 0): MASTER_PORT}


async def test_guessing_at_the_proxy_is_slow(autojump_clock):
    async with cluster(**PROTECTED) as lab:
        await lab.start_proxy(**ON_A_MACHINE)
        guesser = await lab.client(PORT)
        nonce = (await guesser.ask(RequestCode.TRMQ_NONCE)).ext[NONCE]
        for password in [*(f"guess-{number}" for number in range(200)), ROOT.secret_key]:
            guesser.conn.oneway(PUT, Signer(Credentials("root", password), nonce).sign(PUT, dict(ENTRY), b""))
        await trio.sleep(15)
        assert values(lab) == [None]


async def test_a_burst_of_wrong_passwords_does_not_hold_up_the_operators_mqadmin(autojump_clock):
    async with cluster(**PROTECTED) as lab:
        await lab.start_proxy()
        for _ in range(5):
            guesser = await lab.client(PORT, host=lab.world.host("guesser"))
            for number in range(200):
                guesser.conn.oneway(PUT, as_apache(ENTRY, who=Credentials("root", f"guess-{number}")))
        await trio.sleep(1)
        assert await ask(lab, None, PUT, as_apache(ENTRY)) == 0


async def test_the_proxy_does_not_renew_a_signature_that_can_be_replayed(autojump_clock):
    async with cluster(**PROTECTED, signature_nonce_required=True) as lab:
        await lab.start_proxy(**ON_A_MACHINE)
        for fields in ENTRY, ENTRY | {STAMP: ""}:
            assert await ask(lab, None, PUT, as_apache(fields)) == DENIED
        assert await ask(lab, ROOT, PUT, ENTRY) == 0


async def test_a_port_leads_to_another_group_only_when_no_client_has_its_old_route(autojump_clock):
    """Both names give the number 0. The proxy with the secret does not know that the other one has used it."""
    async with cluster(**PROTECTED) as lab:
        await lab.start_broker("shop-a", **SECURED)
        await lab.start_proxy(**BESIDE_AN_APPLICATION)
        assert await lab.ports() == {("shop-a", 0): MASTER_PORT}
        await lab.start_broker("orders-a", **SECURED)
        await lab.start_proxy("other", **ON_A_MACHINE)
        for _ in range(6):
            await trio.sleep(5)
            assert await lab.ports() == {("shop-a", 0): MASTER_PORT + 20}
            with pytest.raises(ConnectionLost):
                await lab.client(MASTER_PORT)
        await trio.sleep(60)
        assert await lab.ports() == await lab.ports("other")


async def test_a_port_stays_closed_while_its_former_group_has_no_other_one(autojump_clock, caplog):
    """The lookups of that group's topics fail, so its clients keep their old route."""
    async with cluster(**PROTECTED) as lab:
        await lab.start_broker("shop-a", **SECURED)
        await lab.start_proxy(**BESIDE_AN_APPLICATION)
        assert await lab.ports() == {("shop-a", 0): MASTER_PORT}
        await lab.start_broker("orders-a", **SECURED)
        assert await ask(lab, None, PUT, as_apache({"namespace": PROXY_GROUPS, "key": "orders-a", "value": "0"})) == 0
        await trio.sleep(200)
        assert caplog.text.count("give orders-a an unused number") == 1
        with pytest.raises(ConnectionLost):
            await lab.client(MASTER_PORT)
        assert await ask(lab, None, PUT, as_apache({"namespace": PROXY_GROUPS, "key": "shop-a", "value": "1"})) == 0
        await trio.sleep(90)
        assert await lab.ports() == {("orders-a", 0): MASTER_PORT, ("shop-a", 0): MASTER_PORT + 20}


@pytest.mark.parametrize("kind", [Relay, OnePortRelay])
async def test_the_proxy_counts_no_guess_if_the_name_servers_check_no_users(autojump_clock, kind):
    """An older cluster. The operator's password is no longer the one in the proxy's file."""

    async def put(number):
        codes.append((await operator.request((lab.ip("proxy"), PORT), PUT, ENTRY | {"key": str(number)})).code)

    codes = []
    async with cluster() as lab:
        await lab.start_broker("a", **SECURED)
        await lab.start_proxy(kind=kind, **SECURED)
        operator = pool(lab, Credentials("root", "changed-since"))
        async with trio.open_nursery() as nursery:
            for number in range(60):
                nursery.start_soon(put, number)
    assert codes == [0] * 60


async def test_a_proxy_without_the_secret_uses_the_numbers_that_names_give_and_waits_for_the_others(autojump_clock, caplog):
    """Another proxy could give "orders" another number, and "shop-c" claims that of "c". A client would then reach the wrong group."""
    async with cluster(**PROTECTED) as lab:
        for name in "a", "a-g2", "c", "shop-c", "orders":
            await lab.start_broker(name, **SECURED)
        await lab.start_proxy(**BESIDE_AN_APPLICATION)
        assert await lab.ports() == {("a", 0): MASTER_PORT, ("a-g2", 0): MASTER_PORT + 20}
        await trio.sleep(60)
        warnings = [record for record in caplog.records if record.levelno >= logging.WARNING]
        assert len([one for one in warnings if one.name == "trmq.access"]) == 1, "it asks only once"
        assert [one.args[0] for one in warnings if PROXY_GROUPS in one.message] == ["c", "orders", "shop-c"]
        await lab.start_proxy("other", **ON_A_MACHINE)
        assert len(await lab.ports()) == 5
        assert await lab.ports() == await lab.ports("other")


@pytest.mark.parametrize(("secret", "is_listed"), [("inner-secret", True), ("former", False)])
async def test_a_proxy_with_a_former_secret_still_serves_its_clients(autojump_clock, secret, is_listed):
    inner = USERS["inner_client_authentication_credentials"].replace("inner-secret", secret)
    async with cluster(**PROTECTED) as lab:
        await lab.start_broker("a", **SECURED)
        await lab.start_proxy(bind_address=lab.ip("proxy"), inner_client_authentication_credentials=inner)
        async with lab.connect(credentials=ROOT) as mq, mq.producer() as producer:
            assert (await producer.send("T", b"x")).status.name == "SEND_OK"
        assert bool(lab.name_servers["names"]._proxies.alive(trio.current_time())) == is_listed


async def test_a_misconfigured_client_hinders_no_other_client_of_the_proxy(autojump_clock):
    """The broker sees both at the proxy's address."""

    async def keep_failing():
        wrong = pool(lab, Credentials("root", "former"))
        while True:
            assert (await wrong.request((lab.ip("proxy"), MASTER_PORT), RequestCode.SEND_MESSAGE_V2, timeout=30)).code == DENIED

    async with cluster(**PROTECTED) as lab, trio.open_nursery() as nursery:
        await lab.start_broker("a", **SECURED)
        await lab.start_proxy(**ON_A_MACHINE)
        for _ in range(30):
            nursery.start_soon(keep_failing)
        for _ in range(20):
            await trio.sleep(1)
            with trio.fail_after(0.1):
                async with lab.connect(credentials=ROOT) as mq, mq.producer() as producer:
                    assert (await producer.send("T", b"x")).status.name == "SEND_OK"
        nursery.cancel_scope.cancel()
