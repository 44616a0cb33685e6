"""Each "can happen" clause has a saved history that shows it, and its scenario still reaches it."""

from __future__ import annotations

import pytest

from chaos.every import SCENARIOS
from chaos.kept import load
from trmq_specs import CLUSTER
from trmq_specs.clause import REGISTRY, checks

MAY = {
    "P-ACK-2": "asynchronous_pair",
    "P-ACK-R1": "dual_write",
    "P-DUP-2": "ack_is_lost",
    "P-HA-R1": "longer_slave",
    "P-DUP-R1": "members_come_and_go",
    "P-DUP-R2": "members_come_and_go",
    "P-DUP-R3": "brokers_return",
    "P-DUP-R4": "delayed",
    "P-DUP-R5": "answers_to_give_backs_are_lost",
    "P-DUP-R6": "ack_is_lost_in_one_group",
    "P-LOSS-2": "asynchronous_pair",
    "P-REB-R1": "members_come_and_go",
    "P-SLV-R1": "consumer_switches",
}
"""Clause -> the scenario that reaches it."""


def test_every_sentence_about_what_can_happen_has_its_story() -> None:
    assert sorted(MAY) == sorted(id for id in CLUSTER if REGISTRY[id].kind == "may")


@pytest.mark.slow
@checks(
    "P-ACK-2",
    "P-ACK-R1",
    "P-DUP-2",
    "P-HA-R1",
    "P-LOSS-2",
    "P-REB-R1",
    "P-SLV-R1",
    "P-DUP-R1",
    "P-DUP-R2",
    "P-DUP-R3",
    "P-DUP-R4",
    "P-DUP-R5",
    "P-DUP-R6",
)
@pytest.mark.parametrize("id", MAY)
def test_it_is_seen_in_the_kept_history_and_again_today(id: str) -> None:
    assert any(True for _ in REGISTRY[id].check(load(id)))
    seeds = (f"pinned {number}" for number in range(10))  # the scenario is the same each time, the order of tasks is not
    histories = (history for seed in seeds for history in SCENARIOS[MAY[id]](seed, False))
    assert any(True for history in histories for _ in REGISTRY[id].check(history)), f"{id} is not reachable any more: {REGISTRY[id].says}"
