"""A file that is replaced in parallel with the inventory: what a crash or a full disk leaves."""

from __future__ import annotations

import errno
from contextlib import suppress
from itertools import count

import pytest

from trmq.errors import DiskFull
from trmq.log.base.inventory import Inventory, read_listed
from trmq.replica.standing.assignment import PATH
from trmq.runtime.durable_file import read_file
from trmq.sim.device import Dead
from trmq.sim.disk import SimDisk


def of_a_member(disk: SimDisk) -> Inventory:
    inventory = Inventory(disk)
    inventory.is_in_group = lambda: True
    return inventory


def saved_copy(disk: SimDisk) -> str | None:
    listed = read_listed(disk)
    return None if listed is None else listed.files[PATH]


@pytest.mark.parametrize("is_listed", [False, True])
async def test_a_power_cut_leaves_no_vanished_file_and_keeps_a_finished_replacement(is_listed: bool) -> None:
    for fuse in count(1):
        disk = SimDisk()
        inventory = of_a_member(disk)
        if is_listed:
            await inventory.replace(PATH, b"old")
        disk.fuse = fuse
        with suppress(Dead):
            await inventory.replace_in_parallel(PATH, b"new")
        is_finished = not disk.dead
        disk = disk.crash("power", kept="none")
        if is_finished:
            break
        if is_listed or saved_copy(disk) is not None:
            assert read_file(disk, PATH) in (b"old", b"new")
            assert saved_copy(disk) in ("old", "new")
    assert fuse > 6
    assert read_file(disk, PATH) == b"new"
    assert saved_copy(disk) == "new"


async def test_the_copy_stays_old_if_the_file_finds_no_room() -> None:
    disk = SimDisk()
    inventory = of_a_member(disk)
    await inventory.replace(PATH, b"old")
    disk.fail("write", errno.ENOSPC, path=f"{PATH}.new")
    with pytest.raises(DiskFull):
        await inventory.replace_in_parallel(PATH, b"new")
    assert read_file(disk, PATH) == inventory.copy_of(PATH) == b"old"
    assert saved_copy(disk) == "old"
