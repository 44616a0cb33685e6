"""What `specs/README.md` shows is true: its histories break their clauses, its commands work, and its example is the code's."""

from __future__ import annotations

import re
import textwrap

import pytest

from chaos import try_clause
from support.source_tree import ROOT
from trmq_lab.spec_manual import README, index
from trmq_specs import history as events
from trmq_specs.clause import REGISTRY, Verdict
from trmq_specs.pages import promise_and_exemptions

TEXT = README.read_text(encoding="utf-8")
HISTORIES = dict(re.findall(r"(?s)<!-- (P-\S+) -->.*?<!-- end -->.*?```python\n(.*?)```", TEXT))


@pytest.mark.parametrize("id", HISTORIES)
def test_a_history_breaks_its_clause_with_its_last_event(id):
    listed = tuple(eval(line, dict(vars(events))) for line in HISTORIES[id].splitlines())
    assert Verdict().judge(events.History(listed, sync_flush=True), [id]).broken() == [id]
    assert Verdict().judge(events.History(listed[:-1], sync_flush=True), [id]).broken() == []


@pytest.mark.slow
@pytest.mark.parametrize("id", re.findall(r"chaos\.try_clause (\S+)", TEXT))
def test_a_command_shows_its_clause_hold_and_break(id):
    assert try_clause.main([id]) == 0


@pytest.mark.parametrize("arguments", ["P-NONE-1", "P-DUP-R6", "P-ACK-8 no_such_bug", "P-ACK-8 two_votes_in_one_term"])
def test_the_command_refuses_what_it_cannot_play(arguments):
    with pytest.raises(SystemExit) as ended:
        try_clause.main(arguments.split())
    assert ended.value.code == 2


def test_the_example_is_in_the_files_that_it_names():
    clause, bug = map(textwrap.dedent, re.findall(r"(?s)   ```python\n(.*?)   ```", TEXT))
    assert clause in (ROOT / "specs/trmq_specs/ack.py").read_text()
    assert bug in (ROOT / "tests/chaos/bugs/mutants.py").read_text()


def test_the_address_of_each_clause_in_earlier_releases_still_has_its_anchor():
    assert set(re.findall(r'<a id="([^"]+)">', index())) == {id.lower() for id in REGISTRY}


@pytest.mark.parametrize("id", ["P-ACK-8", "P-ALO-3", "P-TMR-1", "P-EL-7", "P-EL-1"])
def test_the_list_of_exemptions_drops_no_word_but_its_marks(id):
    promise, exemptions = promise_and_exemptions(REGISTRY[id])
    words = [
        set(re.findall(r"\w+", text.lower())) - {"exception", "exceptions", "or"} for text in (REGISTRY[id].says, promise, *exemptions)
    ]
    assert words[0] == set().union(*words[1:])
    assert "Exception" not in promise
