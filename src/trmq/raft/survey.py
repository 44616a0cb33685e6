"""`RunningSurvey`: the answers that a member collects after it has lost its saved state, or the end of its log.

It asks all *others*, the other voters, for their terms and positions. A *blank* member, which has no saved state, also asks the
*witnesses*: the standbys, which copy the log without a vote. `Election` sends the questions, and draws the conclusions.
"""

from __future__ import annotations

from collections.abc import Sequence

from .messages import SurveyAnswer
from .timing import Dice


class RunningSurvey:
    """The answers so far, and whose answers are missing.

    Invariant: each answer repeats the present `token`. So it was given after the last `restart`, and is not a late one to an old survey.
    """

    def __init__(self, dice: Dice) -> None:
        self._dice = dice
        self.token = dice.getrandbits(62)
        self.answers: dict[str, SurveyAnswer] = {}
        """By sender."""

    def restart(self) -> None:
        """Forget the answers so far. The new token also excludes those that are still on their way."""
        self.answers = {}
        self.token = self._dice.getrandbits(62)

    def add(self, answer: SurveyAnswer) -> bool:
        """Keep the answer if it belongs to this survey. Returns whether it does."""
        if answer.token != self.token:
            return False
        self.answers[answer.sender] = answer
        return True

    def to_ask(self, others: Sequence[str], witnesses: Sequence[str], *, is_blank: bool) -> list[str]:
        """Who gets the question now. `is_blank` is said of the member that asks."""
        asked = [*others, *witnesses] if is_blank else others
        # A witness may die after it has answered the others, but before it has answered this member. The others then start the group, and
        # are no longer blank. So blank members are asked again: their next answers end the wait for that witness.
        final = [member for member, answer in self.answers.items() if not (answer.blank and witnesses)]
        return [member for member in asked if member not in final]

    def missing(self, others: Sequence[str], witnesses: Sequence[str], *, is_blank: bool) -> list[str]:
        """Whose answers are still needed: first those of the others, and then, if all are blank, those of the witnesses.

        A majority of answers is too few. The one member that is missing may be the only other one with a record that the asker
        acknowledged, or the candidate that got its forgotten vote.
        """
        silent = [member for member in others if member not in self.answers]
        if silent:
            return silent
        # Only the witnesses can tell a new group from one in which all voters have lost their disks.
        if is_blank and all(self.answers[member].blank for member in others):
            return [witness for witness in witnesses if witness not in self.answers]
        return []
