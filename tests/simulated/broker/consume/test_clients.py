"""The client registry: notifications, conflicts and expiry."""

from __future__ import annotations

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from simulated.broker.harness import running
from trmq.broker.services.clients import housekeeping, registry
from trmq.broker.services.clients.registry import ClientMembership, Clients
from trmq.broker.services.clients.subscription import from_heartbeat, parse
from trmq.common.message_filter import Filter
from trmq.errors import ConnectionLost, RemoteProtocolError
from trmq.message import tags_code
from trmq.remoting import Connection
from trmq.wire.bodies import decode_body, encode_body
from trmq.wire.bodies.client import ConsumerData, HeartbeatData, ProducerData, SubscriptionData
from trmq.wire.codes import RequestCode, ResponseCode


def member(conn: str, heard: float = 0.0) -> ClientMembership[str]:
    return ClientMembership(conn, f"id-{conn}", "JAVA", 493, heard)


def data(*topics: tuple[str, int], group: str = "g", model: str = "CLUSTERING") -> ConsumerData:
    subscriptions = [SubscriptionData(topic=topic, sub_string="*", sub_version=version) for topic, version in topics]
    return ConsumerData(group_name=group, message_model=model, subscription_data_set=subscriptions)


def test_a_group_has_left_a_topic_when_its_last_running_member_has() -> None:
    clients: Clients[str] = Clients()
    for name in "abc":
        clients.register_consumer(data(("T", 1), ("U", 1)), member(name))
    for name in "abc":
        assert not clients.has_left("g", "T")
        clients.register_consumer(data(("U", 1)), member(name))
    assert clients.has_left("g", "T")


def test_a_new_member_or_topic_is_a_change_and_a_repeated_heartbeat_is_not() -> None:
    clients: Clients[str] = Clients()
    assert clients.register_consumer(data(("T", 1)), member("a"))
    assert not clients.register_consumer(data(("T", 1)), member("a", 30.0))
    assert clients.register_consumer(data(("T", 1)), member("b"))
    assert clients.register_consumer(data(("T", 1), ("U", 1)), member("a"))
    assert clients.register_consumer(data(("U", 1)), member("a"))
    assert list(clients.consumers["g"].subscriptions) == ["U"]
    assert clients.consumers["g"].client_ids == ["id-a", "id-b"]


def test_the_cpp_client_writes_enums_as_numbers_and_numbers_as_texts() -> None:
    """Regression: the broker understood only enum names, so it refused the C++ client's consumers."""
    consumer = (
        b'{"consumeFromWhere":4,"consumeType":1,"groupName":"g","messageModel":%d,"subscriptionDataSet":[{"codeSet":[0],"subString":"A",'
        b'"subVersion":"1796086233777","tagsSet":["A"],"topic":"T"}]}'
    )
    for model, broadcasting in ((1, False), (0, True)):
        found = decode_body(b'{"clientID":"8093-127.0.0.1@DEFAULT","consumerDataSet":[%s]}\n' % (consumer % model), HeartbeatData)
        clients: Clients[str] = Clients()
        assert clients.register_consumer(found.consumer_data_set[0], member("a"))
        group = clients.consumers["g"]
        assert (group.consume_type, group.consume_from_where) == ("CONSUME_PASSIVELY", "CONSUME_FROM_FIRST_OFFSET")
        assert group.broadcasting is broadcasting
        assert group.subscriptions["T"].version == 1796086233777
    for ordinal in (2, -1):
        with pytest.raises(RemoteProtocolError, match="messageModel"):
            decode_body(b'{"clientID":"i","consumerDataSet":[%s]}' % (consumer % ordinal), HeartbeatData)


def test_since_when_a_consumer_is_there() -> None:
    clients: Clients[str] = Clients()
    clients.register_consumer(data(("T", 1_700_000_000_007), ("U", 1_700_000_000_005)), member("a"))
    clients.register_consumer(data(), member("a"), without_subscriptions=True)
    clients.register_consumer(data(("T", 1_796_086_233_777_000_000)), member("go"))
    clients.register_consumer(data(("T", 1_796_086_233)), member("seconds"))
    clients.register_consumer(data(("T", 1)), member("counts"))
    since = [one.since_ms for one in clients.consumers["g"].members.values()]
    assert since == [1_700_000_000_005, 1_796_086_233_777, 1_796_086_233_000, 0]


def test_a_newer_subscription_replaces_an_older_one_only() -> None:
    clients: Clients[str] = Clients()
    clients.register_consumer(data(("T", 5)), member("a"))
    clients.register_consumer(data(("T", 4)), member("b"))
    assert clients.consumers["g"].subscriptions["T"].version == 5
    clients.register_consumer(data(("T", 6)), member("b"))
    assert clients.consumers["g"].subscriptions["T"].version == 6


def test_a_heartbeat_without_subscriptions_leaves_them_alone() -> None:
    clients: Clients[str] = Clients()
    clients.register_consumer(data(("T", 5)), member("a"))
    assert not clients.register_consumer(data(), member("a", 30.0), without_subscriptions=True)
    assert "T" in clients.consumers["g"].subscriptions


def test_the_last_member_takes_the_group_with_it() -> None:
    clients: Clients[str] = Clients()
    clients.register_consumer(data(("T", 1)), member("a"))
    clients.register_producer("p", member("a"))
    assert clients.drop("a") == ["g"]
    assert not clients.consumers
    assert not clients.producers
    assert clients.drop("a") == []


def test_unregistering_from_one_group_keeps_the_others() -> None:
    clients: Clients[str] = Clients()
    clients.register_consumer(data(("T", 1), group="g"), member("a"))
    clients.register_consumer(data(("T", 1), group="h"), member("a"))
    assert clients.unregister_consumer("g", "a")
    assert not clients.unregister_consumer("g", "a")
    assert list(clients.consumers) == ["h"]
    assert clients.groups_of_topic("T") == ["h"]


def test_only_who_is_silent_in_every_group_is_silent() -> None:
    clients: Clients[str] = Clients(expiry_s=120.0)
    clients.register_consumer(data(("T", 1)), member("a", 0.0))
    clients.register_producer("p", member("a", 50.0))
    clients.register_producer("p", member("b", 0.0))
    assert clients.silent(120.0) == []
    assert clients.silent(121.0) == ["b"]
    assert clients.silent(171.0) == ["a", "b"]


def test_tags_become_codes() -> None:
    announced = SubscriptionData(topic="T", sub_string="A || B", tags_set=["A", "B"], code_set=[65, 66])
    assert from_heartbeat(announced).filter == Filter(frozenset({65, 66}))
    assert from_heartbeat(SubscriptionData(topic="T", sub_string="A", tags_set=["A"])).filter == Filter(frozenset({tags_code("A")}))
    assert from_heartbeat(SubscriptionData(topic="T", sub_string="*")).filter is None
    assert parse("T", " A||B ", "TAG").filter == Filter(frozenset({65, 66}))
    assert parse("T", None, None).filter is None


def test_an_expression_without_a_tag_is_refused() -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        parse("T", " || ", "TAG")
    assert caught.value.response_code == ResponseCode.SUBSCRIPTION_PARSE_FAILED


def test_groups_members_and_subscriptions_have_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any client can send any number of heartbeats with any content."""
    monkeypatch.setattr(registry, "GROUPS_MAX", 3)
    monkeypatch.setattr(registry, "MEMBERS_MAX", 5)
    monkeypatch.setattr(registry, "GROUP_WEIGHT_MAX", 50)
    monkeypatch.setattr(registry, "WEIGHT_MAX", 100)
    clients: Clients[str] = Clients()
    for group in "abc":
        clients.register_producer(group, member("a"))
    with pytest.raises(RemoteProtocolError, match="3 groups at most"):
        clients.register_producer("d", member("a"))
    clients.register_producer("a", member("a", 30.0))
    clients.register_consumer(data(("T", 1)), member("b"))
    clients.register_producer("a", member("b"))
    with pytest.raises(RemoteProtocolError, match="5 members, the limit"):
        clients.register_producer("a", member("c"))
    assert clients.drop("a", 2) == []
    assert "a" in clients
    assert clients.drop("a", 2) == []
    assert "a" not in clients
    topics = [(f"T{n}", 1) for n in range(12)]
    for _ in range(3):
        clients.register_consumer(data(*topics), member("b"))
    with pytest.raises(RemoteProtocolError, match="no room"):
        clients.register_consumer(data(*topics, ("U", 1), group="h"), member("c"))
    clients.register_consumer(data(*topics, group="h"), member("c"))
    with pytest.raises(RemoteProtocolError, match="no room"):
        clients.register_consumer(data(("T", 1), group="i"), member("d"))
    clients.drop("b")
    clients.register_consumer(data(("T", 1), group="i"), member("d"))


async def test_a_group_that_is_refused_takes_no_other_one_with_it(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "GROUP_TOPICS_MAX", 2)
    async with running() as lab:
        client = await lab.client()
        groups = [data(("T", 1), ("U", 1), ("V", 1), group="large"), data(("T", 1), group="small")]
        beat = HeartbeatData(client_id="c", consumer_data_set=groups, producer_data_set=[ProducerData("p")])
        answer = await client.ask(RequestCode.HEART_BEAT, None, encode_body(beat))
        assert answer.code == ResponseCode.SYSTEM_BUSY
        assert answer.remark == (
            "group large: there is no room for so many topics and tags: the broker limits the subscriptions of each consumer group, and of "
            "all together; subscribe to fewer"
        )
        assert (list(lab.broker.clients.consumers), list(lab.broker.clients.producers)) == (["small"], ["p"])


def test_a_group_may_subscribe_to_thousands_of_tags() -> None:
    tags = [f"tag-{number:04d}" for number in range(30)]
    topics = [SubscriptionData(topic=f"table-{n}", sub_string=" || ".join(tags), tags_set=tags, code_set=[*range(30)]) for n in range(700)]
    clients: Clients[str] = Clients()
    clients.register_consumer(ConsumerData(group_name="g", subscription_data_set=topics), member("a"))


async def test_a_connection_leaves_many_groups_in_steps(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(housekeeping, "AT_ONCE", 10)
    async with running() as lab:
        client = await lab.client()
        await client.send()
        groups = b",".join(b'{"groupName":"p%d"}' % number for number in range(95))
        await client.ask(RequestCode.HEART_BEAT, None, b'{"clientID":"c","producerDataSet":[' + groups + b"]}")

        async def pull() -> None:
            with pytest.raises(ConnectionLost):
                await client.pull(offset=1, sys_flag=2 | 4)

        async with trio.open_nursery() as nursery:
            for _ in range(35):
                nursery.start_soon(pull)
            await wait_all_tasks_blocked()
            assert len(lab.broker.holds.holds) == 35
            ended = lab.broker.housekeeping.ended
            left = []

            def watched(conn: Connection) -> None:
                ended(conn)
                left.append((len(lab.broker.holds.holds), len(lab.broker.clients.producers)))

            lab.broker.housekeeping.ended = watched  # type: ignore[method-assign]
            next(iter(lab.broker.clients.producers["p0"])).close_soon("test")
        await wait_all_tasks_blocked()
        assert left == [(25, 85)]
        assert len(lab.broker.holds.holds) == len(lab.broker.clients.producers) == 0


def test_a_subscription_that_stays_counts_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "WEIGHT_MAX", 150)
    large = [SubscriptionData("T", "x", code_set=list(range(100)), sub_version=2)]
    clients: Clients[str] = Clients()
    clients.register_consumer(ConsumerData("g", subscription_data_set=large), member("a"))
    clients.register_consumer(data(("T", 1)), member("a"))
    with pytest.raises(RemoteProtocolError, match="no room"):
        clients.register_consumer(ConsumerData("h", subscription_data_set=large), member("a"))
    clients.register_consumer(data(("T", 3)), member("a"))
    assert clients.register_consumer(ConsumerData("h", subscription_data_set=large), member("a"))


def test_members_with_long_names_count_as_several(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "MEMBERS_MAX", 5)
    clients: Clients[str] = Clients()
    renamed = ClientMembership("b", "x" * 1000, "JAVA", 493, 0.0)
    for _ in range(2):
        clients.register_producer("x" * 1000, member("a"))
        clients.register_producer("p", member("b"))
    for one in member("c"), renamed:
        with pytest.raises(RemoteProtocolError, match="the limit"):
            clients.register_producer("p", one)
    clients.drop("a")
    for one in member("c"), renamed:
        clients.register_producer("p", one)
