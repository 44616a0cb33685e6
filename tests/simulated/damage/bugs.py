"""Seeded bugs for the page `damage`. An earlier release had most of them."""

from __future__ import annotations

from support.patching import nothing, wrap
from support.seeded import Patch, bug
from trmq.broker.membership.mending.members import Copy, Members
from trmq.broker.tables.inspection import Inspection
from trmq.log.commitlog.checked import CheckedLog
from trmq.log.mending import lost_files
from trmq.log.mending.patch import Patch as LogPatch
from trmq.log.mending.scrubber import Scrubber


@bug("P-DMG-1", stories=("a_consumer_meets_a_flipped_bit",))
def a_pull_checks_nothing(patch: Patch) -> None:
    patch.setattr(CheckedLog, "are_sound", lambda *_: True)


@bug("P-DMG-1", stories=("the_only_copy_has_diverged",))
def a_repair_needs_no_proof(patch: Patch) -> None:
    wrap(patch, LogPatch, "write", lambda write, self, copy, is_same_log, **rest: write(self, copy, is_same_log=True, **rest))


@bug("P-DMG-2", stories=("a_digit_of_a_user_changes",))
def a_start_trusts_its_tables(patch: Patch) -> None:
    patch.setattr(Inspection, "is_damaged", lambda self, path: False)


@bug("P-DMG-2", stories=("the_oldest_segment_vanishes",))
def a_vanished_file_counts_as_expired(patch: Patch) -> None:
    patch.setattr(lost_files, "_vanished_before", lambda *_: [])


@bug("P-DMG-3", stories=("nobody_reads_a_flipped_bit",))
def the_scrubber_checks_nothing(patch: Patch) -> None:
    async def skip(scrubber: Scrubber, _segment: object, end: int) -> None:
        scrubber.position = end
        await nothing()

    patch.setattr(Scrubber, "_check_segment", skip)


@bug("P-DMG-3", stories=("nobody_reads_a_flipped_bit",))
def no_member_sends_a_copy(patch: Patch) -> None:
    async def silent(*_: object) -> Copy:
        return Copy("silent")

    patch.setattr(Members, "fetch", silent)
