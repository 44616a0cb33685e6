"""Apache's broker refuses failed messages while it is read-only, and Go's client drops them. Here the drain takes `a` for such a broker."""

import pytest
import trio

from simulated.moving.steps import drain, two_groups
from support.patching import replace_handler
from trmq.broker.serving.handlers.admin.runtime_info import runtime_info
from trmq.client.admin.tables import Connections
from trmq.cluster_ops.moving import DrainOptions, MoveContext, Ordered
from trmq.cluster_ops.moving.broker_group import BrokerGroup, has_withdrawn_topics
from trmq.cluster_ops.moving.drain import Drain
from trmq.errors import ConfigError
from trmq.message import WRITE
from trmq.remoting import Job
from trmq_lab.reporter import Lines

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


async def test_no_pause_begins_while_a_go_consumer_is_connected(autojump_clock, monkeypatch):
    connect_go(monkeypatch, lambda broker: True)
    async with two_groups() as (_, mq, _):
        await mq.admin.create_topic("steps", queues=1, order=True)
        with pytest.raises(ConfigError, match=r"nothing was changed.*the Go consumers of billing"):
            await drain(mq, ordered=Ordered.pause)


async def test_no_pause_begins_while_a_group_that_has_only_retries_is_stopped(autojump_clock):
    async with two_groups() as (lab, mq, _):
        await mq.admin.create_topic("steps", queues=1, order=True)
        await mq.admin.create_group("billing")
        lab.brokers["a"].offsets.commit("billing", "%RETRY%billing", 0, 0)
        with pytest.raises(ConfigError, match="the stopped groups billing"):
            await drain(mq, ordered=Ordered.pause)


async def test_a_late_message_reopens_the_broker_without_a_wait(autojump_clock, monkeypatch):
    found_late, look = [], Drain._look

    async def drained_and_then_not(self):
        if found_late:
            return await look(self)
        if self._is_closing:
            found_late.append(not lab.brokers["a"].writable)
            scope.deadline = trio.current_time() + 1.5  # before the next regular look
        return not found_late

    monkeypatch.setattr(Drain, "_look", drained_and_then_not)
    async with two_groups() as (lab, mq, _):
        with trio.CancelScope() as scope:
            await Drain(MoveContext(mq, Lines()), ["a"], DrainOptions()).run()
        assert found_late == [True]
        assert lab.brokers["a"].writable


async def test_a_drain_ends_although_the_broker_needs_seconds_for_its_runtime_info(autojump_clock, monkeypatch):
    def slowly(round_, conn, command):
        async def answer():
            await trio.sleep(5)
            return runtime_info(round_, conn, command)

        return Job(answer)

    replace_handler(monkeypatch, runtime_info, slowly)
    async with two_groups() as (_, mq, _):
        _, has_ended = await drain(mq, seconds=400)
        assert has_ended


async def test_its_topics_show_that_it_is_being_drained(autojump_clock):
    async with two_groups() as (lab, mq, _):
        writable = {"brokerPermission": "6"}
        assert not await has_withdrawn_topics(mq.admin, lab.address("a"), writable)
        await drain(mq, seconds=20)
        assert await has_withdrawn_topics(mq.admin, lab.address("a"), writable)
