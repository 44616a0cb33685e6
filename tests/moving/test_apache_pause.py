"""Apache's broker refuses failed messages while it is read-only, and Go's client drops them. Here the drain takes `a` for such a broker."""

import pytest

from moving.steps import drain, two_groups
from trmq.client.admin.tables import Connections
from trmq.errors import ConfigError
from trmq.message import WRITE
from trmq.moving import Ordered
from trmq.moving.broker_group import BrokerGroup

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def a_is_of_apache(monkeypatch):
    monkeypatch.setattr(BrokerGroup, "separates_routes", property(lambda broker: broker.name != "a"))
    monkeypatch.setattr(BrokerGroup, "is_earlier_trmq", False)


def connect_go(monkeypatch, when):
    async def consumers(broker):
        return {"billing": Connections(["member"], ["orders"], False, frozenset({"GO"}))} if when(broker) else {}

    monkeypatch.setattr(BrokerGroup, "consumers", consumers)


async def test_a_go_consumer_that_starts_during_a_pause_ends_it_and_the_drain(autojump_clock, monkeypatch):
    connect_go(monkeypatch, lambda broker: not broker.is_writable)
    async with two_groups() as (lab, mq, _):
        await mq.admin.create_topic("steps", queues=1, order=True)
        with pytest.raises(ConfigError, match="billing started during the pause"):
            await drain(mq, ordered=Ordered.pause)
        assert lab.brokers["b"].topics.get("steps").perm & WRITE


async def test_a_go_consumer_can_give_messages_back_before_the_pause_is_over(autojump_clock, monkeypatch):
    connect_go(monkeypatch, lambda broker: not broker.is_writable)
    async with two_groups() as (lab, mq, _):
        await mq.admin.create_topic("steps", queues=1, order=True)
        await drain(mq, seconds=10, ordered=Ordered.pause)
        assert lab.brokers["a"].writable
        assert not lab.brokers["b"].topics.get("steps").perm & WRITE
