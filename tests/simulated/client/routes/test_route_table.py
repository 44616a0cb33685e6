"""Routes that change while a client runs: how soon it sees them."""

from __future__ import annotations

import attrs
import pytest
import trio
import trio.testing

from simulated.client.lab import pair, running
from trmq.client.core.routes import GONE_FOR_GOOD, TopicRoute, keep_groups, masterless
from trmq.message import MessageQueue

Clock = trio.testing.MockClock


def route(**brokers: dict[int, str]) -> TopicRoute:
    return TopicRoute("T", (), (), brokers)


def test_which_groups_are_without_a_master() -> None:
    both = route(a={0: "a0", 1: "a1"}, b={0: "b0"})
    assert masterless({}, None, both, 0) == {}
    assert masterless({}, both, route(a={1: "a1"}, b={0: "b0"}), 5) == {"a": 5}
    gone = masterless({"a": 5.0}, both, route(b={0: "b0"}), 7)
    assert gone == {"a": 5}, "a group that is missing altogether counts too, since it was first missed"
    assert masterless(gone, route(b={0: "b0"}), route(b={0: "b0"}), 9) == {"a": 5}, "not only right after the change"
    assert masterless(gone, route(b={0: "b0"}), both, 9) == {}, "back"
    assert masterless({}, both, None, 3) == {"a": 3, "b": 3}, "the whole topic is unknown: all its brokers may be restarting"
    assert masterless({"a": 5.0}, None, route(b={0: "b0"}), 5 + GONE_FOR_GOOD) == {}, "taken away on purpose"
    assert masterless({"a": 5.0}, None, route(a={1: "a1"}), 5 + GONE_FOR_GOOD) == {"a": 5}, "its slave is there: still looked for"


async def test_a_broker_that_lives_keeps_its_queues_when_a_name_server_was_restarted(autojump_clock: Clock) -> None:
    """Apache's brokers register there again within 30 s. A key must not change its queue meanwhile. A dead broker is dropped."""
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=2)
        keys = "abcdefgh"
        before = [(await producer.send("T", "m", sharding_key=key)).queue for key in keys]
        assert len(set(before)) > 2
        lab.world.host("names").crash("kill")
        lab.world.net.cut("broker-b", "names")
        await lab.start_names()
        for _ in range(3):
            await trio.sleep(12)
            assert [(await producer.send("T", "m", sharding_key=key)).queue for key in keys] == before
        lab.crash("b")
        await trio.sleep(12)
        assert {queue.broker_name for queue in await producer.queues("T")} == {"a"}


async def test_a_topic_that_moved_to_other_brokers_is_found_there(autojump_clock: Clock) -> None:
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer(group="p") as producer, lab.connect("operator") as operator:
        await mq.admin.create_topic("T", queues=2)
        for key in "abcdefgh":
            await producer.send("T", "m", sharding_key=key)
        await operator.admin.delete_topic("T")
        await operator.admin.create_topic("T", queues=2, broker=lab.address("a"))
        await trio.sleep(40)
        assert {(await producer.send("T", "m", sharding_key=key)).queue.broker_name for key in "abcdefgh"} == {"a"}


def test_the_queues_of_a_group_are_kept_in_order() -> None:
    queues = tuple(MessageQueue("T", name, number) for name in "ab" for number in range(2))
    old, new = TopicRoute("T", queues, queues, {"a": {0: "a0"}, "b": {0: "b0"}}), TopicRoute("T", queues[2:], queues[2:], {"b": {0: "b0"}})
    assert keep_groups(old, new, {"a"}) == old
    assert keep_groups(old, new, set()) == new
    ordered = attrs.evolve(new, publish=queues[::-1])
    assert keep_groups(old, ordered, {"a"}).publish == queues[::-1], "an order configuration names the queues of all"


@pytest.mark.parametrize("others", [("b",), ()])
async def test_a_group_that_was_gone_altogether_is_found_within_ten_seconds(others: tuple[str, ...], autojump_clock: Clock) -> None:
    """A manual switchover leaves a group without brokers for a moment. Regression: a client that asked just then waited 30 s."""
    async with running("a", *others) as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send("T", "m")
        for downtime in (1.0, 7.0, 16.0):
            old = lab.address("a")
            lab.crash("a")
            await trio.sleep(downtime)
            await lab.start_broker("a", listen_port=lab.brokers["a"].address[1] + 10)  # a new address, known only from the route
            new = lab.address("a")
            assert new != old
            await trio.sleep(11)
            known = mq._instance.known_route("T")
            assert known is not None
            assert known.address("a") == new


@pytest.mark.slow
@pytest.mark.parametrize("downtime", [20.0, 23.0, 26.0, 29.0])
async def test_a_master_that_the_name_servers_had_dropped_is_found_where_it_was(downtime: float, autojump_clock: Clock) -> None:
    """Regression: clients checked only the route, every ten seconds. Meanwhile consumers disagreed on the queue assignment."""
    async with pair("b") as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send("T", "m")
        lab.crash("a")
        await trio.sleep(downtime)
        dropped = mq._instance.known_route("T")
        assert dropped is not None
        assert dropped.address("a") is None
        await lab.start_master()
        await trio.sleep(2.5)
        known = mq._instance.known_route("T")
        assert known is not None
        assert known.address("a") == lab.address("a")


@pytest.mark.slow
async def test_each_loss_is_looked_at_soon_however_long_another_one_lasts(autojump_clock: Clock) -> None:
    async with running("a", "b", "c") as lab, lab.connect() as mq, mq.producer(group="p") as producer:
        await mq.admin.create_topic("T", queues=1)
        await producer.send("T", "m")
        lab.crash("a")
        await trio.sleep(35)  # by now the client asks for that broker every ten seconds
        lab.crash("b")
        await trio.sleep(3.5)
        known = mq._instance.known_route("T")
        assert known is not None
        assert set(known.brokers) == {"c"}


def test_keeping_a_group_does_not_compare_each_queue_with_each() -> None:
    compared = []

    class Name(str):
        __hash__ = str.__hash__

        def __eq__(self, other: object) -> bool:
            compared.append(other)
            return super().__eq__(other)

    queues = tuple(MessageQueue("T", Name(name), number) for name in "ab" for number in range(200))
    old, new = TopicRoute("T", queues, (), {"a": {}, "b": {}}), TopicRoute("T", queues[200:], (), {"b": {}})
    assert keep_groups(old, new, {"a"}) == old
    assert len(compared) < 10 * len(queues)
