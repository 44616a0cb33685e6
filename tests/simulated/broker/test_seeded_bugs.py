"""Seeded bugs of a broker's tables and background work. Each removes one protection, and a test must catch it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from simulated.broker.features import test_delay
from simulated.broker.produce import test_sendback
from simulated.broker.replication import test_switchover
from simulated.broker.tables import test_metadata, test_slave_tables
from simulated.log.test_seeded_bugs import play
from trmq.broker.delay.service import DelayService
from trmq.broker.handlers.produce import sendback
from trmq.broker.roles.master_role import MasterRole
from trmq.broker.tables import offset_writer
from trmq.broker.tables.offsets import OffsetTable

Patch = pytest.MonkeyPatch


def whatever_lies_there_is_retried(patch: Patch) -> None:
    patch.setattr(sendback, "matches_origin", lambda message, origin_id, origin_topic: True)


def levels_that_are_no_more_are_forgotten(patch: Patch) -> None:
    known = DelayService.level
    patch.setattr(DelayService, "level", lambda self, number: known(self, min(number, len(self._levels_ms))))


def first_offsets_wait_for_the_next_write(patch: Patch) -> None:
    patch.setattr(offset_writer, "PAUSE_S", 5.0)


def resets_are_in_memory_only(patch: Patch) -> None:
    patch.setattr(OffsetTable, "encode", lambda self, log_end=None: self.pieces(log_end=log_end))


def slaves_know_no_resets(patch: Patch) -> None:
    patch.setattr(OffsetTable, "follow_resets", lambda self, master: None)


def a_stop_leaves_slaves_behind(patch: Patch) -> None:
    async def hand_over(self: MasterRole) -> None: ...

    patch.setattr(MasterRole, "hand_over", hand_over)


BUGS: tuple[tuple[Callable[[Patch], None], Any], ...] = (
    (whatever_lies_there_is_retried, test_sendback.test_another_message_that_lies_there_now_is_not_retried),
    (levels_that_are_no_more_are_forgotten, test_delay.test_what_waits_in_a_level_that_is_no_more_is_delivered_once_and_when_due),
    (first_offsets_wait_for_the_next_write, test_metadata.test_the_first_offset_of_a_group_survives_a_crash),
    (resets_are_in_memory_only, test_metadata.test_a_reset_that_nobody_has_heard_of_survives_a_restart),
    (slaves_know_no_resets, test_slave_tables.test_a_group_that_reads_from_the_slave_hears_of_a_reset),
    (a_stop_leaves_slaves_behind, test_switchover.test_a_master_that_stops_in_order_hands_over),
)


@pytest.mark.slow
@pytest.mark.parametrize(("seed_bug", "test"), BUGS, ids=lambda each: each.__name__)
def test_a_seeded_bug_is_noticed(seed_bug: Callable[[Patch], None], test: Any) -> None:
    with pytest.MonkeyPatch.context() as patch:
        seed_bug(patch)
        with pytest.raises((AssertionError, BaseExceptionGroup)):
            play(test, patch)
