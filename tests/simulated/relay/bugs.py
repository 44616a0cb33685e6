"""Seeded bugs for the page `proxy`."""

from __future__ import annotations

from support.seeded import Patch, bug
from trmq.relay import links, numbering
from trmq.relay.directory import Directory, Group, Patience
from trmq.route.views import MASTER_ID

RESTARTS = "a_group_is_added_and_servers_restart"


@bug("P-PXY-1", stories=("a_master_fails/cut_from_peers",))
def a_connection_waits_for_no_election(patch: Patch) -> None:
    patch.setattr(Group, "patience", lambda self, broker_id, now: Patience.NONE)


@bug("P-PXY-1", stories=("a_master_fails/power",))
def a_link_outlives_its_master(patch: Patch) -> None:
    patch.setattr(links, "LAST_ANSWERS_S", float("inf"))


@bug("P-PXY-1", stories=("a_master_fails/cut_from_peers",))
def a_client_reconnects_to_a_deposed_master(patch: Patch) -> None:
    patch.setattr(links.Links, "_doubt", lambda self, destination: None)


@bug("P-PXY-2", stories=(RESTARTS,))
def groups_are_numbered_in_the_order_of_their_names(patch: Patch) -> None:
    patch.setattr(numbering, "assign", lambda names, recorded, in_use: {name: number for number, name in enumerate(sorted(names))})


@bug("P-PXY-2", stories=("another_group_gets_the_addresses_of_a_dead_one",))
def a_port_follows_its_address_into_another_group(patch: Patch) -> None:
    patch.setattr(Directory, "is_of_another_group", lambda self, name, address: False)


@bug("P-PXY-3", stories=(RESTARTS,))
def a_proxy_ignores_the_recorded_numbers(patch: Patch) -> None:
    assign = numbering.assign
    patch.setattr(numbering, "assign", lambda names, recorded, in_use: assign(names, {}, in_use))


@bug("P-PXY-4", stories=("a_manual_master_dies",))
def no_slave_stands_in(patch: Patch) -> None:
    patch.setattr(Group, "addresses", lambda self, now: {MASTER_ID: self.master, **self.slaves})
