"""The registry of clauses. A clause is a sentence with an id, a source, and a check of a history.

A check takes a `History` and yields `(witness, held)` for each case to which the sentence applies. A clause without witnesses held only
because nothing happened. Reports count and show that; they do not take it for a proof.

There are three kinds. *must* holds in every history. *eventually* holds within the time that the sentence names. *may* describes something
that can happen and is allowed. `reachable` registers a `may` clause. It cannot be violated, but `tests/chaos/kept/` has a history that
shows it, so "duplicates are possible" is tested just like "no message is lost".

A test names the clauses that it checks with `@checks("P-LOG-1")`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import wraps
from typing import Any, TypeVar

from .history import History

Witnesses = Iterator[tuple[Any, bool]]
"""The result of a check: each case to which the clause applies, and whether the clause held there."""
Check = Callable[[History], Witnesses]
"""The function under `@clause`."""
Sighting = Callable[[History], Iterator[Any]]
"""The function under `@reachable`. It yields each occurrence of what its sentence describes."""
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

MODES = ("single", "masters", "async-pair", "sync-pair")
"""Deployments: one master; several without slaves; a master with a slave, replicated asynchronously or synchronously."""
ELECTED = ("controller", "vote")
"""Deployments in which an election chooses the master. The pages `elections`, `raft` and `controller` are judged there."""
FEATURE_MODES = ("single", "sync-pair", "vote", "controller")
"""The deployments in which the pages about features, such as transactions, are judged."""
PAIRS = ("async-pair", "sync-pair")
SYNC_PAIR = ("sync-pair",)
KINDS = ("must", "eventually", "may")
STOPS = ("close", "kill", "os-crash", "power")
"""The faults after which a node restarts from its disk."""


@dataclass(frozen=True)
class Clause:
    """One sentence. `kind` is must (safety), eventually (liveness, with its bound in the sentence) or may (can happen)."""

    id: str
    says: str
    source: str
    check: Check
    kind: str = "must"
    mutants: tuple[str, ...] = ()
    """Seeded bugs that this clause is known to catch."""
    upstream: str = "holds"
    """The behaviour of Apache RocketMQ 5.4.0: "holds", or how it breaks the promise."""
    modes: tuple[str, ...] = MODES
    """The deployments to which the clause applies."""
    faults: tuple[str, ...] = ()
    """The relevant kinds of fault, named as in the fault atlas. Empty: the clause holds under all faults."""
    visible: str = "inside"
    """`client`: the check needs only requests and answers, so it works for any cluster. `inside`: it also needs disks and links."""

    @property
    def page(self) -> str:
        """The name of the clause's page."""
        return self.check.__module__.rpartition(".")[2]


REGISTRY: dict[str, Clause] = {}
"""All clauses by id. Importing a page adds its clauses."""


def clause(
    id: str,
    says: str,
    *,
    source: str,
    kind: str = "must",
    mutants: tuple[str, ...] = (),
    upstream: str = "holds",
    modes: tuple[str, ...] = MODES,
    faults: tuple[str, ...] = (),
    visible: str = "inside",
) -> Callable[[Check], Check]:
    """Register the decorated check under `id`. The arguments are the fields of `Clause`."""
    assert kind in KINDS, f"{id}: kind {kind!r}"
    assert visible in ("client", "inside"), f"{id}: visible {visible!r}"
    assert set() < set(modes) <= {*MODES, *ELECTED}, f"{id}: modes {modes}"

    def register(check: Check) -> Check:
        assert id not in REGISTRY, f"clause {id} exists twice"
        REGISTRY[id] = Clause(id, says, source, check, kind, mutants, upstream, modes, faults, visible)
        return check

    return register


def reachable(
    id: str,
    says: str,
    *,
    source: str,
    upstream: str = "the same",
    modes: tuple[str, ...] = MODES,
    faults: tuple[str, ...] = (),
    visible: str = "inside",
) -> Callable[[Sighting], Sighting]:
    """Register the decorated function, which yields every occurrence in a history, as a `may` clause."""

    def register(sightings: Sighting) -> Sighting:
        @wraps(sightings)
        def check(history: History) -> Witnesses:
            return ((sighting, True) for sighting in sightings(history))

        clause(id, says, source=source, kind="may", upstream=upstream, modes=modes, faults=faults, visible=visible)(check)
        return sightings

    return register


def once_per_history(compute: Callable[[History], T]) -> Callable[[History], T]:
    """Decorate a function of a history so that it caches its result.

    Only the latest history is cached, because the clauses that share the result run one after another.
    """
    latest: list[tuple[History, T]] = []

    @wraps(compute)
    def cached(history: History) -> T:
        if not latest or latest[0][0] is not history:
            latest[:] = [(history, compute(history))]
        return latest[0][1]

    return cached


def checks(*ids: str) -> Callable[[F], F]:
    """Mark a test as judging these clauses; `test_traceability.py` reads the marks."""

    def mark(test: F) -> F:
        unknown = [id for id in ids if id not in REGISTRY]
        assert not unknown, f"{test.__name__} names clauses that do not exist: {unknown}"
        return test

    return mark


@dataclass
class Verdict:
    """The result of checking histories: witnesses per clause, and each violation as (clause id, witness, origin of the history)."""

    witnesses: Counter[str] = field(default_factory=Counter)
    violations: list[tuple[str, Any, str]] = field(default_factory=list)
    histories: int = 0

    def judge(self, history: History, ids: Iterable[str] | None = None) -> Verdict:
        """Check the history against the clauses `ids` (None: all), and add the results to this verdict. Returns this verdict."""
        self.histories += 1
        for name in REGISTRY if ids is None else ids:
            if found := list(REGISTRY[name].check(history)):
                self.witnesses[name] += len(found)
                self.violations += [(name, witness, history.origin) for witness, held in found if not held]
        return self

    def broken(self) -> list[str]:
        """The ids of the clauses that were violated, each once."""
        return sorted({name for name, _, _ in self.violations})
