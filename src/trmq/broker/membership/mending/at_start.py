"""Repairs the damage that keeps a store from opening. Recovery cannot build the queues across a damaged record."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial

import trio

from trmq.broker.membership.roles.slave_role import TABLE_BYTES_MAX
from trmq.broker.state.process import BrokerProcess
from trmq.errors import CorruptRecord, DiskFull, StoreMismatch
from trmq.log.base.cold_reads import loaded
from trmq.log.base.damage import Damaged, Place
from trmq.log.commitlog.checked import PIECE_BYTES
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.mending.lost_files import restore_file
from trmq.log.truncate import save_tail
from trmq.remoting import Limits, RemotingClient
from trmq.replica.epochs import EpochList
from trmq.replica.standing.assignment import load_epochs
from trmq.replica.standing.group_file import has_had_slaves
from trmq.runtime.nursery import first_cause

from .log_repair import LogRepair
from .members import Members

logger = logging.getLogger("trmq.broker")

RETRY_S = 1.0
"""The pause between two searches for a copy."""


def has_members(broker: BrokerProcess) -> bool:
    """Whether other brokers may have a copy of this log."""
    return broker.config.elects or broker.is_slave or has_had_slaves(broker.host.disk)


@asynccontextmanager
async def member_client(broker: BrokerProcess) -> AsyncIterator[RemotingClient]:
    """A client for the other members and the name servers. An error in the block leaves it without an exception group."""
    try:
        async with trio.open_nursery() as nursery:
            limits = Limits(frame_bytes_max=TABLE_BYTES_MAX)
            yield RemotingClient(broker.host, nursery, limits=limits, credentials=broker.config.inner_credentials)
            nursery.cancel_scope.cancel()
    except BaseExceptionGroup as group:
        raise first_cause(group) from None


async def repair_at_start(broker: BrokerProcess, log: CommitLog, error: CorruptRecord, damaged_at: int) -> int | None:
    """Repair the log from `damaged_at` to its end, and wait for the members as long as that takes.

    Returns the log offset at which the log must end instead, because the master's log lacks the damaged record. Raises `error` if the
    members cannot send copies.
    """
    epochs = EpochList()
    with suppress(StoreMismatch):  # the checksums are usually proof enough
        epochs = load_epochs(log.disk)
    async with member_client(broker) as client:
        repair = LogRepair(log, Members(broker, client), broker.damage, lambda: epochs)
        at = damaged_at
        has_repaired = False
        while at < log.max_phy:
            try:
                at += len(await loaded(log.disk, partial(log.checked.run, at, PIECE_BYTES)))
                await trio.lowlevel.checkpoint()
            except Damaged as damaged:
                if not await _repair(repair, log, damaged.place, error):
                    return await _give_up_tail(broker, log, damaged.place, epochs)
                has_repaired = True
    # Recovery has refused a record that is sound. Another attempt would do the same.
    if not has_repaired:
        raise error
    return None


async def _repair(repair: LogRepair, log: CommitLog, place: Place, error: CorruptRecord) -> bool:
    """Try until the place is repaired. Returns False if the group's master has another log there."""
    segment = log.segment_at(place.start)
    assert segment is not None
    while True:
        with suppress(DiskFull):
            await restore_file(log.disk, segment.path, segment.size)
            refusals = await repair.attempt(place)
            if refusals is None:
                return True
            if any(copy.is_master and copy.verdict != "damaged" for copy in refusals):
                return False
            if refusals and all(copy.verdict == "unable" for copy in refusals):
                raise error
            repair.note_lasting(place)
        await trio.sleep(RETRY_S)


async def _give_up_tail(broker: BrokerProcess, log: CommitLog, place: Place, epochs: EpochList) -> int:
    """Save the log from the damage on to a tail file, and note that this broker must not lead before it has copied that part again.

    A killed master has records that no slave has got. If they are damaged, the next master cannot replace them, and does not need them.
    """
    broker.lost_tail.note(place.start, epochs.at(log.max_phy - 1).number, log.max_phy)
    await broker.lost_tail.save()
    path = await save_tail(log.disk, log, place.start)
    logger.warning(
        "%s, and the master's log lacks that record: the log ends there, and its rest is kept in %s", log.damage.describe(place), path
    )
    return place.start
