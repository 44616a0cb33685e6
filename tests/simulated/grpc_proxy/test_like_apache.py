"""Unusual requests that Apache's proxy and broker accept."""

import pytest
import trio

from simulated.grpc_proxy.rig import bodies, producer_settings, refused, running
from trmq.grpc import schema as pb
from trmq.message import decode_message_id
from trmq.remoting import RemotingClient
from trmq.wire.batch import encode_batch
from trmq.wire.codes import RequestCode

SENDS = {
    "an empty key": {"keys": ["", "k"]},
    "only an empty key": {"keys": [""]},
    "empty names and values": {"properties": {"": "x", "empty": ""}},
    "a time of birth that is none": {"born_timestamp": pb.Time(seconds=1 << 62)},
    "no time of birth": {"born_timestamp": None},
    "a delivery at 0": {"delivery_timestamp": pb.Time()},
    "a delivery before 1970": {"delivery_timestamp": pb.Time(seconds=-5)},
    "unknown enum values": {"message_type": 99, "body_encoding": 99},
    "a wrong digest": {"body_digest": pb.Digest(type=2, checksum="0")},
    "the fields of a received message": {"receipt_handle": "x", "queue_id": 99, "queue_offset": -1, "delivery_attempt": 20},
    "what Apache's proxy shows as user properties": {
        "properties": {"__transactionId__": "1", "TRANSACTION_CHECK_TIMES": "2", "INNER_NUM": "3", "TRMQ_HELD_DELAY": "9"}
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("case", SENDS)
async def test_an_unusual_message_is_delivered_at_once(autojump_clock, seed, case):
    async with running(seed) as rig:
        client = rig.client()
        for _ in range(2):  # the second may take the fast path
            await client.send("T", b"x", **SENDS[case])
        assert [(one.body, dict(one.user_properties)) for one in await client.receive("T", "g")] == [(b"x", {})] * 2


async def test_a_user_property_stands_in_for_its_field(autojump_clock, seed):
    async with running(seed) as rig:
        client, given = rig.client(), {"__SHARDINGKEY": "o-17", "TRACE_CONTEXT": "00-1"}
        await client.send("T", b"x", given)
        await client.send("T", b"x", given, message_group="field")
        found = [one.system_properties for one in await client.receive("T", "g")]
        assert [(one.message_group, one.trace_context) for one in found] == [("o-17", "00-1"), ("field", "00-1")]


async def test_a_user_property_sets_the_time_of_the_first_check(autojump_clock, seed):
    """Java's client has no other way."""
    async with running(seed) as rig:
        client, half = rig.client(), {"message_type": pb.MessageType.TRANSACTION}
        stream = await client.telemetry(producer_settings())
        await stream.read(pb.TelemetryCommand)
        await client.send("T", b"late", {"CHECK_IMMUNITY_TIME_IN_SECONDS": "600"}, **half)
        await client.send("T", b"usual", orphaned_transaction_recovery_duration=pb.Time(seconds=-5), **half)
        checks = [(await stream.read(pb.TelemetryCommand)).recover_orphaned_transaction_command for _ in range(2)]
        assert [check.message.body for check in checks] == [b"usual", b"usual"]


async def test_a_longest_delay_of_0_is_no_limit(autojump_clock, seed):
    async with running(seed, maxDelayTimeMills=0) as rig:
        due = pb.time_of(rig.cluster.world.hosts["a-0"].wall_ms() + 2 * 86_400_000)
        assert (await rig.client().send("T", b"x", delivery_timestamp=due)).recall_handle


async def test_an_unknown_group_gets_an_assignment_and_no_message(autojump_clock, seed):
    async with running(seed, autoCreateSubscriptionGroup=False) as rig:
        client = rig.client()
        assert [one.message_queue.id for one in (await client.call("QueryAssignment", topic="T", group="g")).assignments] == [-1]
        with refused("CONSUMER_GROUP_NOT_FOUND"):
            await client.receive("T", "g")


@pytest.mark.parametrize(("version", "code"), [("5.0.7", "BAD_REQUEST"), ("5.0.8", "MESSAGE_BODY_EMPTY"), ("5.1", "MESSAGE_BODY_EMPTY")])
async def test_an_older_java_client_gets_a_code_that_it_knows(autojump_clock, seed, version, code):
    async with running(seed) as rig:
        client = rig.client()
        client.headers |= {"x-mq-language": "JAVA", "x-mq-client-version": version}
        with refused(code, "the body has 0 bytes"):
            await client.send("T", b"")


@pytest.mark.parametrize("tag", ["", "paid"])
async def test_a_broker_takes_the_batch_and_the_dead_letter_of_apaches_proxy(autojump_clock, seed, tag):
    """The header of its batch has the properties of the first message. Each message has a producer group, and a tag even if it is empty."""

    own = {"one": "color\x01red\x02", "two": "color\x01blue\x02"}

    def properties(name):
        return f"TAGS\x01{tag}\x02UNIQ_KEY\x01{name}\x02RECONSUME_TIME\x010\x02PGROUP\x01T\x02BORN_TIMESTAMP\x011\x02" + own[name]

    async with running(seed) as rig, trio.open_nursery() as nursery:
        remoting, address = RemotingClient(rig.cluster.world.hosts["client"], nursery), rig.cluster.address("a-0")
        fields = dict(zip("abcdefghijm", ("T", "T", "TBW102", "4", "0", "0", "1", "0", properties("one"), "0", "true"), strict=True))
        body = encode_batch([(0, name.encode(), properties(name).encode()) for name in own])
        answer = await remoting.request(address, RequestCode.SEND_BATCH_MESSAGE, fields, body)
        assert answer.code == 0, answer.remark
        found = [(one.system_properties.message_id, dict(one.user_properties)) for one in await rig.client().receive("T", "g")]
        assert found == [("one", {"color": "red"}), ("two", {"color": "blue"})]
        offset = decode_message_id(answer.ext["msgId"].split(",")[1])[1]
        back = {"offset": str(offset), "group": "g", "delayLevel": "-1", "originMsgId": "two", "originTopic": "T", "maxReconsumeTimes": "0"}
        assert (await remoting.request(address, RequestCode.CONSUMER_SEND_MSG_BACK, back)).code == 0
        assert bodies(await rig.stored("%DLQ%g")) == [b"two"]
        await remoting.aclose()
