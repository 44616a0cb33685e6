"""Seeded bugs in a master's choice of an answer, of its time, and of what consumers may read."""

from __future__ import annotations

from support.patching import rewrite
from support.seeded import Patch, bug
from trmq.broker.write.pending_acks import AckAnswer, PendingAcks
from trmq.replica import quorum
from trmq.replica.write_policy import WritePolicy

STORIES = ("answers_step_by_step",)


@bug("P-ACK-13", stories=STORIES)
def lowered_at_once(patch: Patch) -> None:
    """enableAutoInSyncReplicas asks only for the minimum, although more replicas are in sync."""
    patch.setattr(quorum, "lowered", lambda need, in_sync, minimum: minimum)


@bug("P-ACK-13", stories=STORIES)
def a_late_ack_succeeds(patch: Patch) -> None:
    patch.setattr(AckAnswer, "late", lambda self, code: self.answer)


@bug("P-ACK-14", stories=STORIES)
def a_report_wakes_no_send(patch: Patch) -> None:
    """The answer is right, but it waits for the timer."""
    rewrite(patch, PendingAcks, "replicated", "self._answer()", "pass")


@bug("P-ACK-15", stories=STORIES)
def readers_wait_for_a_straggler(patch: Patch) -> None:
    patch.setattr(WritePolicy, "confirm_limit", lambda self: min(self.replicas.acks(), default=None))
