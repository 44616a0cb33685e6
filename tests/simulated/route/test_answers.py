"""A name server's cached route answers equal fresh ones, and its tables stay within limits."""

from __future__ import annotations

import pytest

from trmq.errors import RemoteProtocolError
from trmq.route import capacity
from trmq.route.answers import Answers, encode_route
from trmq.route.kv import KeyValues
from trmq.route.registry import Registry
from trmq.route.values import BrokerMember
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.route import BrokerData, QueueData, TopicConfig, TopicConfigSerializeWrapper, TopicRouteData

SPITEFUL = '"queueDatas":[]'


def route(*names: str, **more: object) -> TopicRouteData:
    groups = [BrokerData(name, {10: "c:1", 0: "a:1", 2: "b:1"}, "C", zone_name=name or None) for name in names]
    return TopicRouteData(groups, [QueueData(name, 4, 4, 6) for name in names], **more)  # type: ignore[arg-type]


@pytest.mark.parametrize("quoted", [True, False])
@pytest.mark.parametrize(
    "found",
    [
        route(),
        route("b"),
        route("b", "", SPITEFUL, "ü"),
        route("b", order_topic_conf=SPITEFUL),
        route("b", topic_queue_mapping_by_broker={"b": {"queueDatas": [], 3: None, "brokerDatas": []}}),
    ],
)
def test_a_route_is_encoded_as_every_body(found: TopicRouteData, quoted: bool) -> None:
    assert encode_route(found, quoted_keys=quoted) == encode_body(found, quoted_keys=quoted)


def test_the_oldest_answers_leave_when_there_is_no_room() -> None:
    size = len(encode_body(route("b"), quoted_keys=True))
    answers = Answers(3 * size)
    for topic in "abcd":
        answers.put(topic, route("b"), True)
    assert [topic for topic in "abcd" if answers.get(topic, True)] == ["b", "c", "d"]
    answers.forget("c")
    answers.put("e", route("b"), True)
    assert [topic for topic in "abcde" if answers.get(topic, True)] == ["b", "d", "e"]
    answers.forget_all({"b", "x"})
    assert len(answers) == 2
    answers.forget_all()
    assert not answers._bytes


def topics(*names: str) -> TopicConfigSerializeWrapper:
    return TopicConfigSerializeWrapper(topic_config_table={name: TopicConfig(name) for name in names})


def test_what_a_name_server_keeps_has_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """A full name server still accepts a registration that it already knows."""
    monkeypatch.setattr(capacity, "BROKERS_MAX", 2)
    monkeypatch.setattr(capacity, "TOPICS_MAX", 4)
    monkeypatch.setattr(capacity, "QUEUES_MAX", 6)
    registry = Registry()

    def register(name: str, *names: str) -> str:
        member = BrokerMember("C", name, 0, f"{name}:1")
        refused = capacity.refusal(registry, member, (None,), topics(*names))
        if refused is None:
            registry.register(member, topics(*names), 0)
        return refused or ""

    assert register("a", "T", "U", "V", "W") == ""
    assert "no room" in register("b", "X", "T")
    assert "no room for 3 more" in register("b", "T", "U", "V")
    assert register("b", "T", "U") == ""
    assert register("a", "T", "U", "V", "W") == ""
    assert "knows 2 brokers" in register("c", "T", "U")
    assert "1000 characters" in register("b", "T", "U" * 1001)
    assert "1000 characters" in str(capacity.topic_refusal(registry, "U" * 1001))
    assert "no room" in str(capacity.topic_refusal(registry, "X"))
    assert capacity.topic_refusal(registry, "T") is None


def test_key_value_configuration_has_a_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.route.kv.CHARS_MAX", 10)
    monkeypatch.setattr("trmq.route.kv.ENTRY_CHARS", 0)
    table = KeyValues.from_json(b'{"configTable":{"n":{"a":"123"}}}', "file")
    table.put("n", "b", "12345")
    with pytest.raises(RemoteProtocolError, match="no room"):
        table.put("n", "c", "")
    table.put("n", "b", "1234")
    table.put("n", "c", "")
    table.delete("n", "a")
    table.put("m", "c", "123")


def test_a_namespace_has_a_length() -> None:
    with pytest.raises(RemoteProtocolError, match="characters"):
        KeyValues().put("n" * 250_000, "key", "value")


def test_answers_are_few_enough_to_be_forgotten_in_one_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.route.answers.encode_route", lambda found, quoted_keys: b"{}")
    answers, found = Answers(), route("b")
    for number in range(40_000):
        answers.put(str(number), found, True)
    assert len(answers) <= 20_000


def test_key_values_count_as_they_are_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trmq.route.kv.CHARS_MAX", 1000)
    with pytest.raises(RemoteProtocolError, match="no room"):
        KeyValues().put("n", "key", "\x01" * 200)


def test_names_have_a_size_together(monkeypatch: pytest.MonkeyPatch) -> None:
    """Three million of the longest names would take 12 GB."""
    monkeypatch.setattr(capacity, "NAMES_BYTES_MAX", 10_000, raising=False)
    registry, member = Registry(), BrokerMember("C", "a", 0, "a:1")
    one, two, three = (letter * 999 + "\U0001f600" for letter in "TUV")
    registry.register(member, topics(one, two), 0)
    list(registry.queues.wipe_write_perm("a"))
    assert capacity.refusal(registry, member, (), topics(one, two, "short")) is None
    assert "no room" in str(capacity.refusal(registry, member, (), topics(three)))
    assert "no room" in str(capacity.topic_refusal(registry, three, ["a"]))
    registry.delete_topic(one)
    assert capacity.refusal(registry, member, (), topics(three)) is None
    registry.unregister([member])
    assert registry.queues.names_bytes == 0


@pytest.mark.parametrize(("name", "fits"), [("x" * 127, True), ("x" * 900, False), ("\x01" * 127, False)], ids=["usual", "long", "escaped"])
def test_what_routes_repeat_of_a_broker_is_short(name: str, fits: bool) -> None:
    assert (capacity.refusal(Registry(), BrokerMember(name, name, 0, name), (name, name), topics("T", "U")) is None) == fits


def test_what_routes_repeat_of_all_brokers_has_a_size() -> None:
    registry, body = Registry(), topics("T", "U")
    real = [BrokerMember("DefaultCluster", f"broker-{n // 3}", n % 3, f"{n}.{'host' * 20}:10911") for n in range(3000)]
    false = [BrokerMember("C", f"{n}{'x' * 990}", 0, f"a:{n}") for n in range(1000)]
    for member in real + false:
        if member == false[500]:
            assert capacity.refusal(registry, member, (), body) is None
        registry.register(member, body, 0)
    for new in (BrokerMember("C", "new", 0, "new:1"), real[0]._replace(broker_name="renamed")):
        assert "the limit" in str(capacity.refusal(registry, new, (), body))
    assert "the limit" in str(capacity.refusal(registry, real[0], ("zone" * 200,), body))
    assert capacity.refusal(registry, real[1]._replace(broker_id=0), ("zone", real[1].address), body) is None
    registry.unregister(real + false)
    assert not registry.groups_bytes
