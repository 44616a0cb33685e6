"""Writes `docs/spec.md` from the pages of the specification and the tests that check them: `python -m trmq_lab.spec_manual`."""

from __future__ import annotations

import ast
import re
from functools import cache
from pathlib import Path
from types import ModuleType

from trmq_specs import CLUSTER, CONTROLLER, ELECTIONS, FEATURES, HEALING, HEALTHY_DAY, PAGES, PROXY, RAFT, SITES, STORE
from trmq_specs.citations import ANCHOR, CITATION, TITLES, label
from trmq_specs.clause import REGISTRY, Clause
from trmq_specs.pages import clauses, facts, prose

ROOT = Path(__file__).parents[2]
HEAD = """# What trmq promises

`python -m trmq_lab.spec_manual` generates this file from [`specs/`](../specs), and a test fails when it is out of date. On the command
line, use `trmq spec list` and `trmq spec show P-ACK-8`. The sources are in the [reference](reference/README.md).

Each page explains its subject, lists what is *not* promised, and gives its clauses. A clause is a statement with a function that checks it
against a history (the events of a run). There are three kinds:

- *must*: the statement holds in every history.
- *eventually*: it holds within the time that it names.
- *may*: it can happen and is allowed. A kept history shows it.

Each clause names the tests that check it and the seeded bugs (deliberate defects) that it catches. A clause that is *seen by clients* needs
only requests and answers, so it can check any cluster. The other clauses also need to observe disks and links.
"""
GROUPS = {
    "REGISTRY": tuple(REGISTRY),
    "STORE": STORE,
    "CLUSTER": CLUSTER,
    "ELECTIONS": ELECTIONS,
    "HEALING": HEALING,
    "SITES": SITES,
    "PROXY": PROXY,
    "HEALTHY_DAY": HEALTHY_DAY,
    "RAFT": RAFT,
    "CONTROLLER": CONTROLLER,
    "FEATURES": FEATURES,
}
"""The clauses behind each starred name in `@checks`."""


def models(page: ModuleType) -> list[type]:
    """The page's model classes: the simplest implementations that obey its clauses."""
    own = [thing for thing in vars(page).values() if isinstance(thing, type) and f"{thing.__module__}.".startswith(f"{page.__name__}.")]
    return [thing for thing in own if (thing.__doc__ or "").startswith("Model")]


@cache
def judged_by(tests: Path) -> dict[str, list[str]]:
    """Clause id → the tests that name it in `@checks`, read from their source; a starred name stands for every clause it can mean."""
    found: dict[str, list[str]] = {}
    for path in sorted(tests.rglob("test_*.py")):
        if "@checks" not in (text := path.read_text()):
            continue
        for node in ast.walk(ast.parse(text)):
            if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                continue
            for mark in node.decorator_list:
                if isinstance(mark, ast.Call) and isinstance(mark.func, ast.Name) and mark.func.id == "checks":
                    for id in [id for arg in mark.args for id in _ids(arg)]:
                        found.setdefault(id, []).append(f"{path.relative_to(tests)}::{node.name}")
    return found


def _ids(arg: ast.expr) -> tuple[str, ...]:
    if isinstance(arg, ast.Starred):
        return GROUPS.get(ast.unparse(arg.value), ())
    return (str(arg.value),) if isinstance(arg, ast.Constant) else ()


def entry(clause: Clause, tests: list[str]) -> str:
    rows = facts(clause)
    if clause.kind == "may":
        rows["Shown by"] = f"[a kept history](../tests/chaos/kept/{clause.id}.txt)"
    rows["Checked by"] = ", ".join(f"`{name}`" for name in sorted(set(tests))) or "no test"
    return "\n".join([f"### {clause.id}", "", f"**{clause.says}**", "", *(f"- {name}: {text}" for name, text in rows.items()), ""])


def model_entry(model: type) -> str:
    summary = " ".join((model.__doc__ or "").split()).removeprefix("Model: ")
    return f"Model [`{model.__name__}`](../specs/{model.__module__.replace('.', '/')}.py): {summary}\n"


def links(citation: re.Match[str]) -> str:
    page = citation[1]
    parts = ANCHOR.sub(lambda anchor: f"[{label(page, anchor[1])}](reference/{page}.md#{anchor[1].lower()})", citation[2])
    return parts if page == "articles" else f"{TITLES[page]}, {parts}"


def overview() -> str:
    """Every clause in one table, with a link to its entry."""
    rows = ["## All clauses", "", "| Clause | Kind | Says |", "| --- | --- | --- |"]
    rows += [f"| [{c.id}](#{c.id.lower()}) | {c.kind} | {c.says} |" for page in PAGES for c in clauses(page)]
    return "\n".join([*rows, ""])


def manual() -> str:
    """The text of `docs/spec.md`."""
    tests = judged_by(ROOT / "tests")
    parts = [HEAD, overview()]
    for page in PAGES:
        parts += ["#" + prose(page) + "\n", *map(model_entry, models(page))]
        parts += [entry(clause, tests.get(clause.id, [])) for clause in clauses(page)]
    return CITATION.sub(links, "\n".join(parts).rstrip() + "\n")


if __name__ == "__main__":
    (ROOT / "docs" / "spec.md").write_text(manual())
