"""Each test that a seeded bug names fails with that bug. The test's own run is the baseline."""

from __future__ import annotations

import math
import os
from pathlib import Path

import pytest
import trio

from support.by_id import prepare
from support.seeded import Bug, load_bugs
from trmq.errors import DiskFailed
from trmq.real_host import RealDisk

pytestmark = pytest.mark.slow

LIMITS_S = {"simulated.client.bugs": 5000, "simulated.broker.limits.bugs": 10_000}
"""With one of these bugs, a test may wait for ever. Other tests let days pass, so a limit would fail them without any bug."""
EXPECTED = {
    "simulated.client.bugs": (AssertionError, trio.TooSlowError),
    "simulated.raft.bugs": AssertionError,
    "host.bugs": (AssertionError, pytest.fail.Exception, DiskFailed),
}
"""How the tests of these bugs must fail. The other bugs may also end a server with an error."""
STALE_PATCH = (AttributeError, TypeError, NameError, ImportError)
"""These errors say that a bug no longer fits the code that it patches."""
OF_THE_DISK = load_bugs("simulated.log", "simulated.broker.disk")


def cases(bugs: list[Bug]) -> list[object]:
    return [pytest.param(bug, test, id=bug.name + f"-{at}" * (at > 0)) for bug in bugs for at, test in enumerate(bug.tests)]


def leaves(error: BaseException) -> list[BaseException]:
    return [leaf for inner in error.exceptions for leaf in leaves(inner)] if isinstance(error, BaseExceptionGroup) else [error]


@pytest.fixture
def disk(tmp_path: Path) -> RealDisk:
    """For the tests of the real host."""
    return RealDisk(tmp_path / "store")


def must_fail(bug: Bug, test: str, request: pytest.FixtureRequest) -> None:
    if bug.module == "host.bugs" and os.name == "nt":
        pytest.skip("descriptors and mappings as POSIX has them")
    play = prepare(test, request, LIMITS_S.get(bug.module, math.inf))
    bug.plant(request.getfixturevalue("monkeypatch"))
    with pytest.raises((Exception, BaseExceptionGroup, pytest.fail.Exception)) as failure:
        play()
    for error in leaves(failure.value):
        if isinstance(error, STALE_PATCH) or not isinstance(error, EXPECTED.get(bug.module, BaseException)):
            raise failure.value


@pytest.mark.parametrize(("bug", "test"), cases(list(OF_THE_DISK.values())))
def test_a_seeded_bug_of_the_disk_is_noticed(bug: Bug, test: str, request: pytest.FixtureRequest) -> None:
    """These are in the first part."""
    must_fail(bug, test, request)


@pytest.mark.parametrize(("bug", "test"), cases([bug for name, bug in load_bugs().items() if name not in OF_THE_DISK]))
def test_a_seeded_bug_is_noticed(bug: Bug, test: str, request: pytest.FixtureRequest) -> None:
    must_fail(bug, test, request)


@pytest.mark.parametrize("name", ["a_start_looks_through_the_log_in_one_step", "a_send_waits_for_nobody", "holes_are_read_as_data_is"])
def test_a_test_that_is_called_by_its_id_passes_without_the_bug(name: str, request: pytest.FixtureRequest) -> None:
    """One needs a fixture of its file, one a parameter, and one a real disk."""
    prepare(load_bugs()[name].tests[0], request, math.inf)()
