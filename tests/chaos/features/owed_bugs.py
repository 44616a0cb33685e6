"""Seeded bugs of the rule that a message is owed to its groups."""

from __future__ import annotations

from support.patching import rewrite
from support.seeded import Patch, bug
from trmq.broker.features.delay.safe_progress import SafeProgress
from trmq.broker.features.retention import carrying, terms
from trmq.broker.features.retention.carrier import Carrier
from trmq.broker.features.retention.subscribers import Subscribers
from trmq.broker.state.open_store import OpenStore


@bug("P-OWED-1")
def stopped_groups_are_owed_nothing(patch: Patch) -> None:
    patch.setattr(Subscribers, "_runs_without", lambda self, group, topic: group not in self._broker.clients.consumers)


@bug("P-OWED-1")
def dead_letters_expire(patch: Patch) -> None:
    patch.setattr(terms, "FOR_EVER_MS", 0)


@bug("P-OWED-1")
def delayed_messages_keep_no_file(patch: Patch) -> None:
    patch.setattr(SafeProgress, "first_undelivered", lambda self, queue_id: 1 << 62)


@bug("P-OWED-1")
def a_pop_finishes_a_message(patch: Patch) -> None:
    rewrite(patch, OpenStore, "_unacknowledged", "list(progress.leases)", "[]")


@bug("P-OWED-1")
def a_new_role_forgets_carried_messages(patch: Patch) -> None:
    catch_up = Carrier.catch_up

    async def only_its_own(self: Carrier, *, is_patient: bool = False) -> bool:
        return await catch_up(self) if self._written_to else True

    patch.setattr(Carrier, "catch_up", only_its_own)


@bug("P-OWED-2")
def old_messages_keep_the_whole_log(patch: Patch) -> None:
    patch.setattr(carrying, "SHARE_MAX", 0)
