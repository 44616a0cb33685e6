"""The two tiers. `pytest` runs the first. `pytest --tier heavy` runs the rest.

A test is heavy if it is marked `slow` or `long`. The exceptions are `FIRST`, and a sample of the repeats through `aio` and `sync`.
"""

from __future__ import annotations

import re
import zlib
from pathlib import Path

import pytest

SLOW_FOLDERS = ("tests/interop/", "tests/process/servers/", "tests/process/rounds/", "tests/property/")
"""All their tests get the marker `slow`."""
FIRST = (
    # the tree, and its pages
    "tree/test_static.py::test_clean",
    "tree/test_traceability.py",
    # the store, the kernel and the brokers
    "chaos/store_faults/test_regressions.py",
    "simulated/test_seeded_bugs.py::test_a_seeded_bug_of_the_disk_is_noticed",
    "simulated/broker/disk/test_disk_trouble.py",
    "simulated/broker/features/test_delay.py",
    # clusters under faults
    "property/test_sync_master.py::test_acknowledged_messages_outlive_the_masters_disk",
    "property/test_two_properties.py::test_no_ack_before_the_slaves_write",
    "property/test_two_properties.py::test_duplicates_are_possible_after_a_lost_ack",
    "chaos/test_event_sim.py::test_seeds",
    "simulated/failover/test_clauses.py::test_random_faults_break_no_clause",
    # the command line, real processes and Java
    "process/cli/servers/test_serve.py::test_a_signal_ends_serve_cleanly",
    "process/servers/test_bad_input.py",
    "process/integrations/test_faststream.py::test_request_and_reply",
    "process/integrations/test_kombu.py::test_prefetch_limits_the_unacked_messages",
    "interop/clients/test_java_client.py::test_sync_send_and_consume",
)
"""Files and tests that are marked `slow` and still run in the first tier, so that it has some of each subject."""
REPEATS_ONE_IN = 10


def tier_of(item: pytest.Item) -> str:
    """Depends only on the test's name and markers, so every process and every run agree."""
    name, slow = item.nodeid.removeprefix("tests/"), len(list(item.iter_markers("slow")))
    if item.get_closest_marker("long"):
        return "heavy"
    if not slow or name.partition("[")[0] in FIRST or name.partition("::")[0] in FIRST:
        return "first"
    repeats_a_quick_test = slow == 1 and item.get_closest_marker("repeat")
    return "first" if repeats_a_quick_test and zlib.crc32(name.encode()) % REPEATS_ONE_IN == 0 else "heavy"


def has_only_heavy_tests(file: Path, root: Path) -> bool:
    """Decided without an import, so that the first tier neither compiles such a file nor loads its libraries."""
    name = file.relative_to(root).as_posix()
    if any(f"tests/{first}".startswith(name) for first in FIRST):
        return False
    return name.startswith(SLOW_FOLDERS) or bool(re.search(r"(?m)^pytestmark = .*mark\.slow", file.read_text(encoding="utf-8")))


def wanted(config: pytest.Config) -> str:
    """Without `--tier`, what the command line names or selects runs whatever its tier."""
    selected = any(config.getoption(name, None) for name in ("keyword", "markexpr", "lf")) or config.getoption("--profile") == "long"
    named = selected or config.args_source is not pytest.Config.ArgsSource.TESTPATHS
    return config.getoption("--tier") or ("all" if named else "first")
