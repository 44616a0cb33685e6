"""Plays fresh programs against Apache RocketMQ and trmq. The exit code is 1 for an unlisted difference, or too many unsteady programs."""

from __future__ import annotations

import argparse
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

from .play import Play
from .programs import CLIENTS, Program, with_restarts
from .search import Report, judge, warm_up
from .sides import DEPLOYMENTS, TRMQS, staged

ROUND = 900
"""So many programs share servers. A broker writes all its topics and groups at each change, so more would slow it down."""


def search(options: argparse.Namespace, folder: Path) -> bool:
    """The programs with a restart mostly wait for Apache's, so they have servers of their own, and run beside the others."""
    print(f"seed {options.seed}", flush=True)
    began, programs = time.monotonic(), with_restarts(options.seed, options.programs, tuple(options.clients), options.restarts)

    def play_rounds(name: str, chosen: list[Program]) -> Report:
        report = Report()
        for first in range(0, len(chosen), ROUND):
            with staged(folder / f"{name}-{first}", options.clients, options.against) as stage:
                warm_up(stage, options.clients)
                judge(stage, chosen[first : first + ROUND], report, max(0, options.shrink - len(report.different)))
            print(f"{min(first + ROUND, len(chosen))} {name} programs after {time.monotonic() - began:.0f} s", flush=True)
        return report

    with ThreadPoolExecutor() as threads:
        restarting = threads.submit(play_rounds, "restarting", [program for program in programs if program.restart])
        report = play_rounds("plain", [program for program in programs if not program.restart]) + restarting.result()
    print(report)
    return report.passes


def show(options: argparse.Namespace, folder: Path) -> bool:
    programs, is_same = list(map(Program.parse, options.play)), True
    clients = list({program.client for program in programs})
    with staged(folder, clients, options.against) as stage:
        warm_up(stage, clients)
        for program in programs:
            print(program)
            began = time.monotonic()
            for at, answers in Play(stage, program, lambda program=program: stage.restart(program.restart.split()[1])).steps():
                print(f"{time.monotonic() - began:5.1f} s  {program.steps[at]}: {answers[0]}")
                for side, answer in zip(stage.sides, answers, strict=True):
                    if answer != answers[0]:
                        print(f"{'':9}BUT {side.name}: {answer}")
                        is_same = False
    return is_same


def main() -> None:
    parser = argparse.ArgumentParser("python -m interop.oracle", description=__doc__)
    parser.add_argument("--programs", type=int, default=2000, help="each is played at Apache and at each deployment")
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(1 << 31))
    parser.add_argument("--clients", nargs="+", choices=CLIENTS, default=CLIENTS)
    parser.add_argument("--against", nargs="+", choices=list(DEPLOYMENTS)[1:], default=TRMQS, help="control is a second Apache")
    parser.add_argument("--restarts", type=float, default=0.1, help="the share of programs with a restart of the broker or the proxy")
    parser.add_argument("--shrink", type=int, default=4, help="how many differences to shrink")
    parser.add_argument("--play", nargs="+", metavar="PROGRAM", help="show each answer to these programs instead")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the stores and the logs there")
    options = parser.parse_args()
    with TemporaryDirectory() as folder:
        sys.exit(not (show if options.play else search)(options, options.keep or Path(folder)))


if __name__ == "__main__":
    main()
