"""Writes `docs/reference/spec.md`, its pages and the quoted clauses of `specs/README.md`: `python -m trmq_lab.spec_manual`."""

from __future__ import annotations

import ast
import inspect
import re
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType

from trmq_specs import CLUSTER, CONTROLLER, DAMAGE, ELECTIONS, FEATURES, HEALING, HEALTHY_DAY, PAGES, PROXY, RAFT, SITES, STORE
from trmq_specs.citations import ANCHOR, CITATION, TITLES, label
from trmq_specs.clause import REGISTRY, Clause
from trmq_specs.pages import clauses, facts, name_of, promise_and_exemptions, prose, sentences, title

ROOT = Path(__file__).parents[2]
README = ROOT / "specs" / "README.md"
REFERENCE = ROOT / "docs" / "reference"
QUOTED = re.compile(r"(?s)<!-- (P-\S+) -->\n.*?<!-- end -->")
"""Where the README shows a clause and its check."""
HEAD = """# What trmq promises

This specification states each promise of trmq as a *clause*: a numbered statement, with a Python function that checks the statement
against a *history*. A history is the list of events of one test run, such as sends, answers and crashes.

If you are new here, begin with [ten promises](../../specs/README.md). That page shows ten clauses, each with its check and with a history
that violates it. [The glossary](glossary.md) explains the terms.

Each subject below has its own page. The page explains the subject, lists what is *not* promised, and gives the subject's clauses. It also
names the subject's *models*: small, simplified implementations that the checks use to compute what should have happened.

There are three kinds of clause:

- *must*: the statement is true in every history (the recorded events of one test run).
- *eventually*: the statement becomes true within the time limit that the clause gives.
- *may*: the statement describes something that can happen and is allowed. The repository contains the recorded events of a test run
  in which it happens.

If a clause has *exemptions*, they are listed below its statement. An exemption is either an *exception*, a case in which the promise does
not apply, or a *condition*, which must be true for the promise to apply. The table below each clause has these rows, among others:

| Row | Meaning |
| --- | --- |
| Kind | The kind of the clause: *must*, *eventually* or *may*. *Seen by clients* means that the clause's check needs only requests and \
answers, so it can check any cluster. The checks of the other clauses must also observe the disks and the network connections. |
| Where | The deployments to which the clause applies: `single` (one master), `masters` (several masters without slaves), `async-pair` \
(a master and a slave, with asynchronous replication), `sync-pair` (the same with synchronous replication), `controller` \
(controller mode), `vote` (Raft mode). "every deployment" stands for the four without elections: `single`, `masters`, `async-pair` and \
`sync-pair`. It does not say whether the clause holds in controller mode or Raft mode. For these two modes, see the pages on \
[elections](spec/elections.md), [Raft](spec/raft.md) and [the controller](spec/controller.md). |
| Faults | The kinds of fault that matter for the clause. [The tables of faults](../internals/fault-counts.md) explain their names. \
"any or none" means that the clause is not about a particular kind of fault. |
| Source | What the clause is based on: an article about RocketMQ, a class of Apache's source code, or a page of this manual. |
| Apache RocketMQ 5.4.0 | "holds" if Apache RocketMQ keeps the same promise. Otherwise the row says how Apache RocketMQ differs, or that \
its behaviour was not compared. |
| Seeded bugs it catches | Defects that the tests put into trmq on purpose, to show that the clause's check detects them. |
| Tests | The tests that run the clause's check. |

To read the clauses on the command line, use `trmq spec list`, or for example `trmq spec show P-ACK-8`.
[The pages on Apache RocketMQ](../internals/apache/README.md) contain the sources that the clauses cite.
`python -m trmq_lab.spec_manual` generates this page and the subjects' pages from [`specs/`](../../specs). A test fails when these pages are
out of date.

## All clauses
"""
GROUPS = {
    "REGISTRY": tuple(REGISTRY),
    "STORE": STORE,
    "CLUSTER": CLUSTER,
    "ELECTIONS": ELECTIONS,
    "HEALING": HEALING,
    "DAMAGE": DAMAGE,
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


def link_to(id: str) -> str:
    """The address of a clause, from `docs/`."""
    return f"reference/spec/{REGISTRY[id].page}.md#{id.lower()}"


def labelled(exemption: str, id: str) -> str:
    """The exemption with the id of its clause, for a reader who starts reading at the exemption."""
    exemption = re.sub(r"^(Exceptions?): ", rf"\1 to {id}: ", exemption)
    return re.sub(r"^This requires( also)?", rf"Condition of {id}: the promise\1 requires", exemption)


def statement(clause: Clause) -> list[str]:
    """The promise, with its first sentence in bold, and the exemptions below it."""
    promise, exemptions = promise_and_exemptions(clause)
    first, *rest = sentences(promise)
    listed = ["Exemptions:", "", *(f"- {labelled(one, clause.id)}" for one in exemptions), ""] if exemptions else []
    if exemptions:
        rest.append("This promise has the conditions or exceptions that are listed below.")
    return [" ".join([f"**{first}**", *rest]), "", *listed]


def entry(clause: Clause, tests: list[str]) -> str:
    rows = facts(clause)
    if clause.kind == "may":
        rows["Shown by"] = f"[a kept history](../../../tests/chaos/kept/{clause.id}.txt)"
    rows["Check"] = f"[`{clause.check.__name__}`]({_source_of(clause.check.__module__)})"
    rows["Tests"] = ", ".join(f"`{name}`" for name in sorted(set(tests))) or "no test"
    table = ["| | |", "| --- | --- |", *(f"| {name} | {text} |" for name, text in rows.items())]
    return "\n".join([f"## {clause.id}", "", *statement(clause), *table, ""])


def _source_of(module: str) -> str:
    return f"../../../{Path(inspect.getfile(import_module(module))).relative_to(ROOT).as_posix()}"


def model_entry(model: type) -> str:
    summary = " ".join((model.__doc__ or "").split()).removeprefix("Model: ")
    link = f"[`{model.__name__}`]({_source_of(model.__module__)})"
    return f"The tests of this page's clauses use a simplified model of the system, the class {link}, which describes this: {summary}\n"


def links(citation: re.Match[str]) -> str:
    page = citation[1]
    parts = ANCHOR.sub(lambda anchor: f"[{label(page, anchor[1])}](../../internals/apache/{page}.md#{anchor[1].lower()})", citation[2])
    return parts if page == "articles" else f'this manual\'s page "{TITLES[page]}", {parts}'


def subject(page: ModuleType) -> str:
    tests = judged_by(ROOT / "tests")
    parts = [prose(page) + "\n", *map(model_entry, models(page)), *(entry(one, tests.get(one.id, [])) for one in clauses(page))]
    return CITATION.sub(links, "\n".join([*parts, "[All subjects](../spec.md)\n"]))


def index() -> str:
    """Each subject and each clause has an anchor here too, because earlier releases had them all in this file."""
    parts = [HEAD]
    for page in PAGES:
        ids = ", ".join(f'<a id="{one.id.lower()}"></a>[{one.id}](../{link_to(one.id)})' for one in clauses(page))
        parts.append(f"### [{title(page)}](spec/{name_of(page)}.md)\n\n{ids}\n")
    return "\n".join(parts)


def _quoted(found: re.Match[str]) -> str:
    clause = REGISTRY[found[1]]
    check = inspect.getsource(clause.check)
    lines = [
        f"[{clause.id}](../docs/{link_to(clause.id)}): " + "\n".join(statement(clause)),
        "```python",
        check[check.index("def ") :] + "```",
    ]
    return "\n".join([f"<!-- {clause.id} -->", "", *lines, "", "<!-- end -->"])


def files() -> dict[Path, str]:
    """The text that each file should have."""
    subjects = {REFERENCE / "spec" / f"{name_of(page)}.md": subject(page) for page in PAGES}
    return {REFERENCE / "spec.md": index(), README: QUOTED.sub(_quoted, README.read_text(encoding="utf-8")), **subjects}


def main() -> None:
    texts = files()
    for former in set(REFERENCE.glob("spec/*.md")) - set(texts):
        former.unlink()
    for path, text in texts.items():
        path.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
