"""Clauses, tests and seeded bugs agree: nothing is promised that no test judges, and no clause passes because it cannot fail.

The clauses and seeded bugs run in `store_faults/test_scenarios.py`, `chaos/test_scenarios.py`, `failover/test_clauses.py`,
`failover/test_healing.py`, `relay/test_clauses.py`, `healthy_day/test_clauses.py`, `raft/test_clauses.py`, `controller/test_clauses.py` and
`features/test_clauses.py`.
"""

from __future__ import annotations

import ast
import inspect
import re
from pathlib import Path
from types import ModuleType

import pytest

from chaos.kill_matrix import STORIES, registered
from support.seeded import load_bugs
from support.source_tree import ROOT
from trmq_lab.atlas import FAULTS
from trmq_lab.spec_manual import files, judged_by, models
from trmq_specs import FEATURE_PAGES, PAGES
from trmq_specs.citations import CITATION
from trmq_specs.clause import REGISTRY
from trmq_specs.pages import name_of, prose

TESTS = ROOT / "tests"
SPECS = TESTS.parent / "specs"
KEPT = TESTS / "chaos" / "kept"
BUGS = load_bugs()
MODEL_LINES = 45
WITHOUT_ARTICLE = {"retention": "The articles do not cover retention"}
"""Page → the text that replaces its citation."""


@pytest.mark.slow
def test_every_clause_is_judged_by_a_test_and_no_test_names_an_unknown_one() -> None:
    named = judged_by(TESTS)
    assert not set(named) - set(REGISTRY), "tests name clauses that do not exist"
    assert not set(REGISTRY) - set(named), "clauses that no test judges"


@pytest.mark.parametrize("id", REGISTRY)
def test_every_clause_names_its_source_and_seeded_bugs_that_exist(id: str) -> None:
    clause = REGISTRY[id]
    assert clause.says.endswith(".")
    assert set(clause.faults) <= set(FAULTS), f"{id} is about faults that the atlas does not have"
    assert clause.source
    assert clause.mutants or clause.kind == "may", f"{id}: no seeded bug shows that it can fail"
    assert clause.kind != "may" or (KEPT / f"{id}.txt").exists(), f"{id}: no history is kept that shows it"
    for name in clause.mutants:
        assert name in BUGS, f"{id} names the seeded bug {name}, which does not exist"
        assert id in BUGS[name].clauses, f"{id} says to catch {name}, which does not say so"


def test_every_seeded_bug_of_a_story_is_listed_by_a_clause() -> None:
    listed = {name for clause in REGISTRY.values() for name in clause.mutants}
    assert {name for level, name in registered() if level == STORIES} == listed
    assert {name for name, bug in BUGS.items() if bug.stories} <= listed


def test_every_seeded_bug_names_clauses_that_exist() -> None:
    """A bug may name one rule of a clause, as in "P-HIS-3 (H3)"."""
    assert {id.split()[0] for bug in BUGS.values() for id in bug.clauses} <= set(REGISTRY)


def test_specs_use_nothing_of_what_they_judge() -> None:
    for path in SPECS.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text())):
            names = [a.name for a in node.names] if isinstance(node, ast.Import) else []
            if isinstance(node, ast.ImportFrom) and not node.level:
                names = [node.module or ""]
            assert not [n for n in names if n.split(".")[0] in ("trmq", "trmq_lab", "tests", "store_faults")], (
                f"{path.name}:{getattr(node, 'lineno', 0)}"
            )


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_every_page_has_a_model_that_is_small_enough_to_be_obviously_right_and_is_used(page: ModuleType) -> None:
    """A model is the simplest implementation of the page's rules. A check must use it."""
    found = models(page)
    assert found, f"{page.__name__}: no class of it says `Model: ...`"
    for model in found:
        source = Path(inspect.getfile(model)).read_text()
        lines = len(inspect.getsource(model).removeprefix("@dataclass\n").splitlines())
        assert lines <= MODEL_LINES, f"{page.__name__}: {model.__name__} has {lines} lines"
        assert len(re.findall(rf"\b{model.__name__}\b", source)) > 1, f"{page.__name__}: {model.__name__} is not used"


@pytest.mark.parametrize("page", PAGES, ids=name_of)
def test_every_page_begins_with_prose_that_cites_its_source_and_says_what_is_not_promised(page: ModuleType) -> None:
    """`test_citations.py` checks that the cited section quotes its article and translates the quote."""
    said, _, not_promised = prose(page).partition("**Not promised**:")
    assert len(not_promised) > 40, "it says what is not promised"
    assert not_promised.endswith(".")
    if name_of(page) in WITHOUT_ARTICLE:
        assert WITHOUT_ARTICLE[name_of(page)] in said
        assert re.search(r'"[^"]{20,}"', said), "it quotes what it stands on"
        return
    source = "features" if page in FEATURE_PAGES else "articles"  # the articles cover no feature
    assert any(found[1] == source for found in CITATION.finditer(said)), f"it cites the reference page {source}"


@pytest.mark.slow
def test_the_manual_is_current() -> None:
    """After a merge conflict, run `python -m trmq_lab.spec_manual` again."""
    texts = files()
    assert not [path.name for path, text in texts.items() if path.read_text(encoding="utf-8") != text], (
        "run `python -m trmq_lab.spec_manual`"
    )
    assert set(ROOT.glob("docs/reference/spec/*.md")) <= set(texts)
