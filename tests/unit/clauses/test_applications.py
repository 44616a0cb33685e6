"""The clauses about retries and order, on histories just inside and just outside of what they allow."""

from __future__ import annotations

import pytest

from trmq_specs.clause import Verdict, checks
from trmq_specs.features.applications import HandlerBegan, HandlerEnded, KeyPlaced, LocksForgotten, WorkAccepted, WorkEnded
from trmq_specs.history import Event, History

A, B = ("a", 0), ("b", 0)
BOTH = frozenset({A, B})


def began(member: str, number: int, at: float) -> HandlerBegan:
    return HandlerBegan(member, "g", True, number, A, at)


def ended(*dead_letters: int) -> WorkEnded:
    return WorkEnded("g", 1, frozenset(dead_letters), 400.0)


ACCEPTED, PLACED = WorkAccepted(0, 0.0), KeyPlaced(0, 7, A, BOTH, 0.0)
FIRST, SECOND = began("ann", 0, 100.0), began("bob", 1, 110.0)
FAILED, SUCCEEDED = HandlerEnded(FIRST, "failure", 101.0), HandlerEnded(FIRST, "success", 101.0)
CASES: dict[str, tuple[str, list[Event], list[Event]]] = {
    "a success": ("P-APP-1", [ACCEPTED, SUCCEEDED, ended()], [ACCEPTED, FAILED, ended()]),
    "a dead letter": ("P-APP-1", [ACCEPTED, ended(0)], [ACCEPTED, ended(1)]),
    "the last retry": ("P-APP-2", [FAILED, FAILED, ended(0)], [FAILED, ended(0)]),
    "other queues": ("P-APP-3", [PLACED, KeyPlaced(1, 7, B, frozenset({B}), 1.0)], [PLACED, KeyPlaced(1, 7, B, BOTH, 1.0)]),
    "the message before": ("P-APP-4", [PLACED, SUCCEEDED, SECOND], [PLACED, FAILED, SECOND]),
    "a slow handler": ("P-APP-5", [FIRST, began("bob", 0, 130.1)], [FIRST, began("bob", 0, 129.9)]),
    "an old restart": ("P-APP-5", [LocksForgotten("a", 70.1), FIRST, SECOND], [LocksForgotten("a", 69.9), FIRST, SECOND]),
    "another group's restart": ("P-APP-5", [FIRST, LocksForgotten("a", 105.0), SECOND], [FIRST, LocksForgotten("b", 105.0), SECOND]),
    "the same member": (
        "P-APP-5",
        [FIRST, LocksForgotten("a", 105.0), SECOND],
        [FIRST, LocksForgotten("a", 105.0), began("ann", 0, 110.0)],
    ),
}
"""The clause, a history that it allows, and one that it forbids."""


@checks("P-APP-1", "P-APP-2", "P-APP-3", "P-APP-4", "P-APP-5")
@pytest.mark.parametrize("name", CASES)
def test_a_clause_ends_where_its_sentence_says(name: str) -> None:
    id, allowed, forbidden = CASES[name]
    assert Verdict().judge(History(tuple(allowed)), [id]).broken() == []
    assert Verdict().judge(History(tuple(forbidden)), [id]).broken() == [id]
