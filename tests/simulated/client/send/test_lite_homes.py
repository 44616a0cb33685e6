"""A lite topic stays at its broker group during an outage (P-LITE-2), and leaves a group that no longer has the parent topic."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress

import pytest
import trio

import trmq
from simulated.client.lab import running
from trmq.client.core import routes
from trmq.client.core.name_servers import NameServers
from trmq.client.core.roster import Roster
from trmq.client.core.routes import GONE_FOR_GOOD
from trmq.client.pop.lite_requests import referee
from trmq.wire.codes import ResponseCode

LITE = {"message.type": "LITE"}
NAMES = "stuvwx"


async def homes(producer) -> dict[str, str]:
    """The broker group of each lite topic that takes a message now."""
    found = {}
    for name in NAMES:
        with suppress(trmq.SendFailed):
            found[name] = (await producer.send("T", "m", lite_topic=name)).queue.broker_name
    return found


@asynccontextmanager
async def two_groups():
    """Also yields the lite topics of group a."""
    async with running("a", "b") as lab, lab.connect() as mq, mq.producer() as producer:
        await mq.admin.create_topic("T", queues=1, attributes=LITE)
        await trio.sleep(1)
        before = await homes(producer)
        assert set(before.values()) == {"a", "b"}
        yield lab, producer, {name: home for name, home in before.items() if home == "a"}


@pytest.mark.parametrize("down_s", [5, pytest.param(GONE_FOR_GOOD + 60, marks=pytest.mark.slow)])
async def test_no_lite_topic_moves_while_a_group_is_down(autojump_clock, down_s):
    async with two_groups() as (lab, producer, at_a):
        lab.crash("b")
        await trio.sleep(down_s)
        assert await homes(producer) == at_a


async def test_a_producer_that_starts_during_the_outage_moves_none(autojump_clock):
    async with two_groups() as (lab, _, at_a):
        lab.crash("b")
        await trio.sleep(5)
        async with lab.connect("later") as mq, mq.producer() as producer:
            assert await homes(producer) == at_a


async def test_a_retired_group_keeps_no_lite_topic(autojump_clock):
    async with two_groups() as (lab, producer, _), lab.connect("operator") as operator:
        lab.crash("b")
        await trio.sleep(5)
        await homes(producer)
        name_servers = operator.admin._instance.name_servers
        await name_servers.forget((await name_servers.roster()).groups["b"])
        await trio.sleep(15)
        assert await homes(producer) == dict.fromkeys(NAMES, "a")


async def test_a_group_without_the_parent_topic_keeps_no_lite_topic(autojump_clock):
    async with two_groups() as (lab, producer, _), lab.connect("operator") as operator:
        await operator.admin.delete_topic("T")
        await operator.admin.create_topic("T", queues=1, attributes=LITE, broker=lab.address("a"))
        await trio.sleep(40)
        assert await homes(producer) == dict.fromkeys(NAMES, "a")


async def test_a_send_waits_for_the_return_of_its_group(autojump_clock):
    async with two_groups() as (lab, producer, at_a):
        lab.crash("a")
        await trio.sleep(5)
        lab.nursery.start_soon(lab.start_broker, "a")
        sent = await producer.send("T", "m", lite_topic=min(at_a), timeout=10)
        assert sent.queue.broker_name == "a"


@pytest.fixture
def no_counts(monkeypatch):
    """The roster names no topics, as for Apache's brokers."""
    monkeypatch.setattr(Roster, "_with_topics", lambda self, name: [])


def before_the_roster(monkeypatch, step) -> None:
    roster = NameServers.roster

    async def delayed(self, **options):
        await step()
        return await roster(self, **options)

    monkeypatch.setattr(NameServers, "roster", delayed)


async def test_a_new_producer_sends_nothing_until_an_uncounted_group_is_retired(autojump_clock, no_counts):
    async with two_groups() as (lab, _, _):
        lab.crash("b")
        await trio.sleep(5)
        async with lab.connect("later") as mq, mq.producer() as producer:
            assert await homes(producer) == {}
            name_servers = mq.admin._instance.name_servers
            await name_servers.forget((await name_servers.roster()).groups["b"])
            await trio.sleep(15)
            assert await homes(producer) == dict.fromkeys(NAMES, "a")


async def test_a_remembered_count_lasts_while_the_roster_lists_the_group(autojump_clock, no_counts, monkeypatch):
    monkeypatch.setattr(routes, "GONE_FOR_GOOD", 10)
    async with two_groups() as (lab, producer, at_a):
        lab.crash("b")
        await trio.sleep(40)
        assert await homes(producer) == at_a


async def test_a_group_that_ran_without_the_topic_stops_no_send(autojump_clock, no_counts):
    async with running("a", "b", "c") as lab, lab.connect() as mq, mq.producer() as producer:
        for name in "ab":
            await mq.admin.create_topic("T", queues=1, attributes=LITE, broker=lab.address(name))
        await trio.sleep(40)
        at_a = {name: home for name, home in (await homes(producer)).items() if home == "a"}
        assert at_a
        for name in "bc":
            lab.crash(name)
        await trio.sleep(5)
        assert await homes(producer) == at_a


async def test_without_a_roster_a_group_keeps_its_lite_topics_only_for_a_while(autojump_clock, monkeypatch):
    async def refuse():
        raise trmq.RemoteRefused(ResponseCode.REQUEST_CODE_NOT_SUPPORTED, "no roster")

    monkeypatch.setattr(routes, "GONE_FOR_GOOD", 30)
    async with two_groups() as (lab, _, at_a), lab.connect("later") as mq, mq.producer() as producer:
        before_the_roster(monkeypatch, refuse)
        await homes(producer)
        lab.crash("b")
        await trio.sleep(5)
        assert await homes(producer) == at_a
        await trio.sleep(50)
        assert await homes(producer) == dict.fromkeys(NAMES, "a")


@pytest.mark.parametrize("error", [trmq.ConnectionLost("", definite=True), trmq.RemoteRefused(ResponseCode.SYSTEM_ERROR, "")])
async def test_a_new_producer_sends_nothing_before_it_has_read_the_roster(autojump_clock, monkeypatch, error):
    async def lose():
        raise error

    async with two_groups() as (lab, _, at_a):
        lab.crash("b")
        await trio.sleep(5)
        async with lab.connect("later") as mq, mq.producer() as producer:
            with monkeypatch.context() as patch:
                before_the_roster(patch, lose)
                assert await homes(producer) == {}
            assert await homes(producer) == at_a


@pytest.mark.parametrize("is_new", [False, True], ids=["homes known", "homes found meanwhile"])
async def test_enqueued_messages_do_not_wait_behind_a_group_that_is_down(autojump_clock, is_new):
    async with two_groups() as (lab, old, at_a), lab.connect("later") as mq, mq.producer() as new:
        producer = new if is_new else old
        lab.crash("b")
        await trio.sleep(5)
        await mq.admin._instance.route("T")
        stuck = [await producer.enqueue("T", "m", lite_topic=min(set(NAMES) - set(at_a))) for _ in range(5)]
        healthy = [await producer.enqueue("T", "m", lite_topic=min(at_a)) for _ in range(5)]
        offsets = [(await pending.result()).offset for pending in healthy]
        assert offsets == sorted(offsets)
        assert not stuck[1].done
        for pending in stuck:
            with pytest.raises(trmq.SendFailed):
                await pending.result()


async def test_a_send_with_an_unchanged_route_does_not_wait_for_the_roster(autojump_clock, monkeypatch):
    async with two_groups() as (lab, producer, at_a):
        lab.crash("b")
        await trio.sleep(5)
        await homes(producer)
        before_the_roster(monkeypatch, trio.sleep_forever)
        await trio.sleep(15)
        with trio.fail_after(1):
            await producer.send("T", "m", lite_topic=min(at_a))


async def test_the_lookup_outlasts_a_cancelled_send(autojump_clock, monkeypatch):
    async with two_groups() as (lab, _, at_a), lab.connect("later") as mq, mq.producer() as producer:
        before_the_roster(monkeypatch, lambda: trio.sleep(1.5))
        with trio.move_on_after(1):
            await producer.send("T", "m", lite_topic=min(at_a))
        with trio.fail_after(1):
            await producer.send("T", "m", lite_topic=min(at_a))


async def test_a_send_finds_a_master_that_returned_during_the_lookup(autojump_clock, monkeypatch):
    async with two_groups() as (lab, _, at_a), lab.connect("later") as mq, mq.producer() as producer:
        lab.crash("a")
        await trio.sleep(5)

        async def restart():
            monkeypatch.undo()
            await lab.start_broker("a")
            await mq.admin._instance.refresh("T")

        before_the_roster(monkeypatch, restart)
        sent = await producer.send("T", "m", lite_topic=min(at_a), timeout=10)
        assert sent.queue.broker_name == "a"


async def test_an_old_and_a_new_client_name_the_same_referee(autojump_clock):
    async with two_groups() as (lab, _, _), lab.connect("old") as old, lab.connect("new") as new:
        await old.admin._instance.route("T")
        lab.crash("b")
        await trio.sleep(5)
        for mq in (old, new):
            await mq.admin._instance.refresh("T")
            assert {referee(mq.admin._instance, "T", name) for name in NAMES} == {"a"}
