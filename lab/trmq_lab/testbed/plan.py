"""The deployment and the kinds of fault of one run."""

from __future__ import annotations

from random import Random
from typing import Any

import attrs

from trmq_specs.elections import HEALS_S

LAYOUTS: dict[str, dict[str, Any]] = {
    "single": {"brokers": 1, "manual": True},
    "async-pair": {"brokers": 2, "manual": True, "async_master": True},
    "sync-pair": {"brokers": 2, "manual": True},
    "vote": {"brokers": 3},
    "controller": {"brokers": 2, "controllers": 1},
}
MODES = tuple(LAYOUTS)
KINDS = ("kill", "power", "blackout", "disk", "stop", "pause", "isolate", "cut", "split", "reset", "jump", "transfer", "full")
"""The faults of the table from which the campaigns of elections and of features draw."""
UNREADABLE = "unreadable"
NEARLY_FULL = "nearly-full"
"""A plan with this kind switches forced deletion on. So it never has "full", which would let masters delete."""
DAMAGE = "damage"
"""A plan with this kind has a quick scrubber, so that a run can wait for its passes."""
LASTS_S = (0.0, 0.05, 0.3, 1.2, 2.5, 2.5, 4.0)
REBOOT_S = 5.0
PINNED_SEEDS = range(1000)
"""Tests pin some of these for the course of their runs."""


@attrs.frozen
class Plan:
    """Each of the `groups` has this many `brokers`. They vote, unless they have `controllers` or are `manual`.

    `network_s` and `disk_s` are the longest delay of a packet and of an fsync.
    """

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
    groups: int = 1
    manual: bool = False
    """The configuration names the master, and an operator changes it."""
    async_master: bool = False
    """A manual master does not wait for its slave."""
    host_names: bool = False
    """Brokers and controllers are known by their host names."""
    tapped: bool = False
    """An `Observer` records the traffic and the logs. Only for manual groups."""
    spread: bool = False
    """The brokers have a masterSpreadNumber."""
    busy_slaves: bool = False
    """The slaves defer dispatch as under a heavy load, which no simulated workload reaches."""
    own_endpoints: bool = False
    """Each broker has a gRPC endpoint in its process, and the gRPC clients use that of a master."""

    @property
    def mode(self) -> str:
        if not self.manual:
            return "controller" if self.controllers else "vote"
        if self.brokers == 1:
            return "single"
        return "async-pair" if self.async_master else "sync-pair"

    def __str__(self) -> str:
        size = f"{self.groups} groups of {self.brokers} brokers" if self.groups > 1 else f"{self.brokers} brokers"
        mode = f"{self.controllers} controllers" if self.controllers else self.mode
        flags = "sync_flush", "reckless", "applications", "preferred", "window", "push_consumers", "proxy", "host_names", "tapped"
        also = [name for name in (*flags, "spread", "busy_slaves", "own_endpoints") if getattr(self, name)]
        return ", ".join([f"seed {self.seed}: {size}", mode, *also, "/".join(dict.fromkeys(self.kinds))])


def has_busy_slaves(seed: int) -> bool:
    """For a third of the seeds. It uses a generator of its own, so it changes no other draw."""
    return seed not in PINNED_SEEDS and Random(f"busy slaves/{seed}").random() < 1 / 3


def with_drawn_damage(plan: Plan) -> Plan:
    """Add `DAMAGE` to the kinds for a quarter of the seeds. This too uses a generator of its own."""
    is_drawn = plan.seed not in PINNED_SEEDS and Random(f"damage/{plan.seed}").random() < 1 / 4
    return attrs.evolve(plan, kinds=(*plan.kinds, DAMAGE)) if is_drawn and plan.brokers > 1 and not plan.reckless else plan


def plan_of(mode: str, seed: int, **fields: Any) -> Plan:
    """The smallest deployment of this mode, with these further fields."""
    return Plan(seed, **(LAYOUTS[mode] | fields))
