"""One suite, three faces: each test here that opens a client runs through `trmq`, `trmq.aio` (`[aio]`) and `trmq.sync` (`[sync]`).

`trmq.connect` is replaced by the face's `connect` behind an adapter. See `faces/adapter.py`.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import trio

import trmq
from host.faces.adapter import held
from host.faces.in_asyncio import InAsyncio, run_as_guest
from host.faces.in_threads import InThreads

NOT_THROUGH = {
    "aio": {},
    "sync": {
        "test_a_plain_function_is_refused_before_it_is_called": "its handlers are plain functions",
        "test_one_that_is_found_out_late_costs_no_try": "its handlers are plain functions",
    },
}
"""The tests that cannot run through a face, and why."""
SEARCHES = ("test_consumer_runs.py",)
"""Random searches. Like the slow tests, they use the two other faces only with `--profile long`."""
OPENERS = {"connect", "played"}
"""Names by which a test opens a client. Functions of this folder that use such a name count too."""


@cache
def names_in(path: Path) -> dict[str, set[str]]:
    """The names that each function and class of the file uses."""
    nodes = [node for node in ast.parse(path.read_text()).body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)]
    used = {node.name: {getattr(each, "id", None) or getattr(each, "attr", "") for each in ast.walk(node)} for node in nodes}
    for node in nodes:
        used[node.name] |= {arg.arg for arg in ast.walk(node) if isinstance(arg, ast.arg)}  # fixtures
    return {name: names for name, names in used.items() if name != "ClusterRig"}


@cache
def openers() -> set[str]:
    uses = [each for path in Path(__file__).parent.rglob("*.py") if path.name != "conftest.py" for each in names_in(path).items()]
    found = set(OPENERS)
    while more := {name for name, names in uses if name not in found and names & found}:
        found |= more
    return found


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    name = metafunc.function.__name__
    if name in openers():
        costly = metafunc.definition.path.name in SEARCHES or metafunc.definition.get_closest_marker("slow")
        long = [pytest.mark.long] if costly else []
        as_guest = [pytest.mark.trio(run=run_as_guest)] if inspect.iscoroutinefunction(metafunc.function) else []
        others = {"aio": [*as_guest, *long, pytest.mark.slow], "sync": [*long, pytest.mark.slow]}
        faces = [pytest.param(face, marks=[*marks, pytest.mark.repeat]) for face, marks in others.items() if name not in NOT_THROUGH[face]]
        metafunc.parametrize("face", [pytest.param("trio", id=pytest.HIDDEN_PARAM), *faces], indirect=True)


@pytest.fixture(autouse=True)
def face(request: pytest.FixtureRequest) -> Iterator[str]:
    """The face through which this test runs: "trio", "aio" or "sync"."""
    name, connect, opened = getattr(request, "param", None), trmq.connect, []
    with pytest.MonkeyPatch.context() as patch:
        program = InAsyncio() if name == "aio" else InThreads(patch) if name == "sync" else None

        def through_face(*args: Any, **options: Any) -> Any:
            opened.append(args)
            return connect(*args, **options) if program is None else held(program, program.connect, *args, **options)

        patch.setattr(trmq, "connect", through_face)
        if name == "aio":
            patch.setattr(trio, "run", run_as_guest)
        yield name or "trio"
    assert name or not opened, "this test opens a client, but runs through one face only: add the name that it calls to OPENERS"
