"""Bad input ends one stream, and limits refuse quickly."""

import ngh2
import pytest
import trio

from simulated.grpc_proxy.rig import bodies, refused, running
from trmq.broker.serving.server.ports import MainPort
from trmq.errors import ConnectionLost
from trmq.grpc import schema as pb
from trmq.grpc.http2 import Channel, Method, framed
from trmq.grpc.watches import PING_GAP_S
from trmq.remoting import Budget, parse_address
from trmq_lab.grpc_client import GrpcClient

EMPTY = bytes(5)
BAD = {
    "an unknown method": ("PullMessage", {}, EMPTY, "12"),
    "a timeout that is no time": ("Heartbeat", {"grpc-timeout": "xyz"}, EMPTY, "13"),
    "an empty timeout": ("Heartbeat", {"grpc-timeout": ""}, EMPTY, "13"),
    "a header that HTTP/2 forbids": ("Heartbeat", {"connection": "close"}, EMPTY, "reset"),
    "a compressed message": ("Heartbeat", {}, b"\1\0\0\0\0", "12"),
    "a huge length": ("SendMessage", {}, b"\0\xff\xff\xff\xff", "8"),
    "no protobuf": ("QueryRoute", {}, b"\0\0\0\0\2\xff\xff", "13"),
    "no UTF-8": ("QueryRoute", {}, b"\0\0\0\0\5\x0a\x03\x12\x01\xff", "13"),
    "half a message": ("QueryRoute", {}, b"\0\0\0\0\x09ab", "13"),
    "no message": ("QueryRoute", {}, b"", "13"),
    "empty settings": ("Telemetry", {}, framed(pb.TelemetryCommand(settings=pb.Settings())), "3"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", BAD)
async def test_a_bad_call_ends_only_its_stream(autojump_clock, seed, case):
    method, headers, data, status = BAD[case]
    async with running(seed) as rig, trio.open_nursery() as nursery:
        client = rig.client()

        async def held():
            assert bodies(await client.receive("T", "g", wait=20)) == [b"after"]

        nursery.start_soon(held)
        await trio.sleep(1)
        stream = await client.open(method, headers)
        stream.write(data, end=True)
        with pytest.raises(ConnectionLost, match=f"status {status}:"):
            await stream.read(pb.Response)
        await client.send("T", b"after")


async def test_a_request_may_come_byte_by_byte(autojump_clock, seed):
    async with running(seed) as rig:
        client = rig.client()
        stream = await client.open("SendMessage")
        for byte in framed(pb.SendMessageRequest(messages=[client.message("T", b"slow")])):
            stream.write(bytes([byte]))
            await trio.sleep(0.1)
        assert (await stream.read(pb.SendMessageResponse)).status.code == pb.Code.OK
        assert bodies(await rig.stored("T")) == [b"slow"]


async def test_calls_that_are_cancelled_at_once_leave_nothing_behind(autojump_clock, seed):
    async with running(seed) as rig:
        client = rig.client()
        for pause in (0, 0.0001, 0.001, 0.01) * 5:
            with trio.move_on_after(pause):
                await client.receive("T", "g")
        await trio.sleep(15)
        (session,) = rig.proxy.service.sessions.values()
        assert (session.channel.requests, session.channel.request_bytes, session.channel._calls) == (0, 0, {})


@pytest.mark.parametrize("count", [1, 100])
async def test_a_client_may_vanish_while_its_sends_are_in_work(autojump_clock, seed, monkeypatch, count):
    async with running(seed) as rig:
        client, held = rig.client(), []
        await client.send("T", b"first")
        (session,) = rig.proxy.service.sessions.values()
        with monkeypatch.context() as patch:
            patch.setattr(MainPort, "finish", lambda *arguments: held.append(arguments) or ())
            for stream in [await client.open("SendMessage") for _ in range(count)]:
                stream.write(framed(pb.SendMessageRequest(messages=[client.message("T", bytes(100_000 // count))])), end=True)
            await trio.sleep(1)
        client.wire.scope.cancel()
        await trio.sleep(1)
        assert (session.channel.closed, session.channel.requests) == (True, count)
        for port, conn, deferred in held:
            conn.post(b"".join(port.finish(conn, deferred)))
        await trio.sleep(1)
        assert session.channel.requests == 0
        assert (await client.send("T", b"after")).offset > 1


async def test_incomplete_requests_count_in_the_budget(autojump_clock, seed, caplog):
    async with running(seed, bufferBytesMax=1 << 20) as rig:
        stream = await rig.client("hog").open("SendMessage")
        stream.write((3 << 20).to_bytes(5) + bytes(1 << 20))
        with pytest.raises(ConnectionLost):
            await stream.read(pb.Response)
        assert "this connection's buffers are the oldest" in caplog.text
        await rig.client().send("T", bytes(500_000))
        await trio.sleep(1)
        assert rig.proxy._budget.bytes_held == 0


async def test_too_many_held_receives_are_refused(autojump_clock, seed):
    async with running(seed, holdsMax=1) as rig:
        rig.nursery.start_soon(rig.client().receive, "T", "g")
        await trio.sleep(1)
        with refused("TOO_MANY_REQUESTS", "holdsMax"):
            await rig.client("two").receive("T", "g")


async def test_a_call_needs_a_client_id(autojump_clock, seed):
    async with running(seed) as rig:
        with refused("CLIENT_ID_REQUIRED"):
            await rig.client("").call("Heartbeat")


async def test_a_name_server_tells_where_a_grpc_client_must_go(autojump_clock, seed, caplog):
    async with running(seed) as rig:
        client = GrpcClient(rig.cluster.world.hosts["client"], parse_address(rig.cluster.namesrv), rig.nursery, "lost")
        with pytest.raises(ConnectionLost):
            await client.call("Heartbeat")
        assert "needs the port of `trmq serve --grpc-port`" in caplog.text


async def test_calls_are_read_while_a_large_response_drains_over_a_slow_link(autojump_clock):
    class SlowLink:
        """It stands in for the stream and its host."""

        async def receive_some(self, size):
            return await incoming.receive()

        def send_now(self, stream, data):
            return min(len(data), 32 << 10)

        async def send_all(self, data):
            await trio.sleep(1)
            writes.append(data)

    def call(path):
        number = client.send_request([(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"x"), (b":path", path)])
        client.send_data(number, EMPTY, end_stream=True)
        outgoing.send_nowait(client.data_to_send())

    (outgoing, incoming), link, writes, writes_before = trio.open_memory_channel(9), SlowLink(), [], []
    large = Method(lambda requests: requests[0][0].put_framed(bytes(16 << 20)), 9)
    small = Method(lambda requests: writes_before.append(len(writes)), 9)
    channel = Channel(link, {b"/large": large, b"/small": small}, Budget(), link, ("a", 1), ("b", 2))
    client = ngh2.Connection(ngh2.Role.CLIENT)
    client.initiate_connection({ngh2.Setting.INITIAL_WINDOW_SIZE: 32 << 20})
    client.set_local_window_size(32 << 20)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(channel.run, 1000)
        for path in b"/large", b"/small", b"/small":
            call(path)
            await trio.sleep(1.5)
        await trio.sleep(100)
        nursery.cancel_scope.cancel()
    assert len(writes_before) == 2
    assert writes_before[-1] < len(writes) // 2


async def test_the_answer_to_a_ping_shares_the_next_response_or_leaves_alone(autojump_clock):
    class Link:
        async def receive_some(self, size):
            return await incoming.receive()

        def send_now(self, stream, data):
            client.receive_data(data)
            writes.append({type(event) for event in client.events()} & {ngh2.PingAcknowledged, ngh2.ResponseReceived})
            return len(data)

    async def step():
        if data := client.data_to_send():
            outgoing.send_nowait(data)
        await trio.sleep(PING_GAP_S / 7.5)

    (outgoing, incoming), link, writes, taken = trio.open_memory_channel(9), Link(), [], []
    channel = Channel(link, {b"/call": Method(taken.append, 9)}, Budget(), link, ("a", 1), ("b", 2))
    client = ngh2.Connection(ngh2.Role.CLIENT)
    client.initiate_connection()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(channel.run, 1000)
        for _ in range(2):  # the settings, and their acknowledgement
            await step()
        writes.clear()
        for _ in range(10):  # this takes several gaps
            client.ping()
            await step()
            number = client.send_request([(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"x"), (b":path", b"/call")])
            client.send_data(number, EMPTY, end_stream=True)
            await step()
            channel.complete(taken.pop(), [EMPTY])
            await step()
        assert writes == [{ngh2.PingAcknowledged, ngh2.ResponseReceived}] * 10
        for wait_s in PING_GAP_S, 0:  # no response follows; after the first wait, the connection is no longer busy
            writes.clear()
            client.ping()
            await step()
            await trio.sleep(wait_s)
            assert writes == [{ngh2.PingAcknowledged}]
        nursery.cancel_scope.cancel()


def too_large_headers(stream):
    """A HEADERS frame that a client library refuses to send. One field of 100 bytes enters HPACK's table, and is named 1,000 times."""
    block = b"\x83\x86\x84\x01\x01x" + b"\x40\x01a\x64" + b"x" * 100 + b"\xbe" * 1000
    return len(block).to_bytes(3) + b"\x01\x04" + stream.to_bytes(4) + block


@pytest.mark.parametrize("steps", range(6))
async def test_a_call_can_be_answered_while_a_fatal_frame_ends_its_connection(autojump_clock, caplog, steps):
    """Headers that are too large make HTTP/2 unusable at once. The connection ends some steps later, and other tasks run meanwhile."""

    class Link:
        async def receive_some(self, size):
            return await incoming.receive()

        def send_now(self, stream, data):
            return len(data)

    caplog.set_level("INFO")
    (outgoing, incoming), link, taken = trio.open_memory_channel(99), Link(), []
    channel = Channel(link, {b"/call": Method(taken.extend, 9)}, Budget(), link, ("a", 1), ("b", 2))
    client = ngh2.Connection(ngh2.Role.CLIENT)
    client.initiate_connection()
    headers = [(b":method", b"POST"), (b":scheme", b"http"), (b":authority", b"x"), (b":path", b"/call")]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(channel.run, 1000)
        client.send_data(client.send_request(headers), EMPTY, end_stream=True)
        outgoing.send_nowait(client.data_to_send())
        await trio.sleep(1)
        outgoing.send_nowait(too_large_headers(stream=3))
        for _ in range(steps):
            await trio.lowlevel.checkpoint()
        ((call, _),) = taken
        call.put_framed(EMPTY, last=True)
    assert "header list exceeds" in caplog.text
