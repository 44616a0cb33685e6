"""Seeded bugs for the page `healthy_day`: defences that strike without evidence."""

from __future__ import annotations

from support.patching import wrap
from support.seeded import Patch, bug
from trmq.broker.serving.handlers.consume import pull
from trmq.broker.serving.positions import divergence
from trmq.broker.serving.positions.offset_rule import AWAIT_HEARTBEAT
from trmq.broker.tables.divergences import Divergence


@bug("P-DAY-1", "P-DAY-3", stories=("days",))
def a_new_store_counts_as_a_loss(patch: Patch) -> None:
    wrap(patch, divergence, "_add", lambda add, broker, new: add(broker, Divergence(new.at, new.end, new.ms)))


@bug("P-DAY-1", "P-DAY-3", stories=("days",))
def a_clean_restart_counts_as_a_loss(patch: Patch) -> None:
    patch.setattr(divergence, "_may_lack_messages", lambda broker: True)


@bug("P-DAY-2", stories=("days",))
def a_pull_waits_for_a_heartbeat(patch: Patch) -> None:
    def check_pull(original, opened, conn, command, header):
        is_known = opened.broker.clients.member(header.consumer_group, conn) is not None
        return original(opened, conn, command, header) if is_known or header.own_place else AWAIT_HEARTBEAT

    wrap(patch, pull, "check_pull", check_pull)
