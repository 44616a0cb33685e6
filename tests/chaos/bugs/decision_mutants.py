"""Seeded bugs in a master's choice of an answer, of its time, of what consumers may read, and of where two logs part; also in
queue locks, and in the repeats of trmq's producer."""

from __future__ import annotations

from support.patching import rewrite
from support.seeded import Patch, bug
from trmq.broker.base.commit.pending_acks import AckAnswer, PendingAcks
from trmq.broker.tables.locks import QueueLocks
from trmq.broker.tables.log.lock_journal import LockJournal
from trmq.client.send.backlog import Backlog
from trmq.client.send.sender import Sender
from trmq.replica import quorum
from trmq.replica.divergence import Records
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


@bug("P-ACK-16", stories=STORIES)
def no_send_seems_to_wait(patch: Patch) -> None:
    patch.setattr(PendingAcks, "waits_up_to", lambda self, end: False)


@bug("P-HA-11", stories=("logs_part_inside_a_segment",))
def whole_segment_truncated(patch: Patch) -> None:
    """The search for the last common record ends at the first record of a segment."""
    rewrite(patch, Records, "_last_same", "return starts[known]", "return starts[0]")


@bug("P-HA-12", stories=("slaves_judge_their_tails",))
def a_damaged_tail_is_expendable(patch: Patch) -> None:
    rewrite(
        patch,
        Records,
        "all_from",
        "except CorruptRecord:\n                    return False",
        "except CorruptRecord:\n                    pass",
    )


@bug("P-HA-12", "P-HA-13", stories=("slaves_judge_their_tails",))
def damage_hides_the_last_records(patch: Patch) -> None:
    rewrite(patch, Records, "_ends_at", "if at >= min(segment.end, self.log.max_phy):", "if True:")


@bug("P-HA-13", stories=("slaves_judge_their_tails",))
def the_first_record_dates_a_log(patch: Patch) -> None:
    rewrite(patch, Records, "last", "found[-1]", "found[0]")


@bug("P-LCK-5", stories=("rivals_meet_a_new_master",))
def an_inherited_lock_has_expired(patch: Patch) -> None:
    rewrite(patch, LockJournal, "take_over", "self._last_ms - age_ms", "self._last_ms - age_ms - self._locks.lease_ms")


@bug("P-LCK-6", stories=("rivals_meet_a_new_master",))
def a_release_frees_nothing(patch: Patch) -> None:
    patch.setattr(QueueLocks, "unlock", lambda self, group, queues, client_id: False)


@bug("P-ONCE-6", stories=("the_producer_repeats_its_sends",))
def the_producer_marks_no_repeat(patch: Patch) -> None:
    rewrite(patch, Backlog, "_post_all", "mark=own_mark", "mark=None")


@bug("P-ONCE-6", stories=("the_producer_repeats_its_sends",))
def the_producer_repeats_backwards(patch: Patch) -> None:
    rewrite(patch, Backlog, "_post_all", "for request in requests:", "for request in reversed(requests):")


@bug("P-ONCE-7", stories=("the_producer_repeats_its_sends",))
def the_producer_repeats_nothing(patch: Patch) -> None:
    patch.setattr(Sender, "_repeats_at", lambda self, broker_name: False)
