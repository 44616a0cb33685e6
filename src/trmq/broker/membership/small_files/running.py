"""Checks the small files of an open store, and writes a damaged one again from memory. This needs no other broker."""

from __future__ import annotations

import zlib
from contextlib import closing, suppress

import trio

from trmq.broker.state.open_store import OpenStore
from trmq.broker.state.process import BrokerProcess
from trmq.common.damage_report import Finding
from trmq.common.file_seal import SEAL_SIZE, seal_of
from trmq.common.store_layout import INVENTORY, Mend
from trmq.errors import DiskFull
from trmq.host import Disk
from trmq.log.base.inventory import SMALL_FILES, aside_name, keep_aside
from trmq.runtime.durable_file import read_file, replace_file

from .at_start import TABLE_OF

PIECE_BYTES = 256 << 10
"""The most bytes that one step reads."""
FROM_MEMORY = "from this broker's memory"


async def check_small_files(opened: OpenStore) -> None:
    """Read each small file that the store must have, and write a damaged or vanished one again. Raises `DiskFailed` or `Unreadable`.

    On a full disk, or without a free descriptor, the damaged file and the finding stay until a later call.
    """
    broker = opened.broker
    inventory = broker.inventory
    for path in list(inventory.listed.files):
        with suppress(DiskFull):
            mend = SMALL_FILES[path].mend
            if mend is Mend.FROM_COPY:
                await _check_copied(broker, path)
            elif mend is Mend.FROM_MEMBER:
                await _check_table(broker, path)
            else:
                await _check_own(broker, path)
    with suppress(DiskFull):
        if await inventory.renew():
            broker.damage.note(INVENTORY, _finding(INVENTORY))
            broker.damage.note_repaired(INVENTORY, FROM_MEMORY)


async def _check_copied(broker: BrokerProcess, path: str) -> None:
    disk = broker.host.disk
    async with broker.inventory.holding(path):
        copy = broker.inventory.copy_of(path)
        if copy is not None and copy != read_file(disk, path):
            _note_damage(broker, path)
            await replace_file(disk, path, copy, aside=broker.inventory.aside.pop(path))
            broker.damage.note_repaired(path, FROM_MEMORY)


async def _check_table(broker: BrokerProcess, path: str) -> None:
    metadata = broker.metadata
    async with broker.inventory.holding(path):
        if not await _is_damaged(broker, path):
            return
        _note_damage(broker, path)
        metadata.mark_whole(path if path in metadata.paths else TABLE_OF[path])
    await metadata.write()
    async with broker.inventory.holding(path):
        if path not in metadata.paths and broker.inventory.aside.pop(path, False):  # the whole table has replaced this file of changes
            keep_aside(broker.host.disk, path, broker.host.wall_ms())
            await broker.inventory.unlist(path)
            broker.damage.note_repaired(path, FROM_MEMORY)


async def _check_own(broker: BrokerProcess, path: str) -> None:
    rewrite = broker.inventory.rewriters.get(path)
    async with broker.inventory.holding(path):
        if rewrite is None or not await _is_damaged(broker, path):
            return
        _note_damage(broker, path)
    await rewrite()


async def _is_damaged(broker: BrokerProcess, path: str) -> bool:
    """Whether a listed file is missing, or differs from what this broker has written or has found at its start."""
    disk = broker.host.disk
    if path not in broker.inventory.listed.files:
        return False
    return not disk.exists(path) or (path not in broker.inventory.unsealed and not await _is_sealed(disk, path))


async def _is_sealed(disk: Disk, path: str) -> bool:
    """Whether the file ends with the seal of its text. It reads in steps."""
    with closing(disk.open_read(path)) as file:
        end = file.size - SEAL_SIZE
        crc = 0
        for at in range(0, end, PIECE_BYTES):
            await trio.lowlevel.checkpoint()
            crc = zlib.crc32(file.read_at(at, min(PIECE_BYTES, end - at)), crc)
        return end > 0 and bytes(file.read_at(end, SEAL_SIZE)) == seal_of(crc)


def _note_damage(broker: BrokerProcess, path: str) -> None:
    """Report the file, and have its next replacement keep it aside."""
    broker.damage.note(path, _finding(path))
    broker.inventory.aside[path] = aside_name(path, broker.host.wall_ms())


def _finding(path: str) -> Finding:
    return Finding(path, f"{path} in the data directory is damaged or missing: this broker writes it again; check the disk")
