"""Seeded bugs of pop consumption."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from support.seeded import Patch, bug
from trmq.broker.features.pop.journal import Replay
from trmq.broker.features.pop.progress import Lease, Progress
from trmq.broker.features.pop.states import PopStates


@bug("P-POP-1")
def the_offset_passes_popped_messages(patch: Patch) -> None:
    patch.setattr(Progress, "floor", property(lambda progress: progress.next))


@bug("P-POP-2")
def a_change_keeps_the_old_deadline(patch: Patch) -> None:
    lend = Progress.lend

    def keep(progress: Progress, offsets: Iterable[int], lease: Lease) -> None:
        for offset in offsets:
            old = progress.leases.get(offset)
            lend(progress, (offset,), replace(lease, until=old.until) if old is not None and old.times == lease.times else lease)

    patch.setattr(Progress, "lend", keep)


@bug("P-POP-3")
def a_master_ignores_the_pop_journal(patch: Patch) -> None:
    patch.setattr(Replay, "_apply", lambda *_: None)


@bug("P-POP-4")
def attempts_have_no_limit(patch: Patch) -> None:
    expire = Progress.expire
    patch.setattr(Progress, "expire", lambda progress, now, _, *more: expire(progress, now, 1 << 31, *more))


@bug("P-POP-5")
def an_orderly_queue_is_never_locked(patch: Patch) -> None:
    patch.setattr(Progress, "locked", False)
    patch.setattr(Progress, "first_due", lambda progress, count, orderly: list(progress.due)[:count])


@bug("P-POP-6", seeds=(1,))
def a_slave_serves_no_pops(patch: Patch) -> None:
    patch.setattr("trmq.broker.serving.server.refusals.stands_in", lambda _: False)


@bug("P-POP-7")
def a_visible_message_wakes_no_pop(patch: Patch) -> None:
    patch.setattr(PopStates, "wake", lambda states, place: None)
