"""Mends the small files of a group's broker before its store is opened. So nothing reads a damaged file, not even recovery.

    a table                       comes from another broker; the start waits for one
    a file of this broker alone   comes from its copy in the inventory; without one, the broker assumes the worst
    the vote                      is set aside, so the voter is blank, and learns term and floor from all others
    what can be derived           is set aside, or begins at 0

Each step may be repeated: after a crash, the next start finds the rest of the damage.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
import trio

from trmq.broker.membership.failover import vote
from trmq.broker.membership.joining.member_client import member_client
from trmq.broker.serving.server.waiting_port import serve_while_waiting
from trmq.broker.serving.server.waiting_tables import tables_below
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.tables import mappings, offsets, topics
from trmq.broker.tables.inspection import Inspection
from trmq.broker.tables.log import change_reader
from trmq.broker.tables.offset_changes import CHANGES_PATH as OFFSET_CHANGES
from trmq.common.damage_report import Finding
from trmq.common.file_seal import sealed
from trmq.common.remedies import SEAL_OF, forget
from trmq.common.store_layout import BAK, INVENTORY, LOCK, UNFINISHED_ENDING, Mend
from trmq.config import updates
from trmq.errors import DiskFull, StoreMismatch, TrmqError
from trmq.log.base.inventory import SMALL_FILES, Offer, State, is_interrupted, keep_aside, read_listed
from trmq.log.durability import clock_file
from trmq.log.mending.note import read_note
from trmq.replica.epochs import EpochList
from trmq.replica.standing import assignment, group_file, identity, lost_tail
from trmq.runtime.durable_file import remove_file, sync_name
from trmq.wire.bodies import encode_body

from .own_progress import PROGRESS, own_progress
from .table_fetch import Source, fetch_files, find_sources, present_log_end

logger = logging.getLogger("trmq.broker")

RETRY_S = 1.0
"""The pause between two searches for a broker with the tables, and between two writes to a full disk. No event ends either wait."""
NO_ROOM = "no room to mend"
"""The key of the finding while the disk is full."""
TABLE_OF = {topics.CHANGES_PATH: topics.PATH, mappings.PATH: topics.PATH, OFFSET_CHANGES: offsets.PATH}
"""A file that has a part of a table -> the table's main file."""
WORST_CASE = {
    identity.PATH: encode_body(identity.Identity(role="SLAVE", offsets_follow_log=True, notes_removals=True, catches_up=True)),
    group_file.PATH: msgspec.json.encode(group_file.Known(slaves=1)),
    lost_tail.PATH: msgspec.json.encode(lost_tail.UNKNOWN_END),
    change_reader.PATH: b"0",
}
"""The texts that are safe whatever a lost file has said."""


async def mend_small_files(broker: BrokerProcess) -> bool:
    """Check the small files of the closed store, and mend them. It waits for a broker that supplies a damaged table, and for room.

    Returns True. Raises `StoreLocked`, `StoreMismatch`, `DiskFull` or `DiskFailed`.
    """
    disk = broker.host.disk
    found = Inspection(disk, broker.config)
    broker.inventory.begin(found.listed)
    broker.inventory.is_in_group = lambda: found.is_in_group
    sealed_files = [path for path, part in SMALL_FILES.items() if part.is_sealed]
    broker.inventory.unsealed = {path for path in sealed_files if found.state(path) not in (State.SOUND, State.MISSING)}
    if not found.is_in_group:
        _warn_of_edits(found)
        return True
    disk.lock(LOCK)
    broker.inventory.is_mending = True
    try:
        await _mend(broker, found)
    finally:
        broker.inventory.is_mending = False
        disk.unlock(LOCK)
    return True


def keep_inventory(opened: OpenStore) -> None:
    """Connect the inventory to a store that was just opened. It is saved from the moment that the broker has had a slave, or was one."""
    inventory = opened.broker.inventory
    was_in_group = inventory.is_in_group()
    inventory.is_in_group = lambda: was_in_group or opened.group_file.known.slaves > 0
    clock = opened.store_service.clock_file
    clock.inventory = inventory
    inventory.rewriters[clock_file.PATH] = clock.save


def _warn_of_edits(found: Inspection) -> None:
    """A lone broker has no other copy, and its operator may have edited a file. So it uses a file that is complete."""
    for path, part in SMALL_FILES.items():
        if part.is_sealed and found.state(path) is State.ALTERED:
            logger.warning("%s has changed since this broker wrote it, and is used as it is: if nobody has edited it, check the disk", path)


async def _mend(broker: BrokerProcess, found: Inspection) -> None:
    disk = broker.host.disk
    damaged = [path for path in SMALL_FILES if found.is_damaged(path)]
    if found.listed is None:
        await _drop_inventory(broker)
    for path in broker.inventory.listed.files:
        # The next write would remove the new content, which is all that tells this from a vanished file.
        if is_interrupted(disk, path):
            disk.rename(path + UNFINISHED_ENDING, path)
            await sync_name(disk, path)
    for path in damaged:
        broker.damage.note(
            path, Finding(path, f"{path} in the data directory is damaged or missing: this broker repairs it before it serves")
        )
    tables = []
    for path in damaged:
        if (copy := found.copy_of(path)) is not None:
            await _with_room(broker, path, partial(_put, broker, path, copy, "from its copy in the inventory"))
        elif SMALL_FILES[path].mend is Mend.FROM_MEMBER or path == updates.PATH:
            tables.append(path)
        else:
            await _with_room(broker, path, partial(_do_without, broker, path))
    if tables:
        await _get_tables(broker, found, tables)


async def _with_room(broker: BrokerProcess, path: str, step: Callable[[], Awaitable[None]]) -> None:
    """Repeat a step that mends the file at `path` until the disk has room for it."""
    while True:
        try:
            await step()
        except DiskFull as error:
            text = f"{path} in the data directory cannot be repaired ({error}), so the start waits: free some space on the disk"
            broker.damage.note(NO_ROOM, Finding(path, text, is_lasting=True))
            await trio.sleep(RETRY_S)
        else:
            broker.damage.withdraw(NO_ROOM)
            return


async def _drop_inventory(broker: BrokerProcess) -> None:
    """Remove an inventory that is damaged or out of date. The start makes a new one."""
    disk = broker.host.disk
    if disk.exists(INVENTORY) and read_listed(disk) is None:
        broker.damage.note(INVENTORY, Finding(INVENTORY, f"{INVENTORY} in the data directory is damaged: this broker rebuilds it"))
        broker.damage.note_repaired(INVENTORY, "from the other files")
    await remove_file(disk, INVENTORY)


async def _set_aside(broker: BrokerProcess, path: str) -> None:
    """Set a file aside. Its `.bak` goes first, because a start would read that in the place of a missing file."""
    disk = broker.host.disk
    for name in (path + BAK, path):
        if disk.exists(name):
            keep_aside(disk, name, broker.host.wall_ms())
            await sync_name(disk, name)


async def _put(broker: BrokerProcess, path: str, content: bytes, how: str) -> None:
    """Put new content in the place of a file, and set the file and its `.bak` aside. Raises `DiskFull`; both then stay."""
    now_ms = broker.host.wall_ms()
    await broker.inventory.restore(path, content, how, now_ms)
    keep_aside(broker.host.disk, path + BAK, now_ms)


async def _do_without(broker: BrokerProcess, path: str) -> None:
    """Go on without a file that has no copy. Raises `StoreMismatch` if that is not safe."""
    if path in WORST_CASE:
        await _put(broker, path, sealed(WORST_CASE[path]), "with cautious values")
    elif path == assignment.PATH:
        await _do_without_epochs(broker)
    elif SMALL_FILES[path].mend is Mend.FROM_COPY:
        raise StoreMismatch(f"{path} in the data directory is damaged, and has no copy: {forget(path)} to start without it")
    else:
        await _set_aside(broker, path)
        if path != vote.PATH or not broker.config.enable_dleger_commit_log:  # the vote is whole when it has been saved again
            broker.damage.note_repaired(path, "by setting it aside")


async def _do_without_epochs(broker: BrokerProcess) -> None:
    """Keep a log whose epochs are lost from every election, until a master has compared its records and has sent its epochs.

    Without epochs it would pass for the oldest log, and its vote could elect a shorter one.
    """
    if broker.config.elects:
        await broker.inventory.replace(assignment.NEWCOMER_PATH, b"")
        broker.lost_tail.former = lost_tail.UNKNOWN_END
        await broker.lost_tail.save()
        await _set_aside(broker, vote.PATH)
    else:
        broker.damage.withdraw(assignment.PATH)
    await _set_aside(broker, assignment.PATH)


async def _get_tables(broker: BrokerProcess, found: Inspection, damaged: list[str]) -> None:
    """Replace the tables of these files by another broker's."""
    paths = list(dict.fromkeys(TABLE_OF.get(path, path) for path in damaged))
    if topics.PATH in paths:
        paths.append(mappings.PATH)
    source, log_end, texts = await _wait_for_tables(broker, found, paths, damaged)
    how = f"from the broker at {source.address}"
    inventory = broker.inventory
    inventory.listed.replay_from |= dict.fromkeys(paths, source.tables_below)
    # This log's end is not known yet, and the source's log may be longer. So its progress waits in memory.
    for path in PROGRESS:
        if path in paths:
            theirs = texts[path] or b"{}"
            if log_end is not None:
                inventory.offers[path] = Offer(source.tables_below, log_end, theirs)
            inventory.listed.replay_from[path] = 0
            texts[path] = await own_progress(broker.host.disk, path, theirs)
    if updates.PATH in paths:  # the other broker's own keys, such as its role, are not for this one
        for _ in broker.updates.replace(texts[updates.PATH] or b"{}"):
            await trio.lowlevel.checkpoint()
        texts[updates.PATH] = b"".join(broker.updates.encode())
    for changes, path in TABLE_OF.items():
        if path in paths:
            texts.setdefault(changes, b"")
    for path, text in texts.items():
        step = partial(_put, broker, path, sealed(text), how) if text else partial(_drop, broker, path, how)
        await _with_room(broker, path, step)


async def _drop(broker: BrokerProcess, path: str, how: str) -> None:
    """Set a file aside that the other broker's table does not have."""
    await broker.inventory.save()  # it says from where the log must be applied to the table
    await _set_aside(broker, path)
    await broker.inventory.remove(path)
    broker.damage.note_repaired(path, how)


async def _wait_for_tables(
    broker: BrokerProcess, found: Inspection, paths: list[str], damaged: list[str]
) -> tuple[Source, int | None, dict[str, bytes]]:
    """Ask until a broker supplies these files. Returns that broker, the end of its log if that is known, and the texts.

    Meanwhile this broker offers its sound tables, because the other one may wait for these.
    """
    config = broker.config
    remembered = read_note(broker.host.disk).members
    is_new_slave = broker.is_slave and not group_file.has_had_slaves(broker.host.disk)
    log_start = min((int(name) for name in broker.host.disk.names(config.commit_log_folder) if name.isdecimal()), default=0)
    position = tables_below(broker)
    # If the position is lost together with a table, the table may have had every change below the start of the log.
    needed = min(log_start, position) if position else log_start
    is_waiting = trio.Event()
    told = ""

    async def offer_tables() -> None:
        await is_waiting.wait()
        await serve_while_waiting(broker, None, EpochList)

    supplied = None
    async with member_client(broker, offer_tables) as client:
        while supplied is None:
            problem = "no other broker of the group answers"
            for source in await find_sources(client, config, remembered, broker.public_address, is_new_slave=is_new_slave):
                # A slave that was away for longer than the retention lacks changes whose records this log no longer has.
                if not source.is_master and max(source.log_end, source.tables_below) < needed and not set(paths) <= set(PROGRESS):
                    problem = f"the metadata of the broker at {source.address} is older than the start of this broker's log"
                    continue
                try:
                    texts = await fetch_files(client, config, source, paths)
                except (TrmqError, OSError) as error:
                    problem = f"the broker at {source.address} does not supply it ({error})"
                    continue
                supplied = source, await present_log_end(client, source), texts
                break
            else:
                if problem != told:
                    _tell_of_wait(broker, found, damaged, problem, is_first=not told)
                told = problem
                is_waiting.set()
                await trio.sleep(RETRY_S)
    return supplied


def _tell_of_wait(broker: BrokerProcess, found: Inspection, damaged: list[str], problem: str, *, is_first: bool) -> None:
    """Tell the operator why the start waits, and what ends the wait."""
    for path in damaged:
        text = (
            f"{path} in the data directory is damaged or missing, and {problem}, so this broker waits: start another broker of the group "
            f"that has the file; or stop this broker, and {forget(path)} to go on without the file's last changes (STORE is the data "
            "directory)"
        )
        if found.state(path) is State.ALTERED and SMALL_FILES[path].mend is Mend.FROM_MEMBER:
            text += (
                f". If you have edited the file, stop this broker, and keep the edit: {forget(group_file.PATH)} if the broker now runs "
                f"alone for good, or {forget(SEAL_OF + path)} if it is the master of a group"
            )
        broker.damage.note(path, Finding(path, text, is_lasting=True))
        if not is_first:  # the report logs a finding only once
            logger.error("%s", text)
