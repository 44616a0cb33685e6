"""Divides the tests into parts. `pytest` runs the part "first", and `pytest --part NAME` another one.

* "first" has the tests that are not marked `slow`, those in `FIRST`, and a sample of the repeats through `aio` and `sync`.
* `SLOW_PARTS` divides the other slow tests. `.ci/run` runs "core", and `.ci/full` the rest.
* "long" has the tests that are marked `long`.
"""

from __future__ import annotations

import re
import zlib
from pathlib import Path, PurePosixPath

import pytest

SLOW_FOLDERS = ("tests/interop/", "tests/process/servers/", "tests/process/rounds/", "tests/property/", "tests/release/")
"""All their tests get the marker `slow`."""
FIRST = (
    # the tree, and its pages
    "tree/test_static.py::test_clean",
    "tree/test_traceability.py",
    "interop/servers/test_year.py::test_a_task_takes_at_most_three_plain_commands",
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
"""Files and tests that are marked `slow` and still run in the first part, so that it has some of each subject."""
PROPERTIES = "properties"
"""The key under which a test of `property/` reports what has held."""
REPEATS_ONE_IN = 10
SLOW_PARTS = {
    "core": (
        # the type checker, the pages, and the checks of CI
        "tree",
        "host/faces/test_sync.py::test_the_stub_is_fresh",
        # the state machines, and the failures that searches have found
        "property",
        "chaos/test_kept.py",
        "chaos/test_kept_scenarios.py",
        # the broker, and its kernel against the Python path
        "unit",
        "simulated",
        "process/test_kernel_loading.py",
        # real failovers under Java and Go, and the README's commands
        "interop/servers/test_healing.py",
        "interop/servers/test_remoting_proxy.py",
        "interop/servers/test_readme.py",
        # each request at each port of a new cluster
        "interop/servers/test_protected_machines.py::test_each_request_code_has_a_row",
        "interop/servers/test_protected_machines.py::test_each_port_serves_each_request_only_to_those_in_its_row",
    ),
    "decisions": ("property/decisions", "simulated/raft", "simulated/relay", "simulated/broker/limits/test_step_cost.py"),
    "simulation": (
        "simulated/client",
        "simulated/failover",
        "simulated/log",
        "simulated/moving",
        "simulated/rates",
        "simulated/broker/replication/test_role_change.py",
    ),
    "damage": ("simulated/damage/test_matrix.py",),
    "chaos": ("chaos", "models"),
    "processes": ("host", "process"),
    "clients": ("interop/abilities", "interop/clients", "interop/comparison", "interop/features", "interop/frameworks", "interop/oracle"),
    "grpc": ("interop/grpc_clients",),
    "servers": ("interop/servers",),
    "drills": (
        "interop/servers/test_three_machines.py",
        "interop/servers/test_protected_machines.py",
        "interop/servers/test_small_disks.py",
        "interop/servers/test_machines.py",
        "interop/servers/test_lost_machine.py",
        "interop/servers/test_damage.py",
        "interop/servers/test_moving.py",
        "interop/servers/test_sites.py",
    ),
    "year": ("interop/servers/test_year.py::test_no_send_fails_in_a_year_except_during_the_restore",),
    "release": ("release", "tree/test_packaging.py", "unit/golden/test_release_store.py", "process/servers/test_runbooks.py"),
}
"""Part -> its folders, files and test functions. The narrowest entry that covers a test decides."""
PART_AT = {place: part for part, places in SLOW_PARTS.items() for place in places}
NAMES = ("first", *SLOW_PARTS, "long")
CHOICES = {name: {name} for name in NAMES} | {"heavy": set(NAMES) - {"first"}, "all": set(NAMES)}
"""A value of `--part` -> the parts that it runs."""


def places_of(name: str) -> list[str]:
    """The entries that would cover this test or file, the narrowest first: its function, its file, and each folder above."""
    function = name.removeprefix("tests/").partition("[")[0]
    file = PurePosixPath(function.partition("::")[0])
    return [function, *map(str, (file, *file.parents))]


def slow_part_of(name: str) -> str:
    """A new folder runs in `.ci/run` until the table gives it to another part."""
    return next((PART_AT[place] for place in places_of(name) if place in PART_AT), "core")


def part_of(item: pytest.Item) -> str:
    """Depends only on the test's name and markers, so every process and every machine agree."""
    name, slow = item.nodeid.removeprefix("tests/"), len(list(item.iter_markers("slow")))
    if item.get_closest_marker("long"):
        return "long"
    if not slow or any(place in FIRST for place in places_of(name)):
        return "first"
    repeats_a_quick_test = slow == 1 and item.get_closest_marker("repeat")
    return "first" if repeats_a_quick_test and zlib.crc32(name.encode()) % REPEATS_ONE_IN == 0 else slow_part_of(name)


def possible_parts(file: Path, root: Path) -> set[str]:
    """The parts that may have a test in this file. It is not imported, so the other parts neither compile it nor load its libraries."""
    name = file.relative_to(root).as_posix()
    entries = [*PART_AT.items(), *((place, "first") for place in FIRST)]
    found = {"long", slow_part_of(name), *(part for place, part in entries if f"tests/{place}".startswith(name))}
    all_slow = name.startswith(SLOW_FOLDERS) or re.search(r"(?m)^pytestmark = .*mark\.slow", file.read_text(encoding="utf-8"))
    return found if all_slow else found | {"first"}


def wanted(config: pytest.Config) -> set[str]:
    """The parts to run. Without `--part`, what the command line names or selects runs whatever its part."""
    selected = any(config.getoption(name, None) for name in ("keyword", "markexpr", "lf")) or config.getoption("--profile") == "long"
    named = selected or config.args_source is not pytest.Config.ArgsSource.TESTPATHS
    choices = config.getoption("--part") or ["all" if named else "first"]
    return {part for choice in choices for part in CHOICES[choice]}


def is_wanted(file: Path, config: pytest.Config) -> bool:
    return bool(possible_parts(file, config.rootpath) & wanted(config))
