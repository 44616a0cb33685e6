"""Test rig: destroys a broker group, and starts it again from a copy of one store, as a restore leaves it."""

from __future__ import annotations

from simulated.failover.group import Group
from trmq.common.store_layout import PARTS, ROLE, Backup
from trmq.replica.standing.identity import Identity
from trmq.sim.disk import SimDisk
from trmq.wire.bodies import decode_body, encode_body


def _remove(disk: SimDisk, path: str) -> None:
    for name in disk.names(path) if disk.is_folder(path) else ():
        _remove(disk, f"{path}/{name}")
    disk.remove(path)


def backup_of(made: Group, name: str) -> SimDisk:
    """The store that a restore makes from a backup of this broker now."""
    disk = made[name].host.disk.clone().crash("kill")
    identity = decode_body(disk.head(ROLE, 1 << 16), Identity)
    for path in (path for part in PARTS if part.backup is Backup.SKIPS or part.path == ROLE for path in part.paths):
        _remove(disk, path)
    disk.open(ROLE).write_at(0, encode_body(identity.as_restored()))
    return disk


async def restore(made: Group, backup: SimDisk) -> None:
    """Broker "0" gets the backup, and the others start empty."""
    for name in made.names:
        made.crash(name)
        made.world.host(f"broker-{name}").disk = backup if name == "0" else SimDisk()
    for name in made.names:
        await made.start(name)
