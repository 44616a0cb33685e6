"""The registry of seeded bugs. Each bug takes one protection out of the product, and names the clauses or the tests that must notice.

A bug is a patch, so the product has no switch for it, and a bug whose target is gone fails at once.
Bugs are defined in the files `*bugs.py` and `*mutants.py`, next to the stories or tests that catch them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache
from importlib import import_module
from pathlib import Path

import attrs
import pytest

TESTS = Path(__file__).parent.parent
Patch = pytest.MonkeyPatch
Plant = Callable[[Patch], None]


@attrs.frozen
class Bug:
    name: str
    plant: Plant
    clauses: tuple[str, ...]
    """The clauses that it breaks."""
    stories: tuple[str, ...]
    """The stories in which the clauses notice it."""
    seeds: Sequence[int]
    """The random runs in which they notice it. A search stops at the first that shows it."""
    tests: tuple[str, ...]
    """Ordinary tests that fail with it, by their ids below `tests/`. `simulated/test_seeded_bugs.py` plays them."""

    @property
    def module(self) -> str:
        return self.plant.__module__


_REGISTRY: dict[str, Bug] = {}


def bug(*clauses: str, stories: Sequence[str] = (), seeds: Sequence[int] = (), tests: Sequence[str] = ()) -> Callable[[Plant], Plant]:
    """Register a function that plants a bug. The bug has the function's name."""

    def register(plant: Plant) -> Plant:
        name = plant.__name__
        if name in _REGISTRY:
            raise ValueError(f"{_REGISTRY[name].module} already has a seeded bug {name}: choose another name")
        if not clauses and not tests:
            raise ValueError(f"nothing has to catch the seeded bug {name}: name a clause or a test")
        _REGISTRY[name] = Bug(name, plant, clauses, tuple(stories), seeds, tuple(tests))
        return plant

    return register


@cache
def _modules() -> list[str]:
    files = (path for path in TESTS.rglob("*.py") if path.stem.endswith(("bugs", "mutants")) and not path.stem.startswith("test_"))
    return sorted(".".join(path.relative_to(TESTS).with_suffix("").parts) for path in files)


def load_bugs(*places: str) -> dict[str, Bug]:
    """All seeded bugs by name, or those of some packages and modules, such as "chaos.features"."""
    found: dict[str, Bug] = {}
    for place in places or _modules():
        modules = [module for module in _modules() if f"{module}.".startswith(f"{place}.")]
        if not modules:
            raise ValueError(f"{place} has no file of seeded bugs: name a package or a module below tests/")
        for module in modules:
            import_module(module)
            found |= {name: one for name, one in _REGISTRY.items() if one.module == module}
    return found
