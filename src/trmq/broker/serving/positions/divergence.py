"""Decides when a broker records a divergence in `tables.divergences`, and when it removes one.

A *divergence* is a point from which this log may differ from a log that consumers have read. The first three events below record one, and
the last removes one:

    a new master may lack messages        it was a slave, has lost power, is restored, or its election could not vouch for its log
    a new master may lack emptied queues  it copied the log after retention had taken their messages, and begins them at 0 again
    a slave joins with another log        or the name servers know of a master in between, or of messages in a lost store
    the former master joins, and is whole the promotion has lost nothing, so its record goes

A restart records nothing, and ends nothing. Nor does time end a record, because a consumer may stay away for any time. Upholds P-ALO-1.
"""

from __future__ import annotations

from functools import partial

import msgspec

from trmq.broker.base.reading_rule import must_read, unless_damaged
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.tables.divergences import Divergence
from trmq.common.generations import generation_of
from trmq.log import Store
from trmq.replica.standing.identity import CLEAN
from trmq.wire.headers.replica import JoinResponse

EARLIER_RELEASE_MS = 600_000
"""Earlier releases keep one divergence in `trmq/role.json`, for so long."""
NO_LOSS = 1 << 62
"""The offset with which earlier releases say that a promotion has lost nothing."""


def age_ms(store: Store, phy: int, ms: int) -> int:
    """The age of an event at this log offset and time. As for retention, steps of the clock and stops of the broker do not count."""
    return store.now_ms() - store.ages_from(phy, ms)


def has_expired(store: Store, one: Divergence) -> bool:
    """Whether retention has passed the divergence. From then on it concerns fewer consumers: see `offset_rule.may_precede`."""
    return one.end < store.min_phy


def _drop_expired(opened: OpenStore) -> None:
    """Remove the expired record of a new store. If no divergence and no deletion is left, forget which readers were checked."""
    broker = opened.broker
    table = broker.divergences
    table.keep([one for one in table.known if not (one.is_new_store and has_expired(opened.store, one))])
    if not table.known and not broker.deleted.table:
        table.forget_readers()


def note_new_master(opened: OpenStore) -> bool:
    """Record the divergences of a broker that becomes the master: at its start, by a promotion, or by an election.

    Returns whether it may lack messages or queues. The caller must then save the role, which saves the record too, before the broker
    serves.
    """
    identity = opened.identity
    failover = opened.failover
    end = opened.store.max_phy
    _drop_expired(opened)
    if identity.is_restored:
        is_forced = False
        is_new_store = False
    elif failover is None:
        is_forced = False
        is_new_store = opened.last_stop == "new" and not identity.succeeds_another_master
    else:
        is_forced = generation_of(failover.serving.epoch) > generation_of(failover.position()[0])
        is_new_store = not end and opened.last_stop in CLEAN and not is_forced
    may_lack_messages = is_forced or is_new_store or identity.is_restored or _may_lack_messages(opened)
    opened.broker.holders.log_may_lack_acks = may_lack_messages
    if may_lack_messages:
        # The winner of a forced switch may have written on while it was cut off. It cannot know where the other site's log left its own.
        _add(opened, Divergence(0 if is_forced else end, end, opened.store.now_ms(), is_new_store))
    may_lack_queues = opened.group_file.may_lack_queues and _succeeds_another_master(opened)
    if may_lack_queues:  # a record of its own, because the former master can end the other one
        _add(opened, Divergence(end, end, opened.store.now_ms(), lacks_only_queues=True))
    return may_lack_queues or (may_lack_messages and not is_new_store)


def _succeeds_another_master(opened: OpenStore) -> bool:
    """Whether another broker may have been the master just before this one."""
    identity = opened.identity
    failover = opened.failover
    if failover is None:
        return identity.succeeds_another_master
    return not (identity.was_master and failover.serving.epoch == failover.position()[0] + 1)


def _may_lack_messages(opened: OpenStore) -> bool:
    """Whether consumers may have read messages that this new master's log lacks."""
    broker = opened.broker
    identity = opened.identity
    failover = opened.failover
    if failover is None:
        # Under SYNC_FLUSH, only a slave can have shown a record that was not flushed here.
        shows_only_flushed = opened.last_stop == "trmq" and opened.store.config.sync_flush and not opened.group_file.known.slaves
        return identity.succeeds_another_master if shows_only_flushed else identity.may_lack_records(broker.host, opened.last_stop)
    last_epoch = failover.position()[0]
    # Under SYNC_FLUSH a log is intact after a power cut. But where slaves show uncommitted records, they may have shown unflushed ones.
    has_all_it_showed = failover.replica.intact and (broker.config.keeps_committed or not opened.store.config.sync_flush)
    if not _succeeds_another_master(opened) and has_all_it_showed:
        return False
    # Where consumers read only committed records, a winner has them all, if the election could show that its log is intact. Nothing
    # was committed before the first epoch.
    return not (broker.config.keeps_committed and failover.serving.intact and last_epoch)


def note_lacking_messages(opened: OpenStore, slave_end: int | None = None) -> None:
    """Record a divergence, because another broker has, or had, messages that this log lacks.

    Only the master of a manual group does so, and only if no known loss explains it. `slave_end` is the end of the slave's log, if a slave
    has shown the difference.
    """
    broker = opened.broker
    table = broker.divergences
    start = opened.phy_at_start
    is_older_tail = slave_end is not None and slave_end <= start
    is_explained = any(one.end >= start or is_older_tail for one in table.losses)
    if opened.failover is not None or broker.is_slave or is_explained:
        return
    _drop_expired(opened)
    is_new_store = any(one.is_new_store for one in table.known) and not table.losses and not opened.identity.log_id
    replaces_a_lost_disk = slave_end is not None and is_new_store  # it may have restarted since
    _add(opened, Divergence(0 if replaces_a_lost_disk else start, opened.store.max_phy, opened.store.now_ms()))


def note_lost_store(opened: OpenStore) -> None:
    """Record a divergence at the log's start, because a name server knows that the group had messages in another store."""
    if not any(one.at == 0 for one in opened.broker.divergences.losses):
        _add(opened, Divergence(0, opened.store.max_phy, opened.store.now_ms()))


def note_whole_former_master(broker: BrokerProcess, end: int) -> None:
    """Remove the divergence of a promotion that has turned out to lose nothing.

    The former master follows with all that it has ever stored, up to `end`. If two losses are recorded at that offset, both stay, because
    it cannot speak for the second one.
    """
    table = broker.divergences
    losses = [one for one in table.losses if one.end == end]
    if len(losses) == 1 and losses[0].at == end:
        table.keep([one for one in table.known if one not in losses])


def _add(opened: OpenStore, new: Divergence) -> None:
    opened.broker.divergences.add(new)
    _note_in_role_file(opened)


# --- slaves, and earlier releases


def with_divergences(opened: OpenStore, answer: JoinResponse) -> JoinResponse:
    """Add the known divergences to a master's answer to a JOIN. `parted_at` is for slaves of earlier releases."""
    known = msgspec.json.encode(opened.broker.divergences.known).decode()
    return msgspec.structs.replace(answer, divergences=known, parted_at=_recent_point(opened))


def follow_divergences(opened: OpenStore, told: JoinResponse) -> None:
    """Take the master's records from its answer. The slave must save them before it copies."""
    if told.divergences is not None:
        opened.broker.divergences.keep(msgspec.json.decode(told.divergences, type=list[Divergence]))
    elif told.parted_at is not None:
        _adopt(opened, told.whole_below or told.parted_at, opened.store.now_ms())
    _note_in_role_file(opened)


async def adopt_earlier_releases_doubt(opened: OpenStore) -> None:
    """Record the divergences that an earlier release has left in this store.

    Such a release keeps a recent loss in the role's file, and finds a forced switch in the epochs.
    """
    saved = opened.identity
    store = opened.store
    table = opened.broker.divergences
    switches = [] if opened.failover is None or table.latest_ms else opened.failover.epochs.forced_switches()
    if switches and store.min_phy <= (start := switches[-1]) < store.max_phy:
        switched_ms = await must_read(store.disk, partial(unless_damaged, store.stored_from_ms, start))
        table.add(Divergence(0, start, store.now_ms() if switched_ms is None else switched_ms))
    if saved.parted_ms > max(table.latest_ms, opened.store.now_ms() - EARLIER_RELEASE_MS) and not saved.began_empty:
        _adopt(opened, max(saved.parted_at, saved.whole_below), saved.parted_ms)


def _adopt(opened: OpenStore, at: int, ms: int) -> None:
    """Record a loss that an earlier release has reported, unless it is known already."""
    if at != NO_LOSS and all(one.at != at for one in opened.broker.divergences.losses):
        opened.broker.divergences.add(Divergence(at, max(at, opened.store.max_phy), ms))


def _recent_point(opened: OpenStore) -> int | None:
    """The lowest log offset of the losses within `EARLIER_RELEASE_MS`, or None."""
    return min((one.at for one in opened.broker.divergences.losses if one.ms > opened.store.now_ms() - EARLIER_RELEASE_MS), default=None)


def _note_in_role_file(opened: OpenStore) -> None:
    """Copy the recent loss into the fields of the role's file that earlier releases read. This does not write the file."""
    saved = opened.identity
    at = _recent_point(opened)
    saved.parted_at = saved.whole_below = at or 0
    saved.parted_ms = 0 if at is None else opened.broker.divergences.latest_ms
    saved.began_empty = False
