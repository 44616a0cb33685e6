"""Repairs the damage that keeps a store from opening. Recovery cannot build the queues across a damaged record."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

import trio

from trmq.broker.base.settings import store_config
from trmq.broker.membership.failover.vote import configured_group
from trmq.broker.membership.joining.member_client import member_client
from trmq.broker.state.process import BrokerProcess
from trmq.common.generations import generation_of
from trmq.errors import CorruptRecord, DiskFull, StoreMismatch
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Damaged, Place
from trmq.log.base.placeholder import is_placeholder
from trmq.log.commitlog.checked import PIECE_BYTES
from trmq.log.commitlog.checksums import FOLDER as CHECKSUM_FOLDER
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.mending.lost_files import restore_file
from trmq.log.mending.note import read_note
from trmq.log.truncate import save_tail
from trmq.replica.epochs import EpochList
from trmq.replica.standing.assignment import NEWCOMER_PATH, load_epochs
from trmq.replica.standing.group_file import has_had_slaves
from trmq.replica.standing.identity import load_identity

from .log_repair import LogRepair
from .members import Copy, Members, is_any_silent

logger = logging.getLogger("trmq.broker")

RETRY_S = 1.0
"""The pause between two searches for a copy."""
GIVE_UP = "stop this broker and run `trmq store give-up STORE --force`"
ServeLog = Callable[[BrokerProcess, CommitLog, Callable[[], EpochList]], Awaitable[None]]
"""Gives other members the sound records of a log, until cancelled."""


def has_members(broker: BrokerProcess) -> bool:
    """Whether other brokers may have a copy of this log. It reads a file."""
    return has_had_slaves(broker.host.disk) or is_configured_as_member(broker)


def is_configured_as_member(broker: BrokerProcess) -> bool:
    config = broker.config
    if config.enable_dleger_commit_log:
        return len(configured_group(config).with_standbys) > 1
    return config.elects or broker.is_slave


async def repair_at_start(broker: BrokerProcess, serve: ServeLog, log: CommitLog, error: CorruptRecord, damaged_at: int) -> int | None:
    """Repair the log from `damaged_at` to its end, and wait for the members as long as that takes.

    Meanwhile `serve` runs, because another member may wait for this one.

    Returns the log offset at which the log must end instead, because the master's log lacks the damaged record. Raises `error` if the
    members cannot send copies.
    """
    epochs = EpochList()
    with suppress(StoreMismatch):  # the checksums are usually proof enough
        epochs = load_epochs(log.disk)
    note = read_note(log.disk)
    vanished = {noted.start for noted in note.places if noted.has_vanished}
    async with member_client(broker, partial(serve, broker, log, lambda: epochs)) as client:
        members = Members(broker, client, lambda: note.members)
        config = store_config(broker.config, broker.store_host)
        repair = LogRepair(log, members, broker.damage, lambda: epochs, lambda: config, GIVE_UP)
        may_truncate = partial(_may_truncate, broker, members, log, epochs)
        at = damaged_at
        has_repaired = False
        while at < log.max_phy:
            try:
                at += len(await loaded(log.disk, partial(log.checked.run, at, PIECE_BYTES)))
                await trio.lowlevel.checkpoint()
            except Damaged as damaged:
                if not await _repair(repair, log, damaged.place, error, vanished, may_truncate):
                    return await _give_up_tail(broker, log, damaged.place, epochs)
                has_repaired = True
                at = max(at, log.min_phy)
    # Recovery has refused a record that is sound. Another attempt would do the same.
    if not has_repaired:
        raise error
    return None


async def _repair(
    repair: LogRepair,
    log: CommitLog,
    place: Place,
    error: CorruptRecord,
    vanished: set[int],
    may_truncate: Callable[[Place, str], Awaitable[bool]],
) -> bool:
    """Try until the place is repaired. Returns False if the group's master has another log there, and this log may end at the place.

    `vanished` has the bases of the segments whose files were gone. One that has a sound record again is taken out.
    """
    segment = log.segment_at(place.start)
    assert segment is not None
    while True:
        try:
            await restore_file(log.disk, segment.path, segment.size)
            refusals = await repair.attempt(place)
            if refusals is None or (place.start, place.end) != (segment.base, segment.end):
                vanished.discard(segment.base)
            if refusals is None:
                return True
            has_vanished = all(earlier.base in vanished for earlier in log.segments if earlier.base <= segment.base)
            verdict = _masters_verdict(refusals, has_vanished=has_vanished)
            # The group has deleted this segment, and the later ones may be a copy that it needs.
            if verdict == "expired" and segment.end < log.max_phy:
                await _drop_up_to(log, segment.end)
                return True
            if verdict is not None and await may_truncate(place, next(copy.member for copy in refusals if copy.is_master)):
                return False
            if refusals and all(copy.verdict == "unable" for copy in refusals):
                raise error
            repair.note_lasting(place, refusals)
        except DiskFull as full:
            repair.note_no_room(place, full)
        await trio.sleep(RETRY_S)


async def _may_truncate(broker: BrokerProcess, members: Members, log: CommitLog, epochs: EpochList, place: Place, master: str) -> bool:
    """Whether the sound records after the damage may go too. The master at this address cannot replace the damaged one.

    They may if the master has them, or if this broker would give them up at its JOIN anyway. Otherwise they may be the only copy of
    acknowledged messages: in a restored log, at a slave whose master has lost its disk, or after a forced switch.
    """
    if broker.config.elects:
        own = 0 if log.disk.exists(NEWCOMER_PATH) else epochs.at(place.start).number
        theirs = await members.epoch_of(master)
        # A master of the same generation has each record that was committed before its epoch.
        if 0 < own <= theirs and generation_of(own) == generation_of(theirs):
            return True
    elif load_identity(broker.host).was_master:
        return True
    if (last := await _last_record(log, place.end)) is None:
        return True
    record = await loaded(log.disk, partial(log.checked.raw, last.start, len(last)))
    return (await members.fetch(master, last.start, len(last))).records == record


async def _last_record(log: CommitLog, start: int) -> range | None:
    """The log offsets of the last sound record that begins at or after `start`."""
    high = log.max_phy
    while high > start:
        low = max(start, high - PIECE_BYTES, (high - 1) - (high - 1) % log.segment_size)
        if (found := await loaded(log.disk, partial(log.checked.last_sound, low, high))) is not None:
            return found
        await trio.lowlevel.checkpoint()
        high = low
    return None


def _masters_verdict(refusals: list[Copy], *, has_vanished: bool) -> str | None:
    """The master's verdict, or None if the broker must wait on. `has_vanished`: this log's files up to the place were gone."""
    master = next((copy for copy in refusals if copy.is_master), None)
    if master is None or master.verdict == "damaged":
        return None
    # The master waits for the repair of its file, and this log may have the only copy of its other records.
    if master.verdict == "vanished" and not has_vanished:
        return None
    is_deleted = master.verdict in ("expired", "vanished")
    if (is_deleted or is_placeholder(master.records)) and is_any_silent(refusals):
        return None
    return "expired" if is_deleted else master.verdict


async def _drop_up_to(log: CommitLog, end: int) -> None:
    """Remove the segments below this log offset, as retention would."""
    while log.min_phy < end:
        dropped = log.drop_first()
        logger.warning(
            "%s is removed: the log is damaged in this file or a later one, and the master has already deleted the damaged part from its "
            "own log, so this broker also deletes its commit log files up to the damage",
            dropped.path,
        )
        await log.disk.sync_all((), [folder for folder in (CHECKSUM_FOLDER, log.folder) if log.disk.is_folder(folder)])


async def _give_up_tail(broker: BrokerProcess, log: CommitLog, place: Place, epochs: EpochList) -> int:
    """Save the log from the damage on to a tail file, and note that this broker must not lead before it has copied that part again.

    A killed master has records that no slave has got. If they are damaged, the next master cannot replace them, and does not need them.
    """
    broker.lost_tail.note(place.start, epochs.at(log.max_phy - 1).number, log.max_phy)
    await broker.lost_tail.save()
    path = await save_tail(log.disk, log, place.start)
    logger.warning(
        "%s, and the master's log lacks that record: this broker's log is truncated there, and the removed part is kept in %s, which "
        "consumers do not read",
        log.damage.describe(place),
        path,
    )
    return place.start
