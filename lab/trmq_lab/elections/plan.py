"""The deployment and the kinds of fault of one run, drawn from a seed."""

from __future__ import annotations

import random

import attrs

from trmq_specs.elections import HEALS_S

KINDS = ("kill", "power", "blackout", "disk", "stop", "pause", "isolate", "cut", "split", "reset", "jump", "transfer", "full")
UNREADABLE = "unreadable"
"""Reads of the log or the queues fail for a while. Only the stories of features get this kind."""
NEARLY_FULL = "nearly-full"
"""Another program fills most of a slave's disk, and forced deletion is on. Never together with "full", which would let masters delete."""


@attrs.frozen
class Plan:
    """A group without `controllers` votes. `network_s` and `disk_s` are the longest delay of a packet and of an fsync."""

    seed: int
    brokers: int = 3
    controllers: int = 0
    sync_flush: bool = False
    network_s: float = 0.001
    disk_s: float = 0.002
    kinds: tuple[str, ...] = ()
    faults: int = 0
    reckless: bool = False
    """Under ASYNC_FLUSH, power cuts come together with other faults. The group may then lose records, but it must heal."""
    applications: bool = False
    """trmq's producer and a consumer group run too."""
    preferred: bool = False
    """One broker is the preferred master."""
    window: bool = False
    """The brokers have a window over UNIQ_KEY, which no key leaves during a run."""
    patience_s: float = HEALS_S
    """How long the run waits for the group to heal."""
    push_consumers: bool = False
    """Some groups run a consumer like Java's."""
    proxy: bool = False
    """The applications reach the group through the proxy, which faults strike too."""

    @property
    def mode(self) -> str:
        return "controller" if self.controllers else "vote"

    def __str__(self) -> str:
        chooser = f"{self.controllers} controllers" if self.controllers else "vote"
        flags = "sync_flush", "reckless", "applications", "preferred", "window", "push_consumers", "proxy"
        also = [name for name in flags if getattr(self, name)]
        return ", ".join([f"elections seed {self.seed}: {self.brokers} brokers", chooser, *also, "/".join(self.kinds)])


def draw(seed: int) -> Plan:
    """A run has only some kinds of fault. With all kinds at once, the interesting runs would be rare."""
    rng = random.Random(f"elections/{seed}")
    sync_flush = rng.random() < 0.55
    plan = Plan(
        seed,
        brokers=rng.choice((2, 3, 3, 3, 3, 4, 5)),
        controllers=rng.choice((0, 0, 0, 1, 1, 3)),
        sync_flush=sync_flush,
        network_s=rng.choice((0.0002, 0.002, 0.02)),
        disk_s=rng.choice((0.0005, 0.005, 0.04)),
        kinds=tuple(rng.sample(KINDS, rng.choice((2, 3, 4, 6)))),
        faults=rng.randrange(4, 12),
        reckless=rng.random() < 0.3 and not sync_flush,
        applications=rng.random() < 0.25,
        preferred=rng.random() < 0.15,
        window=rng.random() < 0.3,
    )
    also = (NEARLY_FULL,) if rng.random() < 0.3 and "full" not in plan.kinds else ()
    return attrs.evolve(plan, kinds=plan.kinds + also, push_consumers=rng.random() < 0.6)


def draw_with_proxy(seed: int) -> Plan:
    return attrs.evolve(draw(seed), proxy=True, applications=random.Random(f"elections/proxy/{seed}").random() < 0.6)
