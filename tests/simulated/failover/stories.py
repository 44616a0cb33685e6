"""Short stories of a group that elects its master. Each leads straight to one dangerous moment of a failover."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import trio

from simulated.failover.group import damaging
from trmq_lab.elections.story import election
from trmq_lab.features.play import Run, Story, play
from trmq_lab.group_clients.locks import Members
from trmq_lab.group_clients.tables import ENTRIES, Operator
from trmq_lab.testbed.nodes import Stop, until
from trmq_lab.testbed.plan import Plan
from trmq_specs.elections import LogDamaged
from trmq_specs.history import FaultBegan, History

SCENARIOS: dict[str, Callable[[str, bool], Iterator[History]]] = {}
"""Name -> the histories for a seed. A patient caller gets several schedules."""
PATIENCE_S = 4.0
NO_FLUSH = {"flush_interval_commit_log": 60_000}


def story(*modes: str, config: dict[str, Any] | None = None, **plan: Any) -> Callable[[Story], Story]:
    def register(told: Story) -> Story:
        for mode in modes:

            def histories(_seed: str, patient: bool, mode: str = mode) -> Iterator[History]:
                for seed in range(5 if patient else 1):
                    planned = Plan(seed, controllers=int(mode == "controller"), patience_s=PATIENCE_S, **plan)
                    played = play(election(told, **config or {}), planned)
                    assert patient or not played.failures, played.failures
                    yield played.history

            SCENARIOS[f"{told.__name__}/{mode}"] = histories
        return told

    return register


def roles(run: Run) -> list[str]:
    """The master, then the slaves."""
    return sorted(run.servers.brokers, key=lambda name: name not in run.servers.masters())


async def new_master(run: Run, *but: str) -> str:
    """The next master. If none comes, any other broker."""

    def found() -> list[str]:
        return [name for name in run.servers.masters() if name not in but]

    await until(found, PATIENCE_S)
    return (found() or [name for name in run.servers.brokers if name not in but])[0]


def part(run: Run, node: str, *others: str) -> None:
    """Cut links and end their connections, so that nobody waits for a timeout."""
    run.faults.cut(node, *others)
    for other in others or run.servers.nodes:
        run.servers.world.net.reset(node, other)


def once(run: Run, wanted: str, strike: Callable[[str], object], when: Callable[[], bool] = lambda: True) -> trio.Event:
    """Strike in the step in which the moment comes."""
    struck = trio.Event()

    def seen(moment: str, node: str) -> None:
        if moment == wanted and not struck.is_set() and when():
            struck.set()
            strike(node)

    run.servers.on_moment = seen
    return struck


@story("controller", "vote", config={"slave_timeout": 1000, "controller_heartbeat_timeout_ms": 700})
async def the_master_is_cut_off(run: Run) -> None:
    old, clients = roles(run)[0], run.clients
    await clients.send(old)
    run.faults.cut(old)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(clients.send, old)
        await trio.sleep(0.05)
        await clients.read(old)
        part(run, old)
        new = await new_master(run, old)
        nursery.start_soon(clients.send, old)
        for _ in range(3):
            await clients.send(new)


@story("controller", config={"slave_timeout": 200}, applications=True, brokers=2)
async def the_master_dies_with_an_unconfirmed_record(run: Run) -> None:
    old, slave = roles(run)
    run.faults.cut(old, slave)
    await run.clients.send(old)
    run.servers.crash(old)
    run.servers.world.net.reset(old, slave)
    await new_master(run, old)


@story("controller")
async def a_record_reaches_one_of_two_slaves(run: Run) -> None:
    servers, clients = run.servers, run.clients
    old, near, far = roles(run)
    run.faults.cut(far, old, near)
    servers.nursery.start_soon(clients.send, old)
    await trio.sleep(0.4)
    await clients.read(near)
    servers.crash(near, down_s=0.2)
    await trio.sleep(0.01)
    servers.crash(old)
    await new_master(run, old, near)
    await until(lambda: near in servers.serving, PATIENCE_S)
    await clients.read(near)
    await clients.send(far)


@story("vote")
async def an_answer_is_lost(run: Run) -> None:
    old, clients = roles(run)[0], run.clients
    await clients.send(old)
    run.faults.cut(old, "client", one_way=True)
    await clients.send(old, body := clients.new_body())  # to its timeout: the healing would deliver the answer
    run.servers.crash(old)
    await clients.send(await new_master(run, old), body)


async def _only_a_lagging_broker_runs(run: Run, how: Stop, seconds: float) -> None:
    old, near, far = roles(run)
    await run.clients.send(old)
    part(run, old, far)
    await run.clients.send(old)
    run.servers.crash(old)
    run.servers.crash(near, how, down_s=0.1)
    await until(run.servers.masters, seconds)
    await trio.sleep(0.2)


@story("controller", "vote")
async def a_lagging_slave_outlives_the_others(run: Run) -> None:
    await _only_a_lagging_broker_runs(run, "kill", PATIENCE_S)


@story("vote")
async def the_second_copy_is_wiped(run: Run) -> None:
    await _only_a_lagging_broker_runs(run, "disk", 1.5)


@story("controller", "vote")
async def the_second_copy_is_damaged(run: Run) -> None:
    await trio.sleep(0.5)  # before its second heartbeat, a controller would wait for the dead master
    servers, (old, near, far) = run.servers, roles(run)
    part(run, old, far)
    await run.clients.send(old)
    await trio.sleep(0.05)
    with damaging(servers.serving[near], lambda: run.faults.cut(old, near, one_way=True)):
        await run.clients.send(old)
    servers.events += FaultBegan(near, "damage", trio.current_time()), LogDamaged(near, trio.current_time())
    servers.crash(old)
    servers.world.net.reset(old, near)
    await trio.sleep(1.5)
    servers.crash(near, down_s=0.0)
    await until(servers.masters, 2.5)


@story("vote", sync_flush=True)
async def the_power_fails_while_a_wiped_voter_catches_up(run: Run) -> None:
    """Its vote reaches the disk sooner than its log."""
    servers, (old, near, far) = run.servers, roles(run)
    part(run, old, far)
    await run.clients.send(old)
    end = servers.serving[old].store.max_phy
    servers.crash(near, "disk", down_s=0.0)
    await until(lambda: near in servers.serving, PATIENCE_S)
    servers.world.hosts[near].disk.latency = lambda op, path: 0.5 * path.startswith("commitlog/")
    await until(lambda: servers.serving[near].store.max_phy >= end, PATIENCE_S)
    await trio.sleep(0.2)
    servers.crash(old)
    servers.crash(near, "power", down_s=0.1, kept="none")
    await until(servers.masters, 2.5)
    await trio.sleep(0.2)


@story("vote")
async def an_old_record_reaches_a_majority(run: Run) -> None:
    """Figure 8 of the Raft paper."""
    servers, clients, first = run.servers, run.clients, roles(run)[0]
    await clients.read(first)  # it creates its group, and that record must not be one of a later epoch
    await trio.sleep(0.05)
    run.faults.cut(first)
    servers.nursery.start_soon(clients.send, first)
    await trio.sleep(0.05)
    once(run, "a new master", run.faults.cut)
    servers.crash(first)
    part(run, first)
    second = await new_master(run, first)
    servers.nursery.start_soon(clients.send, second)
    await trio.sleep(0.05)
    servers.crash(second)
    part(run, second)
    servers.world.net.heal()
    servers.start(first)
    await new_master(run, second)
    await trio.sleep(0.2)
    await clients.read(first)
    servers.crash(first)
    servers.start(second)
    await new_master(run, first)
    await trio.sleep(0.2)


@story("vote", sync_flush=True, disk_s=0.04)
async def the_power_fails_at_an_election(run: Run) -> None:
    servers, old = run.servers, roles(run)[0]
    for _ in range(6):
        await run.clients.send(old)
    elected = once(run, "a new master", lambda node: None)
    servers.crash(old)
    with trio.move_on_after(PATIENCE_S):
        await elected.wait()
    for name in servers.brokers:
        servers.crash(name, "power", kept="none")


@story("controller", brokers=2)
async def the_master_dies_in_an_empty_epoch(run: Run) -> None:
    """The first epoch has the record that created the topic."""
    first, second = roles(run)
    run.servers.crash(first)
    await new_master(run, first)
    run.servers.start(first)
    await run.servers.whole(PATIENCE_S)
    run.servers.crash(second)
    await run.clients.send(await new_master(run, second))


@story("controller", brokers=2, config=NO_FLUSH)
async def the_master_restarts_without_its_last_records(run: Run) -> None:
    old = roles(run)[0]
    await run.clients.send(old)
    run.servers.crash(old, "power", down_s=0.0, kept="none")
    await trio.sleep(0.1)


@story("controller", brokers=2, config=NO_FLUSH)
async def the_power_fails_everywhere(run: Run) -> None:
    await run.clients.send(roles(run)[0])
    for name in run.servers.brokers:
        run.servers.crash(name, "power", kept="none")


@story("controller", brokers=2)
async def the_only_member_restarts(run: Run) -> None:
    old, slave = roles(run)
    run.servers.crash(slave)
    await run.clients.send(old)
    run.servers.crash(old, down_s=0.0)
    await new_master(run, slave)


@story("controller", brokers=2, sync_flush=True, disk_s=0.02, config={"slave_timeout": 2000})
async def the_master_misses_that_a_slave_was_added(run: Run) -> None:
    servers, (master, slave) = run.servers, roles(run)
    servers.crash(slave)
    for _ in range(6):
        await run.clients.send(master, run.clients.new_body(1500))

    def lose_the_answer(_node: str) -> None:
        run.faults.cut("c0", master, one_way=True)

    added = once(run, "a change at the controller", lose_the_answer, lambda: len(servers.group.in_sync) > 1)
    servers.start(slave)
    with trio.move_on_after(PATIENCE_S):
        await added.wait()
    servers.crash(slave)
    await run.clients.send(master)


@story("vote", config={"slave_timeout": 100})
async def the_tables_change_before_a_failover(run: Run) -> None:
    """The master answers changes, and gets more while it is cut off. Then all brokers are killed before they save their offsets."""
    servers, operator, (old, *slaves) = run.servers, Operator(run.servers, run.clients), roles(run)
    for value in (1, 2):
        await run.clients.send(old)
        await operator.change(old, "commit", value)
        await trio.sleep(0.1)
    await run.clients.send(old)
    await operator.change(old, "group", 2)
    run.faults.cut(old)
    await operator.change(slaves[0], "commit", 0)
    async with trio.open_nursery() as nursery:
        for entry in ("group", "commit"):
            nursery.start_soon(operator.change, old, entry, 3)
    for name in servers.brokers:
        servers.crash(name)
    servers.start(*slaves)
    new = await new_master(run, old)
    await trio.sleep(0.01)  # a read that begins inside the promotion is not judged
    for entry in ENTRIES:
        await operator.read(new, entry)


@story("controller", "vote", config={"slave_timeout": 100})
async def two_members_want_the_queues_across_a_failover(run: Run) -> None:
    """The master grants one lock, and is asked for another while it is cut off."""
    members, old = Members(run.servers, run.clients), roles(run)[0]
    await members.lock(old, "first", 0)
    run.faults.cut(old)
    await members.lock(old, "first", 1)
    run.servers.crash(old)
    part(run, old)
    new = await new_master(run, old)
    for member in ("second", "first"):
        for queue_id in (0, 1):
            await members.lock(new, member, queue_id)
