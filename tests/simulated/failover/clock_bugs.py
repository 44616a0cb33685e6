"""Seeded bugs of the group's clock."""

from __future__ import annotations

from math import inf

from support.seeded import Patch, bug
from trmq.broker.features.clock import keeper
from trmq.broker.features.timers import worker

TESTS = "simulated/failover/test_group_clock.py::"
HOURS_MS = 8 * 3_600_000
OVERDUE = f"{TESTS}test_overdue_messages_come_soon_after_a_single_brokers_sleep_or_pause"


@bug(tests=(f"{OVERDUE}[pause-False]",))
def a_pause_counts_for_no_delay(patch: Patch) -> None:
    patch.setattr(keeper, "counts_pauses", lambda former, step_ms: False)


@bug(tests=(f"{OVERDUE}[sleep-False]",))
def a_single_broker_never_looks_at_its_clocks(patch: Patch) -> None:
    patch.setattr(keeper, "LOOK_ALONE_S", inf)


@bug(tests=(f"{TESTS}test_a_date_follows_each_correction_whatever_its_born_time_and_its_copies[manual-{HOURS_MS}]",))
def a_date_keeps_its_delay(patch: Patch) -> None:
    patch.setattr(worker, "names_a_date", lambda properties: False)


@bug(tests=(f"{TESTS}test_in_a_group_a_wrong_clock_that_calls_itself_synchronised_changes_nothing",))
def a_group_believes_one_synchronised_clock(patch: Patch) -> None:
    patch.setattr(keeper.ClockKeeper, "_is_vouched_for", property(lambda self: self.broker.store_service.host.clock_is_synchronised()))
