"""Every seeded bug has a clause that must catch it, every clause has such a bug, and the kill matrix notices a survivor.

Other tests play the bugs (`test_scenarios.py`, `store_faults/test_scenarios.py`, `test_event_sim.py`); here names are compared.
"""

from __future__ import annotations

import pytest

from chaos.kill_matrix import APACHE, CORES, EXPLAINED, MUST, catchers, key, page, registered, rows_of, stale, summary, table_row
from trmq_specs.clause import REGISTRY

ROWS = [
    {"level": level, "mutant": name, "listed_by": list(ids), "caught_by": dict.fromkeys(ids, 1)}
    | {"missed_by": [], "scenarios": [], "green": True, "killed": True}
    for (level, name), ids in registered().items()
]
FOUND = summary(ROWS)
"""The matrix if each clause catches the bugs that it lists."""


def test_the_page_has_every_seeded_bug() -> None:
    text = page(FOUND)
    assert stale(ROWS) == []
    assert [name for _, name in registered() if f"`{name}`" not in text] == []


def test_every_seeded_bug_has_a_clause_and_every_clause_has_a_seeded_bug() -> None:
    assert [one for one, ids in registered().items() if not ids] == []
    assert [id for id, killed in FOUND["clauses"].items() if not killed] == []
    assert set(MUST) == {id for id, clause in REGISTRY.items() if clause.kind != "may"}
    assert set(EXPLAINED) <= {name for _, name in registered()}


def test_each_bug_of_apache_is_seeded_and_a_clause_lists_it() -> None:
    assert [name for like in APACHE.values() for name in like if not catchers(FOUND, [name])] == []


@pytest.mark.slow
def test_a_row_is_played() -> None:
    (row,) = rows_of([next(one for one in registered() if one[0] == CORES)], "")
    assert row["killed"]
    assert set(ROWS[0]) <= set(row)


@pytest.mark.parametrize("what", ["gone", "listed otherwise", "survives", "not green"])
def test_what_is_wrong_is_noticed(what: str) -> None:
    rows = [dict(row) for row in FOUND["rows"]]
    first = rows[0]
    if what == "gone":
        assert stale(rows[1:]) == [key(first)]
        return
    if what == "listed otherwise":
        first["listed_by"] = ["P-ACK-1", *first["listed_by"]]
        assert stale(rows) == [key(first)]
        return
    first.update(killed=False, green=what != "not green", missed_by=first["listed_by"] if what == "survives" else [])
    assert summary(rows)["survivors"] == [f"{first['level']} {first['mutant']}"]
    if what == "survives":
        assert "**not by" in table_row(first)
