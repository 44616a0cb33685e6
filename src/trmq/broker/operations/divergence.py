"""When a divergence is recorded in `tables.divergences`, and when it is taken back.

    a new master may lack messages        it was a slave, has lost power, or has won an election that could not vouch for its log
    a slave joins with another log        or the name servers know of a master in between: this master had no sign of that at its start
    the former master joins, and is whole the promotion has lost nothing, so its record goes

A restart records nothing, and ends nothing. A record counts until retention has passed it. Upholds P-ALO-1.
"""

from __future__ import annotations

import msgspec

from trmq.broker.state import BrokerState
from trmq.broker.tables.divergences import Divergence
from trmq.broker.tables.identity import CLEAN
from trmq.common.generations import generation_of
from trmq.wire.headers.replica import JoinResponse

EARLIER_RELEASE_MS = 600_000
"""Earlier releases keep one divergence in `trmq/role.json`, for so long."""
NO_LOSS = 1 << 62
"""Their word for a promotion that has lost nothing."""


def note_new_master(broker: BrokerState) -> bool:
    """For a broker that becomes the master: at its start, by a promotion, or by an election. Returns whether it may lack messages. The
    caller must then save the role, which saves the record too, before the broker serves."""
    identity, failover, end, table = broker.identity, broker.failover, broker.store.max_phy, broker.divergences
    table.keep([one for one in table.known if one.end >= broker.store.min_phy])
    if failover is None:
        is_forced, is_new_store = False, broker.last_stop == "new" and not identity.succeeds_another_master
    else:
        is_forced = generation_of(failover.serving.epoch) > generation_of(failover.position()[0])
        is_new_store = not end and broker.last_stop in CLEAN and not is_forced
    may_lack_messages = is_forced or is_new_store or _may_lack_messages(broker)
    broker.holders.log_may_lack_acks = may_lack_messages
    if may_lack_messages:
        # The winner of a forced switch may have written on while it was cut off. It cannot know where the other site's log left its own.
        _add(broker, Divergence(0 if is_forced else end, end, broker.now_ms(), is_new_store))
    return may_lack_messages and not is_new_store


def _may_lack_messages(broker: BrokerState) -> bool:
    identity, failover = broker.identity, broker.failover
    if failover is None:
        # Under SYNC_FLUSH, only a slave can have shown a record that was not flushed here.
        shows_only_flushed = broker.last_stop == "trmq" and broker.store.config.sync_flush and not broker.group_file.known.slaves
        return identity.succeeds_another_master if shows_only_flushed else identity.may_lack_records(broker.host, broker.last_stop)
    last_epoch = failover.position()[0]
    succeeds_itself = identity.was_master and failover.serving.epoch == last_epoch + 1
    if succeeds_itself and broker.replica.intact:
        return False
    # Where consumers read only committed records, a winner has them all, if the election could show that its log is intact. Nothing
    # was committed before the first epoch.
    return not (broker.config.keeps_committed and failover.serving.intact and last_epoch)


def note_other_history(broker: BrokerState) -> None:
    """The master of a manual group has learned that another broker has, or had, messages that this log lacks."""
    table, start = broker.divergences, broker.phy_at_start
    if broker.failover is None and not broker.is_slave and not any(one.end == start for one in table.losses):
        _add(broker, Divergence(start, start, broker.now_ms()))


def note_other_log(broker: BrokerState) -> None:
    """A slave's log is longer than this master's, or differs. After a recorded loss, that is to be expected."""
    table = broker.divergences
    if table.losses or broker.failover is not None:
        return
    if table.known:  # the store is new, so it has replaced a lost disk
        _add(broker, Divergence(0, broker.store.max_phy, broker.now_ms()))
    else:
        note_other_history(broker)


def note_whole_former_master(broker: BrokerState, end: int) -> None:
    """The former master follows with all that it has ever stored, up to `end`. It cannot speak for a second loss at the same offset."""
    table = broker.divergences
    losses = [one for one in table.losses if one.end == end]
    if len(losses) == 1 and losses[0].at == end:
        table.keep([one for one in table.known if one not in losses])


def _add(broker: BrokerState, new: Divergence) -> None:
    broker.divergences.add(new)
    _note_in_role_file(broker)


# --- slaves, and earlier releases


def with_divergences(broker: BrokerState, answer: JoinResponse) -> JoinResponse:
    """A master's answer to a JOIN."""
    known = msgspec.json.encode(broker.divergences.known).decode()
    return msgspec.structs.replace(answer, divergences=known, parted_at=_recent_point(broker))


def follow_divergences(broker: BrokerState, told: JoinResponse) -> None:
    """Take the master's records from its answer. The slave must save them before it copies."""
    if told.divergences is not None:
        broker.divergences.keep(msgspec.json.decode(told.divergences, type=list[Divergence]))
    elif told.parted_at is not None:
        _adopt(broker, told.whole_below or told.parted_at, broker.now_ms())
    _note_in_role_file(broker)


def adopt_from_role_file(broker: BrokerState) -> None:
    """For a store that an earlier release has left soon after a loss."""
    saved = broker.identity
    if saved.parted_ms > max(broker.divergences.latest_ms, broker.now_ms() - EARLIER_RELEASE_MS) and not saved.began_empty:
        _adopt(broker, max(saved.parted_at, saved.whole_below), saved.parted_ms)


def _adopt(broker: BrokerState, at: int, ms: int) -> None:
    if at != NO_LOSS and all(one.at != at for one in broker.divergences.losses):
        broker.divergences.add(Divergence(at, max(at, broker.store.max_phy), ms))


def _recent_point(broker: BrokerState) -> int | None:
    return min((one.at for one in broker.divergences.losses if one.ms > broker.now_ms() - EARLIER_RELEASE_MS), default=None)


def _note_in_role_file(broker: BrokerState) -> None:
    saved, at = broker.identity, _recent_point(broker)
    saved.parted_at = saved.whole_below = at or 0
    saved.parted_ms, saved.began_empty = 0 if at is None else broker.divergences.latest_ms, False
