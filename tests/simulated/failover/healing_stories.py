"""The stories for the page `healing`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from functools import partial

import trio

import trmq
from simulated.broker.pair import pair, put
from simulated.broker.timed import after
from simulated.client.lab import NAMES, ClusterRig, running
from simulated.failover import grey_stories
from simulated.failover.group import MODES, OK, group
from simulated.failover.steps import SMALL, outlive
from simulated.failover.stories import new_master, roles
from trmq.cluster_ops.survey.cluster import survey
from trmq.sim.determinism import run_seeded
from trmq_lab.elections.story import election
from trmq_lab.features.play import Run, play
from trmq_lab.testbed.plan import NEARLY_FULL, Plan
from trmq_lab.testbed.servers import log_spans
from trmq_specs import healing
from trmq_specs.elections import HEALS_S
from trmq_specs.history import Event, History

SCENARIOS: dict[str, Callable[[str, bool], Iterator[History]]] = dict(grey_stories.SCENARIOS)
SEEDS = 200
"""A patient caller stops at the first run that shows its bug."""
Told = Callable[[], Awaitable[list[Event]]]


def searched(kinds: tuple[str, ...], _seed: str, patient: bool) -> Iterator[History]:
    """The random search, with only some kinds of fault."""
    for seed in range(SEEDS if patient else 2):
        yield play(election(), Plan(seed, controllers=seed % 2, network_s=0.02, kinds=kinds, faults=8, push_consumers=True)).history


SCENARIOS["random_failovers"] = partial(searched, ("kill", "stop"))
SCENARIOS["random_nearly_full_slaves"] = partial(searched, (NEARLY_FULL, "stop"))


async def a_consumer_returns_two_masters_after_a_loss(run: Run) -> None:
    servers, clients = run.servers, run.clients
    consumer = run.start_consumer(poll_s=1.0, handle_s=0.0)
    await clients.send(roles(run)[0])
    for broker in servers.serving.values():
        await broker.opened.store_service.flush()
    await trio.sleep(61)  # a new group doubts all offsets
    for _ in range(3):
        await clients.send(roles(run)[0])
    await trio.sleep(0.02)
    run.faults.cut(consumer)
    for name in servers.brokers:
        servers.crash(name, "power", 0.0, "none")
    await servers.whole(HEALS_S)
    for _ in range(6):
        await clients.send(master := roles(run)[0])
    await trio.sleep(1)
    servers.crash(master)
    await new_master(run, master)
    await trio.sleep(1)


def after_a_loss(_seed: str, _patient: bool) -> Iterator[History]:
    for controllers in (0, 1):
        story = election(a_consumer_returns_two_masters_after_a_loss, flush_interval_commit_log=600_000)
        yield play(story, Plan(0, controllers=controllers)).history


SCENARIOS[a_consumer_returns_two_masters_after_a_loss.__name__] = after_a_loss


def story(told: Told) -> Told:
    SCENARIOS[told.__name__] = lambda seed, patient: iter([History(tuple(run_seeded(told, seed)), origin=told.__name__)])
    return told


async def returned(lab: ClusterRig, name: str) -> list[Event]:
    event = healing.ReplicaReturned(trio.current_time(), name)
    await trio.sleep(HEALS_S - 1)
    return [event, *log_spans({name: one for name, one in lab.brokers.items() if one.config.broker_name == "a"})]


async def outlived(mode: str) -> list[Event]:
    async with group(mode, **SMALL) as made:
        _, away, _ = await outlive(made)
        await made.start(away)
        return await returned(made.lab, away)


SCENARIOS["a_broker_outlives_retention"] = lambda seed, patient: (
    History(tuple(run_seeded(partial(outlived, mode), seed)), origin=mode) for mode in MODES
)


@story
async def a_master_comes_back_empty() -> list[Event]:
    async with pair() as two:
        for _ in range(3):
            await put(await two.client())
        two.lab.world.host("broker-a").crash("disk")
        emptied = await two.unwary_master()
        await put(await two.client())
        await emptied.change_role("SLAVE", 2)
        await two.lab.brokers["a1"].change_role("SYNC_MASTER")
        return await returned(two.lab, "a")


@story
async def a_slave_restarts_while_it_owes_a_commit() -> list[Event]:
    async def commit(host: str, offset: int) -> None:
        client = await two.client(host)
        await client.heartbeat()
        await client.commit("g", "T", 0, offset)
        await trio.sleep(healing.SAVED_S)
        two.lab.crash(host)

    async with pair() as two:
        for _ in range(9):
            await put(await two.client())
        await commit("a", 4)
        await commit("a1", 7)
        master, _ = await two.master(), await two.slave()
        await trio.sleep(3)
        return [healing.SlaveTookCommit(7, healing.SAVED_S), healing.MasterShowedOffset(master.offsets.query("g", "T", 0))]


@story
async def a_disk_fills_while_a_timer_waits_in_the_first_of_two_files() -> list[Event]:
    async with pair(slaves=0, broker_role="ASYNC_MASTER", mapped_file_size_commit_log=1 << 16) as one, one.lab.connect() as mq:
        client, broker = await one.client(), one.lab.brokers["a"]
        stored = int((await put(client, b"timer", TIMER_DELAY_MS="60000")).ext["msgId"][-16:], 16)
        assert [(await client.send("Other", bytes(2000))).code for _ in range(40)] == [OK] * 40
        await trio.sleep(6)
        events: list[Event] = [*log_spans({"a": broker})]
        broker.host.disk.capacity = int(broker.host.disk.used / 0.87)
        events.append(healing.TimersCounted((("timer", stored),), frozenset(body.decode() for body in await after(broker, 60))))
        if deletions := (await survey(mq, "a"))[0]["members"][0].get("deletions"):
            start, end = [int(word) for word in deletions["last"].partition(",")[0].split() if word.isdecimal()]
            events.append(healing.DeletionReported("a", start, end))
        return [*events, *log_spans({"a": broker})]


@story
async def a_name_server_and_a_group_are_down() -> list[Event]:
    async with running("a", "group-b") as lab:
        dead = f"{lab.world.host('dead').ip}:9876"
        lab.crash("group-b")
        await trio.sleep(1)
        async with trmq.connect(f"{NAMES}:9876;{dead}", host=lab.world.host("client")) as mq:
            problems = tuple(problem for found in await survey(mq, None) for problem in found["problems"])
            return [healing.StatusChecked((dead, "group-b"), problems)]
