"""Finds a test by its id and calls it, so that another test can expect it to fail."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from importlib import import_module
from itertools import product
from typing import Any

import pytest
import trio
from _pytest.fixtures import getfixturemarker  # private: nothing public says whether a fixture is `autouse`


def _values_by_id(mark: pytest.Mark) -> list[tuple[str, tuple[str, Any]]]:
    """(id, (name, value)) for each value of one parameter, with the ids that pytest gives by default."""
    name, values = mark.args
    return [
        (str(value) if isinstance(value, str | int) else getattr(value, "__name__", f"{name}{at}"), (name, value))
        for at, value in enumerate(values)
    ]


def _cases(marks: list[pytest.Mark]) -> dict[str, dict[str, Any]]:
    """The part of an id in brackets -> the arguments."""
    parameters = [_values_by_id(mark) for mark in marks if mark.name == "parametrize"]
    return {"-".join(id for id, _ in case): dict(argument for _, argument in case) for case in product(*parameters)}


def _with_fixtures(function: Callable[..., Any], request: pytest.FixtureRequest, given: dict[str, Any]) -> Callable[[], Any]:
    fixtures = {name: request.getfixturevalue(name) for name in inspect.signature(function).parameters if name not in given}
    return partial(function, **given, **fixtures)


def prepare(id: str, request: pytest.FixtureRequest, limit_s: float) -> Callable[[], None]:
    """Set up the test with this id below `tests/`, and return its call. It gets the fixtures of `request`, and its file's `autouse` ones.

    An async test runs in simulated time unless it is in `host/`, and raises `trio.TooSlowError` after `limit_s`.
    """
    path, _, rest = id.partition("::")
    name, _, case = rest.removesuffix("]").partition("[")
    module = import_module(path.removesuffix(".py").replace("/", "."))
    function = getattr(module, name)
    marks = getattr(function, "pytestmark", [])
    for mark in marks:
        if mark.name == "skipif" and mark.args[0]:
            pytest.skip(mark.kwargs["reason"])
    for member in list(vars(module).values()):
        if (fixture := getfixturemarker(member)) and fixture.autouse:
            assert not inspect.isgeneratorfunction(member.__wrapped__), f"{path} has a fixture that yields: let it use `monkeypatch`"
            _with_fixtures(member.__wrapped__, request, {})()
    test = _with_fixtures(function, request, _cases(marks)[case])
    if not inspect.iscoroutinefunction(function):
        return test

    async def limited() -> None:
        with trio.fail_after(limit_s):
            await test()

    return partial(trio.run, limited, clock=None if path.startswith("host/") else request.getfixturevalue("autojump_clock"))
