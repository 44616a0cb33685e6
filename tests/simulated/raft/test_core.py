"""`Raft` in the situations that random runs seldom reach. The test plays the other members."""

from __future__ import annotations

import random

from trmq.raft.core import Change, Raft, Ready, merged
from trmq.raft.entries import Append, AppendAnswer, Entry
from trmq.raft.messages import Position, SurveyAnswer, Vote, VoteAnswer, VoteRequest


def member(term: int, *terms: int) -> Raft:
    """`a` of three, with entries of these terms."""
    return started(Change(Vote(term), 0, tuple(Entry(one, b"x") for one in terms)))


def started(saved: Change | None) -> Raft:
    return Raft("a", "abc", saved and merged([saved]), random.Random(0), 0.0)


def work(raft: Raft, *messages) -> Ready:
    for message in messages:
        raft.step(message, 10.0)
    ready = raft.ready()
    raft.advance(ready)
    return ready


def elected(raft: Raft) -> Raft:
    raft.tick(10.0)
    for _ in ("pre-vote", "vote"):
        request = work(raft).messages[0]
        raft.step(VoteAnswer("b", "a", request.term, request.token, True), 10.0)
    work(raft)
    assert raft.leading
    return raft


def vote_request(sender: str, term: int) -> VoteRequest:
    return VoteRequest(sender, "a", term, 1, term, Position(0, 0), pre=False)


def test_a_member_votes_once_in_a_term_also_after_a_restart():
    first = work(member(1), vote_request("b", 2))
    second = work(started(first.change), vote_request("c", 2))
    assert [answer.granted for answer in first.messages + second.messages] == [True, False]


def test_a_wiped_member_takes_no_entries_from_a_leader_that_it_may_have_voted_out():
    raft = started(None)
    raft.tick(0.0)
    token = work(raft).messages[0].token
    work(raft, SurveyAnswer("b", "a", 5, token, Position(0, 0)), SurveyAnswer("c", "a", 6, token, Position(0, 0)))
    assert work(raft, Append("b", "a", 5, Position(0, 0), (Entry(5),), 0)).messages == []
    assert raft.log.last == 0


def test_a_majority_commits_an_earlier_term_only_with_an_entry_of_the_leaders_term():
    raft = elected(member(3, 1, 2))
    assert work(raft, AppendAnswer("b", "a", 4, True, 2)).committed == ()
    assert not raft.settled
    assert [entry.term for entry in work(raft, AppendAnswer("b", "a", 4, True, 3)).committed] == [1, 2, 4]
    assert raft.settled


def test_a_follower_commits_only_entries_that_it_has_compared():
    ready = work(member(2, 1, 1, 1), Append("b", "a", 2, Position(1, 1), (), 3))
    assert len(ready.committed) == 1


def test_members_change_one_at_a_time_after_the_leaders_first_commit():
    raft = elected(member(1))
    assert raft.change_members("abcd") is None
    work(raft, AppendAnswer("b", "a", 2, True, 1))
    assert raft.change_members("abcde") is raft.change_members("bc") is None
    assert raft.change_members("abcd") == 2
    work(raft)
    work(raft, AppendAnswer("b", "a", 2, True, 2))
    assert (raft.commit, raft.change_members("abcde")) == (1, None)
    work(raft, AppendAnswer("d", "a", 2, True, 2))
    raft.compact(b"state")
    assert started(work(raft).change).election.members == tuple("abcd")


def test_a_leader_that_hands_over_takes_no_entry():
    raft = elected(member(1))
    raft.election.transfer("b", 10.0)
    assert raft.propose(b"x") is None
