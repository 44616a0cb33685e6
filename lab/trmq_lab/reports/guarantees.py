"""Writes the promise for each deployment and fault, and how often some searches have tested it.

    python -m trmq_lab.reports.guarantees > docs/internals/fault-counts.md    # only the promises
    python -m trmq_lab.reports.guarantees reports/searches          # with the figures of the searches in that folder

The promises are in this module and in `elections.promises`. `runs` counts the histories with a kind of fault, `hits` how often the fault
had an effect.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs

from trmq.errors import ConfigError
from trmq_lab.atlas import FAULTS
from trmq_lab.elections import promises
from trmq_lab.reports import mixed_cells
from trmq_lab.scenario import FLUSHES, MODES, PAIRS, Mode
from trmq_lab.spec_manual import link_to
from trmq_specs import DAMAGE
from trmq_specs.loss import ASYNC_PAIR, MASTERS, PROMOTED, RETURNS, SINGLE, SYNC_PAIR, may_lose

LEVELS = {"cores": "L2", "shell": "L3", "L4": "L4"}
SEARCHES = LEVELS | {"elected-cores": "L2 elections", "elected-shell": "L3 elections", "mixed": "L3 mixed"}
DEPLOYED: Mapping[Mode, str] = {"single": SINGLE, "masters": MASTERS, "async-pair": ASYNC_PAIR, "sync-pair": SYNC_PAIR}
FLUSH_TYPES = {"async": "ASYNC_FLUSH", "sync": "SYNC_FLUSH"}
TABLE_B = {"close": "close", "kill": "kill", "os-crash": "os", "power": "power", "machine": "machine", "disk": "disk"}
CLAUSES: Mapping[str, tuple[str, ...]] = {
    "close": ("P-REC-1", "P-LOSS-1"),
    "kill": ("P-REC-2", "P-LOSS-1"),
    "os-crash": ("P-REC-3", "P-LOSS-1"),
    "power": ("P-REC-3", "P-REC-5", "P-LOSS-1"),
    "machine": ("P-LOSS-1", "P-Q-3"),
    "disk": ("P-LOSS-1", "P-HA-8"),
    "pause": ("P-ACK-4", "P-LOSS-1"),
    "cut": ("P-Q-1", "P-DUP-1"),
    "link": ("P-HA-7", "P-DUP-1"),
    "disk-full": ("P-LOG-5", "P-LOSS-1"),
    "io-error": ("P-FLUSH-6", "P-LOSS-1"),
    "rot": ("P-REC-4", "P-DMG-1"),
    "clock": ("P-LOG-4", "P-ACK-4"),
    "rogue-peer": ("P-STR-1", "P-STR-4"),
}
WITH_SLAVE: Mapping[str, tuple[str, ...]] = {
    "kill": ("P-SLV-6",),
    "power": ("P-HA-R1",),
    "disk": ("P-ACK-8",),
    "machine": ("P-ACK-8", "P-SLV-6"),
    "pause": ("P-ACK-1", "P-HA-6"),
    "cut": ("P-ACK-1", "P-HA-5", "P-SLV-4"),
    "link": ("P-HA-2", "P-HA-3"),
    "rot": ("P-SLV-1", "P-DMG-2", "P-DMG-3"),
    "rogue-peer": ("P-HA-4", "P-ACK-1"),
}
LOST = {
    "": "nothing",
    "W": "messages not yet flushed",
    "R": "messages not yet on the slave",
    "W and R": "messages neither flushed nor on the slave",
    "all": "all messages of that group",
}
OTHERS: Mapping[str, str] = {
    "pause": "nothing; sends wait and are answered late, or not at all",
    "cut": "nothing; sends without an answer may be stored",
    "link": "nothing; sends without an answer may be stored",
    "disk-full": "nothing; sends are refused",
    "io-error": "nothing that was flushed; a broker whose fsync fails stops",
    "clock": "nothing",
    "rot": "the damaged record; no consumer gets it altered",
    "rogue-peer": "nothing; other clients are served",
}
ROT_IN_A_GROUP = "nothing that another broker of the group has: the damaged one copies it from there"
NO_MACHINE = "a test cannot destroy the real page cache; a real broker's disk calls are replayed on a simulated disk instead"
REASONS: Mapping[tuple[str, str], str] = {
    ("L4", "os-crash"): NO_MACHINE,
    ("L4", "power"): NO_MACHINE,
    ("L4", "machine"): "the same as a kill without a restart, which L4 does not count separately",
    ("L4", "disk"): "without a slave the group loses all messages, so there is nothing to check",
    ("L4", "rot"): "`trmq store check` and the start are tested on altered files",
    ("L4", "clock"): "all processes share the machine's clock",
    ("L4", "io-error"): "a real disk does not fail on demand",
}


@attrs.frozen
class Cell:
    runs: int = 0
    hits: int = 0
    lost: int = 0

    def __add__(self, other: Cell) -> Cell:
        return Cell(self.runs + other.runs, self.hits + other.hits, self.lost + other.lost)


Cells = dict[tuple[str, str, str, str], Cell]
"""(level, mode, flush, fault) -> figures."""


def load(folder: Path) -> list[dict[str, Any]]:
    """The search results in a folder, sorted by name. Raises `ConfigError` for a file that is not JSON."""
    found = []
    for path in sorted(folder.glob("*.json")):
        try:
            run = json.loads(path.read_text())
        except ValueError as error:
            raise ConfigError(f"{path}: not JSON ({error}): write it again with `python -m trmq_lab.search --out`") from None
        if isinstance(run, dict) and run.get("level") in SEARCHES:
            found.append(run)
    return found


def cells_of(runs: Sequence[Mapping[str, Any]]) -> Cells:
    cells: Cells = {}
    for run in runs:
        for key, value in run.get("cells", {}).items() if run["level"] != "mixed" else ():
            mode, flush, fault = key.split("|")
            place = (run["level"], mode, flush, fault)
            cells[place] = cells.get(place, Cell()) + Cell(value.get("runs", 0), value.get("hits", 0), value.get("lost", 0))
    return cells


def promise(mode: Mode, flush: str, fault: str) -> str:
    """Which messages may be lost although they were answered SEND_OK."""
    if fault == "rot" and mode in PAIRS:
        return ROT_IN_A_GROUP
    if fault not in TABLE_B:
        return OTHERS[fault]
    endings = (RETURNS, PROMOTED) if mode in PAIRS and fault not in ("machine", "disk") else (PROMOTED if mode in PAIRS else RETURNS,)
    lost = [may_lose(DEPLOYED[mode], flush == "sync", TABLE_B[fault], ending) for ending in endings]
    if len(set(lost)) == 1:
        return LOST[lost[0]]
    return f"{LOST[lost[0]]} if it returns; {LOST[lost[1]]} if its slave is made master"


def clauses(mode: Mode, flush: str, fault: str) -> tuple[str, ...]:
    found = CLAUSES[fault] + (WITH_SLAVE.get(fault, ()) if mode in PAIRS else ())
    if fault in ("power", "os-crash") and flush == "sync":
        found = ("P-FLUSH-1", *found)
    return tuple(dict.fromkeys(found))


def figure(cells: Cells, level: str, mode: str, flush: str, fault: str) -> str:
    cell = cells.get((level, mode, flush, fault), Cell())
    if cell.runs:
        return f"{cell.runs:,} / {cell.hits:,}" + (f" / {cell.lost:,} lost" if cell.lost else "")
    return "–"


def links(ids: Sequence[str]) -> str:
    return ", ".join(f"[{id}](../docs/{link_to(id)})" for id in ids)


def _head(title: str, levels: Sequence[str]) -> Iterator[str]:
    yield f"### {title}\n"
    yield "| fault of a broker | may be lost after SEND_OK | clauses |" + "".join(f" {LEVELS[level]} |" for level in levels)
    yield "| --- | --- | --- |" + " ---: |" * len(levels)


def table(cells: Cells, mode: Mode, flush: str) -> Iterator[str]:
    levels = list(LEVELS) if cells else []
    yield from _head(f"{DEPLOYED[mode].capitalize()}, {FLUSH_TYPES[flush]}", levels)
    for fault in FAULTS:
        figures = "".join(f" {figure(cells, level, mode, flush, fault)} |" for level in levels)
        yield f"| {fault} | {promise(mode, flush, fault)} | {links(clauses(mode, flush, fault))} |{figures}"
    yield ""


def elected_table(cells: Cells, mode: str, flush: str) -> Iterator[str]:
    levels = ["shell"] if cells else []
    yield from _head(f"{promises.DEPLOYMENTS[mode].title}, {FLUSH_TYPES[flush]}", levels)
    for fault in promises.STOPS:
        place = mode, flush, fault
        figures = "".join(f" {figure(cells, level, *place)} |" for level in levels)
        yield f"| {fault} | {promises.promise(*place)} | {links(promises.clauses(*place))} |{figures}"
    yield f"| rot | {ROT_IN_A_GROUP} | {links(DAMAGE)} |" + " – |" * len(levels)
    yield ""


def whole_runs(runs: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    yield "| level | seeds | from | events | simulated | wall | violations | version |"
    yield "| --- | ---: | ---: | ---: | ---: | ---: | ---: | --- |"
    for run in runs:
        events = f"{run['events']:,}" if run.get("events") else "not recorded"
        simulated = f"{run['simulated_s']:,.0f} s" if run.get("simulated_s") else "not recorded"
        yield (
            f"| {SEARCHES[run['level']]} {run.get('profile', '')} | {run.get('seeds', 0):,} | {run.get('first_seed', '')} "
            f"| {events} | {simulated} | {run.get('wall_s', 0):,.0f} s "
            f"| {len(run.get('violations', []))} "
            f"| {run.get('commit', '')} |"
        )
    yield ""


def counted(runs: Sequence[Mapping[str, Any]], key: str) -> dict[str, dict[str, int]]:
    """name -> level -> count, over all runs."""
    found: dict[str, dict[str, int]] = {}
    for run in runs:
        for name, count in run.get(key, {}).items() if run["level"] in LEVELS else ():
            levels = found.setdefault(name, {})
            levels[run["level"]] = levels.get(run["level"], 0) + count
    return found


def counts(title: str, found: Mapping[str, Mapping[str, int]]) -> Iterator[str]:
    yield f"| {title} | " + " | ".join(LEVELS.values()) + " |"
    yield "| --- | " + " | ".join("---:" for _ in LEVELS) + " |"
    for name in sorted(found):
        yield f"| {name} | " + " | ".join(f"{found[name].get(level, 0):,}" if level in found[name] else "–" for level in LEVELS) + " |"
    yield ""


HEAD = """# What each fault may lose

The tables show what each deployment promises when a fault hits one of its brokers,
and the [clauses](../docs/reference/spec.md) that say so.
`.ci/full chaos` plays each row. [Verification](../docs/internals/verification.md#counting-the-faults) says how to count longer searches.
`python -m trmq_lab.reports.guarantees > docs/internals/fault-counts.md` generates this page.

The faults:

"""
FIGURES_HEAD = """## The searches

The figures are "runs / hits / lost": the runs with that fault, how often it had an effect, and the acknowledged messages that those runs
lost. A run may have several kinds of fault, so rows overlap. That is why a row that promises "nothing" can show lost messages: another
fault of the same run, such as a destroyed disk, allowed the loss. Any other loss counts as a violation.
[Verification](../docs/internals/verification.md) explains the levels L2 to L4.
"""
MIXED_HEAD = """## Workloads and faults

The examples of [the mixed search](../docs/internals/verification.md#each-workload-meets-each-fault)
in which a fault struck while a workload ran.
"""
ELECTED_HEAD = """
## Groups that elect their master

The group is *whole* when no fault is in force and all brokers have caught up with one master. The promises count from such a moment.
Under a vote with ASYNC_FLUSH, a machine must take 5 s to restart after a power cut or a system crash.
[The specification](../docs/reference/spec/elections.md) also covers pauses, partitions, full disks and clocks.
"""


def page(runs: Sequence[Mapping[str, Any]]) -> str:
    """Its links begin at a top folder. Without runs, the page is in `docs/internals/`, and has no figures."""
    cells = cells_of(runs)
    lines = [HEAD + "".join(f"* **{name}**: {says}.\n" for name, says in FAULTS.items()), "## Faults, deployments, flush modes\n"]
    lines += [line for mode in MODES for flush in FLUSHES for line in table(cells, mode, flush)]
    lines.append(ELECTED_HEAD.lstrip())
    lines += [line for mode in promises.DEPLOYMENTS for flush in FLUSHES for line in elected_table(cells, mode, flush)]
    text = "\n".join([*lines, *(_searches(runs) if runs else ())]).rstrip() + "\n"
    return text if runs else text.replace("](../docs/", "](../")


def _searches(runs: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    yield FIGURES_HEAD
    yield from whole_runs(runs)
    yield "A dash means that these searches did not test the fault. Some cannot:\n"
    yield from (f"* {LEVELS[level]}, {fault}: {reason}." for (level, fault), reason in REASONS.items())
    for run in runs:
        if run["level"] == "mixed":
            yield from ("", MIXED_HEAD, *mixed_cells.table(run["cells"]))
    yield "\n## Coverage goals\n\nRare situations that the runs must reach. No count may be zero.\n"
    yield from counts("situation", counted(runs, "sometimes"))
    yield "## Witnesses\n\nHow often each clause applied and held.\n"
    yield from counts("clause", counted(runs, "witnesses"))


if __name__ == "__main__":
    sys.stdout.write(page(load(Path(sys.argv[1])) if len(sys.argv) > 1 else []))
