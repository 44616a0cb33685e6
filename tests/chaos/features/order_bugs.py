"""Seeded bugs of keys and orderly groups."""

from __future__ import annotations

import pytest

from chaos.features.registry import mutant
from trmq.broker.clients.locks import QueueLocks
from trmq.broker.handlers.consume import offset
from trmq.route import registry

Patch = pytest.MonkeyPatch
SINGLE = range(0, 96, 4)


@mutant("P-APP-3", seeds=SINGLE)
def a_route_lists_groups_as_they_registered(patch: Patch) -> None:
    """It shows when one of several broker groups has left the route and returned."""
    patch.setattr(registry, "in_java_order", list)


@mutant("P-APP-4", seeds=SINGLE)
def a_member_starts_one_message_late(patch: Patch) -> None:
    response = offset.OffsetResponse
    patch.setattr(offset, "OffsetResponse", lambda found: response(found + 1 if found else 0))


@mutant("P-APP-5", seeds=SINGLE)
def each_member_gets_the_lock(patch: Patch) -> None:
    patch.setattr(QueueLocks, "_expired", lambda self, held, now_ms: True)
