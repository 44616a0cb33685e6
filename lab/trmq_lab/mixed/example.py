"""An example: a deployment with some workloads, and the faults that strike it. No choice depends on the course of the run.

Each choice lists its simplest value first, because Hypothesis shrinks towards that. A value that is listed twice is twice as likely.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any

import attrs

from trmq_lab.coverage_goals import SHELL_MOMENTS
from trmq_lab.features.search import features
from trmq_lab.testbed.plan import MODES, Plan, has_busy_slaves, plan_of
from trmq_lab.testbed.settings import VARIED
from trmq_lab.testbed.table import FAULTS

PLACES = ("master", "master", "same", "same", "slave", "shared")
SECONDS = (2.5, 2.5, 0.3, 6.0, 6.0, 25.0)
"""The last is longer than a name server waits for a silent master."""
THEN_S = (1.0, 0.0, 0.05, 3.0, 8.0)
QUARTER_HOUR_S = 900.0
"""Longer than the timeouts and sweeps of minutes. It costs as much as several examples, so it is rare."""
EVENTS = ("",) * 12 + SHELL_MOMENTS
STEPS_MAX = 8
CHANGES_OF_MASTER = ("kill", "kill", "stop", "transfer", "group-down")
"""Most examples have one of these, because many faults do harm only beside a restart or a failover."""


@attrs.frozen
class Setup:
    """`seed` decides the order of tasks, the delays, and the choices of workloads and faults."""

    seed: int
    mode: str
    groups: int
    workloads: tuple[str, ...]
    faults: tuple[str, ...]
    sync_flush: bool = False
    busy_slaves: bool = False
    settings: tuple[tuple[str, Any], ...] = ()
    """Keys of the brokers, with values from `VARIED`. A workload's own keys replace them."""

    def plan(self) -> Plan:
        rng = Random(f"mixed/plan/{self.seed}")
        delays = {"network_s": rng.choice((0.0002, 0.002, 0.02)), "disk_s": rng.choice((0.0005, 0.005, 0.04))}
        sizes = {"brokers": rng.choice((2, 2, 3)), "controllers": rng.choice((1, 1, 1, 3))} if self.mode == "controller" else {}
        needs = {"proxy": any(features()[name].proxy for name in self.workloads), "host_names": "new-address" in self.faults}
        flags = {"sync_flush": self.sync_flush, "busy_slaves": self.busy_slaves}
        return plan_of(self.mode, self.seed, groups=self.groups, kinds=self.faults, **flags, **delays, **sizes, **needs)

    def is_possible(self) -> bool:
        plan = self.plan()
        left_out = {fault for name in self.workloads for fault in features()[name].without}
        return all(FAULTS[fault].possible(plan) and fault not in left_out for fault in self.faults)


@attrs.frozen
class Step:
    """A fault of `seconds`. The next step comes after `then_s`, or just after the event `until`, such as "a vote".

    It strikes `at` the master or a slave of the broker group with the number `group`, at the same node as the last fault or event, or at a
    shared server such as the name server. If no such node can have the fault, another one gets it.
    """

    fault: str
    at: str = "master"
    group: int = 0
    seconds: float = 2.5
    then_s: float = 1.0
    until: str = ""


@attrs.frozen
class Example:
    setup: Setup
    steps: tuple[Step, ...]

    def __str__(self) -> str:
        """The steps of the machine in `tests/property`, as Hypothesis prints them."""
        strikes = [f"state.strike(step={step!r})" for step in self.steps]
        return "\n".join(["state = MixedCluster()", f"state.start(setup={self.setup!r})", *strikes, "state.teardown()"])


@attrs.frozen
class Choices:
    """What examples are drawn from."""

    workloads: Sequence[str] = attrs.Factory(lambda: tuple(features()))
    faults: Sequence[str] = tuple(FAULTS)
    modes: Sequence[str] = ("single", "single", "sync-pair", *MODES, "vote", "controller")
    groups: Sequence[int] = (1, 1, 1, 1, 2, 2, 2, 3)
    waits: Sequence[float] = (*THEN_S * 20, QUARTER_HOUR_S)
    always: Sequence[str] = ()
    """Each example has these faults, if its mode and its workloads allow them."""


def _can_share(one: str, other: str) -> bool:
    return one != other and one not in features()[other].excludes and other not in features()[one].excludes


def draw_setup(rng: Random, choices: Choices) -> Setup:
    mode = rng.choice([mode for mode in choices.modes if all(mode in FAULTS[fault].modes for fault in choices.always)] or choices.modes)
    workloads = list[str]()
    fitting = [name for name in choices.workloads if mode in features()[name].modes]
    for _ in range(rng.choice((1, 2, 2, 3, 3))):
        if fitting:
            workloads.append(rng.choice(fitting))
            fitting = [name for name in fitting if _can_share(name, workloads[-1])]
    groups = min(rng.choice(choices.groups), 3 if mode == "single" else 2)  # each broker costs time
    groups = max([groups, *(features()[name].groups_min for name in workloads)])
    setup = Setup(rng.randrange(2**32), mode, groups, tuple(sorted(workloads)), (), sync_flush=rng.choice((False, True)))
    changes_of_master = [fault for fault in CHANGES_OF_MASTER if fault in choices.faults]
    drawn_from = [changes_of_master] * rng.choice((0, 1, 1, 1)) + [list(choices.faults)] * rng.choice((1, 2, 3, 4))
    for faults in [[fault] for fault in choices.always] + drawn_from:
        larger = [attrs.evolve(setup, faults=(*setup.faults, fault)) for fault in faults if fault not in setup.faults]
        setup = rng.choice([one for one in larger if one.is_possible()] or [setup])
    return attrs.evolve(setup, busy_slaves=has_busy_slaves(setup.seed), settings=_draw_settings(setup.seed))


def _draw_settings(seed: int) -> tuple[tuple[str, Any], ...]:
    """Each key is varied in a third of the examples. This uses a generator of its own, so it changes no other draw."""
    rng = Random(f"mixed/settings/{seed}")
    return tuple((key, rng.choice(values)) for key, values in VARIED.items() if rng.random() < 1 / 3)


def draw_step(rng: Random, setup: Setup, choices: Choices) -> Step:
    group = rng.randrange(setup.groups + ("moving" in setup.workloads))
    return Step(rng.choice(setup.faults), rng.choice(PLACES), group, rng.choice(SECONDS), rng.choice(choices.waits), rng.choice(EVENTS))


def draw(seed: int, choices: Choices) -> Example:
    rng = Random(f"mixed/{seed}")
    setup = draw_setup(rng, choices)
    return Example(setup, tuple(draw_step(rng, setup, choices) for _ in range(STEPS_MAX if setup.faults else 0)))
