"""The log has the refusals that a client may hide."""

import pytest
import trio

from simulated.grpc_proxy.rig import consumer_settings, producer_settings, refused, running
from simulated.grpc_proxy.secured import guarded
from trmq.errors import ConnectionLost
from trmq.grpc import schema as pb
from trmq.grpc.meter import CAUSES_MAX, QUIET_S


def refusals(caplog):
    return [record.getMessage() for record in caplog.records if "is refused with" in record.msg]


async def test_a_refused_entry_among_good_ones_is_logged_with_its_client(autojump_clock, seed, caplog):
    async with running(seed) as rig:
        client = rig.client("worker-7")
        await client.send("T", b"x")
        (good,) = await client.receive("T", "g")
        with refused("MULTIPLE_RESULTS"):
            await client.ack("g", good, client.message("T", b"", receipt_handle="typo"))
        (line,) = refusals(caplog)
        assert all(word in line for word in ("AckMessage", "worker-7", "INVALID_RECEIPT_HANDLE", "typo"))


async def test_a_flood_of_refusals_fills_few_lines_and_hides_no_other_kind(autojump_clock, seed, caplog):
    async with running(seed) as rig:
        client = rig.client()
        for number in range(20):
            with refused("TOPIC_NOT_FOUND"):
                await client.call("QueryRoute", topic=f"typo{number // 2}")
        await rig.admin.create_group("g", consumeEnable=False)
        with refused("FORBIDDEN"):
            await client.receive("T", "g", invisible=None)
        assert [line.split()[0] for line in refusals(caplog)] == ["QueryRoute"] * CAUSES_MAX + ["ReceiveMessage"]
        await trio.sleep(QUIET_S)
        with refused("TOPIC_NOT_FOUND"):
            await client.call("QueryRoute", topic="typo0")
        assert caplog.text.count("there is no topic typo0") == 2


@pytest.mark.parametrize("settings", [producer_settings(), consumer_settings("g")], ids=["producer", "consumer"])
async def test_a_missing_right_is_logged_although_the_settings_are_answered(autojump_clock, seed, caplog, settings):
    async with guarded(seed) as (_, client):
        assert (await (await client.telemetry(settings)).read(pb.TelemetryCommand)).HasField("settings")
        (line,) = refusals(caplog)
        assert "User:ann has no permission" in line


@pytest.mark.parametrize(
    ("path", "data", "logged"),
    [
        (f"{pb.SERVICE}Heartbeat", b"\1\0\0\0\0", ["Heartbeat"]),
        ("/apache.rocketmq.v1.MessagingService/QueryRoute", b"", ["unknown"]),
        ("/AWS.ALB/healthcheck", b"", []),
    ],
)
async def test_a_failed_call_is_logged_unless_it_is_a_probe(autojump_clock, seed, caplog, path, data, logged):
    async with running(seed) as rig:
        stream = await rig.client().open("", {":path": path})
        stream.write(data, end=True)
        with pytest.raises(ConnectionLost, match="status 12"):
            await stream.read(pb.Response)
        assert [line.split()[0] for line in refusals(caplog)] == logged
        assert list(rig.proxy.meter.refusals) == [(method, "UNIMPLEMENTED") for method in logged]


async def test_a_stop_is_no_refusal(autojump_clock, seed, caplog):
    async with running(seed) as rig:
        await (await rig.client().telemetry(producer_settings())).read(pb.TelemetryCommand)
        await rig.proxy.drain()
        assert refusals(caplog) == []
