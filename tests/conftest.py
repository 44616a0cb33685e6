"""Tiers, profiles, worker processes, and a seed for every test. See README.md in this folder."""

from __future__ import annotations

import gc
import logging
import os
import random
import sys
from collections import Counter, defaultdict
from collections.abc import Generator
from itertools import chain

import pytest
import trio._core._run as trio_run  # private: the scheduler's generator, seeded so that a failure can be replayed
from hypothesis import HealthCheck, settings
from xdist.remote import Producer

import tiers
import workers

os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # the tests start hundreds of processes, and each would compile all its imports
sys.dont_write_bytecode = False
settings.register_profile("dev", max_examples=50, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("ci", max_examples=100, deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("long", max_examples=3000, deadline=None, suppress_health_check=[HealthCheck.too_slow])


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--profile", default="ci" if os.environ.get("CI") else "dev", choices=["dev", "ci", "long"], help="how long to search")
    parser.addoption("--tier", choices=["first", "heavy", "all"], help="default: first, or all of the paths that you name")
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
        gc.set_threshold(20_000)  # most objects of a simulated run live until it ends
        gc.enable()


SLOW = ("interop", "process", "real")
"""Folders whose tests all get the marker `slow`."""


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    return workers.worker_count(fast_subset="not slow" in config.getoption("markexpr"))


def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> workers.Scheduler | None:
    return workers.Scheduler(config, log) if config.getoption("dist") == "loadfile" else None


def pytest_runtest_setup(item: pytest.Item) -> None:
    if any("autojump_clock" in marker.args for marker in item.iter_markers("usefixtures")):
        pytest.fail("pytest-trio ignores a clock in `usefixtures`, so this test would wait in real time. Make the clock a parameter.")


def pytest_itemcollected(item: pytest.Item) -> None:
    if item.nodeid.split("/")[1] in SLOW:
        item.add_marker("slow")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (tier := tiers.wanted(config)) != "all":
        config.hook.pytest_deselected(items=[item for item in items if tiers.tier_of(item) != tier])
        items[:] = [item for item in items if tiers.tier_of(item) == tier]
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
    if (count := terminalreporter.config.getoption("--durations")) is not None:
        list_slowest_files(terminalreporter, count)
    list_skipped(terminalreporter)


def list_slowest_files(terminalreporter: pytest.TerminalReporter, count: int) -> None:
    seconds: dict[str, float] = defaultdict(float)
    for report in chain.from_iterable(terminalreporter.stats.values()):
        if isinstance(report, pytest.TestReport):
            seconds[report.nodeid.partition("::")[0]] += report.duration
    terminalreporter.section(f"slowest files, of {sum(seconds.values()):.0f} s in all")
    for path in sorted(seconds, key=seconds.__getitem__, reverse=True)[: count or None]:
        terminalreporter.line(f"{seconds[path]:7.1f}s {path}")


def list_skipped(terminalreporter: pytest.TerminalReporter) -> None:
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
