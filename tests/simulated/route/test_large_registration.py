"""A broker with very many topics: registered in parts, with the same outcome."""

from __future__ import annotations

import struct
import threading
import tracemalloc
import zlib
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock

import pytest

from support.registration_bodies import encode_registration
from trmq.errors import RemoteProtocolError
from trmq.route import NameServer
from trmq.route.parts import registration_parts
from trmq.route.registry import Registry
from trmq.route.values import BrokerMember
from trmq.route.views import keep_zone
from trmq.sim.world import World
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.route import DataVersion, RegisterBrokerBody, TopicConfig, TopicConfigSerializeWrapper
from trmq.wire.codes import RequestCode
from trmq.wire.command import Command, encode_request
from trmq.wire.fastjson import dumps, run
from trmq.wire.frame import FrameDecoder
from trmq.wire.registration import TOPICS_MAX, decode_registration, registration_in_steps

MEMBER = BrokerMember("C", "b", 0, "b:1")
COUNT = 5_000


def topics(counter: int, perm: int = 6, count: int = COUNT) -> TopicConfigSerializeWrapper:
    table = {f"T{n}": TopicConfig(f"T{n}", perm=perm) for n in range(count)}
    return TopicConfigSerializeWrapper(data_version=DataVersion(counter=counter), topic_config_table=table)


def register(registry: Registry, body: TopicConfigSerializeWrapper, parts: int = 1000) -> None:
    for part, _ in zip(registration_parts(registry, MEMBER, body), range(parts), strict=False):
        assert registry.register(MEMBER, part, 0).refused is None


def perms(registry: Registry) -> set[int]:
    return {queue.perm for n in range(COUNT) for queue in (registry.route(f"T{n}") or pytest.fail("no route")).queue_datas}


def test_parts_register_what_the_whole_does() -> None:
    whole, parted = Registry(), Registry()
    whole.register(MEMBER, topics(1), 0)
    register(parted, topics(1))
    assert len(list(registration_parts(parted, MEMBER, topics(1)))) == 5
    assert parted.queues.all_topics() == whole.queues.all_topics()
    assert parted.known_version("C", "b:1") == DataVersion(counter=1)
    register(parted, topics(2, perm=4))
    assert perms(parted) == {4}
    run(parted.queues.wipe_write_perm("b"))
    parted.unregister([MEMBER])
    assert parted.statistics().topics == 0


def test_what_was_wiped_stays_so_while_the_broker_has_nothing_new() -> None:
    registry = Registry()
    register(registry, topics(1))
    run(registry.queues.wipe_write_perm("b"))
    register(registry, topics(1))
    assert perms(registry) == {4}


def test_a_registration_that_breaks_off_is_taken_in_full_the_next_time() -> None:
    registry = Registry()
    register(registry, topics(1))
    register(registry, topics(2, perm=4), parts=2)
    assert perms(registry) == {4, 6}
    register(registry, topics(2, perm=4))
    assert perms(registry) == {4}


@pytest.mark.parametrize("compressed", [False, True])
def test_a_large_body_is_read_in_steps(compressed: bool) -> None:
    body = RegisterBrokerBody(topic_config_serialize_wrapper=topics(7))
    data = encode_registration(body, compressed=compressed)
    assert decode_registration(data, compressed=compressed) == body
    assert sum(1 for _ in registration_in_steps(data, compressed=compressed)) >= COUNT // 500


def test_a_static_topic_has_bare_keys_and_is_read_too() -> None:
    data = encode_body(RegisterBrokerBody(topic_config_serialize_wrapper=topics(7)))
    data = data.replace(b'"topicQueueMappingInfoMap":{}', b'"topicQueueMappingInfoMap":{"T1":{"currIdMap":{0:0},"topic":"T1"}}')
    found = decode_registration(data, compressed=False).topic_config_serialize_wrapper
    assert len(found.topic_config_table) == COUNT
    assert found.topic_queue_mapping_info_map["T1"]["currIdMap"] == {0: 0}


@pytest.mark.slow
def test_a_stream_that_inflates_without_end_is_refused() -> None:
    steps = registration_in_steps(zlib.compress(bytes(200 << 20), 9), compressed=True)
    with pytest.raises(RemoteProtocolError, match="holds more than"):
        for _ in steps:
            pass


@pytest.mark.slow
@pytest.mark.parametrize("compressed", [False, True])
def test_more_topics_than_a_broker_may_have_are_refused(compressed: bool) -> None:
    data = encode_registration(RegisterBrokerBody(topic_config_serialize_wrapper=topics(1, count=TOPICS_MAX + 1000)), compressed=compressed)
    with pytest.raises(RemoteProtocolError, match="at most 100000 topics"):
        decode_registration(data, compressed=compressed)


VERSION, TOPIC, MAPPING = 0, 1, 3


@pytest.mark.parametrize("place", [VERSION, TOPIC, MAPPING])
def test_a_text_that_is_much_longer_than_it_needs_to_be_is_refused(place: int) -> None:
    """Parsing 1 MiB of fastjson's dialect takes a second, and a compressed body of 64 KiB can hold 64 MiB."""
    parts, long = [b"{}", b"T 1 1 6 SINGLE_TAG {}", b"[]", b'{"topic":"T"}'], b"{a:[" + b"{0:0}," * 50_000 + b"{}]}"
    parts[place] = (b"T 1 1 6 SINGLE_TAG " if place == TOPIC else b"") + long
    version, topic, filters, mapping = (struct.pack(">i", len(part)) + part for part in parts)
    one = struct.pack(">i", 1)
    with pytest.raises(RemoteProtocolError, match="at most"):
        decode_registration(zlib.compress(version + one + topic + filters + one + mapping), compressed=True)


def test_json_that_is_none_is_read_up_to_a_size_only(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.wire.registration.DIALECT_BYTES_MAX", 100_000)
    with pytest.raises(RemoteProtocolError, match="not standard JSON"):
        decode_registration(b"{a:[" + b"{0:0}," * 20_000 + b"{}]}", compressed=False)


async def test_write_permission_is_taken_and_given_in_steps() -> None:
    server = NameServer(World(1).host("ns"))
    register(server.registry, topics(1, count=COUNT + 2))
    for left, code, perm in ((COUNT + 1, RequestCode.WIPE_WRITE_PERM_OF_BROKER, 4), (COUNT, RequestCode.ADD_WRITE_PERM_OF_BROKER, 6)):
        steps: Any = server.handle(Mock(peer=("10.0.0.9", 1)), Command(code, 0, fields={"brokerName": "b"}))
        next(steps, None)
        assert perms(server.registry) == {4, 6}
        server.registry.delete_topic(f"T{left}")
        list(steps)
        assert perms(server.registry) == {perm}


def test_a_stream_that_inflates_to_nothing_is_read_in_steps() -> None:
    data = encode_registration(RegisterBrokerBody(), compressed=True)
    empty_blocks = b"\x00\x00\x00\xff\xff" * 200_000
    assert len(list(registration_in_steps(data[:2] + empty_blocks + data[2:], compressed=True))) >= 15


def kept_by_the_first(steps: Any) -> int:
    """The bytes that a request holds after its first step. Thousands of requests may wait in that state."""
    tracemalloc.start()
    try:
        next(steps)
        return tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


def test_little_is_inflated_before_a_registration_has_its_turn() -> None:
    assert kept_by_the_first(registration_in_steps(zlib.compress(bytes(2 << 20)), compressed=True)) < 10_000


@pytest.mark.parametrize(
    "code", [RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER, RequestCode.GET_BROKER_CLUSTER_INFO, RequestCode.GET_KVLIST_BY_NAMESPACE]
)
async def test_who_waits_for_a_list_has_no_copy_of_the_table(code: int) -> None:
    server = NameServer(World(1).host("ns"))
    register(server.registry, topics(1, count=11_000))
    for number in range(1000):
        server.registry.register(BrokerMember("C", f"b{number}", 0, f"b{number}:1"), topics(1, count=2), 0)
        server.kv.put("N", str(number), "b:4")
    assert kept_by_the_first(server.handle(Mock(), Command(code, 0, fields={"namespace": "N"}))) < 10_000


@pytest.mark.parametrize("code", [RequestCode.GET_KVLIST_BY_NAMESPACE, RequestCode.REGISTER_BROKER])
async def test_many_key_values_are_encoded_in_steps(code: int) -> None:
    server = NameServer(World(1).host("ns"))
    for number in range(COUNT):
        server.kv.put("ORDER_TOPIC_CONFIG", f"T{number}", "b:4")
    fields = dict.fromkeys(("clusterName", "brokerName", "brokerAddr", "haServerAddr", "brokerId"), "0")
    steps: Any = server.handle(Mock(), Command(code, 0, fields=fields | {"namespace": "ORDER_TOPIC_CONFIG"}))
    assert len(list(steps)) >= 10


def test_a_long_body_becomes_no_objects_before_it_has_its_turn() -> None:
    data = b'{"topicConfigSerializeWrapper":{"topicQueueMappingInfoMap":{"T":[%b{}]}}}' % (b"{}," * 20_000)
    assert kept_by_the_first(registration_in_steps(data, compressed=False)) < 10_000


async def test_the_route_of_a_zone_is_a_step_of_its_own_and_reads_the_name_once() -> None:
    """A zone's route visits every broker, however short the answer is, and is not cached."""
    server = NameServer(World(1).host("ns"))
    for number in range(5):
        server.registry.register(BrokerMember("C", f"b{number}", 0, f"b{number}:1"), topics(1, count=2), 0, zone=f"z{number}")
    zone = Mock()
    keep_zone(server.registry.route("T0") or pytest.fail("no route"), zone)
    assert zone.lower.call_count == 1
    fields = {"topic": "T0", "__ZONE_MODE": "true", "__ZONE_NAME": "Z3"}
    steps: Any = server.handle(Mock(), Command(RequestCode.GET_ROUTEINFO_BY_TOPIC, 0, fields=fields))
    assert b"b3:1" in run(steps)


@pytest.mark.parametrize(
    ("form", "piece", "count"),
    [
        (b'{"x":[%b0]}', b"0,", 3_000_000),
        (b'{"x":[%b0]}', b"[],", 300_000),
        (b'{x:"%b"}', b"\\n", 600_000),
        (b"{x:'%b'}", b'"', 1_200_000),
        (b'{"topicConfigSerializeWrapper":{"dataVersion":{%b"x":1}}}', b'"counter":1,', 10_000),
    ],
)
def test_padding_that_would_be_one_long_step_is_refused(form: bytes, piece: bytes, count: int) -> None:
    with pytest.raises(RemoteProtocolError, match=r"at most|malformed"):
        decode_registration(form % (piece * count), compressed=False)


@pytest.mark.parametrize(
    "form", [b'{"x":%b}', b'{"topicConfigSerializeWrapper":{"x":%b,"topicQueueMappingInfoMap":{"T":{"currIdMap":{0:0}}}}}'], ids=str
)
def test_nesting_that_is_deeper_than_the_stack_is_refused(form: bytes) -> None:
    """Newer Pythons limit a recursion by the size of the stack, and the usual 8 MiB hold these levels. So a thread gets a smaller one."""
    usual = threading.stack_size(1 << 20)
    try:
        with ThreadPoolExecutor(1) as thread:
            decoding = thread.submit(decode_registration, form % (b"[" * 40_000 + b"]" * 40_000), compressed=False)
    finally:
        threading.stack_size(usual)
    with pytest.raises(RemoteProtocolError, match="levels deep"):
        decoding.result()


def test_padding_of_few_long_words_is_read_in_steps() -> None:
    assert len(list(registration_in_steps(b"{x:[%b]}" % (b'"%b",' % (b"\\n" * 4000) * 200), compressed=False))) > 20


def deflated(attributes: bytes, count: int) -> bytes:
    version, topic, filters = (struct.pack(">i", len(part)) + part for part in (b"{}", b"T 1 1 6 SINGLE_TAG " + attributes, b"[]"))
    return zlib.compress(version + struct.pack(">i", count) + topic * count + filters, 1)


def test_deflated_attributes_fill_neither_the_memory_nor_the_time() -> None:
    """Regression: a body of 1 MB expanded to 700 MB. One of 100 KB in fastjson's dialect blocked other registrations for 30 s."""
    with pytest.raises(RemoteProtocolError, match="at most 500000 attributes"):
        decode_registration(deflated(b"{%b}" % b",".join(b'"%d":""' % n for n in range(1000)), 501), compressed=True)
    with pytest.raises(RemoteProtocolError, match="is not a topic"):
        decode_registration(deflated(b'{a:""}', 1), compressed=True)


def test_one_static_topic_does_not_keep_a_broker_with_many_topics_out() -> None:
    data = encode_body(RegisterBrokerBody(topic_config_serialize_wrapper=topics(7, count=30_000)))
    data = data.replace(b'"topicQueueMappingInfoMap":{}', b'"topicQueueMappingInfoMap":{"T1":{"currIdMap":{0:0}}}')
    found = decode_registration(data, compressed=False).topic_config_serialize_wrapper
    assert (len(found.topic_config_table), found.data_version.counter) == (30_000, 7)
    assert found.topic_queue_mapping_info_map == {"T1": {"currIdMap": {0: 0}}}


@pytest.mark.parametrize(("form", "piece"), [(b"%b", b'T%d:{topicName:""},'), (b'T:{topicName:"",attributes:{%b}}', b'a%d:"",')])
def test_more_of_the_dialect_than_one_step_converts_is_refused(form: bytes, piece: bytes) -> None:
    table = form % b"".join(piece % n for n in range(130_000))
    with pytest.raises(RemoteProtocolError, match="at most 120000 members"):
        decode_registration(b"{topicConfigSerializeWrapper:{topicConfigTable:{%b}}}" % table, compressed=False)


async def test_a_broker_that_returns_under_another_name_loses_its_topics_in_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.route.registry.TOPICS_A_STEP", 1000)
    server = NameServer(World(1).host("ns"))
    register(server.registry, topics(1))
    fields = {"clusterName": "C", "brokerName": "other", "brokerAddr": "b:1", "haServerAddr": "", "brokerId": "0"}
    steps: Any = server.handle(Mock(), Command(RequestCode.REGISTER_BROKER, 0, fields=fields))
    assert {len(server.registry.queues.topics) for _ in steps} >= {4000, 3000, 2000, 1000}
    assert not server.registry.queues.topics
    assert list(server.registry.cluster_info().broker_addr_table) == ["other"]


def test_a_broker_that_speaks_while_its_topics_are_being_forgotten_is_asked_for_them(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a pause of the name server, say. With `forceRegister=false` Apache's broker registers only if its version is not known."""
    monkeypatch.setattr("trmq.route.registry.TOPICS_A_STEP", 1000)
    registry = Registry()
    register(registry, topics(1))
    registry.expire(1000)
    assert registry.heartbeat("C", "b:1", 1000)
    assert len(registry.queues.topics) < COUNT
    assert registry.version_changed(MEMBER, DataVersion(counter=1))


async def test_a_list_that_no_frame_holds_is_not_put_together() -> None:
    server = NameServer(World(1).host("ns"))
    table = dict.fromkeys((f"{n:01000}" for n in range(17_000)), TopicConfig(""))
    register(server.registry, TopicConfigSerializeWrapper(topic_config_table=table))
    steps: Any = server.handle(Mock(), Command(RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER, 0))
    with pytest.raises(RemoteProtocolError, match="exceed the size limit of one response"):
        run(steps)


@pytest.mark.slow
@pytest.mark.parametrize(("compressed", "key"), [(True, 0), (False, 0), (False, "0")])
@pytest.mark.parametrize(("count", "lists"), [(5001, 0), (1, 5000)])
def test_static_topics_are_neither_countless_nor_padded_with_lists(compressed: bool, key: int | str, count: int, lists: int) -> None:
    mappings = {f"T{n}": {"topic": f"T{n}", "x": {key: [[]] * lists}} for n in range(count)}
    data = encode_registration(RegisterBrokerBody([], TopicConfigSerializeWrapper(topic_queue_mapping_info_map=mappings)), compressed=True)
    if not compressed:
        data = dumps({"topicConfigSerializeWrapper": {"topicQueueMappingInfoMap": mappings}}, quoted_keys=False)
    with pytest.raises(RemoteProtocolError, match=r"at most (5000 static topics|1000 lists)"):
        decode_registration(data, compressed=compressed)


def test_a_slave_that_becomes_the_master_with_nothing_new_has_all_its_topics_taken() -> None:
    registry = Registry()
    registry.register(MEMBER._replace(broker_id=1), topics(1), 0, acting_master=True)
    assert perms(registry) == {4}
    register(registry, topics(1))
    assert perms(registry) == {6}


def test_a_waiting_registration_keeps_no_decoded_header_fields() -> None:
    """Thousands may wait after their first step, and the budget counts only the bytes of their frames."""
    fields = {"brokerName": "b", "brokerAddr": "b:1", "clusterName": "C", "haServerAddr": "b:2", "brokerId": "0"}
    body = encode_body(RegisterBrokerBody([], topics(1, count=200)))
    frame = encode_request(RequestCode.REGISTER_BROKER, 1, fields | {f"{n:x}": "xx" for n in range(15_000)}, body)
    (command,) = FrameDecoder().feed(frame)
    steps: Any = NameServer(Mock()).handle(Mock(), command)
    tracemalloc.start()
    try:
        next(steps)
        kept, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert kept < len(frame)
