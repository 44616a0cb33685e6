"""The deployment and the kinds of fault of one run, drawn from a seed."""

from __future__ import annotations

import random
from collections.abc import Collection

import attrs

from trmq_lab.elections import plan as elections
from trmq_specs.clause import FEATURE_MODES


@attrs.frozen
class Plan(elections.Plan):
    """In a `manual` group the configuration names the master."""

    manual: bool = False

    @property
    def mode(self) -> str:
        return super().mode if not self.manual else "single" if self.brokers == 1 else "sync-pair"

    def __str__(self) -> str:
        return f"seed {self.seed}: {self.mode}, {'SYNC' if self.sync_flush else 'ASYNC'}_FLUSH, {'/'.join(dict.fromkeys(self.kinds))}"


def draw(seed: int, without: Collection[str] = ()) -> Plan:
    """`without` has kinds of fault that no run gets."""
    rng, mode = random.Random(f"features/{seed}"), FEATURE_MODES[seed % len(FEATURE_MODES)]
    sync_flush = rng.random() < 0.55
    if mode == "single":
        without = (*without, "disk", "transfer", "blackout", *(() if sync_flush else ("power",)))
    kinds = [kind for kind in elections.KINDS if kind not in without]
    crashes = [kind for kind in kinds if kind in ("kill", "power")][-1:] if rng.random() < 0.5 else []
    plan = Plan(
        seed,
        brokers={"single": 1, "sync-pair": 2, "vote": 3, "controller": rng.choice((2, 3))}[mode],
        controllers=int(mode == "controller"),
        manual=mode in ("single", "sync-pair"),
        sync_flush=sync_flush,
        network_s=rng.choice((0.0002, 0.002, 0.02)),
        disk_s=rng.choice((0.0005, 0.005, 0.04)),
        kinds=tuple(dict.fromkeys(crashes + rng.sample(kinds, min(len(kinds), rng.choice((2, 3, 4)))))),
        faults=rng.randrange(4, 9),
    )
    return with_kind(plan, elections.UNREADABLE) if rng.random() < 0.2 and elections.UNREADABLE not in without else plan


def with_kind(plan: Plan, kind: str) -> Plan:
    """Half of the faults are of this kind."""
    return attrs.evolve(plan, kinds=plan.kinds + (kind,) * len(plan.kinds))
