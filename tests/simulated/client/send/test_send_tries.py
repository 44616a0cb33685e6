"""The producer's retry and failover decisions, without a cluster."""

from __future__ import annotations

import pytest

from trmq.client.send.failover import QueueChooser, SendTries
from trmq.message import MessageQueue


@pytest.mark.parametrize(
    ("code", "retry_not_ok", "left", "unknown"),
    [(0, True, 0, False), (12, False, 0, False), (12, True, 2, False), (2, False, 2, False), (1, False, 2, True), (13, True, 0, False)],
)
def test_the_answer_decides_about_the_next_try(code: int, retry_not_ok: bool, left: int, unknown: bool) -> None:
    tries = SendTries(2, retry_not_ok=retry_not_ok)
    tries.answered("a", code, None)
    assert (tries.left, tries.unknown, tries.avoid) == (left, unknown, ("a",) if left else ())


def test_an_unknown_outcome_stays_unknown() -> None:
    tries = SendTries(1)
    tries.unanswered("a", definite=False)
    tries.unanswered(None, definite=True)
    assert (tries.left, tries.unknown, tries.avoid) == (0, True, ("a",))


def test_a_fixed_queue_gets_one_more_try_after_its_removal() -> None:
    tries = SendTries(5, fixed_queue=True)
    tries.unanswered("a", definite=True)
    tries.master_changed()
    for left in (1, 0):
        tries.answered("a", 29, None)
        tries.queue_removed()
        assert tries.left == left


def test_brokers_are_tried_in_the_order_fast_slow_down() -> None:
    chooser, tries, queues = QueueChooser(0), SendTries(2), [MessageQueue("T", name, 0) for name in ("down", "slow", "fast")]
    chooser.report_timeout("slow", 0)
    while tries.left and (queue := chooser.choose(queues, tries.avoid, {"down"}, 1)):
        tries.unanswered(queue.broker_name, definite=True)
    assert tries.avoid == ("fast", "slow", "down")
    assert (chooser.slow(9_999), chooser.slow(10_000)) == ({"slow"}, set())
