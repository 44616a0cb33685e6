"""Random runs of a consumer group, on groups of masters and on a pair, judged by every clause of the cluster and by the checker. A
failure prints its call."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator

import pytest

from chaos.group_runs import group_run, orderly_run
from chaos.pair_runs import pair_run
from trmq_specs import CLUSTER
from trmq_specs.checker import check
from trmq_specs.clause import Verdict, checks
from trmq_specs.history import History

pytestmark = pytest.mark.slow

LONG_RUNS = 500
RUNS: dict[str, Callable[[str], History]] = {"masters": group_run, "pair": pair_run, "in order": orderly_run}


@pytest.fixture(autouse=True)
def quiet() -> Iterator[None]:
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def judge(on: str, seed: str, verdict: Verdict) -> Verdict:
    history = RUNS[on](seed)
    verdict.judge(history, CLUSTER)
    found = [(id, witness, origin) for id, witness, origin in verdict.violations]
    found += [(one.clause, one.witness, history.origin) for one in check(history).violations]
    assert not found, "\n".join(f"{id} {origin}: {witness}" for id, witness, origin in found[:5])
    return verdict


PAST = {
    "a master that restarts has forgotten a lock that a member relies on": ("masters", "109"),
    "a queue goes and comes back while its message is in hand": ("masters", "101"),
    "a message is tried again where it lies in the retry topic": ("masters", "208"),
    "a member leaves that finished a message of a queue which had gone": ("masters", "214"),
    "a message fails after its queue has gone to another member": ("masters", "103"),
    "a slave that was the master grants a lock to a member with an old route": ("pair", "44"),
    "a member leaves just after its master returned, and commits at the slave": ("pair", "19"),
    "a lease runs out while four silent brokers are asked one after the other": ("in order", "24"),
    "a queue is taken again while its message is in hand": ("in order", "16"),
    "a queue is given to another member with its message in hand": ("in order", "6"),
    "a queue waits for its next member while its message is in hand": ("in order", "1070"),
    "a member leaves that finished a message after its lock had run out": ("in order", "1034"),
    "a message fails in hand that another member has given back meanwhile": ("masters", "20045"),
    "a message was given back twice before its broker died, and each comes again": ("masters", "20048"),
    "a queue changes hands while its broker restarts, and its member leaves": ("masters", "20066"),
    "a lock is renewed and given up while its broker is silent, which reads both together": ("in order", "20041"),
    "what was given back to a master without a slave is gone with its place": ("pair", "146"),
}


@checks(*CLUSTER)
@pytest.mark.parametrize("name", PAST)
def test_a_run_that_once_went_wrong_or_was_judged_wrongly(name: str) -> None:
    judge(*PAST[name], Verdict())


@checks(*CLUSTER)
@pytest.mark.parametrize("on", RUNS)
def test_whatever_happens_groups_are_given_what_they_should(on: str, seed: int, profile: str) -> None:
    """Fresh runs in the long profile, otherwise two fixed runs."""
    verdict = Verdict()
    for number in range(seed, seed + LONG_RUNS) if profile == "long" else range(2):
        judge(on, str(number), verdict)
    print(f"{verdict.histories} runs: {dict(sorted(verdict.witnesses.items()))}")
