"""The table of workloads against faults. A cell counts the examples in which the fault struck while the workload ran."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cache
from itertools import product

from trmq_lab.features.search import features
from trmq_lab.testbed.table import FAULTS

Cells = Mapping[str, Mapping[str, int]]
"""Of a tally, by "workload|fault"."""


@cache
def why_impossible(workload: str, fault: str) -> str:
    """Empty for a possible cell."""
    feature = features()[workload]
    if fault in feature.without:
        return "the workload's clauses promise nothing under this fault"
    return "the fault exists in none of the workload's modes" if set(feature.modes).isdisjoint(FAULTS[fault].modes) else ""


def empty_cells(cells: Cells) -> set[tuple[str, str]]:
    return {cell for cell in product(features(), FAULTS) if "|".join(cell) not in cells and not why_impossible(*cell)}


def table(cells: Cells) -> Iterator[str]:
    """Lines of Markdown, whose columns are also aligned in a terminal."""
    rows = [["fault", *features()], ["---", *["--:"] * len(features())]]
    for fault in FAULTS:
        counts = {name: cells.get(f"{name}|{fault}", {}).get("runs", 0) for name in features()}
        rows.append([fault, *("–" if why_impossible(name, fault) else str(count) for name, count in counts.items())])
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        yield "| " + " | ".join([row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:])]) + " |"
    yield ""
    impossible = {cell: reason for cell in product(features(), FAULTS) if (reason := why_impossible(*cell))}
    yield f"Of {len(features()) * len(FAULTS)} cells, {len(impossible)} are impossible (–), and {len(empty_cells(cells))} others are empty."
    for (workload, fault), reason in impossible.items():
        yield f"* {workload}, {fault}: {reason}."
