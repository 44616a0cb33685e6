"""The deployment and the kinds of fault of one run, drawn from a seed."""

from __future__ import annotations

import random
from collections.abc import Collection

import attrs

from trmq_lab.testbed.plan import KINDS, UNREADABLE, Plan, has_busy_slaves, with_drawn_damage
from trmq_specs.clause import FEATURE_MODES


def draw(seed: int, without: Collection[str] = ()) -> Plan:
    """`without` has kinds of fault that no run gets."""
    rng = random.Random(f"features/{seed}")
    mode = FEATURE_MODES[seed % len(FEATURE_MODES)]
    sync_flush = rng.random() < 0.55
    if mode == "single":
        without = (*without, "disk", "transfer", "blackout", *(() if sync_flush else ("power",)))
    kinds = [kind for kind in KINDS if kind not in without]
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
        busy_slaves=has_busy_slaves(seed),
    )
    plan = with_drawn_damage(plan)
    return with_kind(plan, UNREADABLE) if rng.random() < 0.2 and UNREADABLE not in without else plan


def with_kind(plan: Plan, kind: str) -> Plan:
    """Half of the faults are of this kind."""
    return attrs.evolve(plan, kinds=plan.kinds + (kind,) * len(plan.kinds))
