"""When the answers to a survey show that committed records may be gone, so that only an operator may let the group go on."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from trmq.common.generations import first_term, generation_of

from .messages import SurveyAnswer


def has_history(answers: Mapping[str, SurveyAnswer]) -> bool:
    """Whether the group has had a campaign since it was founded, or since an operator last forced its voters."""
    term = max((answer.term for answer in answers.values() if not answer.blank), default=0)
    return term > first_term(generation_of(term))


def is_empty(answer: SurveyAnswer) -> bool:
    return answer.emptied or (answer.blank and not answer.position.end)


def empty_majority(members: Collection[str], answers: Mapping[str, SurveyAnswer]) -> tuple[str, ...]:
    """The members that have returned empty, if they alone may have committed a record. `answers` has the asker's own too."""
    empty = tuple(member for member in members if is_empty(answers[member]))
    return empty if 2 * len(empty) > len(members) and has_history(answers) else ()
