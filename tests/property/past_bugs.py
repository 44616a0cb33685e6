"""Faults that a release has had, and that no search of one feature found. Each seeded bug takes a mend out again.

Two more are in `chaos/features`: `a_former_master_refuses_gos_send_back` and `a_route_lists_groups_as_they_registered`.
"""

from __future__ import annotations

from support.patching import after, rewrite, wrap
from support.seeded import Patch, bug
from trmq.broker.features.clock.keeper import ClockKeeper
from trmq.broker.features.retention.expiry import TopicExpiry
from trmq.broker.serving.reports import lag
from trmq.client.core.roster import Listing, Roster
from trmq.cluster_ops.moving import readers
from trmq.grpc import topics


@bug("P-TMR-1")
def a_new_master_trusts_its_wall_clock(patch: Patch) -> None:
    def begin_at_the_wall_clock(keeper: ClockKeeper) -> None:
        if not keeper.broker.is_slave:
            keeper._clock.set(keeper._clock._wall_ms())

    after(patch, ClockKeeper, "begin_round", begin_at_the_wall_clock)


@bug("P-KEEP-2", "P-KEEP-5")
def retention_follows_the_wall_clock(patch: Patch) -> None:
    rewrite(patch, TopicExpiry, "_limit", "self._clock.now_ms()", "self._clock._wall_ms()")


@bug("P-KEEP-3", "P-KEEP-5")
def a_rule_skips_a_group_that_is_down(patch: Patch) -> None:
    """No durable list has the broker groups, so a command knows only those that are registered."""

    def registered(listing: Listing) -> Listing:
        return Listing(listing.address, {name: group for name, group in listing.groups.items() if group.broker_addrs}, {})

    wrap(patch, Roster, "__init__", lambda init, roster, listings: init(roster, [registered(one) for one in listings]))


@bug("P-POP-5")
def a_new_endpoint_moves_the_keys_of_a_group_that_is_down(patch: Patch) -> None:
    patch.setattr(topics, "_queues_beside", lambda route, roster: {})


@bug("P-MOV-2")
def a_drain_ignores_until_read(patch: Patch) -> None:
    patch.setattr(readers, "_kept_for", lambda broker: set())
    patch.setattr(lag, "_kept_for", lambda topics, topic: ())
