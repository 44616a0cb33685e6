"""An endpoint that has only its application's Normal user, with the least rights, and one that lacks a user."""

from contextlib import asynccontextmanager, suppress

import pytest
import trio

from simulated.grpc_proxy.rig import bodies, producer_settings, refused
from simulated.grpc_proxy.secured import ANN, INNER, ROOT, guarded
from trmq import Credentials
from trmq.broker.service import Broker
from trmq.config import load_broker
from trmq.errors import ConfigError, TrmqError
from trmq.grpc import schema as pb
from trmq.grpc.own_user import NOT_ACCEPTED
from trmq.grpc.proxy import Proxy
from trmq.grpc.status import Refused
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.signature import GRPC_SIGNATURE
from trmq_lab.grpc_client import GrpcClient

BESIDE = {"proxyBesideApplication": True, "accessKey": ANN.access_key, "secretKey": ANN.secret_key}
NEW = Credentials("ann", "a-new-secret")


async def start_proxy(rig, keys):
    """The endpoint, and its client."""
    host, cluster = rig.cluster.world.hosts["client"], rig.proxy._config.broker_cluster_name
    keys = keys | {"namesrvAddr": rig.cluster.namesrv, "bindAddress": "127.0.0.1", "grpcServerPort": 0, "brokerClusterName": cluster}
    proxy = Proxy(host, load_broker(flags=keys).config)
    client = GrpcClient(host, await rig.nursery.start(proxy.run), rig.nursery, "app")
    client.sign(ANN)
    rig.nursery.start_soon(client.keep_alive)
    return proxy, client


@asynccontextmanager
async def beside(seed, **settings):
    async with guarded(seed, **settings) as (rig, _):
        await rig.admin.access.allow("ann", "Topic:T", "Pub", "Sub")
        await rig.admin.access.allow("ann", "Group:g", "Sub")
        yield rig, *await start_proxy(rig, BESIDE)


@pytest.mark.parametrize("orderly", [False, True])
async def test_a_message_is_kept_retried_and_made_a_dead_letter(autojump_clock, seed, orderly):
    async with beside(seed) as (rig, _, client):
        await rig.admin.create_group("g", consumeMessageOrderly=orderly)
        await client.send("T", b"x", message_group="order")
        await client.call("QueryAssignment", topic="T", group="g")
        (first,) = await client.receive("T", "g", invisible=None)
        await trio.sleep(70)
        assert not await client.receive("T", "g", invisible=None)
        await client.change("g", first, 1)
        await trio.sleep(15)
        (second,) = await client.receive("T", "g", invisible=None)
        ids = {"receipt_handle": second.system_properties.receipt_handle, "message_id": second.system_properties.message_id}
        await client.call("ForwardMessageToDeadLetterQueue", topic="T", group="g", **ids)
        await trio.sleep(1)
        assert bodies(await rig.stored("%DLQ%g")) == [b"x"]


async def test_a_transaction_is_checked_and_a_timer_is_recalled(autojump_clock, seed):
    async with beside(seed) as (rig, _, client):
        stream = await client.telemetry(producer_settings())
        await stream.read(pb.TelemetryCommand)
        timer = await client.send("T", b"recalled", delivery_timestamp=pb.time_of(rig.cluster.world.hosts["a-0"].wall_ms() + 3000))
        await client.call("RecallMessage", topic="T", recall_handle=timer.recall_handle)
        half = await client.send("T", b"checked", message_type=pb.MessageType.TRANSACTION)
        with trio.fail_after(100):
            check = (await stream.read(pb.TelemetryCommand)).recover_orphaned_transaction_command
        await client.end("T", half.message_id, check.transaction_id, commit=True, source=2)
        assert bodies(await client.receive("T", "g")) == [b"checked"]


async def test_a_lite_topic_is_consumed(autojump_clock, seed):
    async with beside(seed) as (rig, _, client):
        await rig.admin.create_topic("Chat", attributes={"message.type": "LITE"})
        await rig.admin.create_group("g", attributes={"+lite.bind.topic": "Chat"})
        await rig.admin.access.allow("ann", "Topic:Chat", "Pub", "Sub")
        await client.call("SyncLiteSubscription", topic="Chat", group="g", action=0, lite_topic_set=["mine"])
        await client.send("Chat", b"x", lite_topic="mine")
        await client.ack("g", *(got := await client.receive("Chat", "g")))
        assert bodies(got) == [b"x"]


async def test_a_slave_stands_in(autojump_clock, seed):
    async with beside(seed, slaves=1, role="sync_master") as (rig, _, client):
        await client.send("T", b"x")
        await rig.cluster.kill("a-0")
        assert bodies(await client.receive("T", "g", wait=5)) == [b"x"]


async def test_a_consumer_that_has_lost_its_right_keeps_no_message(autojump_clock, seed):
    async with beside(seed) as (rig, _, client):
        await client.send("T", b"held")
        await client.receive("T", "g", invisible=None)
        await trio.sleep(5)
        await rig.admin.access.revoke("ann", "Topic:T")
        with refused("FORBIDDEN"):
            await client.receive("T", "g", invisible=None)
        await trio.sleep(10)
        (root := rig.client("root")).sign(ROOT)
        assert bodies(await root.receive("T", "g")) == [b"held"]


@pytest.mark.parametrize("order", [("proxy", "client"), ("client", "proxy")])
async def test_a_password_changes_in_any_order_without_a_failed_send(autojump_clock, seed, order):
    async with beside(seed) as (rig, proxy, client):
        await client.send("T", b"x")
        await rig.admin.access.add_password("ann", NEW.secret_key)
        for who in order:
            if who == "proxy":
                await proxy.change_password(NEW.secret_key)
            else:
                client.sign(NEW)
            await trio.sleep(3)
            await client.send("T", b"x")
        await rig.admin.access.drop_old_password("ann")
        await client.send("T", b"x")
        await trio.sleep(3)
        client.sign(ANN)
        with refused("UNAUTHORIZED"):
            await client.send("T", b"x")


async def test_a_normal_user_has_no_signature_of_another_user_checked(autojump_clock, seed):
    async with guarded(seed) as (rig, _):
        remoting = RemotingClient(rig.cluster.world.hosts["client"], rig.nursery, credentials=ANN)
        fields = {"username": ROOT.access_key, GRPC_SIGNATURE: "0" * 40}
        assert (await remoting.request(rig.cluster.address("a-0"), RequestCode.AUTH_GET_USER, fields)).code == ResponseCode.NO_PERMISSION


@pytest.mark.parametrize("keys", [{}, BESIDE | {"secretKey": "wrong"}, {key: value.replace("-", "") for key, value in INNER.items()}])
async def test_a_proxy_that_the_brokers_refuse_says_so_before_any_call(autojump_clock, seed, keys, caplog):
    async with guarded(seed) as (rig, _):
        proxy, client = await start_proxy(rig, keys)
        rig.nursery.start_soon(proxy.check_own_user)
        await trio.sleep(5)
        assert proxy.problem() == NOT_ACCEPTED
        assert caplog.text.count(NOT_ACCEPTED) == 1
        with pytest.raises(Refused, match="does not accept the proxy"):
            await client.send("T", b"x")


async def test_a_proxy_gets_ready_when_its_user_is_created(autojump_clock, seed):
    async with guarded(seed) as (rig, _):
        proxy, _ = await start_proxy(rig, BESIDE | {"accessKey": "late"})
        rig.nursery.start_soon(proxy.check_own_user)
        await trio.sleep(1)
        await rig.admin.access.create_user("late", ANN.secret_key)
        await trio.sleep(3)
        assert proxy.problem() == ""


async def test_a_deletion_counts_although_a_slave_of_the_first_group_has_missed_it(autojump_clock, seed):
    async with guarded(seed, groups=2, slaves=1) as (rig, client):
        await client.call("Heartbeat")
        await rig.cluster.kill("a-0")
        await trio.sleep(3)
        with pytest.raises(ConfigError, match="in force only at b"):
            await rig.admin.access.delete_user("ann")
        with refused("UNAUTHORIZED"):
            await client.call("Heartbeat")


@pytest.mark.parametrize("keys", [BESIDE, INNER | {"authenticationEnabled": True}])
async def test_a_group_that_awaits_its_users_does_not_lock_the_clients_out(autojump_clock, seed, keys):
    """Its name and its address sort first."""
    async with guarded(seed) as (rig, _):
        await rig.admin.access.add_password("ann", NEW.secret_key)
        new = INNER | {"brokerName": "0", "awaitUsersOf": "a", "authenticationEnabled": True, "bindAddress": "0.0.0.0"}
        new |= {"namesrvAddr": rig.cluster.namesrv, "brokerClusterName": rig.proxy._config.broker_cluster_name}
        await rig.nursery.start(Broker(rig.cluster.world.host("new", "10.0.0.0"), load_broker(flags=new).config).run)
        await trio.sleep(3)
        proxy, client = await start_proxy(rig, keys)
        rig.nursery.start_soon(proxy.check_own_user)
        await trio.sleep(1)
        client.sign(NEW)
        await client.call("Heartbeat")
        assert proxy.problem() == ""


async def test_a_busy_application_sends_again_soon_after_its_proxy_has_got_the_new_password(autojump_clock, seed):
    """The broker refuses the old password slowly. The sends with the new one must not wait behind those."""

    async def send():
        with suppress(TrmqError):
            await client.send("T", b"x")
            acknowledged.append(trio.current_time())

    async def keep_sending():
        while True:
            nursery.start_soon(send)
            await trio.sleep(0.01)

    acknowledged = []
    async with beside(seed) as (rig, proxy, client), trio.open_nursery() as nursery:
        nursery.start_soon(keep_sending)
        await trio.sleep(1)
        await rig.admin.access.update_user("ann", password=NEW.secret_key)
        await trio.sleep(10)
        client.sign(NEW)
        await proxy.change_password(NEW.secret_key)
        acknowledged.clear()
        await trio.sleep(4)
        assert acknowledged
        nursery.cancel_scope.cancel()
