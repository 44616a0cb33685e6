"""What gRPC consumers get from the rules of their group: order in FIFO topics, and the messages that other members' filters reject."""

import pytest
import trio

from simulated.grpc_proxy.rig import bodies, running
from trmq.grpc import schema as pb

FIFO = {"message.type": "FIFO"}


def by_tag(tags):
    return pb.FilterExpression(type=pb.FilterType.TAG, expression=tags)


async def started(rig, name, filters):
    """A push consumer of the group g that has got its settings. `filters` has the tags by topic."""
    client = rig.client(name)
    entries = [pb.SubscriptionEntry(topic=pb.Resource(name=topic), expression=by_tag(tags)) for topic, tags in filters.items()]
    settings = pb.Settings(client_type=2, subscription=pb.Subscription(group=pb.Resource(name="g"), subscriptions=entries))
    stream = await client.telemetry(settings)
    return client, (await stream.read(pb.TelemetryCommand)).settings


RETRIES, NO_ORDER = {"retryMaxTimes": 3}, {"consumeMessageOrderly": False}


@pytest.mark.parametrize(("changes", "is_orderly"), [([], True), ([{}, RETRIES], True), ([NO_ORDER, RETRIES], False)])
async def test_a_group_is_orderly_in_fifo_topics_unless_an_operator_has_chosen_otherwise(autojump_clock, seed, changes, is_orderly):
    async with running(seed) as rig:
        await rig.admin.create_topic("F", queues=1, attributes=FIFO)
        await rig.client("first").receive("T", "g", wait=0)
        for settings in changes:
            await rig.admin.create_group("g", **settings)
        await trio.sleep(6)
        client, settings = await started(rig, "one", {"T": "*", "F": "*"})
        assert settings.subscription.fifo is is_orderly
        for body in b"1", b"2":
            await client.send("T", body)
            await client.send("F", body, message_group="k")
        assert [bodies(await client.receive("T", "g", 1)) for _ in range(2)] == [[b"1"], [b"2"]]
        assert [bodies(await client.receive("F", "g", 1)) for _ in range(2)] == [[b"1"], [] if is_orderly else [b"2"]]


@pytest.mark.parametrize("invisible", [10.0, None], ids=["simple", "push"])
async def test_a_consumer_is_owed_its_messages_from_its_start_on(autojump_clock, seed, invisible):
    async with running(seed, groups=2) as rig:
        old, _ = await started(rig, "old", {"T": "paid"})
        await trio.sleep(1)
        new, _ = await started(rig, "new", {"T": "refunded"})
        for tag in "refunded", "refunded", "paid", "paid":
            await old.send("T", tag.encode(), tag=tag)
        for client, tag in (old, "paid"), (new, "refunded"):
            for broker in sorted(info.broker_name for info in await rig.admin.cluster()):
                got = await client.receive("T", "g", invisible=invisible, broker=broker, filter_expression=by_tag(tag))
                assert bodies(got) == [tag.encode()]


async def test_a_consumer_that_has_shut_down_holds_no_fifo_queue_up(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_topic("F", queues=1, attributes=FIFO)
        old, _ = await started(rig, "old", {"F": "refunded"})
        await old.call("NotifyClientTermination", group="g")
        new, _ = await started(rig, "new", {"F": "paid"})
        for tag in "refunded", "paid":
            await new.send("F", tag.encode(), tag=tag, message_group="k")
        assert bodies(await new.receive("F", "g", filter_expression=by_tag("paid"))) == [b"paid"]
