"""Signatures and policies."""

from collections import Counter
from functools import partial
from itertools import count

import pytest
import trio

from simulated.grpc_proxy.rig import bodies, producer_settings, refused
from simulated.grpc_proxy.secured import ANN, INNER, ROOT, guarded
from trmq import Credentials
from trmq.broker.features.retention.policy import BrokerRetention
from trmq.broker.serving.server.refusals import refuse_leaving
from trmq.cli.servers.proxy import proxy_settings
from trmq.config import load_broker
from trmq.errors import ConnectionLost
from trmq.grpc import schema as pb
from trmq.grpc.http2 import framed
from trmq.grpc.service import SUB, TABLE
from trmq.grpc.signature_checks import PLACES
from trmq.wire.codes import RequestCode
from trmq.wire.retention import UNNAMED_HOLDER, Holder
from trmq.wire.signature import is_grpc_signature
from trmq_specs.clause import checks


async def codes(client, rpcs):
    topic = pb.Resource(name="T")
    given = {"topic": topic, "group": pb.Resource(name="g"), "message_queue": pb.MessageQueue(topic=topic)}
    given["messages"] = [client.message("T", b"x")]
    requests = {rpc.name: rpc.request(**{key: given[key] for key in given if key in rpc.request.DESCRIPTOR.fields_by_name}) for rpc in rpcs}
    return {(await client.responses(name, request, pb.Response))[0].status.code for name, request in requests.items()}


def test_the_signature_of_javas_client_is_valid():
    assert is_grpc_signature(b"secretKey", "20260101T000000Z", "963ABD36AD60920C3F000248E63AD8782DD2A04E")


@checks("P-ACC-1")
@pytest.mark.parametrize("signed", [None, (Credentials("ann", "wrong"),), (Credentials("nobody", ""),), (ANN, "annT")])
async def test_no_call_passes_without_a_valid_signature(autojump_clock, seed, signed):
    async with guarded(seed) as (rig, ann):
        await ann.call("Heartbeat")
        client = rig.client()
        if signed:
            client.sign(*signed)
        assert await codes(client, [rpc for rpc in TABLE if rpc.name != "Telemetry"]) == {pb.Code.UNAUTHORIZED}
        with pytest.raises(ConnectionLost, match="status 16"):
            await (await client.telemetry(producer_settings())).read(pb.TelemetryCommand)


@checks("P-ACC-2")
@pytest.mark.parametrize("admin_port", [0, 7000])
async def test_each_call_needs_its_rights_as_they_are_now(autojump_clock, seed, admin_port):
    async with guarded(seed, adminListenPort=admin_port) as (rig, client):
        assert await codes(client, [rpc for rpc in TABLE if rpc.handler]) == {pb.Code.FORBIDDEN}
        await rig.admin.access.allow("ann", "Topic:T", "Pub", "Sub", source_ips=[rig.cluster.world.hosts["client"].ip])
        await trio.sleep(3)
        await client.send("T", b"x")
        assert await codes(client, [rpc for rpc in TABLE if rpc.handler and rpc.actions is SUB]) == {pb.Code.FORBIDDEN}
        with refused("MESSAGE_CORRUPTED"):
            await client.call("SendMessage", messages=[client.message(topic, b"x") for topic in ("T", "Other")])
        await rig.admin.access.allow("ann", "Group:g", "Sub")
        await trio.sleep(3)
        assert bodies(await client.receive("T", "g")) == [b"x"]
        await rig.admin.access.delete_user("ann")
        await trio.sleep(3)
        with refused("UNAUTHORIZED"):
            await client.send("T", b"x")


async def test_a_known_client_cannot_send_or_ack_without_the_right(autojump_clock, seed):
    async with guarded(seed) as (rig, client):
        await rig.admin.create_topic("Other", queues=1)
        for resource in "Topic:T", "Group:g":
            await rig.admin.access.allow("ann", resource, "Pub", "Sub")
        root = rig.client("root")
        root.sign(ROOT)
        await root.send("Other", b"secret")
        (secret,) = await root.receive("Other", "g")
        for _ in range(3):
            await client.send("T", b"x")
        mine = await client.receive("T", "g")
        assert bodies(mine) == [b"x"] * 3
        for forbidden in partial(client.send, "Other", b"x"), partial(client.ack, "g", secret), partial(client.ack, "h", mine[0]):
            with refused("FORBIDDEN"):
                await forbidden()
        client.sign(Credentials("ann", "wrong"))
        with refused("UNAUTHORIZED"):
            await client.send("T", b"x")


async def test_a_user_without_the_right_sees_no_half_message(autojump_clock, seed):
    async with guarded(seed) as (rig, client):
        root = rig.client("root")
        root.sign(ROOT)
        await root.send("T", b"secret", message_type=pb.MessageType.TRANSACTION)
        stream = await client.telemetry(producer_settings())
        await stream.read(pb.TelemetryCommand)
        await trio.sleep(100)
        assert not stream.data


async def test_a_full_disk_names_its_holder_only_to_a_user_who_may_see_it(autojump_clock, seed, monkeypatch):
    holder = Holder("T", "audit-acme")
    async with guarded(seed) as (rig, client):
        await rig.admin.access.allow("ann", "Topic:T", "Pub")
        await client.send("T", b"x")
        monkeypatch.setattr(BrokerRetention, "refusal", lambda _: f"the disk is full; {holder}: {holder.remedy()}")
        await trio.sleep(30)
        for _ in range(3):  # the later sends take the fast path
            with refused("INTERNAL_SERVER_ERROR", UNNAMED_HOLDER):
                await client.send("T", b"x")
        await rig.admin.access.allow("ann", "Group:audit-*", "Sub")
        await trio.sleep(3)
        with refused("INTERNAL_SERVER_ERROR", "trmq group delete audit-acme"):
            await client.send("T", b"x")


def test_a_proxy_with_credentials_checks_its_clients_unless_it_is_told_not_to():
    def checks_of(**flags):
        config = proxy_settings(load_broker(flags=flags))
        return config.authentication_enabled, config.authorization_enabled

    assert checks_of(**INNER) == (True, True)
    assert checks_of(**INNER, authorizationEnabled=False) == (True, False)
    assert checks_of() == (False, False)


@checks("P-ACC-5")
async def test_a_lost_right_ends_a_held_receive_and_the_renewals(autojump_clock, seed):
    async with guarded(seed) as (rig, client):
        root = rig.client("root")
        root.sign(ROOT)
        await rig.admin.access.allow("ann", "*", "Sub")
        await root.send("T", b"held")
        await client.receive("T", "g", invisible=None)

        async def revoke():
            await trio.sleep(1)
            await rig.admin.access.revoke("ann")
            await trio.sleep(3)
            await root.send("T", b"secret")

        rig.nursery.start_soon(revoke)
        with refused("FORBIDDEN"):
            await client.receive("T", "g", wait=20)
        await trio.sleep(30)
        assert sorted(bodies(await root.receive("T", "g"))) == [b"held", b"secret"]


async def test_another_broker_checks_the_user_while_one_changes_its_role(autojump_clock, seed):
    async with guarded(seed, mode="raft", slaves=2) as (rig, client):
        await client.call("Heartbeat")
        for name in "a-0", "a-1", "a-2":
            await trio.sleep(3)  # the proxy forgets the signature
            broker = rig.cluster._nodes[name].server
            usual, broker.round.handlers = broker.round.handlers, {**broker.round.handlers, RequestCode.AUTH_GET_USER: refuse_leaving}
            await client.call("Heartbeat")
            broker.round.handlers = usual


async def keep_guessing(client, refusals, numbers):
    """Each call has another signature, like those of Rust's client."""
    for number in numbers:
        client.sign(Credentials("ann", f"guess-{number}"))
        with refused("UNAUTHORIZED"):
            await client.call("Heartbeat")
        refusals.append(number)


async def correct_clients_are_served_at_once(rig, seconds):
    for second in range(seconds):
        await trio.sleep(1)
        correct = rig.client(f"correct-{second}", alive=False)
        correct.sign(ANN, f"20260101T00000{second}Z")
        with trio.fail_after(0.1):
            await correct.call("Heartbeat")


async def test_guesses_are_slow_and_hinder_no_client_at_their_address(autojump_clock, seed):
    refusals, numbers = [], count()
    async with guarded(seed) as (rig, _), trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(keep_guessing, rig.client(f"guesser-{number}", alive=False), refusals, numbers)
        await correct_clients_are_served_at_once(rig, 10)
        nursery.cancel_scope.cancel()
    assert 50 < len(refusals) < 150


async def test_a_guesser_that_waits_for_no_refusal_gets_few_verdicts_and_leaves_no_backlog(autojump_clock, seed):
    """It has one connection, and names a new client id in each call."""

    async def guess():
        for number in range(2000):
            guesser.sign(Credentials("ann", f"guess-{number}"))
            streams.append(await guesser.open("Heartbeat", {"x-mq-client-id": f"guesser-{number}"}))
            streams[-1].write(framed(pb.GroupRequest()), end=True)
            await trio.sleep(0.002)

    streams = []
    async with guarded(seed) as (rig, _):
        guesser = rig.client("guesser", alive=False)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(guess)
            await correct_clients_are_served_at_once(rig, 4)
        with trio.fail_after(5):
            verdicts = Counter([(await stream.read(pb.Response)).status.code for stream in streams])
    assert verdicts.keys() == {pb.Code.UNAUTHORIZED, pb.Code.TOO_MANY_REQUESTS}
    assert verdicts[pb.Code.UNAUTHORIZED] < 150


async def test_a_misconfigured_client_hinders_no_other_one_on_a_balancers_connection(autojump_clock, seed):
    """Both use the same user. Each call has another signature, and the misconfigured client waits for no answer."""

    async def keep_failing():
        for number in count():
            misconfigured.sign(Credentials("ann", "old-password"), f"2026-01-01T00:00:00.{number:09}Z")
            (await misconfigured.open("Heartbeat")).write(framed(pb.GroupRequest()), end=True)
            await trio.sleep(0.02)

    async with guarded(seed) as (rig, accepted), trio.open_nursery() as nursery:
        await accepted.call("Heartbeat")
        misconfigured, new = rig.client("misconfigured", alive=False), rig.client("new", alive=False)
        misconfigured.wire = new.wire = accepted.wire
        nursery.start_soon(keep_failing)
        await trio.sleep(10)
        for second, correct in enumerate([accepted, new] * 5):
            correct.sign(ANN, f"20260101T00000{second}Z")
            with trio.fail_after(0.1):
                await correct.call("Heartbeat")
        nursery.cancel_scope.cancel()


async def test_a_guesser_that_fills_a_connection_and_hangs_up_makes_first_checks_wait(autojump_clock, seed):
    async with guarded(seed) as (rig, _):
        for number in range(20):
            guesser = rig.client("guesser", alive=False)
            for place in range(PLACES):
                guesser.sign(Credentials("ann", f"guess-{number}-{place}"))
                (await guesser.open("Heartbeat", {"x-mq-client-id": f"guesser-{place}"})).write(framed(pb.GroupRequest()), end=True)
            await trio.sleep(0.025)
            guesser.wire.scope.cancel()
        guesser = rig.client("guesser", alive=False)
        guesser.sign(ANN, "20260101T000001Z")
        with trio.move_on_after(0.4) as silence:
            await guesser.call("Heartbeat")
    assert silence.cancelled_caught


async def test_connections_without_a_user_keep_no_client_out(autojump_clock, seed):
    async with guarded(seed) as (rig, served):
        await served.call("Heartbeat")
        wire = served.wire
        rig.proxy._budget.connections_max = 8
        for number in range(20):
            with refused("UNAUTHORIZED"):
                await rig.client(f"unsigned-{number}", alive=False).call("Heartbeat")
        await correct_clients_are_served_at_once(rig, 1)
        await served.call("Heartbeat")
        assert served.wire is wire
