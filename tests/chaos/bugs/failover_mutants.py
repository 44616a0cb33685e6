"""Seeded bugs of failover."""

from __future__ import annotations

from typing import Any

from support.patching import wrap
from support.seeded import Patch, bug
from trmq.broker.base.commit.pending_acks import PendingAcks, PendingBatch
from trmq.broker.membership.roles import slave_role
from trmq.broker.membership.roles.manual_master import ManualMaster
from trmq.broker.serving.positions import offset_check, offset_rule
from trmq.broker.tables.divergences import Divergences
from trmq.broker.tables.topics import TopicTable
from trmq.replica import master_session
from trmq.replica.quorum import EVERYTHING, Replicas
from trmq.replica.write_policy import WritePolicy


@bug("P-ACK-10", stories=("dual_write",))
def alone_skips_the_flush(patch: Patch) -> None:
    """Without a slave a SYNC_MASTER answers at once, though SYNC_FLUSH was asked for too."""

    def add(original: Any, self: PendingAcks, batch: PendingBatch) -> Any:
        batch.no_slave = batch.quorum.size > 1 and not self._replicas.connected
        return batch.frames(EVERYTHING, EVERYTHING) if batch.no_slave else original(self, batch)

    wrap(patch, PendingAcks, "add", add)


@bug("P-ALO-1", "P-ALO-3", stories=("read_on_then_switched", "read_on_at_one_that_stood_in"))
def other_histories_are_served(patch: Patch) -> None:
    """The broker does not check which log a consumer's offset comes from."""
    patch.setattr(offset_check, "may_precede", lambda facts, change: False)


@bug("P-ALO-1", "P-ALO-3", stories=("read_on_then_emptied",))
def nobody_compares_what_was_read(patch: Patch) -> None:
    """A consumer reports the messages that it has read, but brokers check only the offsets."""
    patch.setattr(offset_check, "read_trail", lambda text: [])


@bug("P-ALO-1", "P-ALO-3", stories=("read_on_then_anything",))
def slaves_vouch_for_everybody(patch: Patch) -> None:
    """A slave forwards the commits of official consumers to the master, whichever log they had read."""
    patch.setattr(slave_role, "follow_divergences", lambda broker, told: None)
    patch.setattr(Divergences, "replace", lambda self, text: iter(()))


@bug("P-ALO-3", stories=("read_on_then_emptied",))
def empty_masters_are_taken_for_new(patch: Patch) -> None:
    """A master with an empty store believes consumers that are older than that store."""
    patch.setattr(offset_rule, "_shows_an_earlier_store", lambda facts, change: False)


@bug("P-ACK-11", stories=("reads_beside_a_slow_slave",))
def readers_run_ahead(patch: Patch) -> None:
    """Consumers see a stored message before it is replicated."""
    patch.setattr(WritePolicy, "confirm_limit", lambda self: None)


@bug("P-ACK-11", stories=("reads_as_a_slave_leaves",))
def readers_run_ahead_when_a_slave_leaves(patch: Patch) -> None:
    """When one slave leaves, consumers no longer wait for the other slaves."""
    wrap(
        patch,
        WritePolicy,
        "confirm_limit",
        lambda original, self: None if self.replicas.connected < len(self.registered) else original(self),
    )


@bug("P-ACK-8", stories=("crowd_at_the_replication_port",))
def any_peer_is_a_slave(patch: Patch) -> None:
    """One peer of each address counts, though no slave is registered there."""
    patch.setattr(Replicas, "allow", lambda self, registered: None)


@bug("P-HA-10", stories=("crowd_at_the_replication_port",))
def strangers_take_all_places(patch: Patch) -> None:
    """The master refuses an admitted slave if other peers have filled the connection limit."""

    def refuse(self: master_session.MasterSessions) -> None:
        raise master_session.PeerRefused("all places are taken")

    patch.setattr(master_session, "LATECOMERS_MAX", 0)
    patch.setattr(master_session.MasterSessions, "_free_a_place", refuse)


@bug("P-RT-8", stories=("masters_fall_in_turn",))
def masters_give_way_for_good(patch: Patch) -> None:
    """A master also yields to a newer master that died before this one started."""

    async def stay(self: ManualMaster) -> None:
        pass

    patch.setattr(ManualMaster, "_come_back", stay)


@bug("P-RT-7", stories=("two_masters",))
def replaced_masters_go_on(patch: Patch) -> None:
    patch.setattr(ManualMaster, "give_way", lambda self, address: None)


@bug("P-RT-7", stories=("two_masters",))
def a_new_master_looks_like_the_old(patch: Patch) -> None:
    """A new master does not raise its state version, so name servers choose the master that registered last."""
    patch.setattr(TopicTable, "take_over", lambda self: None)
