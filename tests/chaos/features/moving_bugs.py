"""Seeded bugs of adding and draining broker groups."""

from __future__ import annotations

from support.seeded import Patch, bug
from trmq.broker.tables import old_routes
from trmq.cluster_ops.moving import broker_group, dead_letters, order, remains, routes, timers

FIRST = range(0, 48, 4)
"""These have a single master, whose runs are the shortest."""


async def nothing(*arguments, **options):
    return []


@bug("P-MOV-1", seeds=FIRST)
def add_gives_no_offsets(patch: Patch) -> None:
    patch.setattr(routes, "give_offsets", nothing)


@bug("P-MOV-2", seeds=FIRST)
def drain_ignores_the_lag(patch: Patch) -> None:
    patch.setattr(remains, "lags_of", nothing)


@bug("P-MOV-2", seeds=range(8, 96, 12))
def drain_ignores_open_transactions(patch: Patch) -> None:
    original = remains.decode_body

    def without_transactions(body, kind):
        found = original(body, kind)
        getattr(found, "transactions", {}).clear()
        return found

    patch.setattr(remains, "decode_body", without_transactions)


@bug("P-MOV-2", seeds=FIRST)
def drain_recalls_without_a_copy(patch: Patch) -> None:
    patch.setattr(timers, "copy_once", nothing)


@bug("P-MOV-2", seeds=FIRST)
def drain_leaves_the_dead_letters(patch: Patch) -> None:
    patch.setattr(dead_letters, "copy_once", nothing)


@bug("P-MOV-2", seeds=FIRST)
def a_moved_timer_is_early(patch: Patch) -> None:
    patch.setattr(timers, "SLOT_MS", 0)


@bug("P-MOV-3", seeds=FIRST)
def drain_refuses_sends_at_once(patch: Patch) -> None:
    patch.setattr(broker_group.BrokerGroup, "withdraw_routes", broker_group.BrokerGroup.refuse_sends)
    patch.setattr(old_routes, "OLD_ROUTE_MS", 0)


@bug("P-MOV-4", seeds=FIRST)
def a_pause_waits_for_no_consumer(patch: Patch) -> None:
    patch.setattr(order, "lags_of", nothing)
