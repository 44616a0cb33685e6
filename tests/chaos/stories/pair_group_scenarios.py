"""Scenarios of consumer groups on a master and its slave: locks, commits, send-backs and delays. The master dies, is paused, is
unreachable, returns, or is replaced by its slave."""

from __future__ import annotations

from collections.abc import Iterator

import trio

from chaos.scenarios import SCENARIOS, cluster, scenario
from chaos.stories.consume_scenarios import fails
from trmq.message import MessageQueue
from trmq_lab.clients import TOPIC
from trmq_lab.cluster import Cluster
from trmq_lab.members import end, join, make_topic
from trmq_specs.history import FaultBegan, FaultsHealed, History

__all__ = ["SCENARIOS"]
RETRIES_END_S = 130.0


async def cut_off(lab: Cluster, member: str, node: str, seconds: float) -> None:
    for place in (member, node):
        lab.note(FaultBegan(place, "cut", trio.current_time()))
    lab.cut(member, node)
    await trio.sleep(seconds)
    lab.heal(member, node)
    lab.note(FaultsHealed(trio.current_time()))


async def swap(lab: Cluster, how: str) -> None:
    """The master dies, its slave is promoted, and the old master becomes the slave."""
    if how == "close":
        await lab.close("a0")
    else:
        getattr(lab, how)("a0")
    await lab.close("a1")
    await lab.start_broker("a1", broker_id=0)
    await lab.start_broker("a0", broker_id=1)


@scenario
def a_pair_under_a_group(seed: str, patient: bool) -> Iterator[History]:
    """Two groups consume; one always fails for some messages. The master suffers four kinds of fault, each while messages are in a handler,
    have failed, or are delayed."""
    for how in ("kill", "power", "pause", "cut"):

        async def story(lab: Cluster, how: str = how) -> None:
            await make_topic(lab, 2)
            one = await join(lab, "c1", good=fails("3", "8", until=1), takes_s=0.05, workers=2)
            await join(lab, "c2", good=fails("3", "8", until=1), takes_s=0.05)
            await join(lab, "c3", group="h", good=fails("5"), max_reconsume_times=2)
            await join(lab, "c4", "all", broadcasting=True)
            await lab.send_many(6)
            await trio.sleep(48)
            for level in (1, 2, 3):
                await lab.send("later", delay_level=level)
            for number in range(6, 12):
                await lab.send(str(number))
            if how == "pause":
                lab.pause("a0")
                await trio.sleep(8)
                lab.resume("a0")
            elif how == "cut":
                await cut_off(lab, "c1", "a0", 8)
            else:
                getattr(lab, how)("a0")
                await trio.sleep(8)
                await lab.start_broker("a0")
            await lab.send_many(4)
            await trio.sleep(20)
            await one.leave()
            await lab.send_many(4)
            await trio.sleep(RETRIES_END_S)
            for offset in (40, 50):
                await lab.probe.pull_from("a0", offset, hold_ms=4000)
            await end(lab)

        yield cluster({"a": 1}, story, f"{seed}/{how}", patient, sync=True, flush="SYNC_FLUSH")


@scenario
def a_slave_takes_over_under_a_group(seed: str, patient: bool) -> Iterator[History]:
    """The new master takes over offsets, retries and delayed messages. Messages that departed members finished are not repeated."""
    for how in ("close", "kill", "disk"):

        async def story(lab: Cluster, how: str = how) -> None:
            await make_topic(lab, 2)
            one = await join(lab, "c1", good=fails("3", until=1), takes_s=0.02)
            await lab.send_many(6)
            await lab.send("later", delay_level=3)
            await trio.sleep(11)
            await swap(lab, how)
            await trio.sleep(2)
            await lab.send_many(4)
            await join(lab, "c2", takes_s=0.02)
            await lab.send("soon", delay_level=1)
            await trio.sleep(45)
            await one.leave()
            await lab.send_many(4)
            await trio.sleep(80)
            await end(lab)

        yield cluster({"a": 1}, story, f"{seed}/{how}", patient, sync=True)


@scenario
def a_master_stops_while_its_slave_lags(seed: str, patient: bool) -> Iterator[History]:
    """The link is slow. Just before the stop, the master stores messages and delivers a delayed one. Then its slave takes over."""

    async def story(lab: Cluster) -> None:
        await make_topic(lab, 1)
        await join(lab, "c1")
        await trio.sleep(10)
        await lab.send("later", delay_level=2)
        await trio.sleep(4.7)
        lab.slow["a0", "a1"] = 0.8
        await lab.send_many(2)
        await trio.sleep(0.5)
        await swap(lab, "close")
        lab.slow.clear()
        await trio.sleep(80)
        await end(lab)

    yield cluster({"a": 1}, story, seed, patient)


@scenario
def in_order_across_a_swap(seed: str, patient: bool) -> Iterator[History]:
    """The master of an orderly group dies, its slave takes over, and the old master returns as a slave. One member still treats it as the
    master when the next member joins."""
    for how in ("kill", "power", "disk"):

        async def story(lab: Cluster, how: str = how) -> None:
            await make_topic(lab, 2)
            one = await join(lab, "c1", orderly=True, good=fails("2", until=2), takes_s=0.05, workers=2)
            for number in range(8):
                await lab.send(str(number), queue=MessageQueue(TOPIC, "a", number % 2))
            await trio.sleep(10)
            await swap(lab, how)
            await trio.sleep(35)
            for number in range(8):
                await lab.send(str(number), queue=MessageQueue(TOPIC, "a", number % 2))
            lab.cut("c1", "names")  # it must hear neither of its master's death nor of the new master
            getattr(lab, how)("a1")  # and back again: c1 knows a1 as the master
            await trio.sleep(45)  # its locks run out
            await lab.close("a0")
            await lab.start_broker("a0", broker_id=0)
            await lab.start_broker("a1", broker_id=1)
            await trio.sleep(0.3)
            two = await join(lab, "c2", orderly=True, takes_s=0.05, workers=2)
            await lab.send_many(6)
            await trio.sleep(20)
            lab.heal("c1", "names")
            await trio.sleep(5)
            await one.leave()
            await lab.send_many(4)
            await trio.sleep(65)
            await two.leave()
            await join(lab, "c3", orderly=True)
            await trio.sleep(65)
            await end(lab)

        yield cluster({"a": 1}, story, f"{seed}/{how}", patient, sync=True, flush="SYNC_FLUSH")


@scenario
def leaves_as_the_master_returns(seed: str, patient: bool) -> Iterator[History]:
    """A member leaves cleanly before it notices that the master has restarted. It must commit at the master, because the master never asks
    the slave for offsets."""
    for wait_s in (0.2, 0.6, 1.4):

        async def story(lab: Cluster, wait_s: float = wait_s) -> None:
            await make_topic(lab, 2)
            one = await join(lab, "c1", takes_s=0.05)
            await join(lab, "c2", takes_s=0.05)
            await lab.send_many(4)
            await trio.sleep(20)
            await lab.send_many(8)
            await lab.close("a0")
            await trio.sleep(2)
            await lab.start_broker("a0")
            await trio.sleep(wait_s)
            await one.leave()
            await trio.sleep(30)
            await lab.send_many(2)
            await trio.sleep(65)
            await end(lab)

        yield cluster({"a": 1}, story, f"{seed}/{wait_s}", patient, sync=True)
