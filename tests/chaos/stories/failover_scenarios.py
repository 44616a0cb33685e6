"""Failover scenarios with consumers that have read beyond the new master's log."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import trio

from chaos.scenarios import SCENARIOS, cluster, scenario
from chaos.stories.pair_scenarios import FLUSHES
from trmq.errors import ConnectionLost
from trmq_lab.clients import TOPIC
from trmq_lab.cluster import Cluster
from trmq_lab.members import end, join, make_topic
from trmq_specs.history import FaultBegan, FaultsHealed, History, TopicDrained

__all__ = ["SCENARIOS"]


@scenario
def read_on_then_switched(seed: str, patient: bool) -> Iterator[History]:
    """The slave is cut off, and a group reads ahead at the master, which dies. The slave takes over. Before any member finds it, it stores
    more, fewer or as many messages as were lost. Official clients do not report which messages they have read."""
    for stored, official in ((2, True), (6, True), (12, True), (12, False)):

        async def story(lab: Cluster, stored: int = stored, official: bool = official) -> None:
            await make_topic(lab, 1)
            await join(lab, "c1", official=official)
            await lab.send_many(6)
            await trio.sleep(8)
            lab.cut("a0", "a1")
            await lab.send_many(6)
            await trio.sleep(8)
            lab.machine("a0")
            lab.cut("c1", "a1")
            await lab.close("a1")
            await lab.start_broker("a1", broker_id=0)
            await lab.send_many(stored)
            lab.heal("c1", "a1")
            await trio.sleep(40)
            await lab.send_many(3)
            await trio.sleep(65)
            lab.note(TopicDrained("g", TOPIC, trio.current_time()))
            await end(lab)

        yield cluster({"a": 1}, story, f"{seed}/{stored}/{official}", patient)


@scenario
def read_on_then_anything(seed: str, patient: bool) -> Iterator[History]:
    """Like `read_on_then_switched`, with one more event before the first pull from the new master: the member reads from the old master
    (now a slave), or leaves, or the new master is killed and restarts with its clock an hour behind."""
    for then, official in (("reads at a slave", False), ("reads at a slave", True), ("leaves", False), ("clock", False), ("clock", True)):

        async def story(lab: Cluster, then: str = then, official: bool = official) -> None:
            await make_topic(lab, 1)
            one = await join(lab, "c1", official=official)
            await lab.send_many(6)
            await trio.sleep(8)
            lab.cut("a0", "a1")
            await lab.send_many(6)
            await trio.sleep(8)
            lab.kill("a0")
            lab.cut("c1", "a1")
            await lab.close("a1")
            lab.heal("a0", "a1")
            await lab.start_broker("a1", broker_id=0)
            await lab.send_many(14)
            if then == "reads at a slave":
                lab.cut("c1", "a0")
                await lab.start_broker("a0", broker_id=1)
                await trio.sleep(8)
                lab.heal("c1", "a0")
                await trio.sleep(75)
            elif then == "clock":
                lab.kill("a1")
                lab.world.hosts["a1"].clock.skew_ms = -3_600_000
                await lab.start_broker("a1", broker_id=0)
            lab.heal("c1", "a1")
            if then == "leaves":
                await one.leave()
                await join(lab, "c2")
            await trio.sleep(40)
            await lab.send_many(3)
            await trio.sleep(65)
            lab.note(TopicDrained("g", TOPIC, trio.current_time()))
            await end(lab)

        yield cluster({"a": 1}, story, f"{seed}/{then}/{official}", patient)


@scenario
def read_on_then_emptied(seed: str, patient: bool) -> Iterator[History]:
    """A single master loses its disk and restarts empty. Before any member finds it, it stores more or fewer messages than the group had
    read. In one run it is also killed; in another the members' clock is ahead of its own."""
    for stored, then in ((9, ""), (3, ""), (9, "killed"), (9, "clock")):

        async def story(lab: Cluster, stored: int = stored, then: str = then) -> None:
            await make_topic(lab, 1)
            lab.world.host("c1", "10.0.7.99").clock.skew_ms = 600_000 if then == "clock" else 0
            await join(lab, "c1", official=then != "clock")
            await lab.send_many(6)
            await trio.sleep(8)
            lab.cut("c1", "a0")
            lab.cut("c1", "names")  # the consumer must not see the topic disappear
            lab.disk("a0")
            await lab.start_broker("a0")
            with suppress(ConnectionLost):
                await lab.create_topic(1)  # over the old connection
            await make_topic(lab, 1)
            await lab.send_many(stored)
            if then == "killed":
                lab.kill("a0")
                await lab.start_broker("a0")
            lab.heal()
            await trio.sleep(40)
            await lab.send_many(3)
            await trio.sleep(65)
            lab.note(TopicDrained("g", TOPIC, trio.current_time()))
            await end(lab)

        yield cluster({"a": 0}, story, f"{seed}/{stored}/{then}", patient)


@scenario
def read_on_at_one_that_stood_in(seed: str, patient: bool) -> Iterator[History]:
    """A master dies, its slave takes over, and a group reads ahead there. Then the new master dies, and the first restarts as master.
    Before any member finds it, it stores more messages than the group had read ahead."""

    async def story(lab: Cluster) -> None:
        await make_topic(lab, 1)
        await join(lab, "c1", official=True)
        await lab.send_many(6)
        await trio.sleep(8)
        lab.kill("a0")
        await lab.close("a1")
        await lab.start_broker("a1", broker_id=0)
        await lab.send_many(3)
        await trio.sleep(8)
        for other in ("a0", "names"):
            lab.cut("c1", other)
        lab.kill("a1")
        await lab.start_broker("a0")
        await trio.sleep(2)
        await lab.send_many(6)
        lab.heal()
        await trio.sleep(40)
        await lab.send_many(3)
        await trio.sleep(65)
        lab.note(TopicDrained("g", TOPIC, trio.current_time()))
        await end(lab)

    yield cluster({"a": 1}, story, seed, patient)


@scenario
def reads_beside_a_slow_slave(seed: str, patient: bool) -> Iterator[History]:
    """A group reads while the slave is slow, is paused, is cut off, and returns."""
    for flush in FLUSHES:

        async def story(lab: Cluster) -> None:
            await make_topic(lab, 1)
            await join(lab, "c1")
            lab.slow["a0", "a1"] = lab.slow["a1", "a0"] = 0.3
            await lab.send_many(6)
            lab.pause("a1")
            await lab.send_many(2)
            lab.resume("a1")
            lab.slow.clear()
            lab.cut("a0", "a1")
            await lab.send_many(3)
            await trio.sleep(25)
            await lab.send_many(2)
            lab.heal()
            await trio.sleep(5)
            await lab.send_many(3)
            await trio.sleep(65)
            await end(lab)

        yield cluster({"a": 1}, story, f"{seed}/{flush}", patient, sync=True, flush=flush)


@scenario
def reads_as_a_slave_leaves(seed: str, patient: bool) -> Iterator[History]:
    """A group reads at a master with two slaves. The up-to-date slave dies, and the other is slow."""

    async def story(lab: Cluster) -> None:
        await make_topic(lab, 1)
        await join(lab, "c1")
        lab.slow["a0", "a2"] = lab.slow["a2", "a0"] = 0.3
        await lab.send_many(6)
        lab.kill("a1")
        await lab.send_many(6)
        await trio.sleep(5)
        await lab.start_broker("a1")
        await lab.send_many(3)
        await trio.sleep(65)
        await end(lab)

    yield cluster({"a": 2}, story, seed, patient, sync=True)


@scenario
def crowd_at_the_replication_port(seed: str, patient: bool) -> Iterator[History]:
    """Fake slaves exceed the connection limit, store nothing and acknowledge everything. Then the real slave returns, twice."""

    async def story(lab: Cluster) -> None:
        await lab.create_topic()
        await lab.send_many(3)
        lab.kill("a1")

        async def stand(stream: trio.abc.Stream) -> None:
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                while True:
                    await stream.send_all(lab.logs["a0"].end.to_bytes(8, "big"))
                    with trio.move_on_after(3):
                        while await stream.receive_some():
                            await stream.send_all(lab.logs["a0"].end.to_bytes(8, "big"))
                        return

        async with trio.open_nursery() as nursery:
            for _ in range(70):
                nursery.start_soon(stand, await lab.dial_ha("a0"))
            await trio.sleep(1)
            for again in (True, False):
                await lab.send_many(3)
                await lab.start_broker("a1")
                await trio.sleep(5)
                await lab.send_many(3)
                if again:
                    lab.kill("a1")
            await lab.finish()
            nursery.cancel_scope.cancel()

    yield cluster({"a": 1}, story, seed, patient, sync=True)


@scenario
def two_masters(seed: str, patient: bool) -> Iterator[History]:
    """A master is cut off or paused, and its slave is promoted against the manual's advice. Then the old master is reachable again."""
    for how in ("cut", "pause"):

        async def story(lab: Cluster, how: str = how) -> None:
            await lab.create_topic()
            await lab.send_many(3)
            if how == "pause":
                lab.pause("a0")
            else:
                for other in ("names", "a1"):
                    lab.cut("a0", other)
                lab.note(FaultBegan("a0", "cut", trio.current_time()))
            await lab.close("a1")
            await lab.start_broker("a1", broker_id=0)
            if how == "cut":
                await lab.probe.send_to("a0")
            await trio.sleep(5)
            if how == "pause":
                lab.resume("a0")
            else:
                lab.heal()
                lab.note(FaultsHealed(trio.current_time()))
            for _ in range(20):
                await lab.probe.send_to("a0")
                await lab.probe.send_to("a1")
                await trio.sleep(1)
            await lab.finish()

        yield cluster({"a": 1}, story, f"{seed}/{how}", patient, sync=True)


@scenario
def masters_fall_in_turn(seed: str, patient: bool) -> Iterator[History]:
    """A master dies; its slave takes over and dies too. The first restarts while name servers still list the second."""
    for how in ("power", "kill"):

        async def story(lab: Cluster, how: str = how) -> None:
            await lab.create_topic()
            await lab.send_many(3)
            await trio.sleep(70)
            lab.kill("a0")
            await lab.close("a1")
            await lab.start_broker("a1", broker_id=0)
            await lab.send_many(2)
            getattr(lab, how)("a1")
            await lab.start_broker("a0")
            await trio.sleep(240)
            await lab.send_many(2)
            await lab.start_broker("a1")
            await trio.sleep(20)
            await lab.send_many(2)
            await lab.finish()

        yield cluster({"a": 1}, story, f"{seed}/{how}", patient, sync=True)
