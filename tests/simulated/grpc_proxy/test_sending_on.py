"""A message that is sent on with the properties that it was received with is an ordinary one, over both protocols."""

from unittest.mock import AsyncMock

import pytest
import trio

from simulated.grpc_proxy.rig import producer_settings, running
from trmq.grpc import schema as pb
from trmq.message import decode_properties

OWN = {"tenant": "a"}
FIELDS = {"tag": "paid", "keys": ["k"], "born_host": "shop", "trace_context": "00-1"}


async def fifo(rig, client):
    await client.send("T", b"x", OWN, message_group="o-17", **FIELDS)


async def priority(rig, client):
    await rig.admin.create_topic("P", attributes={"message.type": "PRIORITY"})
    await client.send("P", b"x", OWN, priority=1, **FIELDS)
    return "P"


async def lite(rig, client):
    await rig.admin.create_topic("L", attributes={"message.type": "LITE"})
    await client.send("L", b"x", OWN, lite_topic="chat", **FIELDS)
    return "L"


async def timer(rig, client):
    await client.send("T", b"x", OWN, delivery_timestamp=pb.time_of(rig.cluster.world.hosts["a-0"].wall_ms() + 3000), **FIELDS)


async def timer_in_the_past(rig, client):
    await client.send("T", b"x", OWN, delivery_timestamp=pb.time_of(1000), **FIELDS)


async def delay_level(rig, client):
    async with rig.mq.producer() as producer:
        await producer.send("T", b"x", properties=OWN, delay_level=1)


async def checked_transaction(rig, client):
    stream = await client.telemetry(producer_settings())
    sent = await client.send("T", b"x", OWN, message_type=pb.MessageType.TRANSACTION, **FIELDS)
    for _ in range(3):  # the settings, and two checks
        check = (await stream.read(pb.TelemetryCommand)).recover_orphaned_transaction_command
    assert dict(check.message.user_properties) == OWN
    await client.end("T", sent.message_id, check.transaction_id, commit=True, source=2)


async def delayed_transaction(rig, client):
    async with (
        rig.mq.producer(group="shop", checker=AsyncMock(return_value=True)) as producer,
        producer.transaction("T", b"x", properties=OWN, delay=2, check_after=9),
    ):
        pass


async def inner_batch(rig, client):
    await rig.admin.create_topic("B", attributes={"queue.type": "BatchCQ"})
    async with rig.mq.producer() as producer:
        await producer.send_batch("B", [producer.prepare("B", b"x", properties=OWN) for _ in range(2)])
    return "B"


async def retried(rig, client):
    await client.send("T", b"x", OWN, **FIELDS)
    async with rig.mq.consumer("T", group="first", from_where="first") as consumer:
        await (await anext(consumer)).nack(delay_level=1)
    return "%RETRY%first"


async def dead_after_pops(rig, client):
    await rig.admin.create_group("first", retryMaxTimes=1)
    await client.send("T", b"x", OWN, **FIELDS)
    for _ in range(2):
        await client.change("first", *await client.receive("T", "first", wait=10), 0)
    await client.receive("T", "first")
    return "%DLQ%first"


@pytest.mark.slow
@pytest.mark.parametrize(
    "story",
    [
        fifo,
        priority,
        lite,
        timer,
        timer_in_the_past,
        delay_level,
        checked_transaction,
        delayed_transaction,
        inner_batch,
        retried,
        dead_after_pops,
    ],
)
async def test_a_message_that_is_sent_on_is_ordinary(autojump_clock, seed, story):
    async with running(seed) as rig, rig.mq.producer() as producer:
        await rig.admin.create_topic("Next", queues=1, attributes={"message.type": "NORMAL"})
        client = rig.client()
        topic = await story(rig, client) or "T"
        await trio.sleep(5)
        stored, received = (await rig.stored(topic))[0], (await client.receive(topic, "g"))[0]
        passed = producer.prepare("Next", b"remoting", properties=stored.properties)
        assert decode_properties(passed.properties).keys() == {"UNIQ_KEY", "WAIT", *OWN}
        await producer.send(passed)
        await client.send("Next", b"gRPC", received.user_properties)
        found = await client.receive("Next", "g")
        assert [(one.system_properties.message_type, dict(one.user_properties)) for one in found] == [(pb.MessageType.NORMAL, OWN)] * 2
        assert stored.message_id not in [one.system_properties.message_id for one in found]


async def test_a_delay_that_the_application_adds_to_received_properties_stays(autojump_clock, seed):
    async with running(seed) as rig, rig.mq.producer() as producer:
        await producer.send("T", b"x", properties=OWN)
        (stored,) = await rig.stored("T")
        passed = producer.prepare("T", b"later", properties={**stored.properties, "TIMER_DELAY_SEC": "60"})
        assert decode_properties(passed.properties).keys() == {"UNIQ_KEY", "WAIT", "TIMER_DELAY_SEC", *OWN}
