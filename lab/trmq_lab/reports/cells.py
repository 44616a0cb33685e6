"""The fault matrix: plays each kind of fault in each deployment and flush mode, while sends are in flight.

    python -m trmq_lab.reports.cells --level shell --runs 20 --jobs 2 --out reports/searches/l3-cells.json

`guarantees` reads the output file.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Sequence
from typing import Any

from trmq.errors import ConfigError
from trmq_lab.atlas import FAULTS
from trmq_lab.bad_input import draw as draw_input
from trmq_lab.campaign import Tally, command, parser_of
from trmq_lab.judging import LEVELS
from trmq_lab.scenario import CLIENT, FLUSHES, MODES, NAMES, NODES, PAIRS, Flush, Mode, Scenario, Step, port_of
from trmq_lab.search import Scenarios
from trmq_specs import CLUSTER

Cell = tuple[Mode, Flush, str]
CELLS: tuple[Cell, ...] = tuple((mode, flush, fault) for mode in MODES for flush in FLUSHES for fault in FAULTS)


def scenario_of(mode: Mode, flush: Flush, fault: str, turn: int) -> Scenario:
    """The `turn`-th scenario of a cell: sends, the fault among more sends, then a restart of the node."""
    number = list(FAULTS).index(fault) + 100 * (MODES.index(mode) * 2 + FLUSHES.index(flush)) + 10_000 * turn
    label = "stranger" if fault == "rogue-peer" else fault  # the label that the recorded runs were drawn with
    rng = random.Random(f"cell/{mode}/{flush}/{label}/{turn}")
    node = NODES[mode][turn % len(NODES[mode])]
    steps = [Step(0.1, "send", ("3",)), Step(0.5, "send", ("3",))]
    at = 12.0 if turn % 4 == 1 else 1.0  # after 12 s the first sends are flushed
    near = round(at + rng.choice((0.0, 0.001)), 3)
    steps += [Step(at, "send", ("4",)), *(Step(near, verb, args) for verb, args in _strike(fault, node, mode, rng))]
    steps += [Step(round(at + 0.002, 3), "send", ("2",)), Step(at + 0.5, "send", ("2",)), Step(at + 3.0, "send", ("3",))]
    if (
        mode in PAIRS
        and fault in ("kill", "os-crash", "power", "machine", "disk", "close")
        and node == "a0"
        and (turn % 3 == 2 or fault in ("machine", "disk"))
    ):
        steps += [Step(at + 6.0, "promote", ("a1",)), Step(at + 8.0, "send", ("2",))]
    steps += [Step(at + 9.0, "heal"), Step(at + 9.0, "resume", (node,)), Step(at + 9.0, "disk-free", (node,))]
    steps += [Step(at + 9.5, "start", (node,)), Step(at + 11.0, "send", ("2",))]
    return Scenario(mode, flush, number, tuple(steps), f"faults: {fault}")


def _strike(fault: str, node: str, mode: Mode, rng: random.Random) -> list[tuple[str, tuple[str, ...]]]:
    other = next((name for name in NODES[mode] if name != node and mode in PAIRS), CLIENT)
    place = rng.choice((other, CLIENT))
    match fault:
        case "cut":
            return [(rng.choice(("cut", "cut-one-way", "part")), (node, place))]
        case "link":
            seconds = rng.choice(("0.05", "0.5", "2.0"))
            return [
                rng.choice(
                    (
                        ("reset", (node, place)),
                        ("slow", (place, node, seconds)),
                        ("drop", (place, node, "100")),
                        ("clog", (node,)),
                        ("split", ()),
                        ("slow-disk", (node, "0.2")),
                    )
                )
            ]
        case "io-error":
            return [(rng.choice(("sync-fails", "write-fails", "read-fails")), (node,))]
        case "rot":
            return [(rng.choice(("rot", "misdirect")), (node, str(rng.randrange(1 << 16))))]
        case "clock":
            jump = ("jump", (node, rng.choice(("-3600", "3600", "-5"))))
            return [jump if rng.random() < 0.6 else ("drift", (node, rng.choice(("0", "0.5", "2"))))]
        case "rogue-peer":
            fake_slave = ("fake-slave", (node, rng.choice(("1", "4000", "1099511627776"))))
            return [fake_slave, *(("garbage", (port, draw_input(rng, port_of(port)[1]))) for port in (node, f"{NODES[mode][0]}/ha", NAMES))]
        case _:
            return [(fault, (node,))]


class Cells(Scenarios):
    """Seed n is the turn n // len(CELLS) of the cell n % len(CELLS). The goals are the cells: each fault should hit."""

    def draw(self, seed: int) -> Scenario:
        turn, cell = divmod(seed, len(CELLS))
        return scenario_of(*CELLS[cell], turn)

    def clauses(self) -> tuple[str, ...]:
        return CLUSTER

    def options(self) -> dict[str, Any]:
        return {}

    def missed_goals(self, tally: Tally) -> list[str]:
        return [name for name, cell in tally.cells.items() if not cell["hits"]]

    def is_enough(self, tally: Tally) -> bool:
        return False


def main(arguments: Sequence[str] | None = None) -> int:
    parser = parser_of("reports.cells", "Play and judge every cell of the matrix of faults.")
    parser.add_argument("--level", choices=LEVELS, default="shell")
    parser.add_argument("--runs", type=int, default=20, help="runs of each cell")
    given = parser.parse_args(arguments)
    if given.runs < 1:
        raise ConfigError("--runs must be at least 1")
    return command(Cells(given.level), given, range(given.runs * len(CELLS)))


if __name__ == "__main__":
    sys.exit(main())
