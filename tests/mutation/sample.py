"""Draws mutants: one-line changes that Cosmic Ray's operators make to the product's decisions."""

from __future__ import annotations

import ast
import random
import warnings
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import cycle, islice
from pathlib import Path
from typing import NamedTuple

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.plugins import get_operator, operator_names

ROOT = Path(__file__).parents[2]
PRODUCT = Path("src/trmq")
SUBJECTS = {
    "acks": ("replica/quorum.py", "replica/write_policy.py", "broker/base/commit/pending_acks.py"),
    "flushes": ("log/durability/durability.py", "log/durability/flush_schedule.py", "log/durability/marks.py"),
    "votes": (
        *(f"raft/{name}.py" for name in ("election", "ballot", "survey", "timing", "transfer")),
        "replica/standing/voter.py",
        "controller/elect.py",
    ),
    "commits": ("raft/core.py", "raft/entries.py", "replica/commit.py", "replica/sync_state_set.py"),
    "truncation": ("replica/epochs.py", "replica/epoch_session.py", "replica/divergence.py", "log/durability/index_truncation.py"),
    "offsets": ("broker/serving/positions/offset_rule.py", "broker/tables/slave_commits.py", "broker/membership/roles/offset_fit.py"),
    "repeats": ("common/key_window.py", "broker/features/dedup/duplicates.py", "broker/features/dedup/first_copies.py", "relay/session.py"),
    "producer": ("client/send/backlog.py", "client/send/failover.py"),
    "progress": ("client/values/process_queue.py",),
    "locks": ("broker/tables/locks.py", "broker/tables/log/lock_journal.py"),
    "transactions": tuple(f"broker/features/transactions/{name}.py" for name in ("ledger", "recovery", "service")),
    "pops": tuple(
        f"broker/features/pop/{name}.py"
        for name in ("progress", "journal", "search", "service", "loading", "states", "journal_writer", "snapshots", "dead_letters")
    ),
    "access": ("broker/services/access/policy.py", "broker/services/access/guard.py", "remoting/authenticator.py"),
    "timers": (
        "broker/features/timers/pending.py",
        "broker/features/timers/progress.py",
        "broker/features/timers/eras.py",
        "broker/features/timers/worker.py",
    ),
}
"""The modules that decide, by subject."""
ONE_CHANGE = ("ReplaceBinaryOperator_Add_Sub", "ReplaceBinaryOperator_Sub_Add")
"""Cosmic Ray can replace `+` by each of eleven operators. Most of those only crash, so a place that has one of these takes it."""
Position = tuple[int, int]


class Mutant(NamedTuple):
    subject: str
    module: str
    line: int
    operator: str
    occurrence: int

    @property
    def path(self) -> Path:
        return PRODUCT / self.module

    def source(self) -> str:
        """The changed module."""
        return mutate_code(_source(self.module), get_operator(self.operator)(), self.occurrence)

    def __str__(self) -> str:
        lines = zip(_source(self.module).splitlines(), self.source().splitlines(), strict=False)
        before, after = next((one, other) for one, other in lines if one != other)
        return f"{self.module}:{self.line} ({self.subject})\n      - {before.strip()}\n      + {after.strip()}"


@cache
def _source(module: str) -> str:
    return (ROOT / PRODUCT / module).read_text()


def _decides_nothing(tree: ast.AST) -> Iterator[ast.AST]:
    """Annotations, imports for them, decorators, type aliases, assertions, and the texts of logs and errors."""
    for node in ast.walk(tree):
        yield from filter(None, (getattr(node, "annotation", None), getattr(node, "returns", None)))
        yield from getattr(node, "decorator_list", ())
        is_log_call = isinstance(node, ast.Call) and ast.unparse(node.func).startswith("logger.")
        is_alias = isinstance(node, ast.Assign) and node.col_offset == 0 and not ast.unparse(node.targets[0]).isupper()
        is_for_types = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
        if is_log_call or is_alias or is_for_types or isinstance(node, ast.Assert | ast.JoinedStr):
            yield node


@cache
def _places(subject: str) -> list[list[Mutant]]:
    """Each place that can be changed, with its mutants."""
    found: dict[tuple[str, Position], list[Mutant]] = defaultdict(list)
    operators = [name for name in sorted(operator_names()) if not get_operator(name).arguments() and "Decorator" not in name]
    for module in SUBJECTS[subject]:
        nodes = list(ast_nodes(get_ast(_source(module))))
        spared = [((n.lineno, n.col_offset), (n.end_lineno, n.end_col_offset)) for n in _decides_nothing(ast.parse(_source(module)))]
        for name in operators:
            operator = get_operator(name)()
            for occurrence, (start, _) in enumerate(at for node in nodes for at in operator.mutation_positions(node)):
                if not any(first <= start < end for first, end in spared):
                    found[module, start].append(Mutant(subject, module, start[0], name, occurrence))
    return [[one for one in mutants if one.operator.endswith(ONE_CHANGE)] or mutants for _, mutants in sorted(found.items())]


def _compiles(mutant: Mutant) -> bool:
    """Also without a warning, such as that about `is` with a literal: pytest would refuse the module."""
    source = mutant.source()
    try:
        with warnings.catch_warnings(action="error"):
            compile(source, mutant.module, "exec")
    except SyntaxError:
        return False
    return ast.dump(ast.parse(source)) != ast.dump(ast.parse(_source(mutant.module)))


def _shuffled(subject: str, seed: int) -> Iterator[Mutant]:
    rng, places = random.Random(f"{seed}/{subject}"), _places(subject)
    return filter(_compiles, map(rng.choice, rng.sample(places, len(places))))


def draw(seed: int, count: int, subjects: Sequence[str]) -> list[Mutant]:
    """The subjects take turns. Within one, each place is equally likely, and is drawn at most once."""
    streams = [_shuffled(subject, seed) for subject in subjects]
    return list(filter(None, (next(stream, None) for stream in islice(cycle(streams), count))))


def with_probes(module: str, lines: set[int]) -> str:
    """The unchanged module, which tells `mutation.plugin` when the statement at one of these lines begins."""
    tree = ast.parse(_source(module))
    blocks = [
        block for node in ast.walk(tree) for name in ("body", "orelse", "finalbody") if isinstance(block := getattr(node, name, 0), list)
    ]
    for line in lines:
        covering = [(block, one) for block in blocks for one in block if one.lineno <= line <= getattr(one, "end_lineno", 0)]
        block, innermost = covering[-1]
        (probe,) = ast.parse(f"__import__('mutation.plugin').plugin.REACHED.add('{module}:{line}')").body
        block.insert(block.index(innermost), ast.increment_lineno(probe, -1))
    return ast.unparse(tree)
