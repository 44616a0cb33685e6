"""S: each step of the shipped election is an action of `Vote.tla`. The runs come from `trmq_lab.election_sim`, and TLC judges them."""

from __future__ import annotations

import re
from collections import Counter

import attrs
import pytest

from models import tlc
from support.patching import pin
from support.seeded import load_bugs
from trmq.raft.election import Election
from trmq.replica.commit import Majority
from trmq.replica.standing.assignment import Failover
from trmq_lab.election_sim import tla_trace
from trmq_lab.election_sim.play import draw, play
from trmq_lab.election_sim.slave import SlaveRound

pytestmark = pytest.mark.slow

BUGS = load_bugs("simulated.failover.mutants")


def names(count):
    return [f"n{number}" for number in range(count)]


def trace(seed, brokers=3):
    plan = attrs.evolve(draw(seed), controllers=0, brokers=brokers)
    return tla_trace.trace_of(names(brokers), play(plan).steps)


def rejected(traces, brokers=3):
    """For each trace that the model does not allow: its key -> the first wrong act."""
    more = {"VoteRuns": tla_trace.runs_module(traces.values())}
    said = tlc.output("VoteTrace", tla_trace.config(names(brokers)), more=more)
    assert "No error has been found" in said, said[-3000:]
    keys = list(traces)
    places = [(keys[int(run) - 1], int(at) - 1) for run, at in re.findall(r'<<"rejected", (\d+), (\d+)>>', said)]
    # Each act gives one state. So no run has ended early without a word.
    ends = {key: len(acts) for key, acts in traces.items()} | dict(places)
    assert f" {len(traces) + sum(ends.values())} distinct states found" in said.replace(",", ""), said[-3000:]
    return {key: traces[key][at] for key, at in places}


@pytest.mark.parametrize(("brokers", "runs"), [(3, 300), (5, 60)])
def test_the_model_allows_what_the_shipped_election_does(brokers, runs, seed, profile):
    traces = {one: trace(one, brokers) for one in range(seed, seed + runs * (20 if profile == "long" else 1))}
    assert rejected(traces, brokers) == {}
    actions = Counter(act.action for acts in traces.values() for act in acts)
    assert set(actions) == {"campaign", "grant", "late", "win", "restart", "write", "join", "stay", "copy", "report", "commit"}
    with_a_failover = [acts for acts in traces.values() if [act.action for act in acts].count("win") > 1]
    assert len(with_a_failover) > len(traces) / 2, "too many traces end early, at a fault that takes records"
    print(f"TLA+: {len(traces)} runs of {brokers} voters: {dict(actions.most_common())}")


def a_voter_votes_twice(patch):
    patch.setattr(Election, "_may_vote", lambda election, request: request.for_term >= election.term)


def one_vote_elects(patch):
    patch.setattr(Election, "majority", 1)


def a_slave_follows_after_its_vote(patch):
    patch.setattr(Failover, "is_current", lambda failover, epoch: True)
    patch.setattr(SlaveRound, "_leave_master", lambda role, former: role._retry.set())


def an_epoch_commits_its_start(patch):
    """A majority for the records of earlier epochs commits them, before it has the new master's own record."""
    pin(patch, Majority, "start", -1)


WRONG_ACTIONS = {
    "votes_ignore_the_log": (BUGS["votes_ignore_the_log"].plant, "grant"),
    "a_voter_votes_twice": (a_voter_votes_twice, "grant"),
    "one_vote_elects": (one_vote_elects, "win"),
    "a_diverged_tail_stays": (BUGS["a_diverged_tail_stays"].plant, "join"),
    "a_slave_follows_after_its_vote": (a_slave_follows_after_its_vote, "copy"),
    "half_is_a_majority": (BUGS["half_is_a_majority"].plant, "commit"),
    "an_epoch_commits_its_start": (an_epoch_commits_its_start, "commit"),
}
"""Seeded bug -> its patch, and the action that it does although the model forbids it."""
SEEDS = range(60)


def test_the_model_rejects_what_each_seeded_bug_does(monkeypatch):
    """One start of TLC judges all bugs, and the same runs without a bug."""
    traces = {("no bug", seed): trace(seed) for seed in SEEDS}
    for name, (plant, _) in WRONG_ACTIONS.items():
        with monkeypatch.context() as patch:
            plant(patch)
            traces |= {(name, seed): trace(seed) for seed in SEEDS}
    found = {(name, act.action.replace("late", "grant")) for (name, _), act in rejected(traces).items()}
    assert found == {(name, action) for name, (_, action) in WRONG_ACTIONS.items()}
