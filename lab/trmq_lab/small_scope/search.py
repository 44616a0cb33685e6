"""A breadth-first search, so the first violation that it finds is a shortest one."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from functools import cache
from typing import Any, Protocol, TypeVar, cast

from trmq_lab.model_checker import Explored

S = TypeVar("S", bound=Hashable)
F = TypeVar("F", bound=Callable[..., Any])
NAMES = "ABCDEF"
Step = tuple[str, int, S]
"""What happens, the number of the broker to which it happens, and the next state."""

_CACHES: list[Any] = []


class Model(Protocol[S]):
    def start(self) -> S: ...

    def steps(self, state: S) -> Iterator[Step[S]]: ...

    def canonical(self, state: S) -> S:
        """The same value for all states that differ only in the names of the brokers."""

    def broken(self, state: S) -> str:
        """The rule that this state breaks, or ""."""


def remembered(decision: F) -> F:
    """Run a shipped decision once for each input. Each search begins without these results, because a test may have seeded a bug."""
    _CACHES.append(cached := cache(decision))
    return cast(F, cached)


def explore(model: Model[S]) -> Explored:
    """`seen` counts the transitions by their kind."""
    for cached in _CACHES:
        cached.cache_clear()
    level = [model.canonical(model.start())]
    depth = 0
    seen = Counter[str]()
    parents: dict[S, S | None] = {level[0]: None}
    while level:
        states = level
        level = []
        for state in states:
            for kind, _, after in model.steps(state):
                seen[kind] += 1
                if (after := model.canonical(after)) not in parents:
                    parents[after] = state
                    level.append(after)
                    if broken := model.broken(after):
                        return Explored(len(parents), seen.total(), depth + 1, seen, _schedule(model, parents, after), broken)
        depth += bool(level)
    return Explored(len(parents), seen.total(), depth, seen)


def _schedule(model: Model[S], parents: dict[S, S | None], last: S) -> tuple[str, ...]:
    """Play the path again without renaming, so that each broker keeps its name."""
    path = [last]
    while (parent := parents[path[-1]]) is not None:
        path.append(parent)
    state = model.start()
    said = []
    for wanted in reversed(path[:-1]):
        kind, broker, state = next(step for step in model.steps(state) if model.canonical(step[2]) == wanted)
        said.append(f"{NAMES[broker]} {kind}")
    return tuple(said)
