"""Runs the tests against one changed module, in a copy of the checkout."""

from __future__ import annotations

import json
import os
import resource
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from mutation import plugin
from mutation.sample import PRODUCT, ROOT, Mutant, with_probes

CLAUSE, CRASH, HANG, SURVIVED, UNREACHED = "caught by a clause", "caught by a crash", "caught by a hang", "SURVIVED", "NOT REACHED"
NO_RESULT = "NO RESULT"
CLAUSE_AFTER_CRASH = "caught by a crash, and in a later test by a clause"
CAUGHT = (CLAUSE, CLAUSE_AFTER_CRASH, CRASH, HANG)
SLOWER_MAX, START_S = 3, 30
"""A test hangs if it takes so many times its CPU time without the mutant, and so many seconds more."""
MEMORY_MAX = 4 << 30
Result = dict[str, Any]
"""A line that `mutation.plugin` has written."""


class Outcome(NamedTuple):
    kind: str
    detail: str = ""


@contextmanager
def _checkout(changed: Mapping[Path, str]) -> Iterator[Path]:
    with TemporaryDirectory(prefix="mutant-") as folder:
        for name in ("src", "specs", "lab", "tests"):
            shutil.copytree(ROOT / name, Path(folder, name))
        shutil.copy(ROOT / "pyproject.toml", folder)
        for path, source in changed.items():
            Path(folder, path).write_text(source)
        yield Path(folder)


def _results(folder: Path) -> list[Result]:
    """Whole lines only: pytest may be writing the last one."""
    file = folder / "results"
    return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []


def _start(folder: Path, arguments: Sequence[str], tests: Sequence[str] | None = None) -> subprocess.Popen[bytes]:
    variables = {"PYTHONHASHSEED": "0", plugin.RESULTS: str(folder / "results"), plugin.TESTS: json.dumps(tests)}
    variables["PYTHONPATH"] = os.pathsep.join(str(folder / name) for name in ("src", "specs", "lab", "tests"))
    with (folder / "output").open("w") as output:
        command = [sys.executable, "-m", "pytest", "-p", "mutation.plugin", *arguments]
        return subprocess.Popen(command, cwd=folder, env=os.environ | variables, stdout=output, stderr=output)


def baseline(mutants: Sequence[Mutant], paths: Sequence[str], jobs: int) -> list[Result]:
    """Run the tests without a mutant, and note which of them reach the line of each."""
    lines = {one.module: {other.line for other in mutants if other.module == one.module} for one in mutants}
    with _checkout({PRODUCT / module: with_probes(module, lines[module]) for module in lines}) as folder:
        if _start(folder, [f"-n{jobs if jobs > 1 else 0}", *paths]).wait():
            sys.exit(f"{(folder / 'output').read_text()[-3000:]}\nThe tests fail without a mutant: mend that first.")
        return _results(folder)


def _cpu_s(pid: int) -> float:
    user, system = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def _hangs(pytest: subprocess.Popen[bytes], folder: Path, tests: Sequence[Result]) -> bool:
    """Wait for the end, or for a test that spins. Only CPU time counts, so a busy machine catches no mutant."""
    done, began_s = 0, 0.0
    while True:
        with suppress(subprocess.TimeoutExpired):
            pytest.wait(1)
            return False
        if (now_done := len(_results(folder))) != done:
            done, began_s = now_done, _cpu_s(pytest.pid)
        if _cpu_s(pytest.pid) - began_s > START_S + SLOWER_MAX * tests[min(done, len(tests) - 1)]["seconds"]:
            return True


def _outcome_of(failures: Sequence[Result]) -> Outcome:
    first = failures[0]
    judged = next((one for one in failures if one["clauses"]), None)
    if judged is None:
        return Outcome(CRASH, f"{first['error']} in {first['test']}")
    return Outcome(CLAUSE if judged is first else CLAUSE_AFTER_CRASH, f"{', '.join(judged['clauses'])} in {judged['test']}")


def trial(mutant: Mutant, without: Sequence[Result]) -> Outcome:
    """Run the tests that reach the mutant's line until a clause breaks. The machines of single decisions come first, then the quickest."""
    reaching = [one for one in without if f"{mutant.module}:{mutant.line}" in one["reached"]]
    tests = sorted(reaching, key=lambda one: ("/decisions/" not in one["test"], one["seconds"]))
    if not tests:
        return Outcome(UNREACHED)
    names = [one["test"] for one in tests]
    with _checkout({mutant.path: mutant.source()}) as folder:
        with _start(folder, ["-n0", *{name.partition("::")[0] for name in names}], names) as pytest:
            try:
                resource.prlimit(pytest.pid, resource.RLIMIT_AS, (MEMORY_MAX, MEMORY_MAX))
                hangs = _hangs(pytest, folder, tests)
            finally:
                pytest.kill()
        results = _results(folder)
        if failures := [one for one in results if one["error"]]:
            return _outcome_of(failures)
        if hangs:
            return Outcome(HANG, f"in {names[min(len(results), len(names) - 1)]}")
        if len(results) < len(tests):
            output = (folder / "output").read_text().strip()
            fails_at_import = not results and pytest.returncode > 0 and mutant.module in output
            return Outcome(CRASH if fails_at_import else NO_RESULT, output.rpartition("\n")[2][:200])
        return Outcome(SURVIVED, f"{len(tests)} tests")
