"""Seeded bugs of pop consumption."""

from __future__ import annotations

from collections.abc import Iterable

import pytest
from msgspec.structs import replace

from chaos.features.registry import mutant
from trmq.broker.pop.journal import Replay
from trmq.broker.pop.progress import Lease, Progress


@mutant("P-POP-1")
def the_offset_passes_popped_messages(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Progress, "floor", property(lambda progress: progress.next))


@mutant("P-POP-2")
def a_change_keeps_the_old_deadline(patch: pytest.MonkeyPatch) -> None:
    lend = Progress.lend

    def keep(progress: Progress, offsets: Iterable[int], lease: Lease) -> None:
        for offset in offsets:
            old = progress.leases.get(offset)
            lend(progress, (offset,), replace(lease, until=old.until) if old is not None and old.times == lease.times else lease)

    patch.setattr(Progress, "lend", keep)


@mutant("P-POP-3")
def a_master_ignores_the_pop_journal(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Replay, "_apply", lambda *_: None)


@mutant("P-POP-4")
def attempts_have_no_limit(patch: pytest.MonkeyPatch) -> None:
    expire = Progress.expire
    patch.setattr(Progress, "expire", lambda progress, now, _, *more: expire(progress, now, 1 << 31, *more))


@mutant("P-POP-5")
def an_orderly_queue_is_never_locked(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Progress, "locked", False)
    patch.setattr(Progress, "first_due", lambda progress, count, orderly: list(progress.due)[:count])


@mutant("P-POP-6", seeds=(1,))
def a_slave_serves_no_pops(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("trmq.broker.server.refusals.stands_in", lambda _: False)
