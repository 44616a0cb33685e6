"""The divergence point: the log offset from which the group's log may differ from one that consumers have read.

A new master may lack the last messages of the former one. It gives their queue offsets to new messages, and a consumer that had read the
lost ones would skip those. So the master notes where its log ended, and `OffsetGuard` doubts the consumer offsets beyond that point.

The point must outlive this master, because such a consumer may return only after the next failover. It is kept in `trmq/role.json`
(`Identity.parted_at`), where it outlasts restarts and failovers for `DOUBT_MS`. A master saves it before it serves, and checks consumers
until its role ends. It names the point in each answer to a JOIN, the request with which a slave connects, and the slave saves it before it
copies. So each broker that has a record of the new history has the point.

The consumers of a lost site may return only after days. The log's epochs show each forced switch, so each new master renews that doubt.
Its point is 0: the winner may have written on while it was cut off, and cannot know where the log of another site has left its own.
"""

from __future__ import annotations

from functools import partial
from math import inf

import trio

from trmq.broker.base.reading_rule import must_read
from trmq.broker.state import BrokerState
from trmq.broker.tables.identity import CLEAN, DOUBT_MS, NO_LOSS
from trmq.runtime.signals import paced


def forced_switches(broker: BrokerState) -> list[int]:
    """The log offsets of those that retention has not passed. This reads all epochs."""
    return [] if broker.failover is None else [at for at in broker.failover.epochs.forced_switches() if at >= broker.store.min_phy]


async def renew_doubt_of_forced_switch(broker: BrokerState) -> None:
    """Call this before `doubt_as_master`. A switch counts for fileReservedTime, after which a consumer may miss messages anyway."""
    store = broker.store
    if not (switches := forced_switches(broker)):
        return
    if (start := switches[-1]) < store.max_phy:
        stored_ms = await must_read(store.disk, partial(store.stored_from_ms, start))
        if broker.now_ms() >= broker.store_service.clock.ages_from(start, stored_ms) + store.config.reserve_ms:
            return
    broker.identity.record_divergence(broker.now_ms(), 0, lacks=True, is_new=False, stored_ms=store.last_store_ms)


def doubt_as_master(broker: BrokerState) -> None:
    """Set up the guard of a broker that becomes the master: at its start, at a promotion, or after an election."""
    identity = broker.identity
    guard = broker.offsets.guard
    failover = broker.failover
    end = broker.store.max_phy
    keeps_committed = broker.config.keeps_committed
    if failover is not None and keeps_committed:
        # Consumers read only committed records, and the winner has them all. There are two exceptions. The election could not show
        # that the log is `intact`: the winner or a voter had not caught up after a crash, or the winner was alone in the SyncStateSet.
        # Or this is the first epoch, before which nothing was committed.
        may_lack_messages = not failover.serving.intact or not failover.position()[0]
        is_new_store = not end and broker.last_stop in CLEAN and not forced_switches(broker)
    else:
        # Nothing guarantees a complete log. This broker may be a promoted slave, have a new disk, or have lost its tail with the power.
        may_lack_messages = identity.may_lack_records(broker.host, broker.last_stop)
        is_new_store = broker.last_stop == "new" and not identity.succeeds_another_master
    broker.holders.log_may_lack_acks = may_lack_messages
    is_plain_promotion = failover is None and identity.role == "SLAVE" and not identity.has_loss_at(end)

    # Also true after a clean restart soon after a loss: the consumers of the lost log may not have returned yet.
    recent_loss = identity.record_divergence(
        broker.now_ms(), end, lacks=may_lack_messages, is_new=is_new_store, stored_ms=broker.store.last_store_ms
    )
    guard.may_have_diverged = recent_loss or not keeps_committed
    guard.diverges_at = end
    if recent_loss and not identity.began_empty:
        # The saved point is below `end` after a restart or a second loss. Consumers of the first lost log must go back that far.
        guard.diverges_at = identity.parted_at
        guard.takeover_phy = end
        guard.promoted_at = end if is_plain_promotion and identity.whole_below == end else None
    elif guard.may_have_diverged:
        # No loss is known. But while this broker was down, its slave may have been the master, served consumers, and died too. Or this
        # empty store replaces a lost disk. The store shows neither, so the broker doubts the consumers that are older than its start.
        guard.started_ms = broker.now_ms()
        guard.store_created_ms = identity.parted_ms if recent_loss else 0


def doubt_as_slave(broker: BrokerState) -> None:
    """Let a slave's guard use the saved point for the rest of its period. Call this when the role begins, and after each JOIN.

    Otherwise a consumer of the lost log could read on at this slave, and skip messages without ever asking the master."""
    identity, guard = broker.identity, broker.offsets.guard
    if switches := forced_switches(broker):
        guard.follow(0, inf)
        guard.takeover_phy = switches[-1]
        return
    if guard.doubtful_until == inf:  # retention has passed the switch
        guard.follow(0, 0.0)
        guard.takeover_phy = 0
    if identity.began_empty:
        # The point only says that this store began empty as a master's. That shows no loss in the log that it follows now.
        return
    # If the clock was set back, `parted_ms` lies in the future. The doubt still lasts only for one period.
    left_ms = min(DOUBT_MS, identity.parted_ms + DOUBT_MS - broker.now_ms())
    if left_ms > 0:
        guard.follow(identity.parted_at, trio.current_time() + left_ms / 1000)


async def doubt_connected_consumers(broker: BrokerState) -> None:
    """For a slave that is about to copy a new generation. A consumer that it has served may have read on at the lost master."""
    broker.offsets.guard.follow(0, inf)
    broker.offsets.guard.takeover_phy = broker.store.max_phy  # until the link brings the epochs
    async for history in paced(list(broker.housekeeping.histories.values())):
        history.served.clear()
        history.renumber()


def told_to_slaves(broker: BrokerState) -> int | None:
    """The point for the answer to a JOIN. None if this master only suspects a loss, or if the period is over."""
    guard = broker.offsets.guard
    return guard.diverges_at if guard.knows_of_loss and broker.now_ms() - broker.identity.parted_ms < DOUBT_MS else None


def former_master_joined(broker: BrokerState, end: int) -> None:
    """Call this when the former master follows with all that it has ever stored, up to `end`."""
    if end == broker.offsets.guard.promoted_at:
        broker.identity.whole_below = NO_LOSS


def slave_has_another_log(broker: BrokerState) -> None:
    """Call this when a JOIN shows that the slave's log is longer than this master's, or differs from it."""
    if broker.identity.began_empty and broker.failover is None:
        # This master began empty, and the slave proves that the group had a log before: the master's disk was lost. So the suspicion
        # becomes a known loss of the whole log. That is not saved, because the slave asks again after a restart.
        guard = broker.offsets.guard
        guard.diverges_at = 0
        guard.started_ms = 0
