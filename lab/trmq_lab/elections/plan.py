"""The deployment and the kinds of fault of one run, drawn from a seed."""

from __future__ import annotations

import random

import attrs

from trmq_lab.testbed.plan import KINDS, NEARLY_FULL, Plan, has_busy_slaves, with_drawn_damage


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
        busy_slaves=has_busy_slaves(seed),
    )
    also = (NEARLY_FULL,) if rng.random() < 0.3 and "full" not in plan.kinds else ()
    push_consumers = rng.random() < 0.6
    spread = rng.random() < 0.2 and not plan.preferred
    return with_drawn_damage(attrs.evolve(plan, kinds=plan.kinds + also, push_consumers=push_consumers, spread=spread))


def draw_with_proxy(seed: int) -> Plan:
    return attrs.evolve(draw(seed), proxy=True, applications=random.Random(f"elections/proxy/{seed}").random() < 0.6)
