"""Seeded bugs of timers."""

from __future__ import annotations

from support.patching import rewrite
from support.seeded import Patch, bug
from trmq.broker.features.dedup.recent_keys import KeyWindow
from trmq.broker.features.timers import eras, pending, progress, service, worker
from trmq.log.base import timer_code
from trmq.message import StoredMessage


@bug("P-TMR-1")
def timer_is_due_in_its_slot(patch: Patch) -> None:
    patch.setattr(timer_code, "SLOT_MS_MAX", 1)


@bug("P-TMR-1", seeds=(85, 141, 150, 170, 186))
def timer_follows_the_wall_clock(patch: Patch) -> None:
    patch.setattr(eras.Eras, "now_ms", lambda self, era: self.clock._wall_ms())


@bug("P-TMR-2")
def timer_worker_sleeps_too_long(patch: Patch) -> None:
    patch.setattr(service, "TICK_S", 2.0)


@bug("P-TMR-3", seeds=range(0, 48, 4))
def timer_progress_skips_the_pending(patch: Patch) -> None:
    original = pending.Pending.delivered
    patch.setattr(pending.Pending, "delivered", lambda self, era, last: original(self, era, (last[0] + 60_000, 0)))


@bug("P-TMR-3", seeds=range(0, 48, 4))
def a_recalled_key_stays_in_the_window(patch: Patch) -> None:
    patch.setattr(KeyWindow, "remove", lambda self, hashed: None)


@bug("P-TMR-4", seeds=range(4, 96, 4))
def recall_is_not_rolled(patch: Patch) -> None:
    original = worker.Worker._put_again

    def put_again(self: worker.Worker, message: StoredMessage) -> None:
        if "TIMER_DEL_UNIQKEY" not in message.properties:
            original(self, message)

    patch.setattr(worker.Worker, "_put_again", put_again)


@bug("P-TMR-5", seeds=range(0, 48, 4))
def timer_progress_is_forgotten(patch: Patch) -> None:
    patch.setattr(progress.Progress, "add", lambda self, new: None)


@bug("P-TMR-6", stories=("timers_are_counted",))
def the_census_lacks_a_block_of_timers(patch: Patch) -> None:
    rewrite(patch, pending.Pending, "parts", "for number in agenda.numbers()}", "for number in agenda.numbers() if number}")
