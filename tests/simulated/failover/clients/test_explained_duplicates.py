"""The judge of the real rounds accepts only the duplicates that the specification allows."""

from __future__ import annotations

import pytest

from interop.election_log import unexplained
from interop.stores import Record


@pytest.mark.parametrize(
    ("answered", "attempts", "explained"),
    [([300], 2, True), ([], 2, True), ([100, 300], 2, False), ([300], 1, False)],
    ids=["a lost answer", "two lost answers", "a retry after a success", "two copies of one request"],
)
def test_a_second_copy_needs_a_lost_answer_and_a_second_request(answered: list[int], attempts: int, explained: bool) -> None:
    copies = {"K": [Record(offset, 200, "t", 0, number, "K") for number, offset in enumerate((100, 300))]}
    acked = [{"id": "K", "offset": 0, "offset_id": f"{offset:032X}"} for offset in answered]
    assert unexplained(copies, acked, {"K": attempts}) == (set() if explained else {"K"})
