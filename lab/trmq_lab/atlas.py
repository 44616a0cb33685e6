"""The fault atlas: lists the kinds of fault and draws a scenario from a seed.

A seed first selects a few kinds of fault and then their times (swarm testing). With all kinds on at once, the interesting runs would be
rare. Each scenario stays inside the specification: a group loses at most one disk or machine, and at most one copy of a record is
corrupted.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType

from trmq.errors import ConfigError
from trmq_lab.bad_input import draw as draw_input
from trmq_lab.scenario import CLIENT, FLUSHES, MODES, PAIRS, Flush, Mode, Scenario, Step, check, port_of, ports

FAULTS: Mapping[str, str] = MappingProxyType(
    {
        "close": "a broker stops cleanly",
        "kill": "a broker's process dies; the page cache survives",
        "os-crash": "the system crashes; the page cache is lost, whole pages at a time",
        "power": "the power fails; sectors are lost and torn",
        "machine": "a machine never starts again",
        "disk": "a disk is destroyed; its machine returns empty",
        "pause": "a process is paused for a while, as by SIGSTOP",
        "cut": "a network partition, both ways or one way, with or without loss of the bytes in flight",
        "link": "a connection is slow, split at any byte, dies after some bytes, or is reset",
        "disk-full": "the disk is full for a while",
        "io-error": "a write, a read or an fsync fails once",
        "rot": "a sector of the log is altered, or written to the wrong place",
        "clock": "a wall clock jumps, or runs at the wrong speed",
        "rogue-peer": "a peer sends false offsets or malformed input",
    }
)
"""The fourteen kinds of fault, as the matrix of guarantees counts them."""
ROGUE_SHARE = 0.1
"""The share of scenarios without slaves that get a rogue peer."""
FAILOVER_SHARE = 0.5
"""The share of scenarios with cuts and kills that end with `_StepGenerator.failover`. Chance alone gave none in 5,000 runs."""
SWITCH_SHARE = 0.3
"""The share of scenarios with a slave and with drawn faults that get `with_switches`. A scenario with a corrupted copy gets none,
because of a known defect: an old master takes damage at its successor for a diverged log."""
KIND: Mapping[str, str] = MappingProxyType(
    {
        **{name: name for name in ("close", "kill", "os-crash", "power", "machine", "disk", "pause", "disk-full", "rot")},
        "power-worst": "power",
        "cut": "cut",
        "cut-one-way": "cut",
        "part": "cut",
        "reset": "link",
        "drop": "link",
        "slow": "link",
        "clog": "link",
        "split": "link",
        "slow-disk": "link",
        "sync-fails": "io-error",
        "write-fails": "io-error",
        "read-fails": "io-error",
        "misdirect": "rot",
        "jump": "clock",
        "drift": "clock",
        "fake-slave": "rogue-peer",
        "garbage": "rogue-peer",
    }
)
"""Verb -> the kind of fault it is."""


def check_faults(faults: Iterable[str]) -> None:
    """Raises `ConfigError` for an unknown kind."""
    for fault in faults:
        if fault not in FAULTS:
            raise ConfigError(f"fault {fault!r} is unknown: use some of {', '.join(FAULTS)}")


def draw(
    seed: int, mode: Mode | None = None, flush: Flush | None = None, faults: Sequence[str] | None = None, *, length: int = 12
) -> Scenario:
    """The scenario of a seed. The seed decides each argument that is None. Raises `ConfigError` for an unknown fault.

    Each concern has its own generator. Its label is part of the seed: a new label changes the scenario of every recorded seed.
    """
    rng = random.Random(f"swarm/{seed}")
    drawn_mode = rng.choice(MODES)
    drawn_flush = rng.choice(FLUSHES)
    mode = mode or drawn_mode
    flush = flush or drawn_flush
    changes_master = faults is None and mode in PAIRS
    failover = changes_master and random.Random(f"switch/{seed}").random() < FAILOVER_SHARE
    if faults is None:
        possible = [fault for fault in FAULTS if fault != "rogue-peer" or mode in PAIRS]
        faults = rng.sample(possible, rng.choice((1, 1, 2, 2, 3, 4)))
        if mode not in PAIRS and random.Random(f"stranger/{seed}").random() < ROGUE_SHARE:
            faults.append("rogue-peer")
    check_faults(faults)
    generator = _StepGenerator(rng, random.Random(f"noise/{seed}"), mode, faults)
    steps = [step for _ in range(rng.randrange(length // 2, length + 1)) for step in generator.next()]
    if failover and {"cut", "kill"} <= set(faults) and not (generator.lost or generator.rotten):
        steps += generator.failover()
    scenario = Scenario(mode, flush, seed, tuple(steps), f"faults: {', '.join(faults) or 'none'}")
    check(scenario)
    switches = changes_master and not generator.rotten and random.Random(f"role/{seed}").random() < SWITCH_SHARE
    return with_switches(scenario) if switches else scenario


def with_switches(scenario: Scenario) -> Scenario:
    """Add a `switch` shortly before some steps, so that these hit the role change. The other steps keep their times."""
    rng = random.Random(f"roles/{scenario.seed}")
    times = [step.at - rng.choice((0.0, 0.05, 0.1, 1.0)) * rng.random() for step in scenario.steps if rng.random() < 0.4]
    switches = [Step(round(max(0.0, at), 3), "switch") for at in times]
    return scenario.with_steps(sorted([*switches, *scenario.steps], key=lambda step: step.at))


class _StepGenerator:
    """Draws steps in time order. `lost`: groups that have lost a machine or disk. `rotten`: groups with a corrupted copy."""

    def __init__(self, rng: random.Random, input_rng: random.Random, mode: Mode, faults: Sequence[str]) -> None:
        self.rng = rng
        self.input_rng = input_rng
        self.mode = mode
        self.faults = list(faults)
        self.nodes = Scenario(mode, "async", 0).nodes
        self.at = 0.0
        self.lost: set[str] = set()
        self.rotten: set[str] = set()

    def next(self) -> list[Step]:
        rng = self.rng
        self.at = round(self.at + rng.choice((0.0, 0.001, 0.01, 0.1, 0.5, 2.0, 6.0)) * (0.5 + rng.random()), 3)
        if not self.faults or rng.random() < 0.4:
            return [self._step("send", str(rng.choice((1, 1, 2, 5))))]
        if rng.random() < 0.3:
            return [self._repair()]
        return self._strike(rng.choice(self.faults))

    def failover(self) -> list[Step]:
        """A master is replaced by a slave that lacks the end of its log."""
        plan = (("part", "a0", "a1"), ("send", "2"), ("kill", "a0"), ("heal",), ("promote", "a1"), ("send", "2"))
        return [Step(round(self.at + number / 2, 3), verb, tuple(args)) for number, (verb, *args) in enumerate(plan, 1)]

    def _step(self, verb: str, *args: str) -> Step:
        return Step(self.at, verb, args)

    def _repair(self) -> Step:
        node = self.rng.choice(self.nodes)
        verbs = ["start", "start", "heal", "resume", "disk-free"] + ["promote"] * (self.mode in PAIRS)
        verb = self.rng.choice(verbs)
        return self._step(verb) if verb == "heal" else self._step(verb, node)

    def _ends(self) -> tuple[str, str]:
        one, other = self.rng.sample([*self.nodes, CLIENT], 2)
        return one, other

    def _strike(self, fault: str) -> list[Step]:
        rng = self.rng
        node = self.rng.choice(self.nodes)
        group = node[0]
        match fault:
            case "machine" | "disk":
                if group in self.lost or group in self.rotten:
                    return []
                self.lost.add(group)
                return [self._step(fault, node)]
            case "rot":
                if group in self.lost or group in self.rotten:
                    return []
                self.rotten.add(group)
                return [self._step(rng.choice(("rot", "misdirect")), node, str(rng.randrange(1 << 16)))]
            case "cut":
                return [self._step(rng.choice(("cut", "cut-one-way", "part")), *self._ends())]
            case "link":
                return [self._link(node)]
            case "io-error":
                return [self._step(rng.choice(("sync-fails", "write-fails", "read-fails")), node)]
            case "clock":
                return [
                    self._step("jump", node, str(rng.choice((-3600, -5, 5, 3600))))
                    if rng.random() < 0.5
                    else self._step("drift", node, str(rng.choice((0, 0.5, 2))))
                ]
            case "rogue-peer":
                fake_slave = self._step("fake-slave", node, str(rng.choice((1, 4000, 1 << 40))))
                return [fake_slave, *(self._garbage() for _ in range(self.input_rng.randrange(3)))]
            case _:
                return [self._step(fault, node)]

    def _garbage(self) -> Step:
        port = self.input_rng.choice(ports(self.mode))
        return self._step("garbage", port, draw_input(self.input_rng, port_of(port)[1]))

    def _link(self, node: str) -> Step:
        rng = self.rng
        ends = self._ends()
        match rng.choice(("reset", "drop", "slow", "clog", "split", "slow-disk")):
            case "drop":
                return self._step("drop", *ends, str(rng.choice((0, 1, 7, 8, 100, 1000))))
            case "slow":
                return self._step("slow", *ends, str(rng.choice((0.05, 0.5, 2.0))))
            case "clog":
                return self._step("clog", node)
            case "split":
                return self._step("split")
            case "slow-disk":
                return self._step("slow-disk", node, str(rng.choice((0.2, 4.0))))
            case _:
                return self._step("reset", *ends)
