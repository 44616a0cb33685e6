"""Writes `trmq/role.json` in the right order with the tables, also on a full disk."""

from __future__ import annotations

from contextlib import suppress

from trmq.common.file_seal import sealed
from trmq.config import BrokerConfig
from trmq.errors import DiskFull
from trmq.host import Host
from trmq.replica.standing.identity import PATH, Identity
from trmq.wire.bodies import encode_body

from .metadata import Metadata


async def save_identity(
    host: Host, identity: Identity, config: BrokerConfig, metadata: Metadata, *, demoted: bool = False, changed: bool = False
) -> Identity:
    """Save the configured role, unless the file has it already; on a full disk, when there is room. A `demoted` master keeps its old role.
    `changed` means that `identity` is newer than the file. `metadata` is the writer of the broker's tables."""
    wanted = identity.in_role(config, host.boot_id, demoted=demoted)
    if changed or identity != wanted or not host.disk.exists(PATH):
        await _write(metadata, encode_body(wanted))
    return wanted


async def _write(metadata: Metadata, text: bytes) -> None:
    """Write the marked tables, and then the role file. On a full disk, leave the file to `metadata`."""
    # The tables go first. A promoted slave has raised the state version in them, by which name servers know the newer master. If a crash
    # kept only the role, the next start would see no promotion, and two masters would have the same state version.
    await metadata.write_or_wait()
    # Once `metadata` has the file, only it may write it. Otherwise its older text could replace this one later.
    written_with_tables = PATH in metadata.paths
    if not metadata.full and not written_with_tables:
        with suppress(DiskFull):
            await metadata.inventory.replace(PATH, sealed(text), backup=True)
            return
    # The disk is full, or was. The broker must start all the same, because only a running broker can free space. So `metadata` writes the
    # file when there is room, and after all tables.
    metadata.register(PATH, lambda: [text], after_all=True)
    metadata.mark(PATH)
    if not metadata.full:
        await metadata.write_or_wait()
