"""Seeded bugs of Raft. Each changes one piece of one method's source. `test_storm.py` names the test that catches it."""

from __future__ import annotations

import inspect
import sys
import textwrap
from typing import NamedTuple

import pytest

from trmq.raft.core import Raft
from trmq.raft.election import Election


class Bug(NamedTuple):
    owner: type
    method: str
    right: str
    wrong: str

    def plant(self, patch: pytest.MonkeyPatch) -> None:
        source = textwrap.dedent(inspect.getsource(getattr(self.owner, self.method)))
        assert source.count(self.right) == 1, f"{self.method} has changed: update the seeded bug"
        made: dict = {}
        exec(source.replace(self.right, self.wrong), vars(sys.modules[self.owner.__module__]), made)
        patch.setattr(self.owner, self.method, made[self.method])


BUGS = {
    "two votes in one term": Bug(Election, "_may_vote", "self._voted_for in (None, request.sender)", "True"),
    "a vote is not saved": Bug(Election, "ready", "Vote(self.term, self._voted_for,", "Vote(self.term, None,"),
    "a vote for a shorter log": Bug(Election, "_on_vote_request", "request.position >= self._best_position()", "True"),
    "an old answer counts as a vote": Bug(Election, "step", "message.granted and message.token == self._token", "message.granted"),
    "half of the members are a majority": Bug(Election, "_count", "< self.majority", "< len(self.members) / 2"),
    "an old leader is followed": Bug(Election, "see_term", "term == self.term and", ""),
    "a wiped member has no floor": Bug(Election, "_best_position", "self._floor is None", "True"),
    "a wiped member forgets the term": Bug(Election, "_finish_survey", "answer.term for", "0 for"),
    "a wiped member asks only one other": Bug(Election, "_finish_survey", "if any(", "if self._others and all("),
    "an earlier term is committed by count": Bug(Raft, "_raise_commit", "self.log.term_at(index) == self.election.term", "True"),
    "entries are appended to any log": Bug(
        Raft, "_on_append", "self.log.term_at(after) != message.after.last_term", "after > self.log.last"
    ),
    "a late message truncates": Bug(Raft, "_on_append", "!= entry.term), None)", "!= entry.term), len(entries))"),
    "a follower commits its own tail": Bug(Raft, "_on_append", "after + len(entries)))", "self.log.last))"),
    "a truncation is not saved": Bug(Raft, "_changed_after", "min(self._taken, index)", "min(self._taken, self.log.last)"),
    "an old snapshot is installed": Bug(Raft, "_on_install", "snapshot.index > self.commit", "True"),
    "two changes of the members at once": Bug(Raft, "change_members", "self.log.members_at(self.log.last)[0] > self.commit", "False"),
}
