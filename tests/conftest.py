"""Profiles, the order of test files, and a seed for every test. See README.md in this folder."""

from __future__ import annotations

import gc
import logging
import os
import random
import sys
from collections import Counter
from collections.abc import Generator
from itertools import zip_longest
from pathlib import Path

import pytest
import trio._core._run as trio_run  # private: the scheduler's generator, seeded so that a failure can be replayed
from hypothesis import HealthCheck, settings

if os.environ.pop("PYTHONDONTWRITEBYTECODE", None):  # hundreds of processes are started here: each would compile all that it imports
    os.environ["PYTHONPYCACHEPREFIX"] = sys.pycache_prefix = str(Path(__file__).parent.parent / ".cache" / "bytecode")
    sys.dont_write_bytecode = False
settings.register_profile("dev", max_examples=50, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("ci", max_examples=100, deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("long", max_examples=3000, deadline=None, suppress_health_check=[HealthCheck.too_slow])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--profile", default="ci" if os.environ.get("CI") else "dev", choices=["dev", "ci", "long"], help="how long to search")
    parser.addoption("--seed", type=int, default=None, help="replay: the seed that a failed test printed")


def pytest_configure(config: pytest.Config) -> None:
    settings.load_profile(config.getoption("--profile"))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Modules and test items live until the end. Hide them from the garbage collector, which would scan them in every full pass."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


TESTS = Path(__file__).parent
WAITING = ("interop", "process", "real", "verify")
"""Folders whose tests wait for other processes most of their time."""
SLOW = ("interop", "process", "real")
"""Folders whose tests all get the marker `slow`."""
LONG = (
    "chaos/test_scenarios.py",
    "property/test_scenarios.py",
    "property/test_crash_points.py",
    "chaos/test_cluster_sim.py",
    "test_static.py",
    "levels/test_tla.py",
    "levels/test_l0_crosshair.py",
    "chaos/test_outages.py",
    "chaos/test_matrix.py",
    "chaos/test_event_sim.py",
)
"""The files that use the most CPU time. If one started last, it would keep a single core busy at the end."""


def in_turn(files: list[str]) -> list[str]:
    """The order in which workers take files: waiting and CPU-heavy files alternate, the heaviest first."""
    waiting = [name for name in files if name.partition("/")[0] in WAITING]
    others = sorted((name for name in files if name not in waiting), key=lambda name: LONG.index(name) if name in LONG else len(LONG))
    return [name for pair in zip_longest(waiting, others) for name in pair if name is not None]


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.path.parent.name in SLOW:
        item.add_marker("slow")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    names = {path: path.relative_to(TESTS).as_posix() for path in {item.path for item in items}}
    files = [names[item.path] for item in items]
    place = {name: at for at, name in enumerate(in_turn(list(dict.fromkeys(files))))}
    items[:] = [item for _, item in sorted(zip(files, items, strict=True), key=lambda pair: place[pair[0]])]
    if config.getoption("--profile") != "long":
        for item in items:
            if item.get_closest_marker("long"):
                item.add_marker(pytest.mark.skip(reason="runs with --profile long"))


@pytest.fixture
def profile(request: pytest.FixtureRequest) -> str:
    return str(request.config.getoption("--profile"))


@pytest.fixture(autouse=True)
def seed(request: pytest.FixtureRequest) -> int:
    """The seed of this test: its scheduling follows from it. Use it to seed the test's own generators."""
    chosen = request.config.getoption("--seed")
    if chosen is None:
        chosen = random.SystemRandom().randrange(1 << 31)
    logging.disable(logging.NOTSET)  # a search or a command that was run in this process has switched it off
    logging.getLogger("trmq").setLevel(logging.NOTSET)
    trio_run._ALLOW_DETERMINISTIC_SCHEDULING = True
    trio_run._r.seed(chosen)
    print(f"replay: pytest {request.node.nodeid} --seed {chosen}")
    return chosen


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List the reasons of skipped tests in red, so that a green run does not hide them."""
    reasons: Counter[str] = Counter()
    for report in terminalreporter.stats.get("skipped", []):
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else str(report.longrepr)
        if "--profile long" not in reason:
            reasons[reason.removeprefix("Skipped: ")] += 1
    if reasons:
        terminalreporter.section("TESTS THAT DID NOT RUN", sep="!", red=True, bold=True)
        for reason, count in reasons.most_common():
            terminalreporter.line(f"{count}: {reason}", red=True)
