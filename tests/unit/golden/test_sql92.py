"""trmq's SQL92 against 711 answers of Apache's classes (5.4.0). Each difference is listed here under its trap of ref:features#4."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trmq.sql92 import BadSelector, read_selector

GOLDEN = json.loads((Path(__file__).parent / "sql92.json").read_text(encoding="utf-8"))
REFUSED, THROWS = "refused", "error"

Q1 = ["a = 01", "a - 1 = 0", "pct LIKE 'a!%' ESCAPE '!'", "a = 1 b = 2", "a = 1 )", "a = 1 TagA || TagB", "a=1 andb=10"]
"""Apache ignores the end of these."""
Q2_TRUE = """d > 1; e3 = 1000; e3 > 999; huge > 1; big > 2147483647; sp = 1; d BETWEEN 1 AND 2; d BETWEEN 1 AND 2.0; a BETWEEN 4 AND 6;
    a > 3; d <> 1; d <> 10; d <> 3000000000; d < 3000000000; d <= 3000000000; big <> 10; big >= 1; big >= 10; 1 < d; 1 <= d"""
Q2_FALSE = """a = 1 AND b = 10 AND s = 'abc' AND d > 1 AND t; a > 1 AND FALSE; d = 3000000000; d > 10; d > 3000000000; d >= 10;
    d >= 3000000000; big < 1; big < 10; big <= 1; big <= 10; 1 > d; 1 >= d"""
"""Apache throws, because a number does not fit the literal's type. Where it throws because a text is no number, the value is unknown."""
Q2 = {text.strip(): value for value, texts in ((True, Q2_TRUE), (False, Q2_FALSE)) for text in texts.split(";")}
Q3 = {"a > 0.0": True, "a = 0e0": False, "a > -9223372036854775808": True, "a = 9223372036854775808": False}
"""Apache refuses these literals."""
Q4 = {"TRUE = t": True, "(a = 1) = t": True, "TRUE <> s": True, "TRUE = s": False, "TRUE = d": False}
"""Apache throws, because the boolean is on the left."""


def value(expression: str, **properties: str) -> object:
    try:
        return read_selector(expression).value(properties)
    except BadSelector:
        return REFUSED


def test_each_answer_is_apaches_or_a_listed_difference() -> None:
    wrong, differing = [], set()
    for case in GOLDEN["cases"]:
        text, apache = case["expr"], REFUSED if "compile" in case else case["result"]
        expected = (Q2 | Q4).get(text) if apache == THROWS else Q3.get(text, REFUSED) if apache == REFUSED else apache
        expected = REFUSED if text in Q1 else expected
        if (found := value(text, **case.get("props", GOLDEN["default_props"]))) is not expected:
            wrong.append((text, expected, found))
        if expected is not apache and expected is not None:
            differing.add(text)
    assert (len(GOLDEN["cases"]), wrong) == (711, [])
    assert differing == {*Q1, *Q2, *Q3, *Q4}


@pytest.mark.parametrize(
    ("expression", "text", "expected"),
    [
        ("a = 1 -- one", "1", True),
        ("-- one\na = 1 AND -- two\r a = --1", "1", True),
        ("a = '--' OR a = '/*'", "/*", True),
        ("a > 0L AND a < 2", "5", False),
        ("a > 0", "1700000000000", True),
        ("a = 9007199254740993", "9007199254740992", False),
        ("a > 1", "NaN", None),
        ("a > 1", "1_0", None),
        ("a > 1.0", "inf", None),
        ("a = 16.0", "0x1p4d", True),
        ("a < -1.0", "-0x1p9999", True),
        ("a > 1", "9" * 5000, None),
        ("a > 1 OR a = 'x'", "x", True),
        ("NOT (a > 1)", "x", None),
    ],
)
def test_cases_that_the_golden_file_lacks(expression: str, text: str, expected: bool | None) -> None:
    assert value(expression, a=text) is expected


@pytest.mark.parametrize(
    ("expression", "complaint"),
    [
        ("", "character 1: expected a name or a value, found the end"),
        ("a != 1", "character 3: '!' is not allowed here; write <>"),
        ("s LIKE 'a%'", "character 3: 'LIKE' follows a complete expression; there is no LIKE"),
        ("a = 1 AND (b = 2", r"character 17: expected \) for the \( at character 11"),
        ("a = 1 AND 5", "character 11: expected a condition"),
        ("a IN (1)", "character 7: expected a string"),
        ("a = 'x", "character 5: .* no closing quote"),
        ("a = " + "1" * 5000, "character 5: .* range of a long"),
        ("a = '" + "x" * 20_000 + "'", "may have 16384 characters"),
        ("(" * 8000, "character 65: .* 64 deep"),
        ("NOT " * 4000, "64 deep"),
        ("-" * 16_000, "64 deep"),
        ("a" + " IS NULL" * 900, "64 deep"),
        ("a = 1" + " OR a = 1" * 500, "1000 operators; use IN"),
        (" OR ".join(["a CONTAINS '" + "x" * 100 + "'"] * 11), "1024 characters"),
    ],
    ids=lambda text: text[:20],
)
def test_a_refusal_has_the_position_and_the_reason(expression: str, complaint: str) -> None:
    with pytest.raises(BadSelector, match=complaint):
        read_selector(expression)


OPERANDS = st.sampled_from(["a", "b", "missing", "1", "2.5", "'1'", "'x'", "TRUE", "NULL"])
FORMS = ["{} = {}", "{} <> {}", "{} > {}", "{} AND {}", "{} OR {}", "({})", "-{}", "NOT {}", "{} IS NULL", "{} IN ('1')", "{} {}"]
FORMS += ["{} NOT BETWEEN {} AND 3", "{} BETWEEN 1 AND {}", "{} NOT CONTAINS '1'"]


@given(st.recursive(OPERANDS, lambda inner: st.builds(str.format, st.sampled_from(FORMS), inner, inner)) | st.text(), st.text())
def test_any_text_is_refused_or_has_one_of_three_values(expression: str, text: str) -> None:
    found = value(expression, a="1", b=text)
    assert any(found is each for each in (True, False, None, REFUSED))
