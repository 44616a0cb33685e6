"""Routes and sends."""

import gzip

import pytest
import trio

from simulated.grpc_proxy.rig import bodies, producer_settings, refused, running
from trmq.broker.tables.old_routes import OLD_ROUTE_MS
from trmq.client.core.instance import Instance
from trmq.grpc import schema as pb
from trmq.message import encode_host
from trmq.wire.codes import RequestCode
from trmq.wire.repeat import RETURNED_AS, UNIQUE_MARK


async def test_a_route_has_all_groups_at_the_address_that_the_client_used(autojump_clock, seed):
    async with running(seed, groups=2) as rig:
        mapped = pb.Endpoints(scheme=3, addresses=[pb.Address(host="localhost", port=18081)])
        queues = (await rig.client().call("QueryRoute", topic="T", endpoints=mapped)).message_queues
        assert [(queue.broker.name, queue.broker.endpoints, queue.permission) for queue in queues] == [("a", mapped, 4), ("b", mapped, 4)]
        (own,) = (await rig.client().call("QueryRoute", topic="T")).message_queues[0].broker.endpoints.addresses
        assert f"{own.host}:{own.port}" == rig.cluster.address("proxy")


async def test_a_topic_is_found_as_soon_as_it_exists_and_until_it_is_deleted(autojump_clock, seed):
    async with running(seed) as rig:
        client = rig.client()
        with refused("TOPIC_NOT_FOUND", "trmq topic create F"):
            await client.call("QueryRoute", topic="F")
        await rig.admin.create_topic("F", attributes={"message.type": "FIFO"})
        assert (await client.call("QueryRoute", topic="F")).message_queues[0].accept_message_types == [pb.MessageType.FIFO]
        with refused("MESSAGE_PROPERTY_CONFLICT_WITH_TYPE"):
            await client.send("F", b"normal")
        await rig.admin.delete_topic("F")
        with refused("TOPIC_NOT_FOUND"):
            await client.send("F", b"x", message_group="k")
        await trio.sleep(2)
        with refused("TOPIC_NOT_FOUND"):
            await client.call("QueryRoute", topic="F")


async def test_a_topic_that_has_just_become_read_only_takes_the_sends_of_an_old_route(autojump_clock, seed):
    async with running(seed) as rig:
        client = rig.client()
        await client.send("T", b"before")
        await rig.admin.create_topic("T", perm=4)
        await client.send("T", b"after")
        await trio.sleep(OLD_ROUTE_MS / 1000)
        with refused("FORBIDDEN"):
            await client.send("T", b"late")
        assert len(await rig.stored("T")) == 2


async def test_a_repeat_names_the_earlier_connections_to_its_broker(autojump_clock, seed):
    async with running(seed) as rig:
        client = rig.client()
        await client.send("T", b"first")
        (session,) = rig.proxy.service.sessions.values()
        (broken,) = session.links.connections()
        broken.close_soon("broken")
        await client.send("T", b"second")
        former, present = (encode_host(conn.local).hex() for conn in (broken, *session.links.connections()))
        request = next(session.links.request("T", "a", RequestCode.SEND_MESSAGE_V2, None, mark=UNIQUE_MARK))
        assert request.keywords["mark"] == f"{UNIQUE_MARK} {former} {RETURNED_AS}{present}"


async def test_sends_go_on_when_their_topic_gets_fewer_queues(autojump_clock, seed):
    async with running(seed) as rig:
        await rig.admin.create_topic("Wide", queues=8)
        client = rig.client()
        await client.send("Wide", b"before")
        await rig.admin.create_topic("Wide", queues=1, read_queues=1, shrink=True)
        for _ in range(8):
            await client.send("Wide", b"after")
        assert bodies(await rig.stored("Wide")).count(b"after") == 8


async def test_a_topic_that_is_created_on_first_use_is_on_all_groups(autojump_clock, seed):
    async with running(seed, groups=2, grpcAutoCreateTopic=True) as rig:
        await rig.client().send("New", b"first")
        await trio.sleep(40)
        assert [body for name in "ab" for body in bodies(await rig.client().receive("New", "g", broker=name))] == [b"first"]


@pytest.mark.parametrize("protocol", ["gRPC", "remoting"])
async def test_a_first_use_does_not_shrink_a_topic_that_was_created_meanwhile(autojump_clock, seed, monkeypatch, protocol):
    async def ask_after_an_operator(self, address, code, fields=None, *rest, **more):
        if code == RequestCode.UPDATE_AND_CREATE_TOPIC:
            monkeypatch.undo()
            await ask(self, address, code, fields | {"readQueueNums": "32", "writeQueueNums": "32"})
        return await ask(self, address, code, fields, *rest, **more)

    ask = Instance.ask
    async with running(seed, groups=2, grpcAutoCreateTopic=True) as rig, rig.mq.producer() as producer:
        monkeypatch.setattr(Instance, "ask", ask_after_an_operator)
        await (rig.client() if protocol == "gRPC" else producer).send("New", b"first")
        await trio.sleep(40)
        assert max(queue.queue_id for queue in (await rig.admin.route("New")).publish) == 31


@pytest.mark.parametrize("packed", [True, False])
async def test_each_protocol_gets_all_fields_of_the_other(autojump_clock, seed, packed):
    async with running(seed) as rig, rig.mq.producer() as producer:
        client, long = rig.client(), b"compressed " * 1000 if packed else b"plain"
        await client.call("QueryRoute", topic="T")
        await client.receive("T", "other")  # now the proxy knows the client and the topic, and has dialled
        body, encoding = (gzip.compress(long), 2) if packed else (long, 1)
        fields = {"tag": "paid", "keys": ["k1", "k2"], "message_group": "o-17"}
        sent = await client.send("T", body, {"城": "北京"}, born_timestamp=pb.time_of(1234), body_encoding=encoding, **fields)
        (one,) = await rig.stored("T")
        assert (one.body, one.tag, one.keys, one.sharding_key, one.born_ms) == (long, "paid", ("k1", "k2"), "o-17", 1234)
        assert (one.message_id, one.properties["城"]) == (sent.message_id, "北京")
        second = await producer.send("T", long, tag="paid", keys=["k1", "k2"], sharding_key="o-17", properties={"城": "北京"})
        messages = await client.receive("T", "g")
        assert [message.system_properties.message_id for message in messages] == [sent.message_id, second.message_id]
        for message in messages:
            assert (message.body, dict(message.user_properties)) == (long, {"城": "北京"})
            assert {name: getattr(message.system_properties, name) for name in fields} == fields


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "fields"),
    [
        ("MESSAGE_BODY_EMPTY", {"body": b""}),
        ("MESSAGE_BODY_TOO_LARGE", {"body": bytes(1001)}),
        ("MESSAGE_BODY_TOO_LARGE", {"body": gzip.compress(bytes(100_000)), "body_encoding": 2}),
        ("MESSAGE_CORRUPTED", {"body_encoding": 2}),
        ("ILLEGAL_TOPIC", {"topic": "rmq_sys_wheel_timer"}),
        ("ILLEGAL_MESSAGE_ID", {"message_id": ""}),
        ("ILLEGAL_MESSAGE_TAG", {"tag": "a||b"}),
        ("ILLEGAL_MESSAGE_KEY", {"keys": ["a\x02DELAY\x013"]}),
        ("BAD_REQUEST", {"born_host": "a\x02DELAY\x013"}),
        ("ILLEGAL_MESSAGE_PROPERTY_KEY", {"properties": {"REAL_TOPIC": "other"}}),
        ("MESSAGE_PROPERTIES_TOO_LARGE", {"properties": {"p": "x" * 20_000}}),
        ("ILLEGAL_DELIVERY_TIME", {"delivery_timestamp": pb.Time(seconds=1 << 40)}),
    ],
)
async def test_a_bad_message_is_refused_and_not_stored(autojump_clock, seed, code, fields):
    async with running(seed, maxMessageSize=1000) as rig:
        with refused(code):
            await rig.client().send(**{"topic": "T", "body": b"x", **fields})
        assert (await rig.client().send("T", b"good")).offset == 0


async def test_no_message_of_a_request_passes_a_failed_one(autojump_clock, seed):
    async with running(seed) as rig:
        client = rig.client()
        request = pb.SendMessageRequest(messages=[client.message("T", body) for body in (b"1", b"", b"3")])
        (response,) = await client.responses("SendMessage", request, pb.SendMessageResponse)
        assert [one.status.code for one in (response, *response.entries)] == [30000, 20000, 41302, 41302]
        assert bodies(await rig.stored("T")) == [b"1"]


async def test_a_message_without_its_copy_is_no_success(autojump_clock, seed):
    async with running(seed, slaves=1, role="sync_master") as rig:
        await rig.cluster.kill("a-1")
        await trio.sleep(1)
        with refused("HA_NOT_AVAILABLE"):
            await rig.client().send("T", b"x")


async def test_a_recalled_message_does_not_come(autojump_clock, seed):
    async with running(seed) as rig:
        client, due = rig.client(), pb.time_of(rig.cluster.world.hosts["a-0"].wall_ms() + 10_000)
        recalled, _ = [await client.send("T", body, delivery_timestamp=due) for body in (b"recalled", b"kept")]
        assert (await client.call("RecallMessage", topic="T", recall_handle=recalled.recall_handle)).message_id == recalled.message_id
        assert await client.receive("T", "g") == []
        await trio.sleep(15)
        assert [(one.body, one.system_properties.delivery_timestamp) for one in await client.receive("T", "g")] == [(b"kept", due)]


async def test_a_producer_that_has_sent_nothing_is_asked_and_a_new_proxy_takes_its_answer(autojump_clock, seed):
    async with running(seed) as rig:
        sent = await rig.client("gone", alive=False).send("T", b"half", message_type=pb.MessageType.TRANSACTION)
        client = rig.client()
        stream = await client.telemetry(producer_settings())
        assert (await stream.read(pb.TelemetryCommand)).settings.publishing.max_body_size == 4 << 20
        with trio.fail_after(200):
            check = (await stream.read(pb.TelemetryCommand)).recover_orphaned_transaction_command
        assert (check.message.body, check.message.topic.name, dict(check.message.user_properties)) == (b"half", "T", {})
        await rig.restart("proxy")
        for _ in range(2):
            await client.end("T", sent.message_id, check.transaction_id, commit=True, source=2)
        assert bodies(await client.receive("T", "g")) == [b"half"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("language", "version", "knows_priority"),
    [
        ("JAVA", "5.0.4", False),
        ("JAVA", "5.1.0", False),
        ("JAVA", "5.2.0", True),
        ("JAVA", "5.10.1-SNAPSHOT", True),
        ("JAVA", "", False),
        ("DOTNET", "5.1.0+8903b2fd", False),
        ("DOTNET", "5.2.1", True),
        ("HTTP", "1.0.8", True),
    ],
)
async def test_a_route_names_only_the_types_that_the_client_knows(autojump_clock, seed, language, version, knows_priority):
    async with running(seed) as rig:
        client = rig.client()
        client.headers |= {"x-mq-language": language, "x-mq-client-version": version}
        (queue,) = (await client.call("QueryRoute", topic="T")).message_queues
        assert list(queue.accept_message_types) == [1, 2, 3, 4] + [pb.MessageType.PRIORITY] * knows_priority


async def test_the_broker_takes_as_many_keys_as_the_port(autojump_clock, seed):
    async with running(seed) as rig:
        client, keys = rig.client(), [f"k{number}" for number in range(1001)]
        with refused("MESSAGE_PROPERTIES_TOO_LARGE", "1000 keys"):
            await client.send("T", b"x", keys=keys)
        await client.send("T", b"x", keys=keys[:1000])
        assert [len(message.keys) for message in await rig.stored("T")] == [1000]
