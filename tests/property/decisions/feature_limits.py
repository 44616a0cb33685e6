"""Tiny values for the limits of the features. With them a few messages reach the code that otherwise needs thousands."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager
from unittest.mock import patch

TIMER_LIMITS = {
    "timers.heap.BLOCK_BITS": 2,
    "timers.heap.BLOCK": 4,
    "timers.heap.IN_BLOCK": 3,
    "timers.pending.BLOCK": 4,
    "timers.worker.BLOCK": 4,
    "timers.worker.BATCH_MAX": 3,
    "timers.worker.ROLL_AGE_MAX_S": 7.0,
    "timers.queue.RECORDS_A_STEP": 2,
    "timers.eras.CROWDED": 6,
}
TRANSACTION_LIMITS = {
    "transactions.ledger.REMEMBERED": 2,
    "transactions.ledger.NAMED_MAX": 2,
    "transactions.service.NAMED_MAX": 2,
    "transactions.service.RECENT_MAX": 2,
    "transactions.checker.LATER_MAX": 3,
}
POP_LIMITS = {
    "pop.journal.SPAN_LEASES": 2,
    "pop.journal.READ_RECORDS": 2,
    "pop.journal_writer.DEFERRED_SPANS_MAX": 2,
    "pop.journal_writer.BLOCKED_SPANS_MAX": 2,
    "pop.snapshots.SNAPSHOT_RECORDS": 6,
    "pop.snapshots.STATES_A_STEP": 2,
    "pop.snapshots.SPANS_A_STEP": 1,
    "pop.states.START_SPANS_A_RECORD": 1,
    "pop.dead_letters.DEAD_LETTERS_A_STEP": 2,
    "pop.service.EXPIRED_A_STEP": 2,
}


@contextmanager
def limited(limits):
    """Set these constants of `trmq.broker.features` for a while."""
    with ExitStack() as stack:
        for name, value in limits.items():
            stack.enter_context(patch(f"trmq.broker.features.{name}", value))
        yield
