"""A name server and its clients over the remoting protocol, in simulated time and without a socket."""

from __future__ import annotations

import json
import zlib
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from unittest.mock import MagicMock

import attrs
import msgspec
import pytest
import trio
import trio.testing

from simulated.remoting.helpers import hub_of
from support.registration_bodies import encode_registration
from trmq.broker.serving.handlers.admin.topic import check_config
from trmq.config import NamesrvConfig
from trmq.errors import ConfigError, ConnectionLost, DiskFailed, RemoteProtocolError, RequestTimeout
from trmq.host import Address
from trmq.remoting import Answer, Connection, Limits, RemotingClient, serve_remoting
from trmq.route import NameServer
from trmq.route.registry import Registry
from trmq.route.values import BrokerMember, Notice
from trmq.runtime.durable_file import read_file, replace_file
from trmq.sim.world import World
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.route import DataVersion, KVTable, RegisterBrokerBody, TopicConfig, TopicConfigSerializeWrapper
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.command import Command, encode_request

FULL = {"clusterName": "C", "brokerName": "b", "brokerAddr": "10.0.0.2:10911", "haServerAddr": "10.0.0.2:10912", "brokerId": "0"}


def registration(*names: str, counter: int = 1) -> RegisterBrokerBody:
    table = {n: TopicConfig(n, 4, 4) for n in names}
    return RegisterBrokerBody(topic_config_serialize_wrapper=TopicConfigSerializeWrapper(DataVersion(counter), topic_config_table=table))


BODY = encode_body(registration("T", "U"))


@attrs.define
class NameServerRig:
    world: World
    nursery: trio.Nursery
    server: NameServer
    address: Address
    client: RemotingClient

    async def ask(self, code: int, fields: dict[str, str] | None = None, body: bytes = b"") -> Command:
        return await self.client.request(self.address, code, fields, body)

    async def routed(self, topic: str) -> bool:
        return (await self.ask(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": topic})).code == ResponseCode.SUCCESS


@asynccontextmanager
async def lab(
    config: NamesrvConfig | None = None, world: World | None = None, *, is_replaceable: bool = False
) -> AsyncIterator[NameServerRig]:
    world = world or World(0)
    host = world.host("names", "10.0.0.1")
    async with trio.open_nursery() as nursery:
        server = NameServer(host, attrs.evolve(config or NamesrvConfig(), bind_address="10.0.0.1"))
        server.is_replaceable = is_replaceable
        address = await nursery.start(server.run)
        client = RemotingClient(world.host("b", "10.0.0.2"), nursery)
        yield NameServerRig(world, nursery, server, address, client)
        nursery.cancel_scope.cancel()


async def test_how_a_static_topic_is_spread_is_kept_in_order(autojump_clock: trio.testing.MockClock) -> None:
    """The map is encoded with each route, and an unsorted map costs the encoder quadratic time."""
    async with lab() as at:
        body = registration("T", "U")
        spread = {"z": 0} | {f"{number:03}": number for number in range(500)}
        body.topic_config_serialize_wrapper.topic_queue_mapping_info_map = {"T": {"bname": "b", "currIdMap": spread}}
        assert (await at.ask(RequestCode.REGISTER_BROKER, FULL, encode_body(body))).code == ResponseCode.SUCCESS
        kept = json.loads(at.server.registry.queues.mappings["T"]["b"].quoted)["currIdMap"]
        assert kept == spread
        assert list(kept) == sorted(spread)


async def test_a_broker_registers_and_a_client_finds_it(autojump_clock: trio.testing.MockClock) -> None:
    async with lab() as at:
        assert (await at.ask(RequestCode.REGISTER_BROKER, FULL, BODY)).code == ResponseCode.SUCCESS
        answer = await at.ask(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "T"})
        route = json.loads(answer.body)
        assert route["brokerDatas"][0]["brokerAddrs"] == {"0": "10.0.0.2:10911"}
        assert route["queueDatas"] == [{"brokerName": "b", "perm": 6, "readQueueNums": 4, "topicSysFlag": 0, "writeQueueNums": 4}]
        missing = await at.ask(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "X"})
        assert missing.code == ResponseCode.TOPIC_NOT_EXIST
        assert "No topic route info in name server for the topic: X" in str(missing.remark)
        slave = await at.ask(RequestCode.REGISTER_BROKER, FULL | {"brokerId": "1", "brokerAddr": "10.0.0.3:10911"}, BODY)
        assert slave.ext == {"masterAddr": "10.0.0.2:10911", "haServerAddr": "10.0.0.2:10912"}
        members = await at.ask(RequestCode.GET_BROKER_MEMBER_GROUP, {"clusterName": "C", "brokerName": "b"})
        assert b'"10.0.0.3:10911"' in members.body
        assert (await at.ask(RequestCode.UNREGISTER_BROKER, FULL)).code == ResponseCode.SUCCESS
        assert (await at.ask(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "T"})).body.count(b"10911") == 1


@pytest.mark.parametrize(("version", "standard", "key"), [(400, None, b"{0:"), (401, None, b'{"0":'), (317, "true", b'{"0":')])
async def test_the_json_form_follows_version_and_wish(version: int, standard: str | None, key: bytes) -> None:
    async with lab() as at:
        await at.ask(RequestCode.REGISTER_BROKER, FULL, BODY)
        stream = await at.world.host("old", "10.0.0.9").connect(at.address)
        fields = {"topic": "T"} | ({"acceptStandardJsonOnly": standard} if standard else {})
        await stream.send_all(encode_request(RequestCode.GET_ROUTEINFO_BY_TOPIC, 7, fields, version=version))
        answer = await stream.receive_some()
        assert key in answer
        assert b": " not in answer
        await stream.aclose()


async def test_zone_of_the_request() -> None:
    async with lab() as at:
        await at.ask(RequestCode.REGISTER_BROKER, FULL | {"__ZONE_NAME": "z1"}, BODY)
        for zone, code in (("Z1", b'"b"'), ("z2", b'"brokerDatas":[]')):
            fields = {"topic": "T", "__ZONE_NAME": zone, "__ZONE_MODE": "true"}
            assert code in (await at.ask(RequestCode.GET_ROUTEINFO_BY_TOPIC, fields)).body


async def test_silence_removes_a_broker_at_its_deadline(autojump_clock: trio.testing.MockClock) -> None:
    async with lab() as at:
        await at.ask(RequestCode.REGISTER_BROKER, FULL | {"heartbeatTimeoutMillis": "10000"}, BODY)
        start = trio.current_time()
        await trio.sleep(9)
        beat = {"clusterName": "C", "brokerName": "b", "brokerAddr": "10.0.0.2:10911"}
        assert (await at.ask(RequestCode.BROKER_HEARTBEAT, beat)).code == ResponseCode.SUCCESS
        await trio.sleep_until(start + 18.9)
        version = await at.ask(RequestCode.QUERY_DATA_VERSION, FULL, encode_body(DataVersion(2)))
        assert version.ext == {"changed": "true"}
        assert decode_body(version.body, DataVersion) == DataVersion(1)
        await trio.sleep_until(start + 28.8)
        assert await at.routed("T")
        await trio.sleep_until(start + 28.95)
        assert not await at.routed("T")


async def test_the_end_of_its_connection_removes_a_broker() -> None:
    async with lab() as at:
        await at.ask(RequestCode.REGISTER_BROKER, FULL, BODY)
        other = RemotingClient(at.world.host("c", "10.0.0.3"), at.nursery)
        await other.request(at.address, RequestCode.REGISTER_BROKER, FULL | {"brokerName": "c", "brokerAddr": "10.0.0.3:1"}, BODY)
        await at.client.aclose()
        await trio.testing.wait_all_tasks_blocked()
        assert list(at.server.registry.cluster_info().broker_addr_table) == ["c"]


@pytest.mark.parametrize("form", ["crc", "compressed", "deflated in silence", "empty"])
async def test_forms_of_a_registration(form: str) -> None:
    fields, body = dict(FULL), BODY
    if form == "crc":
        fields["bodyCrc32"] = str(zlib.crc32(BODY) & 0x7FFFFFFF)
    elif form == "empty":
        body = b""
    else:
        body = encode_registration(registration("T", "U"), compressed=True)
        fields["compressed"] = str(form == "compressed").lower()
    async with lab() as at:
        assert (await at.ask(RequestCode.REGISTER_BROKER, fields, body)).code == ResponseCode.SUCCESS
        assert await at.routed("T") == (form != "empty")


@pytest.mark.parametrize(
    ("fields", "body", "says"),
    [
        (FULL | {"bodyCrc32": "1"}, BODY, "crc32 not match"),
        (FULL, encode_body(registration("T")), "register broker failed"),
        (FULL, b"{]", "malformed"),
        (FULL, b'{"topicConfigSerializeWrapper":1}', "RegisterBrokerBody"),
        (FULL, b"\x78\x9c!", "registration body"),
        (FULL | {"brokerId": "one"}, BODY, "brokerId"),
        ({k: v for k, v in FULL.items() if k != "clusterName"}, BODY, "clusterName"),
    ],
)
async def test_a_bad_registration_is_answered_clearly_and_changes_nothing(fields: dict[str, str], body: bytes, says: str) -> None:
    async with lab() as at:
        answer = await at.ask(RequestCode.REGISTER_BROKER, fields, body)
        assert answer.code != ResponseCode.SUCCESS
        assert says in str(answer.remark)
        assert at.server.registry.statistics().broker_names == 0
        unknown = await at.ask(4711)
        assert (unknown.code, unknown.remark) == (ResponseCode.REQUEST_CODE_NOT_SUPPORTED, " request type 4711 not supported")


async def test_kv_configuration_survives_a_restart_and_reaches_brokers() -> None:
    world = World(0)
    kv = {"namespace": "ORDER_TOPIC_CONFIG", "key": "T", "value": "b:4"}
    async with lab(NamesrvConfig(order_message_enable=True), world) as at:
        await at.ask(RequestCode.REGISTER_BROKER, FULL, BODY)
        assert b"orderTopicConf" not in (await at.ask(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "T"})).body
        assert (await at.ask(RequestCode.PUT_KV_CONFIG, kv)).code == ResponseCode.SUCCESS
        assert b'"orderTopicConf":"b:4"' in (await at.ask(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "T"})).body
        await at.ask(RequestCode.PUT_KV_CONFIG, {"namespace": "N", "key": "k", "value": "v"})
        await at.ask(RequestCode.DELETE_KV_CONFIG, {"namespace": "N", "key": "k"})
        world.host("names").crash("power")
    async with lab(world=world) as at:
        found = await at.ask(RequestCode.GET_KV_CONFIG, {"namespace": "ORDER_TOPIC_CONFIG", "key": "T"})
        assert found.ext == {"value": "b:4"}
        gone = await at.ask(RequestCode.GET_KV_CONFIG, {"namespace": "N", "key": "k"})
        assert (gone.code, gone.remark) == (ResponseCode.QUERY_NOT_FOUND, "No config item, Namespace: N Key: k")
        table = await at.ask(RequestCode.GET_KVLIST_BY_NAMESPACE, {"namespace": "ORDER_TOPIC_CONFIG"})
        assert decode_body(table.body, KVTable).table == {"T": "b:4"}
        registered = await at.ask(RequestCode.REGISTER_BROKER, FULL, BODY)
        assert decode_body(registered.body, KVTable).table == {"T": "b:4"}


@pytest.mark.parametrize("content", [b'{"configTable":[1]}', b'{"configTable":{"N":{"k"', b"", b"\xff"])
async def test_a_damaged_kv_file_is_named(content: bytes) -> None:
    host = World(0).host("names")
    host.disk.open("kvConfig.json").write_at(0, content)
    with pytest.raises(ConfigError, match=r"kvConfig\.json is damaged.*set kvConfigPath"):
        await NameServer(host, NamesrvConfig(listen_port=0)).run()


@pytest.mark.parametrize("path", ["kvConfig.json", "updated-config.json"])
@pytest.mark.parametrize("harm", ["none", "edited without the seal", "flipped", "truncated"])
async def test_the_name_server_of_a_machine_starts_without_a_damaged_file(path: str, harm: str, caplog: pytest.LogCaptureFixture) -> None:
    world = World(0)
    async with lab(world=world, is_replaceable=True) as at:
        await at.ask(RequestCode.PUT_KV_CONFIG, {"namespace": "N", "key": "k", "value": "70000"})
        await at.ask(RequestCode.UPDATE_NAMESRV_CONFIG, body=b"brokerTimeoutMs=70000")
    disk = world.host("names").disk
    content = read_file(disk, path) or b""
    flipped = content.replace(b"70000", b"60000")
    left = {"none": content, "edited without the seal": flipped.rstrip(), "flipped": flipped, "truncated": content[:20]}[harm]
    await replace_file(disk, path, left)
    async with lab(world=world, is_replaceable=True) as at:
        values = {"kvConfig.json": at.server.kv.get("N", "k"), "updated-config.json": str(at.server.config.broker_timeout_ms)}
    default = None if path == "kvConfig.json" else str(NamesrvConfig().broker_timeout_ms)
    assert values.pop(path) == {"none": "70000", "edited without the seal": "60000"}.get(harm, default)
    assert list(values.values()) == ["70000"]
    is_damaged = harm in ("flipped", "truncated")
    assert read_file(disk, f"{path}.damaged") == (left if is_damaged else None)
    assert (f"{path} is damaged" in caplog.text) == is_damaged


async def test_configuration_by_admin_command() -> None:
    async with lab() as at:
        assert (await at.ask(RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER)).code == ResponseCode.SUCCESS
        assert (await at.ask(RequestCode.UPDATE_NAMESRV_CONFIG, body=b"enableAllTopicList=false\n")).code == ResponseCode.SUCCESS
        assert b"enableAllTopicList=false" in (await at.ask(RequestCode.GET_NAMESRV_CONFIG)).body
        refused = await at.ask(RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER)
        assert (refused.code, refused.remark) == (ResponseCode.SYSTEM_ERROR, "disable")
        barred = await at.ask(RequestCode.UPDATE_NAMESRV_CONFIG, body=b"kvConfigPath=/etc/passwd")
        assert barred.code == ResponseCode.NO_PERMISSION
        wrong = await at.ask(RequestCode.UPDATE_NAMESRV_CONFIG, body=b"enableTopicList=perhaps")
        assert "true or false" in str(wrong.remark)
        assert (await at.ask(RequestCode.UPDATE_NAMESRV_CONFIG, body=b"\xff")).code == ResponseCode.INVALID_PARAMETER
        fixed = await at.ask(RequestCode.UPDATE_NAMESRV_CONFIG, body=b"listenPort=1")
        assert "listenPort cannot change while the name server runs" in str(fixed.remark)


async def test_an_admin_command_holds_until_the_configuration_says_something_else() -> None:
    world = World(0)
    async with lab(world=world) as at:
        assert (await at.ask(RequestCode.UPDATE_NAMESRV_CONFIG, body=b"enableAllTopicList=false\n")).code == ResponseCode.SUCCESS
    async with lab(world=world) as at:
        assert (await at.ask(RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER)).remark == "disable"
        assert (await at.ask(RequestCode.UPDATE_NAMESRV_CONFIG, body=b"brokerTimeoutMs=5000\n")).code == ResponseCode.SUCCESS
    async with lab(NamesrvConfig(broker_timeout_ms=7000), world) as at:
        body = (await at.ask(RequestCode.GET_NAMESRV_CONFIG)).body
        assert b"enableAllTopicList=false" in body
        assert b"brokerTimeoutMs=7000" in body


async def test_a_failed_disk_stops_the_name_server(autojump_clock: trio.testing.MockClock) -> None:
    async def story() -> None:
        async with lab() as at:
            at.world.host("names").disk.fail("sync", path="kvConfig*")
            with suppress(ConnectionLost):
                await at.ask(RequestCode.PUT_KV_CONFIG, {"namespace": "N", "key": "k", "value": "v"})
            await trio.sleep(10)

    with pytest.raises(ExceptionGroup) as caught:
        await story()
    assert caught.value.subgroup(DiskFailed) is not None


async def test_not_ready_for_a_while_after_the_start(autojump_clock: trio.testing.MockClock) -> None:
    async with lab(NamesrvConfig(need_wait_for_service=True)) as at:
        early = await at.ask(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "T"})
        assert (early.code, early.remark) == (ResponseCode.SYSTEM_ERROR, "name server not ready")
        await trio.sleep(45)
        assert (await at.ask(RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": "T"})).code == ResponseCode.TOPIC_NOT_EXIST


class NoticeRecorder:
    """A fake broker that records the notifications that it receives."""

    def __init__(self) -> None:
        self.commands: list[Command] = []

    def handle(self, conn: Connection, command: Command) -> Answer:
        self.commands.append(command)
        return None

    def finish(self, conn: Connection, deferred: list[object]) -> list[bytes]:
        return []

    def disk_failed(self, error: DiskFailed) -> None: ...
    def opened(self, conn: Connection) -> None: ...
    def closed(self, conn: Connection) -> None: ...


async def test_members_are_told_of_a_new_lowest_id(autojump_clock: trio.testing.MockClock) -> None:
    async with lab(NamesrvConfig(notify_min_broker_id_changed=True)) as at:
        told = NoticeRecorder()
        slave = FULL | {"brokerId": "1", "brokerAddr": "10.0.0.3:1"}
        await at.nursery.start(serve_remoting, at.world.host("c", "10.0.0.3"), told, ("10.0.0.3", 1), Limits())
        await at.ask(RequestCode.REGISTER_BROKER, FULL, BODY)
        await at.ask(RequestCode.REGISTER_BROKER, slave, BODY)
        await at.ask(RequestCode.UNREGISTER_BROKER, FULL)
        await trio.sleep(1)
        assert [c.code for c in told.commands] == [RequestCode.NOTIFY_MIN_BROKER_ID_CHANGE]
        assert told.commands[0].is_oneway
        assert told.commands[0].ext == {"minBrokerId": "1", "minBrokerAddr": "10.0.0.3:1", "offlineBrokerAddr": "10.0.0.2:10911"}
        await at.ask(RequestCode.REGISTER_BROKER, slave | {"brokerId": "2", "brokerAddr": "nonsense"}, BODY)
        await at.ask(RequestCode.UNREGISTER_BROKER, slave)
        assert not msgspec.json.decode((await at.ask(RequestCode.GET_BROKER_CLUSTER_INFO)).body)["brokerAddrTable"].get("c")


@pytest.mark.parametrize("how", ["the connection ends", "silence"])
async def test_many_brokers_that_leave_at_once_leave_in_steps(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch, how: str
) -> None:
    monkeypatch.setattr("trmq.route.lists.BROKERS_A_STEP", 3)
    async with lab() as at:
        for number in range(20):
            fields = FULL | {"brokerName": f"b{number}", "brokerAddr": f"10.0.0.2:{number}", "heartbeatTimeoutMillis": "5000"}
            assert (await at.ask(RequestCode.REGISTER_BROKER, fields, BODY)).code == ResponseCode.SUCCESS
        left = []
        unregister = Registry.unregister

        def watched(self: Registry, members: Iterable[BrokerMember]) -> list[Notice]:
            notices = unregister(self, members)
            left.append(self.statistics().brokers)
            return notices

        monkeypatch.setattr(Registry, "unregister", watched)
        if how == "silence":
            await trio.sleep(10)
        else:
            await at.client.close(at.address)
            await trio.sleep(1)
        assert sorted(set(left)) == [0, 2, 5, 8, 11, 14, 17]


async def test_a_disk_that_does_not_answer_is_not_touched(autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """The call would hold up the event loop, and no client would get a route."""
    async with lab() as at:
        disk = at.world.host("names").disk
        monkeypatch.setattr(disk, "ready", trio.sleep_forever)
        with pytest.raises(RequestTimeout):
            await at.ask(RequestCode.PUT_KV_CONFIG, {"namespace": "n", "key": "k", "value": "v"})
        assert disk.paths() == []


async def test_the_numbers_of_a_topic_have_32_bits(autojump_clock: trio.testing.MockClock) -> None:
    """A number of 4,000 digits takes 2 KB, and a quarter of a millisecond whenever its route is encoded."""
    async with lab() as at:
        body = registration("T", "U")
        body.topic_config_serialize_wrapper.topic_config_table["T"].perm = 1 << 31
        assert "32 bits" in str((await at.ask(RequestCode.REGISTER_BROKER, FULL, encode_body(body))).remark)
        queues = b'{"queueDatas":[{"brokerName":"b","readQueueNums":1,"writeQueueNums":1,"perm":%d}]}' % (1 << 31)
        assert (await at.ask(RequestCode.REGISTER_TOPIC_IN_NAMESRV, {"topic": "T"}, queues)).code == ResponseCode.INVALID_PARAMETER


def test_a_broker_takes_no_topic_beyond_32_bits_for_which_name_servers_would_refuse_it() -> None:
    with pytest.raises(RemoteProtocolError, match="topicSysFlag"):
        check_config(MagicMock(), MagicMock(), TopicConfig("T", topic_sys_flag=1 << 31))


async def test_a_broker_that_was_refused_halfway_has_a_deadline(
    autojump_clock: trio.testing.MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trmq.route.capacity.TOPICS_MAX", 1000)
    async with lab() as at:
        body = encode_body(registration(*(f"T{n:04}" for n in range(1002))))
        answer = await at.ask(RequestCode.REGISTER_BROKER, FULL | {"heartbeatTimeoutMillis": "10000"}, body)
        assert answer.code == ResponseCode.SYSTEM_BUSY
        assert await at.routed("T0000")
        await trio.sleep(11)
        assert not await at.routed("T0000")


@pytest.mark.parametrize("code", [RequestCode.REGISTER_BROKER, RequestCode.GET_BROKER_CLUSTER_INFO])
async def test_a_broker_whose_request_waits_in_line_is_not_taken_for_silent(autojump_clock: trio.testing.MockClock, code: int) -> None:
    """Its heartbeats wait behind that request."""
    fields, body = FULL | {"heartbeatTimeoutMillis": "10000"}, encode_body(registration(*(f"T{n}" for n in range(200))))
    async with lab() as at:
        await at.ask(RequestCode.REGISTER_BROKER, fields, body)
        (conn,) = at.server.registry.links
        assert isinstance(conn, Connection)
        async with hub_of(conn)._active[code]:
            await at.client.oneway(at.address, code, fields, body)
            for _ in range(35):
                await at.client.oneway(at.address, RequestCode.BROKER_HEARTBEAT, FULL)
                await trio.sleep(1)
        assert await at.routed("T0")
        await trio.sleep(11)
        assert not await at.routed("T0")


async def test_many_members_are_not_dialled_in_one_round(monkeypatch: pytest.MonkeyPatch) -> None:
    rounds = [0]

    class Rounds(trio.abc.Instrument):
        def before_io_wait(self, timeout: float) -> None:
            rounds.append(0)

    async def notify(*_: object) -> None:
        rounds[-1] += 1

    monkeypatch.setattr("trmq.route.notifier._notify", notify)
    trio.lowlevel.add_instrument(Rounds())
    async with lab() as at:
        at.server._notifier.tell([Notice(0, "a:1", None, None, tuple(f"a:{port}" for port in range(100)))])
        await trio.testing.wait_all_tasks_blocked()
    assert sum(rounds) == 100
    assert max(rounds) <= 10


async def test_nothing_large_is_kept_of_what_a_member_says_to_a_notice(autojump_clock: trio.testing.MockClock) -> None:
    async with lab() as at:
        (listener,) = await at.world.host("c", "10.0.0.3").listen(("10.0.0.3", 1))
        at.server._notifier.tell([Notice(0, "a:1", None, None, ("10.0.0.3:1",))])
        stream = await listener.accept()
        with pytest.raises(trio.BrokenResourceError):
            await stream.send_all(encode_request(1, 1, body=bytes(1 << 20))[:-1])
