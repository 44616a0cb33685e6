"""A push consumer's lease belongs to the client: it lasts while the client lives, whichever endpoint gets its calls."""

from functools import partial

import pytest
import trio

from simulated.grpc_proxy.rig import bodies, consumer_settings, refused, running
from trmq.broker.serving.handlers.consume import keeping
from trmq.errors import ConnectionLost, RemoteProtocolError
from trmq.grpc import schema as pb
from trmq.grpc.http2 import Channel
from trmq.grpc.keeper import Keeper
from trmq.grpc.session import IDLE_AFTER_S
from trmq.grpc.watches import PING_GAP_S
from trmq.remoting import Connection
from trmq.wire.codes import ResponseCode
from trmq.wire.keeping import KEPT_MS_MAX
from trmq_lab import grpc_client

JOB_S = 100
"""Longer than three invisible times."""
KINDS = {
    "normal": ({}, {}, {}),
    "orderly": ({}, {"consumeMessageOrderly": True}, {"message_group": "k"}),
    "lite": ({"message.type": "LITE"}, {"attributes": {"+lite.bind.topic": "Jobs"}}, {"lite_topic": "mine"}),
}


@pytest.fixture
def broker_cannot_keep(monkeypatch):
    """Like Apache's."""

    def refuse(*_):
        raise RemoteProtocolError("request type 31040 not supported", ResponseCode.REQUEST_CODE_NOT_SUPPORTED)

    monkeypatch.setattr(keeping, "Keeping", refuse)


async def heartbeats(client):
    while True:
        await client.call("Heartbeat", group="g")
        await trio.sleep(10)


async def one_job(rig, kind="normal", **receive):
    """The client "worker" gets a job at the first endpoint, and makes no further call there."""
    attributes, group, system = KINDS[kind]
    await rig.admin.create_topic("Jobs", queues=1, attributes=attributes)
    await rig.admin.create_group("g", **group)
    worker, rival = rig.client("worker", alive=False), rig.client("rival")
    for client in (worker, rival) if kind == "lite" else ():
        await client.call("SyncLiteSubscription", topic="Jobs", group="g", action=0, lite_topic_set=["mine"])
    await rival.send("Jobs", b"job", **system)
    (job,) = await worker.receive("Jobs", "g", invisible=None, **receive)
    return worker, rival, job


async def comes_again(rival, within):
    """The attempts of the messages that another consumer gets in this time."""
    end, found = trio.current_time() + within, []
    while not found and (left := end - trio.current_time()) > 0.01:
        found = await rival.receive("Jobs", "g", wait=min(left, 10))
    return [message.system_properties.delivery_attempt for message in found]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("end", ["drain", "kill"])
async def test_a_lease_outlasts_its_endpoint(autojump_clock, seed, kind, end):
    async with running(seed) as rig:
        await rig.add_proxy("other")
        _, rival, job = await one_job(rig, kind)
        await (rig.proxy.drain() if end == "drain" else trio.sleep(2))
        await rig.restart("proxy")
        elsewhere = rig.client("worker", alive=False, at="other")
        if kind == "lite":  # it has no retry topic, by which a heartbeat could find the broker
            await elsewhere.call("QueryAssignment", topic="Jobs", group="g")
        rig.nursery.start_soon(heartbeats, elsewhere)
        assert await comes_again(rival, JOB_S) == []
        await elsewhere.ack("g", job)
        await elsewhere.call("NotifyClientTermination", group="g")
        assert await comes_again(rival, 40) == []


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["raft", "controller"])
async def test_a_lease_outlasts_a_failover(autojump_clock, seed, mode):
    async with running(seed, mode=mode) as rig:
        worker, rival, job = await one_job(rig)
        rig.nursery.start_soon(heartbeats, worker)
        await trio.sleep(45)
        await rig.cluster.kill(await rig.cluster.master())
        await trio.sleep(15)
        assert await comes_again(rival, JOB_S) == []
        await worker.ack("g", job)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("after_s", [0.1, JOB_S])
async def test_a_failure_at_another_endpoint_ends_the_lease_after_the_groups_delay(autojump_clock, seed, kind, after_s):
    async with running(seed) as rig:
        await rig.add_proxy("other")
        worker, rival, job = await one_job(rig, kind)
        await rig.admin.create_group("g", retry_delays=[7], **KINDS[kind][1])
        rig.nursery.start_soon(heartbeats, worker)
        await trio.sleep(after_s)
        await rig.client("worker", alive=False, at="other").change("g", job, 0)
        assert await comes_again(rival, 6) == []
        assert await comes_again(rival, 2) == [2]


@pytest.mark.slow
@pytest.mark.parametrize("keeps", [True, False], ids=["trmq", "apache"])
async def test_a_dead_clients_message_comes_again_within_30_s(autojump_clock, seed, request, keeps):
    if not keeps:
        request.getfixturevalue("broker_cannot_keep")
    async with running(seed) as rig:
        worker, rival, _ = await one_job(rig)
        await worker.telemetry(consumer_settings("g", "Jobs"))  # a balancer may keep it open
        for _ in range(10):
            assert await comes_again(rival, 10) == []
            await worker.call("Heartbeat", group="g")
        assert await comes_again(rival, 30) == [2]


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
async def test_a_client_that_leaves_at_another_endpoint_gives_its_message_back(autojump_clock, seed, kind):
    async with running(seed) as rig:
        await rig.add_proxy("other")
        _, rival, _ = await one_job(rig, kind)
        elsewhere = rig.client("worker", alive=False, at="other")
        await elsewhere.call("QueryAssignment", topic="Jobs", group="g")
        await trio.sleep(3)
        await rig.client("bystander", alive=False, at="other").call("NotifyClientTermination", group="g")
        assert await comes_again(rival, 3) == []
        await elsewhere.call("NotifyClientTermination", group="g")
        assert await comes_again(rival, 1) == [1]


async def test_rusts_client_lives_on_with_a_heartbeat_every_30_s(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_topic("Jobs", queues=1)
        worker, rival = rig.client("worker", alive=False), rig.client("rival")
        worker.headers["x-mq-language"] = "RUST"
        await rival.send("Jobs", b"job")
        assert await worker.receive("Jobs", "g", invisible=None)
        for _ in range(4):
            assert await comes_again(rival, 31) == []
            await worker.call("Heartbeat", group="g")


@pytest.mark.slow
@pytest.mark.parametrize("restarts", [False, True])
async def test_a_promoted_slave_keeps_no_lease_whose_ack_it_may_lack(autojump_clock, seed, restarts):
    """The client has dropped that message, and its orderly queue would stand still."""
    async with running(seed, slaves=1) as rig:
        worker, rival, job = await one_job(rig, "orderly")
        rig.nursery.start_soon(heartbeats, worker)
        await trio.sleep(20)
        await rig.cluster.kill("a-1")
        await worker.ack("g", job)
        await rig.cluster.kill("a-0")
        await rig.cluster.restart("a-1")
        await rig.cluster.promote("a-1")
        await trio.sleep(5)
        if restarts:
            await rig.restart("a-1")
        assert await comes_again(rival, 35) == [2]


@pytest.mark.parametrize("invisible", [None, 600], ids=["push", "simple"])
async def test_a_stop_gives_back_the_messages_of_a_receive_that_it_has_cut_short(autojump_clock, seed, monkeypatch, invisible):
    async with running(seed) as rig, trio.open_nursery() as nursery:
        await rig.add_proxy("other")
        await rig.admin.create_topic("Jobs", queues=1)
        rival, post = rig.client("rival", at="other"), Connection.post

        def post_late(conn, frame, **options):
            async def later():
                await trio.sleep(0.5)
                post(conn, frame)

            rig.nursery.start_soon(later) if b"the job" in frame and b"FOUND" in frame else post(conn, frame, **options)

        nursery.start_soon(partial(rig.client("worker", alive=False).receive, "Jobs", "g", invisible=invisible, wait=20))
        await trio.sleep(1)
        with monkeypatch.context() as patch:
            patch.setattr(Connection, "post", post_late)
            await rival.send("Jobs", b"the job")
            await trio.sleep(0.1)
        await rig.proxy.drain()
        await rig.cluster.kill("proxy")
        assert await comes_again(rival, 1) == [1]


async def test_a_lease_ends_after_three_hours(autojump_clock, seed):
    async with running(seed) as rig:
        worker, rival, _ = await one_job(rig)
        rig.nursery.start_soon(heartbeats, worker)
        broker = rig.cluster._nodes["a-0"].server
        now_ms = broker.now_ms
        broker.opened.pops.now_ms = lambda: now_ms() + KEPT_MS_MAX - JOB_S * 1000
        assert await comes_again(rival, JOB_S - 1) == []
        assert await comes_again(rival, 31) == [2]


@pytest.mark.slow
@pytest.mark.parametrize("keeps", [True, False], ids=["trmq", "apache"])
async def test_a_lease_goes_on_behind_a_balancer_that_has_a_connection_for_each_call(autojump_clock, seed, request, keeps):
    """nginx closes it after the response, and answers no ping."""
    if not keeps:
        request.getfixturevalue("broker_cannot_keep")
    async with running(seed) as rig:
        worker, rival, job = await one_job(rig)
        for _ in range(10):
            worker.wire.scope.cancel()
            assert await comes_again(rival, 10) == []
            await worker.call("Heartbeat", group="g")
        await worker.ack("g", job)
        assert await comes_again(rival, 40) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("timeout_s", "pings"), [(5, 2), (1, 5), (PING_GAP_S / 2, 5)], ids=["far deadline", "near deadline", "within the gap"]
)
async def test_close_responses_share_a_ping_that_comes_in_time(autojump_clock, seed, monkeypatch, timeout_s, pings):
    async with running(seed) as rig:
        await rig.admin.create_topic("Jobs", queues=1)
        await rig.admin.create_group("g")
        worker, rival = rig.client("worker", alive=False), rig.client("rival")
        await worker.receive("Jobs", "g", invisible=None, wait=0)
        for _ in range(5):
            await rival.send("Jobs", b"job")
        pinged, ping = [], Channel._ping
        with monkeypatch.context() as patch:
            patch.setattr(Channel, "_ping", lambda channel: (pinged.append(channel), ping(channel)))
            patch.setattr(grpc_client, "TIMEOUT_S", timeout_s)
            for _ in range(5):
                assert len(await worker.receive("Jobs", "g", 1, invisible=None, wait=0)) == 1
                await trio.sleep(PING_GAP_S / 10)
            await trio.sleep(2 * PING_GAP_S)  # the connection is silent, so only a timer can send the last ping
        assert len(pinged) == pings
        rig.nursery.start_soon(heartbeats, worker)
        assert await comes_again(rival, JOB_S) == []


async def test_a_response_is_not_kept_if_its_connection_breaks(autojump_clock, seed, monkeypatch):
    async with running(seed) as rig:
        worker, rival = rig.client("worker"), rig.client("rival")
        await rig.admin.create_topic("Jobs", queues=1)
        await (await worker.telemetry(consumer_settings("g", "Jobs"))).read(pb.TelemetryCommand)
        wire, receive_some = worker.wire, type(worker.wire.stream).receive_some

        async def breaking(stream, *size):
            data = await receive_some(stream, *size)
            return b"" if stream is wire.stream and b"the job" in data else data

        monkeypatch.setattr(type(wire.stream), "receive_some", breaking)
        await worker.call("Heartbeat")
        await rival.send("Jobs", b"the job")
        with pytest.raises(ConnectionLost):
            await worker.receive("Jobs", "g", invisible=None)
        assert await comes_again(rival, 31) == [2]


@pytest.mark.parametrize("after_s", [0, 8])
async def test_a_response_is_not_kept_if_the_client_repeats_its_attempt(autojump_clock, seed, after_s):
    async with running(seed) as rig:
        worker, rival, _ = await one_job(rig, attempt_id="first")
        rig.nursery.start_soon(heartbeats, worker)
        await trio.sleep(after_s)
        await worker.receive("Jobs", "g", invisible=None, attempt_id="first")
        assert await comes_again(rival, 30) == [2]


async def test_a_message_is_not_kept_if_its_endpoint_dies_before_it_has_confirmed_it(autojump_clock, seed):
    """Nobody else can know whether the response has left."""
    async with running(seed) as rig:
        worker, rival, job = await one_job(rig)
        await rig.restart("proxy")
        rig.nursery.start_soon(heartbeats, worker)
        assert await comes_again(rival, 31) == [2]
        with refused("INVALID_RECEIPT_HANDLE"):
            await worker.ack("g", job)


async def test_a_push_consumers_orderly_ack_counts_at_once_at_another_endpoint(autojump_clock, seed):
    """Its message groups run side by side, so a later message may end first."""
    async with running(seed) as rig:
        await rig.add_proxy("other")
        await rig.admin.create_group("g", consumeMessageOrderly=True)
        worker = rig.client("worker", alive=False)
        for body in b"slow", b"fast":
            await worker.send("T", body, message_group=body)
        _, fast = await worker.receive("T", "g", invisible=None)
        await rig.client("worker", alive=False, at="other").ack("g", fast)
        await trio.sleep(31)
        assert bodies(await rig.client("rival").receive("T", "g")) == [b"slow"]


async def test_an_ack_waits_for_the_renewal_that_is_under_way(autojump_clock, seed, broker_cannot_keep):
    async with running(seed) as rig:
        worker, _, job = await one_job(rig)
        await trio.sleep(3)
        leases = rig.proxy.service.sessions["", b"worker"].leases
        ((key, lease),) = leases.tracked.items()
        leases.alive_until = lease.until + 1
        leases.renew(key, trio.current_time() + 20)
        assert lease.waiters is not None
        await worker.ack("g", job)
        assert leases.tracked == {}


async def test_an_abandoned_receive_does_not_take_the_messages_of_its_repetition(autojump_clock, seed):
    """Java's client keeps its attempt id until it gets messages. Its first endpoint reaches the broker only after the second."""
    async with running(seed) as rig:
        await rig.add_proxy("other")
        await rig.admin.create_topic("Jobs", queues=1)
        await rig.admin.create_group("g", consumeMessageOrderly=True)
        first, second, rival = rig.client("worker", alive=False), rig.client("worker", alive=False, at="other"), rig.client("rival")
        await rival.send("Jobs", b"job", message_group="k")
        await first.call("Heartbeat")
        session = rig.proxy.service.sessions["", b"worker"]
        group_config = session.group_config

        def slow_group_config(*arguments):
            yield from session.shared.tasks.wait(partial(trio.sleep, 2))
            return (yield from group_config(*arguments))

        session.group_config = slow_group_config
        with trio.move_on_after(1):
            await first.receive("Jobs", "g", invisible=None, attempt_id="same")
        (job,) = await second.receive("Jobs", "g", invisible=None, attempt_id="same")
        assert await comes_again(rival, 5) == []
        await second.ack("g", job)


@pytest.mark.slow
@pytest.mark.parametrize("phase_s", [0, 5, 10])
async def test_an_idle_consumers_lease_outlasts_its_endpoint_and_a_lost_heartbeat(autojump_clock, seed, phase_s):
    """Its job is so long that it counts as idle. Its reports must not become rare."""
    async with running(seed) as rig:
        await rig.add_proxy("other")
        worker, _, _ = await one_job(rig)
        await trio.sleep(phase_s / 3)
        for _ in range(8 + phase_s // 5):
            await trio.sleep(10)
            await worker.call("Heartbeat", group="g")
        await trio.sleep(7)
        await rig.restart("proxy")
        await trio.sleep(13)
        rig.nursery.start_soon(heartbeats, rig.client("worker", alive=False, at="other"))
        assert await comes_again(rig.client("rival", at="other"), JOB_S) == []


@pytest.mark.slow
@pytest.mark.parametrize("phase_s", [0, 5, 10])
async def test_an_endpoint_with_rare_reports_keeps_a_lease_from_another_endpoint(autojump_clock, seed, phase_s):
    """That one has last heard from the client at the start of a long receive, so its confirmation counts only for a few seconds."""
    async with running(seed) as rig:
        await rig.add_proxy("other")
        await rig.admin.create_topic("Jobs", queues=1)
        here, there, rival = rig.client("worker", alive=False), rig.client("worker", alive=False, at="other"), rig.client("rival")
        await here.receive("Jobs", "g", invisible=None)
        rig.nursery.start_soon(heartbeats, here)
        await trio.sleep(phase_s)
        for _ in range(12):
            await there.receive("Jobs", "g", invisible=None, wait=5)
        await trio.sleep(2)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(partial(there.receive, "Jobs", "g", invisible=None, wait=20))
            await trio.sleep(19)
            await rival.send("Jobs", b"job")
        await trio.sleep(2)
        await rig.restart("other")
        broker = rig.cluster._nodes[await rig.cluster.master()].server
        for _ in range(20):  # the reports of other holders make the broker forget old ones
            broker.holders.heard("h", 1, trio.current_time(), 1)
            await trio.sleep(1)
        assert await comes_again(rival, JOB_S) == []


async def test_reports_stay_frequent_while_one_broker_has_a_lease_that_can_be_confirmed(autojump_clock, seed, monkeypatch):
    """The endpoint of its receive may be cut off for a while. Its late confirmation then counts for hardly any time."""
    reports, report = [], Keeper._report_liveness
    monkeypatch.setattr(Keeper, "_report_liveness", lambda keeper, **more: (reports.append(keeper), report(keeper, **more))[1])
    monkeypatch.setattr(Keeper, "queue_report", lambda keeper, receive: None)
    async with running(seed, groups=2) as rig:
        await rig.add_proxy("other")
        here, there = rig.client("worker", alive=False), rig.client("worker", alive=False, at="other")
        await here.receive("T", "g", invisible=None)
        (keeper,) = [session.keeper for session in rig.proxy.service.sessions.values()]
        rig.nursery.start_soon(heartbeats, here)
        await trio.sleep(IDLE_AFTER_S + 15)
        reports.clear()
        await trio.sleep(30)
        assert reports.count(keeper) == 2
        await rig.client("producer").send("T", b"job")
        found = [
            await there.receive("T", "g", invisible=None, wait=0, broker=name)
            for name in rig.proxy.service._shared.topics.known["T"].brokers
        ]
        assert sorted(map(len, found)) == [0, 1]
        await trio.sleep(15)
        reports.clear()
        await trio.sleep(15)
        assert reports.count(keeper) == 3
