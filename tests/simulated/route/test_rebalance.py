"""Rebalancing: the official client's shares, and every queue owned exactly once (P-REB-1)."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trmq.message import MessageQueue
from trmq.route.rebalance import STRATEGIES, Strategy, average, circular, consistent_hash

GOLDEN = Path(__file__).parents[2] / "unit" / "golden" / "rebalance.jsonl"

RECORDED = [line for line in GOLDEN.read_text().splitlines() if json.loads(line)["strategy"] in STRATEGIES]
"""The file also has the strategies by machine room, which trmq does not offer."""


@pytest.mark.parametrize("line", RECORDED, ids=lambda line: json.loads(line)["strategy"])
def test_same_shares_as_the_official_client(line: str) -> None:
    case = json.loads(line)
    queues = [MessageQueue(*queue) for queue in case["queues"]]
    members = list(case["shares"])
    assert queues == sorted(queues)
    for me, share in case["shares"].items():
        assert STRATEGIES[case["strategy"]](queues, members, me) == [queues[i] for i in share]


queue_lists = st.builds(
    lambda shape: sorted(MessageQueue("T", name, i) for name, count in shape.items() for i in range(count)),
    st.dictionaries(st.sampled_from([f"r{room}@b{n}" for room in range(3) for n in range(3)]), st.integers(1, 9), max_size=6),
)
member_lists = st.lists(st.from_regex(r"[a-z0-9.]{1,6}@[0-9]{1,4}", fullmatch=True), min_size=1, max_size=12, unique=True).map(sorted)


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [average, circular, consistent_hash])
@given(queues=queue_lists, members=member_lists)
def test_every_queue_has_exactly_one_owner(strategy: Strategy, queues: Sequence[MessageQueue], members: Sequence[str]) -> None:
    """P-REB-1. Also, a client outside the group owns no queue."""
    owned = Counter(queue for me in members for queue in strategy(queues, members, me))
    assert owned == Counter(queues)
    assert strategy(queues, members, "stranger") == []


@pytest.mark.slow
@given(queues=queue_lists, members=member_lists)
def test_average_and_circular_differ_by_one_at_most(queues: Sequence[MessageQueue], members: Sequence[str]) -> None:
    for strategy in (average, circular):
        sizes = [len(strategy(queues, members, me)) for me in members]
        assert max(sizes) - min(sizes) <= 1


@pytest.mark.slow
@given(queues=queue_lists, members=member_lists)
def test_consistent_hash_moves_only_the_leavers_queues(queues: Sequence[MessageQueue], members: Sequence[str]) -> None:
    stayers = members[1:]
    for me in stayers:
        assert set(consistent_hash(queues, members, me)) <= set(consistent_hash(queues, stayers, me))
