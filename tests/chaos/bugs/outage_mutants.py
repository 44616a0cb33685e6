"""Seeded bugs that a busy scenario has to notice: each brings back a defect that searches once missed."""

from __future__ import annotations

from collections.abc import Callable

import attrs

from chaos.bugs.failover_mutants import nobody_compares_what_was_read, other_histories_are_served, slaves_vouch_for_everybody
from simulated.broker.bugs import tables_speak_of_what_is_cut_off
from simulated.broker.disk.bugs import segments_are_renamed_in
from simulated.broker.tables.bugs import deletions_reach_behind_the_log
from simulated.log.bugs import a_copy_may_reach_as_far_as_an_empty_log, store_time_never_goes_back, time_of_a_refused_record_stays
from support.seeded import Patch, bug
from trmq.broker.tables import offsets
from trmq.broker.tables.metadata import Metadata
from trmq.client.consume.assignment import Assignment
from trmq_lab.verbs.busy import BEHIND, KEY_NOT_FOUND


@bug("P-ALO-3")
def slaves_take_any_commit(patch: Patch) -> None:
    """Neither the trail nor the offset at which the logs part is checked."""
    nobody_compares_what_was_read(patch)
    slaves_vouch_for_everybody(patch)


@bug("P-ALO-3")
def offsets_of_a_former_life_stay_on_the_disk(patch: Patch) -> None:
    """A deleted topic's offsets stay until the next periodic write. Broker and client accept an offset beyond the queue's end."""
    saved = Metadata.saved

    async def all_but_offsets(self: Metadata) -> None:
        self._dirty.pop(offsets.PATH, None)
        await saved(self)

    patch.setattr(Metadata, "saved", all_but_offsets)
    other_histories_are_served(patch)
    nobody_compares_what_was_read(patch)
    patch.setattr(Assignment, "resume_after_loss", Assignment.resume_at)


@attrs.frozen
class PinnedBug:
    """`scenario`: a file in `busy_scenarios`. `broken`: the clause that notices the bug, or the final check."""

    bug: Callable[[Patch], None]
    scenario: str
    broken: str


KNOWN = (
    PinnedBug(time_of_a_refused_record_stays, "a-clock-is-ahead-for-a-while", "P-DLY-1"),
    PinnedBug(segments_are_renamed_in, "a-clock-is-ahead-for-a-while", KEY_NOT_FOUND),
    PinnedBug(store_time_never_goes_back, "a-clock-is-ahead-for-a-while", KEY_NOT_FOUND),
    PinnedBug(offsets_of_a_former_life_stay_on_the_disk, "the-power-fails-after-a-topic-is-made-again", "P-ALO-3"),
    PinnedBug(a_copy_may_reach_as_far_as_an_empty_log, "a-slave-of-an-old-log-loses-power", BEHIND),
    PinnedBug(deletions_reach_behind_the_log, "a-topic-is-deleted-while-the-slave-is-down", "P-ALO-3"),
    PinnedBug(slaves_take_any_commit, "consumers-read-on-at-the-old-master", "P-ALO-3"),
    PinnedBug(tables_speak_of_what_is_cut_off, "the-power-fails-while-an-old-master-truncates", "P-LOSS-1"),
)
