"""What a balancer in front of the proxy needs: connections that stay, a health check, and a stop that fails no call."""

import socket
from contextlib import ExitStack

import pytest
import trio

from simulated.grpc_proxy.rig import bodies, producer_settings, refused, running
from trmq.broker.serving.server.ports import MainPort
from trmq.errors import ConnectionLost
from trmq.grpc import schema as pb
from trmq.grpc.health import CHECK, HealthCheckRequest, HealthCheckResponse, ServingStatus
from trmq.grpc.http2 import framed
from trmq.grpc.proxy import DRAIN_S, NOTICE_S, Port
from trmq.host import close_and_take
from trmq.metrics.proxy import REFUSALS, REQUESTS, ProxySource
from trmq.real_host import RealHost
from trmq.runtime.signals import Signal
from trmq_lab.grpc_client import Wire

IDLE_S = 120


async def health(rig, service=""):
    stream = await rig.client("", alive=False).open("", {":path": CHECK.decode()})
    stream.write(framed(HealthCheckRequest(service=service)), end=True)
    return (await stream.read(HealthCheckResponse)).status


async def test_a_connection_with_only_a_telemetry_stream_is_not_idle(autojump_clock, seed):
    """Behind nginx the heartbeats come on other connections."""
    async with running(seed) as rig:
        rig.client("one")
        silent, unused = rig.client("one", alive=False), rig.client("two", alive=False)
        await unused.call("Heartbeat")
        stream = await silent.telemetry(producer_settings())
        await stream.read(pb.TelemetryCommand)
        await trio.sleep(3 * IDLE_S)
        assert not silent.wire.scope.cancel_called
        assert unused.wire.scope.cancel_called


async def test_an_open_stream_does_not_keep_the_connection_of_a_dead_peer(autojump_clock, seed):
    async with running(seed) as rig:
        rig.client("one")
        silent = rig.client("one", alive=False)
        await (await silent.telemetry(producer_settings())).read(pb.TelemetryCommand)
        (session,) = rig.proxy.service.sessions.values()
        await trio.sleep(1)
        silent.wire.to_write = Signal()  # its writer no longer wakes, so it answers no ping
        channel = session.telemetry.channel
        await trio.sleep(IDLE_S + 1)
        assert channel.closed


async def test_a_stop_ends_held_calls_and_finishes_begun_ones(autojump_clock, seed, monkeypatch):
    async with running(seed) as rig, trio.open_nursery() as nursery:
        client, held, outcomes = rig.client(alive=False), [], {}
        await rig.admin.create_topic("quiet", queues=1)
        await client.send("T", b"first")

        async def note(name, call):
            outcomes[name] = await call

        with monkeypatch.context() as patch:
            patch.setattr(MainPort, "finish", lambda *arguments: held.append(arguments) or ())
            nursery.start_soon(note, "send", client.send("T", b"begun"))
            await trio.sleep(0.1)
        nursery.start_soon(note, "receive", client.receive("quiet", "g", wait=20))
        await trio.sleep(0.1)
        nursery.start_soon(note, "drain", rig.proxy.drain())
        await trio.sleep(NOTICE_S / 2)
        assert outcomes == {"receive": []}
        assert "stopping" in rig.proxy.problem()
        with pytest.raises(ConnectionLost):
            await rig.client("late", alive=False).call("Heartbeat")
        for port, conn, deferred in held:
            conn.post(b"".join(port.finish(conn, deferred)))
        await trio.sleep(0.1)
        assert (outcomes["send"].offset, "drain" in outcomes) == (1, True)


async def test_a_stop_ends_telemetry_and_does_not_wait_for_ever(autojump_clock, seed, caplog):
    async with running(seed) as rig:
        client = rig.client(alive=False)
        telemetry = await client.telemetry(producer_settings())
        await telemetry.read(pb.TelemetryCommand)
        (await client.open("SendMessage")).write(b"\0\0\0\0\x09half")
        await trio.sleep(1)
        with trio.fail_after(DRAIN_S + 0.1):
            await rig.proxy.drain()
        assert "the stop cuts off 1 gRPC calls" in caplog.text
        with pytest.raises(ConnectionLost, match="status 14: this endpoint is stopping"):
            await telemetry.read(pb.TelemetryCommand)


async def test_a_proxy_is_not_ready_with_neither_a_name_server_nor_a_route(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.cluster.kill("namesrv")
        await trio.sleep(10)
        assert await health(rig) == ServingStatus.NOT_SERVING
        await rig.cluster.restart("namesrv")
        await trio.sleep(15)
        assert await health(rig) == await health(rig, "apache.rocketmq.v2.MessagingService") == ServingStatus.SERVING
        client = rig.client()
        await client.send("T", b"one")
        await rig.cluster.kill("namesrv")
        await trio.sleep(60)
        await client.send("T", b"two")
        assert await health(rig) == ServingStatus.SERVING
        with pytest.raises(ConnectionLost, match="status 5:"):
            await health(rig, "another")


async def test_requests_and_refusals_are_counted(autojump_clock, seed):
    async with running(seed) as rig:
        client = rig.client(alive=False)
        assert bodies(await client.receive("T", "g")) == []
        for body in b"a", b"b":
            await client.send("T", body)
        with refused("TOPIC_NOT_FOUND"):
            await client.send("missing", b"c")
        with refused("MESSAGE_BODY_EMPTY"):
            await client.send("T", b"")
        meter = rig.proxy.meter
        points = list(ProxySource("", "", rig.proxy.problem, meter.requests, meter.refusals).points())
        assert {labels: count for family, labels, count in points if family is REQUESTS} == {("SendMessage",): 4, ("ReceiveMessage",): 1}
        assert {labels: count for family, labels, count in points if family is REFUSALS} == {
            ("SendMessage", "TOPIC_NOT_FOUND"): 1,
            ("SendMessage", "MESSAGE_BODY_EMPTY"): 1,
        }


async def test_a_stop_serves_the_connections_that_wait_to_be_accepted(autojump_clock, seed, monkeypatch):
    async with running(seed) as rig, trio.open_nursery() as nursery:
        monkeypatch.setattr(Port, "accept", lambda port: trio.sleep_forever())
        await rig.client("wakes the listener", alive=False).call("Heartbeat")
        nursery.start_soon(rig.client(alive=False).send, "T", b"waiting")
        await trio.sleep(0.5)
        assert not sum(queue.max_offset for queue in await rig.admin.topic_stats("T"))
        await rig.proxy.drain()
        assert bodies(await rig.stored("T")) == [b"waiting"]


async def test_a_stop_serves_a_connection_whose_first_bytes_are_on_their_way(autojump_clock, seed, monkeypatch):
    """The port does not know yet whether this peer speaks TLS, so the GOAWAY cannot be written."""
    write = Wire._write

    async def write_late(wire):
        await trio.sleep(NOTICE_S / 2)
        await write(wire)

    async with running(seed) as rig, trio.open_nursery() as nursery:
        monkeypatch.setattr(Wire, "_write", write_late)
        nursery.start_soon(rig.client(alive=False).send, "T", b"late")
        await trio.sleep(NOTICE_S / 4)
        await rig.proxy.drain()
        assert bodies(await rig.stored("T")) == [b"late"]


async def test_a_connection_that_never_speaks_does_not_hold_a_stop(autojump_clock, seed, monkeypatch):
    async with running(seed) as rig:
        monkeypatch.setattr(Wire, "_write", lambda wire: trio.sleep_forever())
        await rig.client(alive=False).open("Heartbeat")
        await trio.sleep(0.5)
        with trio.fail_after(NOTICE_S + 0.1):
            await rig.proxy.drain()


async def test_a_send_that_overtakes_the_last_goaway_is_not_stored(autojump_clock, seed, monkeypatch):
    """That GOAWAY refuses the call, so its client sends the message again."""
    async with running(seed) as rig:
        client = rig.client(alive=False)
        await client.send("T", b"in time")
        await trio.sleep(1)
        (channel,) = rig.proxy._channels
        with monkeypatch.context() as unwritten:
            unwritten.setattr(channel, "_flush", lambda: None)
            channel.refuse_new_calls()
        with pytest.raises(ConnectionLost):
            await client.send("T", b"too late")
        await trio.sleep(1)
        assert bodies(await rig.stored("T")) == [b"in time"]


async def test_a_real_listener_hands_out_its_waiting_connections_as_it_closes():
    (listener,) = await RealHost("one").listen(("127.0.0.1", 0))
    address = listener.socket.getsockname()
    with ExitStack() as stack:
        for _ in range(9):
            stack.enter_context(socket.create_connection(address)).sendall(b"request")
        streams = close_and_take(listener)
        await listener.aclose()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)
        assert [await stream.receive_some() for stream in streams] == [b"request"] * 9
        for stream in streams:
            await stream.aclose()


@pytest.mark.slow
async def test_a_producer_is_asked_at_the_endpoint_that_has_its_stream(autojump_clock, seed):
    """All its other calls reach another endpoint, which had its former stream. One check that went there would be the last."""
    async with running(seed, transactionCheckMax=1) as rig:
        await rig.add_proxy("other")
        busy, listening = rig.client("one", at="other"), rig.client("one", alive=False)
        former = await busy.telemetry(producer_settings())
        await trio.sleep(10)
        former.cancel()
        stream = await listening.telemetry(producer_settings())
        await stream.read(pb.TelemetryCommand)
        for wait in 10, 3 * IDLE_S:
            await trio.sleep(wait)
            sent = []
            for _ in range(4):
                sent.append(await busy.send("T", b"half", message_type=pb.MessageType.TRANSACTION))
                await trio.sleep(0.001)  # the time of its birth chooses the producer
            with trio.fail_after(10):
                checks = [(await stream.read(pb.TelemetryCommand)).recover_orphaned_transaction_command for _ in sent]
            assert {check.message.system_properties.message_id for check in checks} == {one.message_id for one in sent}
