"""A scenario: a deployment, a seed and timed steps. `atlas` draws it, `shrink` shortens it, and a text file keeps it.

    trmq-scenario 1
    # the slave had the record, its master had not flushed it
    mode sync-pair
    flush async
    seed 4711
    0.100 send 3
    0.250 power a0
    1.000 start a0

A step is a time in simulated seconds, a verb and its arguments. "a0" starts as the master of group a and "a1" as its slave. "client" is
the producers' machine. Comments and blank lines have no effect.

With the line `setup busy` a scenario has a steady load, a consumer group and further verbs, and runs only at level "shell". A node may be
named by its present role, "master" or "slave", and "consumers" is a place. The scenario's time stands still until a step has ended.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import MappingProxyType
from typing import Literal, cast

import attrs

from trmq.errors import ConfigError
from trmq_lab.bad_input import BAD_INPUTS, Port

VERSION = 1
Mode = Literal["single", "masters", "async-pair", "sync-pair"]
Flush = Literal["async", "sync"]
NODES: Mapping[Mode, tuple[str, ...]] = MappingProxyType(
    {"single": ("a0",), "masters": ("a0", "b0"), "async-pair": ("a0", "a1"), "sync-pair": ("a0", "a1")}
)
MODES: tuple[Mode, ...] = tuple(NODES)
FLUSHES: tuple[Flush, ...] = ("async", "sync")
CLIENT = "client"
CONSUMERS = "consumers"
PAIRS: tuple[Mode, ...] = ("async-pair", "sync-pair")

VERBS: Mapping[str, tuple[str, ...]] = MappingProxyType(
    {
        "send": ("count",),  # messages, one after the other, without waiting for the answers of earlier sends
        "start": ("node",),  # restart in its current role; no effect while it is up
        "promote": ("node",),  # the slave is started as master; only while no master of its group is up
        "switch": (),  # the running slave becomes the master without a restart; a running master first becomes a slave
        "close": ("node",),
        "kill": ("node",),
        "os-crash": ("node",),
        "power": ("node",),
        "machine": ("node",),  # it never returns
        "disk": ("node",),  # it may return, empty
        "pause": ("node",),
        "resume": ("node",),
        "cut": ("place", "place"),
        "cut-one-way": ("place", "place"),
        "part": ("place", "place"),  # cut, and drop the bytes in flight
        "heal": (),  # every cut, clog and slow link
        "reset": ("place", "place"),
        "drop": ("place", "place", "count"),  # the connection dies after so many bytes more
        "slow": ("place", "place", "seconds"),
        "clog": ("node",),
        "split": (),
        "disk-full": ("node",),
        "disk-free": ("node",),
        "slow-disk": ("node", "seconds"),
        "sync-fails": ("node",),
        "write-fails": ("node",),
        "read-fails": ("node",),
        "rot": ("node", "number"),
        "misdirect": ("node", "number"),
        "jump": ("node", "seconds"),
        "drift": ("node", "number"),
        "fake-slave": ("node", "count"),  # connect to the master's HA port and report an offset this far beyond its log
        "garbage": ("port", "input"),  # connect to a port and send an entry of `bad_input`
    }
)
"""Verb -> the kinds of its arguments. A place is a node or "client". A count is an integer >= 0. A port is a node (its client port),
"a0/ha" (its HA port) or "names". An input is a name from `bad_input`."""
BUSY_VERBS: Mapping[str, tuple[str, ...]] = MappingProxyType(
    {
        "load-on": (),
        "load-off": (),
        "join": ("seconds",),  # a consumer that takes this long for a message, unless there are two
        "leave": (),  # all consumers
        "power-consumers": (),
        "power-worst": ("node",),  # the disk keeps nothing that was not synced
        "delete": (),  # the topic
        "create": (),
        "await-table": ("count",),  # until so many tables have become durable, or for 20 s
        "short": ("node", "resource", "count"),  # so much of it is left; "memory" empties the page cache
        "heal-link": ("place", "place"),
        "mend": (),  # all links, disks and clocks
        "recover": (),  # start all nodes, and promote a slave that has records which its master lost
    }
)
ALL_VERBS: Mapping[str, tuple[str, ...]] = MappingProxyType({**VERBS, **BUSY_VERBS})
RESOURCES = ("space", "inodes", "descriptors", "memory")
SETUPS = (
    "busy",  # the others need it, as in `setup busy,old-log`
    "two-queues",  # else one
    "own-mount",  # the log is on a separate file system
    "old-log",  # its first segments expired long ago
    "too-long",  # the broker refuses some messages of the load
)
LINKS = frozenset({"cut", "cut-one-way", "part", "slow", "drop", "reset"})
"""Verbs that act on the link between two places."""
HINDERS = LINKS | {"clog", "split", "disk-full", "slow-disk", "sync-fails", "write-fails", "read-fails"}
"""Verbs that disturb a node without ending its process."""
NEEDS_SLAVE = frozenset({"promote", "switch"})
NAMES = "names"


def port_of(name: str) -> tuple[str, Port]:
    """The node and which of its ports."""
    return (NAMES, "names") if name == NAMES else (name.removesuffix("/ha"), "slaves" if name.endswith("/ha") else "clients")


def ports(mode: Mode) -> tuple[str, ...]:
    return (*NODES[mode], *(f"{node}/ha" for node in NODES[mode]), NAMES)


@attrs.frozen(order=True)
class Step:
    """At `at` seconds (simulated) after the cluster is up."""

    at: float
    verb: str
    args: tuple[str, ...] = ()

    def __str__(self) -> str:
        return " ".join((f"{self.at:.3f}", self.verb, *self.args))


@attrs.frozen
class Scenario:
    """`seed` decides all that the steps leave open: scheduling, delays, and which writes survive a crash."""

    mode: Mode
    flush: Flush
    seed: int
    steps: tuple[Step, ...] = ()
    comment: str = ""
    setup: tuple[str, ...] = ()

    @property
    def is_busy(self) -> bool:
        return "busy" in self.setup

    @property
    def nodes(self) -> tuple[str, ...]:
        return NODES[self.mode]

    def with_steps(self, steps: Iterable[Step]) -> Scenario:
        return attrs.evolve(self, steps=tuple(steps))

    def render(self) -> str:
        """The text that `parse` reads."""
        comment = [f"# {line}" for line in self.comment.splitlines()]
        head = [f"trmq-scenario {VERSION}", *comment, f"mode {self.mode}", f"flush {self.flush}", f"seed {self.seed}"]
        setup = [f"setup {','.join(self.setup)}"] if self.setup else []
        return "\n".join([*head, *setup, *map(str, self.steps)]) + "\n"


def parse(text: str, name: str = "scenario") -> Scenario:
    """Read a scenario. Raises `ConfigError`, with `name` and the line, for invalid text or another version."""
    lines = [(number, line.strip()) for number, line in enumerate(text.splitlines(), 1)]
    comment = "\n".join(line.removeprefix("#").strip() for _, line in lines if line.startswith("#"))
    words = [(number, line.split()) for number, line in lines if line and not line.startswith("#")]
    if not words or words[0][1][0] != "trmq-scenario":
        raise ConfigError(f"{name}: this is not a scenario: its first line must be `trmq-scenario {VERSION}`")
    if words[0][1][1:] != [str(VERSION)]:
        given = " ".join(words[0][1][1:]) or "none"
        raise ConfigError(f"{name}: version {given} of scenarios cannot be played here, only version {VERSION}: use the trmq that wrote it")
    head: dict[str, str] = {}
    steps: list[Step] = []
    for number, line in words[1:]:
        where = f"{name}, line {number}"
        if line[0] in ("mode", "flush", "seed", "setup"):
            if len(line) != 2 or line[0] in head:
                raise ConfigError(f"{where}: `{line[0]}` must appear once, with one value")
            head[line[0]] = line[1]
        else:
            steps.append(_step(line, where))
    missing = [key for key in ("mode", "flush", "seed") if key not in head]
    if missing:
        raise ConfigError(f"{name}: there is no line `{missing[0]} ...`")
    scenario = Scenario(
        cast(Mode, one_of("mode", head["mode"], MODES, name)),
        cast(Flush, one_of("flush", head["flush"], FLUSHES, name)),
        _integer(head["seed"], f"{name}: seed"),
        tuple(steps),
        comment,
        tuple(one_of("setup", word, SETUPS, name) for word in head.get("setup", "").split(",") if word),
    )
    check(scenario, name)
    return scenario


def one_of(what: str, value: str, allowed: Iterable[str], name: str) -> str:
    if value not in allowed:
        raise ConfigError(f"{name}: {what} {value!r} is unknown: use one of {', '.join(allowed)}")
    return value


def check(scenario: Scenario, name: str = "scenario") -> None:
    """Raises `ConfigError` if a step does not fit the mode or is out of time order."""
    if scenario.setup and (not scenario.is_busy or scenario.mode == "masters"):
        raise ConfigError(f"{name}: `setup` is for a busy scenario of one group: list `busy` in it, and use another mode than masters")
    nodes = scenario.nodes
    if scenario.is_busy:
        nodes += ("master", "slave") if scenario.mode in PAIRS else ("master",)
    places = {*nodes, CLIENT, CONSUMERS} if scenario.is_busy else {*nodes, CLIENT}
    last = 0.0
    for step in scenario.steps:
        where = f"{name}: step `{step}`"
        if step.at < last:
            raise ConfigError(f"{where} comes after one at {last:.3f}: put the steps in order of time")
        last = step.at
        if step.verb in NEEDS_SLAVE and scenario.mode not in PAIRS:
            raise ConfigError(f"{where} needs a slave, and mode {scenario.mode} has none: use {' or '.join(PAIRS)}")
        if step.verb in BUSY_VERBS and not scenario.is_busy:
            raise ConfigError(f"{where} is for a busy scenario: add the line `setup busy`")
        for kind, value in zip(ALL_VERBS[step.verb], step.args, strict=True):
            if kind == "resource":
                one_of("resource", value, RESOURCES, where)
            if kind == "node" and value not in nodes:
                raise ConfigError(f"{where}: mode {scenario.mode} has no node {value!r}, only {', '.join(scenario.nodes)}")
            if kind == "port" and value not in ports(scenario.mode):
                raise ConfigError(f"{where}: mode {scenario.mode} has no port {value!r}, only {', '.join(ports(scenario.mode))}")
            if kind == "input":
                one_of("input", value, BAD_INPUTS[port_of(step.args[0])[1]], where)
            if kind == "place" and value not in places:
                raise ConfigError(f"{where}: {value!r} is neither a node ({', '.join(scenario.nodes)}) nor {CLIENT!r}")


def _step(words: list[str], where: str) -> Step:
    try:
        at = float(words[0])
    except ValueError:
        raise ConfigError(f"{where}: a step begins with its time in seconds, not with {words[0]!r}") from None
    if not 0 <= at < 1e6:
        raise ConfigError(f"{where}: a step's time must be between 0 and a million seconds, not {words[0]}")
    if len(words) < 2 or words[1] not in ALL_VERBS:
        verb = words[1] if len(words) > 1 else ""
        raise ConfigError(f"{where}: the verb {verb!r} is unknown: use one of {', '.join(ALL_VERBS)}")
    kinds = ALL_VERBS[words[1]]
    args = tuple(words[2:])
    if len(args) != len(kinds):
        raise ConfigError(f"{where}: `{words[1]}` takes {' and '.join(kinds) or 'nothing'}, not {' '.join(args) or 'nothing'}")
    for kind, value in zip(kinds, args, strict=True):
        if kind == "count":
            if _integer(value, f"{where}: {kind}") < 0:
                raise ConfigError(f"{where}: a count must not be negative")
        elif kind in ("seconds", "number"):
            _number(value, f"{where}: {kind}")
    return Step(at, words[1], args)


def _integer(value: str, where: str) -> int:
    try:
        return int(value)
    except ValueError:
        raise ConfigError(f"{where} must be an integer, not {value!r}") from None


def _number(value: str, where: str) -> float:
    try:
        return float(value)
    except ValueError:
        raise ConfigError(f"{where} must be a number, not {value!r}") from None
