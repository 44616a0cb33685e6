"""Where the group's log parts from one that consumers may have read: who notes that offset, and how it reaches every broker.

It is kept in `trmq/role.json`. A master saves it before it serves. It names it in each answer
to a JOIN, and the slave saves it before it copies. So each broker that has a record of the new history also has the offset.
"""

from __future__ import annotations

import trio

from trmq.broker.state import BrokerState
from trmq.broker.tables.identity import CLEAN, DOUBT_MS


def doubt_as_master(broker: BrokerState) -> None:
    identity, guard, failover, end = broker.identity, broker.offsets.guard, broker.failover, broker.store.max_phy
    keeps_committed = broker.config.keeps_committed
    if failover is not None and keeps_committed:
        lacks = not failover.serving.intact or not failover.position()[0]  # before the first epoch, nothing was committed
        is_new = not end and broker.last_stop in CLEAN
    else:
        lacks, is_new = (
            identity.may_lack_records(broker.host, broker.last_stop),
            broker.last_stop == "new" and not identity.succeeds_another_master,
        )
    broker.holders.log_may_lack_acks = lacks
    parted = identity.record_divergence(broker.now_ms(), end, lacks=lacks, is_new=is_new, stored_ms=broker.store.last_store_ms)
    guard.may_have_diverged, guard.parted_at = parted or not keeps_committed, end
    if parted and not identity.began_empty:
        guard.parted_at, guard.own_from = identity.parted_at, end
    elif guard.may_have_diverged:  # another broker may have been the master meanwhile, and this store would not show it
        guard.began_ms, guard.empty_ms = broker.now_ms(), identity.parted_ms if parted else 0


def doubt_as_slave(broker: BrokerState) -> None:
    """Call this at the start of a round, and after each JOIN."""
    identity = broker.identity
    if not identity.began_empty and (left_ms := min(DOUBT_MS, identity.parted_ms + DOUBT_MS - broker.now_ms())) > 0:
        broker.offsets.guard.follow(identity.parted_at, trio.current_time() + left_ms / 1000)


def told_to_slaves(broker: BrokerState) -> int | None:
    guard = broker.offsets.guard
    return guard.parted_at if guard.parted and broker.now_ms() - broker.identity.parted_ms < DOUBT_MS else None


def slave_has_another_log(broker: BrokerState) -> None:
    """For a master that began with an empty store, this proves that the group had a log before. The slave asks again after a restart."""
    if broker.identity.began_empty and broker.failover is None:
        guard = broker.offsets.guard
        guard.parted_at = guard.began_ms = 0
