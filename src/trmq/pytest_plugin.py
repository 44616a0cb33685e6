"""The pytest plugin: the fixtures `trmq_broker`, `trmq_session_broker` and `trmq_failed_checks`, and the marker `trmq_broker`.

It also makes two kinds of errors fail a test: the crash of its broker, and a *failed check* in a consumer's handler or in a `with message:`
block. A failed check is a failed `assert`, `pytest.fail` or `pytest.raises`. The client finds this module in `sys.modules`, and uses its
`phase`, `record` and `is_failed_check`.

Every pytest run in the environment loads this module. So it imports the rest of trmq only when a test asks for a broker. It must also load
under pytest 6 and an old pluggy.
"""

from __future__ import annotations

import sys
from collections.abc import Generator, Iterator
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

import pytest

if TYPE_CHECKING:
    from trmq.testing import RunningBroker

_REPORTED: WeakSet[Exception] = WeakSet()
"""The crashes that have failed a test, and need no second report when the broker stops."""
_FAILED_CHECKS: list[BaseException] = []
"""The failed checks that `with message:` and `serve` have seen since the last report, in any thread."""
phase: object = None
"""A new object for each setup, call and teardown of a test. None outside a run."""


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Keep pytest from rewriting the assertions in trmq's modules.

    It does that for every module in a plugin's package, which takes seconds for trmq. pytest has no public switch for it.
    """
    marked = getattr(getattr(early_config.pluginmanager, "rewrite_hook", None), "_must_rewrite", None)
    if isinstance(marked, set):
        marked -= {name for name in marked if name.partition(".")[0] in ("trmq", "trmq_specs")}


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "trmq_broker(topics=..., **settings): topics and settings for the broker of the fixture trmq_broker")


def pytest_unconfigure() -> None:
    global phase
    phase = None


@pytest.fixture
def trmq_broker(request: pytest.FixtureRequest) -> Iterator[RunningBroker]:
    """A new RocketMQ broker for this test. Its address is `.namesrv`. The marker `trmq_broker` gives it topics and settings."""
    options: dict[str, Any] = {}
    for marker in reversed(list(request.node.iter_markers("trmq_broker"))):  # the closest marker wins
        if marker.args:
            pytest.fail(f"the marker trmq_broker takes only keywords: write topics={list(marker.args)}", pytrace=False)
        options |= marker.kwargs
    yield from _running(options)


@pytest.fixture(scope="session")
def trmq_session_broker() -> Iterator[RunningBroker]:
    """One RocketMQ broker for all tests of this process. `.unique("orders")` gives a test its own name for a topic or a group."""
    yield from _running({})


@pytest.fixture
def trmq_failed_checks() -> list[BaseException]:
    """The checks that have failed in a handler or in `with message:`. A test that expects one takes it out of this list."""
    return _FAILED_CHECKS


def _running(options: dict[str, Any]) -> Iterator[RunningBroker]:
    """Run a broker for a fixture. Its crash is raised at the teardown, unless it has failed a test already."""
    from trmq.testing import BrokerCrashed, broker

    with ExitStack() as stack:
        yield stack.enter_context(broker(**options))
        try:
            stack.close()
        except BrokerCrashed as crash:
            if crash not in _REPORTED:
                raise


def _leaves(error: BaseException) -> list[BaseException]:
    """The single errors in an exception group, at any depth, or else the error itself."""
    return [leaf for each in error.exceptions for leaf in _leaves(each)] if isinstance(error, BaseExceptionGroup) else [error]


def _is_check(error: BaseException) -> bool:
    return isinstance(error, (AssertionError, pytest.fail.Exception)) and not isinstance(error, pytest.xfail.Exception)


def record(error: BaseException) -> None:
    """Keep an error for the test's report, if it is or contains a failed check.

    The client calls this for every error that leaves a `with message:` block, whatever happens to the error afterwards. Nested blocks bring
    the same error twice.
    """
    if any(map(_is_check, _leaves(error))) and error not in _FAILED_CHECKS:
        _FAILED_CHECKS.append(error)


def is_failed_check(error: BaseException) -> bool:
    """Whether the error is or contains a failed check. False for a group that also has a cancellation or Ctrl-C, which nobody may
    suppress."""
    leaves = _leaves(error)
    return any(map(_is_check, leaves)) and all(isinstance(leaf, Exception) or _is_check(leaf) for leaf in leaves)


def pytest_runtest_makereport(call: pytest.CallInfo[None]) -> None:
    """Turn a passed or skipped phase of a test into a failure, if a failed check was recorded during it.

    This hook runs after pytest has read the result of a `unittest` case.
    """
    errors = [_FAILED_CHECKS.pop(0) for _ in range(len(_FAILED_CHECKS))]  # other threads may append meanwhile

    def fail() -> None:
        errors[0].add_note("this failed in a handler or in `with message:`; a test that expects it needs the fixture trmq_failed_checks")
        raise errors[0]

    if errors and (call.excinfo is None or call.excinfo.errisinstance(pytest.skip.Exception)):
        call.excinfo = call.from_call(fail, call.when).excinfo


def _new_phase() -> Generator[None, None, None]:
    """A hook wrapper that gives `phase` a new value before a test's setup, call or teardown."""
    global phase
    phase = object()
    yield


def _around_test(item: pytest.Item) -> Generator[None, None, None]:
    """The hook wrapper around a test's call. Afterwards it checks each broker among the test's fixtures.

    So a crash fails the test itself, not only its teardown. The crash is probably the cause of any other failure.
    """
    _check_marker(item)
    try:
        yield from _new_phase()
    finally:
        if (kind := getattr(sys.modules.get("trmq.testing"), "RunningBroker", None)) is not None:
            for value in (getattr(item, "funcargs", None) or {}).values():
                # `isinstance` would read `__class__`, which makes another fixture's lazy object load itself.
                if issubclass(type(value), kind):
                    _check(value)


with suppress(TypeError):  # pluggy before 1.1 has no such wrappers; the fixtures work without them
    pytest_runtest_call = pytest.hookimpl(wrapper=True)(_around_test)
    pytest_runtest_setup = pytest_runtest_teardown = pytest.hookimpl(wrapper=True)(_new_phase)


def _check_marker(item: pytest.Item) -> None:
    """Fail a test that has the marker `trmq_broker`, but uses only the shared broker, on which the marker has no effect."""
    names = getattr(item, "fixturenames", ())
    if "trmq_session_broker" in names and "trmq_broker" not in names and item.get_closest_marker("trmq_broker"):
        remedy = "use the fixture trmq_broker, or call trmq_session_broker.create_topics"
        pytest.fail(f"the marker trmq_broker cannot change the shared trmq_session_broker: {remedy}", pytrace=False)


def _check(running: Any) -> None:
    """Raise the crash of a `RunningBroker`, if it had one, and note that it is reported."""
    try:
        running.check()
    except Exception as crash:
        _REPORTED.add(crash)
        raise
