"""Mends the small files of a group's broker before its store is opened. So nothing reads a damaged file, not even recovery.

    a table                       comes from another broker; the start waits for one
    a file of this broker alone   comes from its copy in the inventory; without one, the broker assumes the worst
    the vote                      is set aside, so the voter is blank, and learns term and floor from all others
    what can be derived           is set aside, or begins at 0

Each step may be repeated: after a crash, the next start finds the rest of the damage.
"""

from __future__ import annotations

import logging

import msgspec
import trio

from trmq.broker.membership.failover import vote
from trmq.broker.membership.mending.at_start import member_client
from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.broker.tables import mappings, offsets, topics
from trmq.broker.tables.inspection import Inspection
from trmq.broker.tables.log import change_reader
from trmq.broker.tables.offset_changes import CHANGES_PATH as OFFSET_CHANGES
from trmq.common.damage_report import Finding
from trmq.common.file_seal import sealed
from trmq.common.remedies import forget
from trmq.common.store_layout import BAK, INVENTORY, LOCK, UNFINISHED_ENDING, Mend
from trmq.config import updates
from trmq.errors import StoreMismatch, TrmqError
from trmq.log.base.inventory import SMALL_FILES, State, is_interrupted, keep_aside, read_listed
from trmq.log.durability import clock_file
from trmq.replica.standing import assignment, group_file, identity, lost_tail
from trmq.runtime.durable_file import remove_file, sync_name
from trmq.wire.bodies import encode_body

from .table_fetch import fetch_files, find_sources

logger = logging.getLogger("trmq.broker")

RETRY_S = 1.0
"""The pause between two searches for a broker with the tables. No event reports that one has started."""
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
    """Check the small files of the closed store, and mend them. It waits until another broker supplies a damaged table.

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
    try:
        await _mend(broker, found)
    finally:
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
        broker.damage.note(path, Finding(path, f"{path} in the store is damaged or missing: this broker mends it before it serves"))
    tables = []
    for path in damaged:
        if (copy := found.copy_of(path)) is not None:
            await _put(broker, path, copy, "from its copy in the inventory")
        elif SMALL_FILES[path].mend is Mend.FROM_MEMBER or path == updates.PATH:
            tables.append(path)
        else:
            await _do_without(broker, path)
    if tables:
        await _get_tables(broker, tables)


async def _drop_inventory(broker: BrokerProcess) -> None:
    """Remove an inventory that is damaged or out of date. The start makes a new one."""
    disk = broker.host.disk
    if disk.exists(INVENTORY) and read_listed(disk) is None:
        broker.damage.note(INVENTORY, Finding(INVENTORY, f"{INVENTORY} in the store is damaged: this broker makes it again"))
        broker.damage.note_repaired(INVENTORY, "from the other files")
    await remove_file(disk, INVENTORY)


async def _set_aside(broker: BrokerProcess, path: str) -> None:
    """Set a file aside, and remove its `.bak`, which is older."""
    disk = broker.host.disk
    await remove_file(disk, path + BAK)
    keep_aside(disk, path, broker.host.wall_ms())
    await sync_name(disk, path)


async def _put(broker: BrokerProcess, path: str, content: bytes, how: str) -> None:
    """Put new content in the place of a file. It is listed first, so that a crash between the two steps leaves a vanished file."""
    inventory = broker.inventory
    inventory.listed.files.setdefault(path, None)
    await inventory.save()
    await _set_aside(broker, path)
    await inventory.replace(path, content, how=how)


async def _do_without(broker: BrokerProcess, path: str) -> None:
    """Go on without a file that has no copy. Raises `StoreMismatch` if that is not safe."""
    if path in WORST_CASE:
        await _put(broker, path, sealed(WORST_CASE[path]), "with cautious values")
    elif path == assignment.PATH:
        await _do_without_epochs(broker)
    elif SMALL_FILES[path].mend is Mend.FROM_COPY:
        raise StoreMismatch(f"{path} in the store is damaged, and has no copy: {forget(path)} to start without it")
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


async def _get_tables(broker: BrokerProcess, damaged: list[str]) -> None:
    """Replace the tables of these files by another broker's."""
    paths = list(dict.fromkeys(TABLE_OF.get(path, path) for path in damaged))
    if topics.PATH in paths:
        paths.append(mappings.PATH)
    address, below, texts = await _wait_for_tables(broker, paths, damaged)
    how = f"from the broker at {address}"
    inventory = broker.inventory
    inventory.listed.replay_from |= dict.fromkeys(paths, below)
    for path, text in texts.items():
        if path == updates.PATH:  # the other broker's own keys, such as its role, are not for this one
            for _ in broker.updates.replace(text):
                await trio.lowlevel.checkpoint()
            text = b"".join(broker.updates.encode())
        await _put(broker, path, sealed(text), how)
    for changes, path in TABLE_OF.items():
        if path in paths and changes not in paths:
            await _set_aside(broker, changes)
            await inventory.remove(changes)
            broker.damage.note_repaired(changes, how)


async def _wait_for_tables(broker: BrokerProcess, paths: list[str], damaged: list[str]) -> tuple[str, int, dict[str, bytes]]:
    """Ask until a broker supplies these files. Returns its address, the log offset below which they have each change, and the texts."""
    config = broker.config
    async with member_client(broker) as client:
        while True:
            problem = "no other broker of the group answers"
            for source in await find_sources(client, config, broker.inventory.listed.members):
                try:
                    texts = await fetch_files(client, source.address, paths)
                except (TrmqError, OSError) as error:
                    problem = f"the broker at {source.address} does not supply it ({error})"
                    continue
                return source.address, source.tables_below, texts
            for path in damaged:
                text = f"{path} in the store is damaged or missing, and {problem}, so this broker waits: start another; or stop this one"
                broker.damage.note(path, Finding(path, f"{text}, and {forget(path)} to go on without its last changes", is_lasting=True))
            await trio.sleep(RETRY_S)
