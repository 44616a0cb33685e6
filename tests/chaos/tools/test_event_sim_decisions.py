"""The event simulator has no copy of the product's decisions: a bug in a shipped class breaks a clause or an invariant there."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from support.patching import wrap
from trmq.client.core.lost_brokers import LostBrokers
from trmq.client.send.failover import SendTries
from trmq.log.base.index_files import CorruptIndex
from trmq.log.base.scheduling import no_wait
from trmq.log.consumequeue.queue_index import QueueIndex
from trmq.log.durability import draining, durability
from trmq.log.durability.flush_schedule import FlushSchedule, WriteBackSchedule
from trmq.replica.join_protocol import SlaveJoin
from trmq.replica.standing.identity import Identity
from trmq.replica.write_policy import WritePolicy
from trmq_lab import judging
from trmq_lab.event_sim.invariants import Invariant
from trmq_lab.event_sim.play import play
from trmq_lab.scenario import Scenario, parse
from trmq_lab.search import Scenarios

Seed = Callable[[pytest.MonkeyPatch], None]
SEEDS_MAX = 200
ANY = Scenarios("cores")
FAILOVER = "mode async-pair; flush async; 1 send 2; 2 cut a0 a1; 2.1 send 3; 3 close a0; 3.1 promote a1; 3.2 heal; 4 start a0"
"""The master returns as a slave, with a tail that the new master lacks."""
SLAVE_AHEAD = f"{FAILOVER}; 8 send 3; 8.1 power a1; 8.2 start a1; 12 close a0; 12.1 start a0"
"""Then the new master loses records that this slave has copied, and the slave restarts."""
SLOW_FLUSH = "mode async-pair; flush sync; 1 slow-disk a1 2; 1.1 send 2; 1.2 reset a0 a1; 5 heal"


def replaced(owner: Any, name: str, value: Any) -> Seed:
    return lambda patch: patch.setattr(owner, name, value)


def keeps_the_old_role(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, Identity, "in_role", lambda original, self, *args, demoted: original(self, *args, demoted=self.was_master))


def keeps_the_follower(patch: pytest.MonkeyPatch) -> None:
    async def finish_dispatch(store: Any, *rest: Any) -> None:
        follower = store.follower
        await original(store, *rest)
        store.follower = follower

    original = draining.finish_dispatch
    for module in draining, durability:
        patch.setattr(module, "finish_dispatch", finish_dispatch)


BUGS: dict[str, tuple[Seed, Scenarios | str, str]] = {
    "the flush comes a minute late": (
        replaced(FlushSchedule, "delay_s", 60.0),
        Scenarios("cores", "single", "async", ("power", "pause")),
        "P-LOSS-1",
    ),
    "the write-back has no deadline": (
        replaced(WriteBackSchedule, "waits", lambda self: iter([(1 << 25, 1e9)])),
        ANY,
        Invariant.SETTLED.value,
    ),
    "no flush before JOIN": (replaced(SlaveJoin, "flushes_first", False), SLOW_FLUSH, Invariant.FIRST_REPORT.value),
    "was_master is not cleared": (replaced(SlaveJoin, "connected", lambda self: None), SLAVE_AHEAD, Invariant.OWN_TAIL.value),
    "the identity keeps the old role": (keeps_the_old_role, SLAVE_AHEAD, Invariant.OWN_TAIL.value),
    "lost brokers are not avoided": (
        replaced(LostBrokers, "groups", lambda self, names, master_of: set()),
        Scenarios("cores", "masters", faults=("kill", "link")),
        "P-Q-2",
    ),
    "one connect takes all the time": (replaced(SendTries, "connect_s", lambda self, left: left), ANY, Invariant.CONNECT_TIME.value),
    "consumers do not wait for slaves": (replaced(WritePolicy, "confirm_limit", lambda self: None), ANY, "P-ACK-11"),
    "a promoted slave keeps its follower": (keeps_the_follower, FAILOVER, Invariant.MASTER_WRITES.value),
    "queue files are not synced": (
        lambda patch: wrap(patch, QueueIndex, "write_back", lambda original, *args: original(*args)[:0]),
        Scenarios("cores", faults=("power",)),
        Invariant.QUEUES.value,
    ),
    "a truncation leaves the queues": (replaced(durability, "truncate_queues", lambda *args: no_wait()), FAILOVER, Invariant.QUEUES.value),
}
"""Name -> the bug, a random search or a scenario, and the clause or invariant that it breaks."""


def scenario(where: Scenarios | str, seed: int) -> Scenario:
    if isinstance(where, str):
        return parse(f"trmq-scenario 1; seed {seed}; {where}".replace("; ", "\n"))
    return where.draw(seed)


def broken(where: Scenarios | str, seed: int) -> list[str]:
    try:
        return [clause for clause, _ in judging.summarize(play(scenario(where, seed))).violations]
    except AssertionError as error:
        return [str(error).rpartition("invariant: ")[2]]
    except CorruptIndex:  # the store notices itself that a queue contradicts the log
        return [Invariant.QUEUES.value]


@pytest.mark.slow
@pytest.mark.parametrize("name", BUGS)
def test_a_bug_in_a_shipped_decision_is_found(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    seed_bug, where, rule = BUGS[name]
    with monkeypatch.context() as patch:
        seed_bug(patch)
        seed = next((seed for seed in range(SEEDS_MAX) if rule in broken(where, seed)), None)
    assert seed is not None
    print(f"{name}: seed {seed}")
    assert not broken(where, seed)
