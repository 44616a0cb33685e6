"""`trmq/lost.json`: this slave has truncated a damaged tail, so it may lack records that it has acknowledged.

Such a broker must not become the master. The others would truncate those records too. The file is durable before the log is truncated. It
is removed when the slave has copied that part again, or all that a later master has.

    {"epoch": 3, "end": 8192}    the epoch of the last record, and the log's end, before the truncation
"""

from __future__ import annotations

import msgspec

from trmq.common.file_seal import sealed
from trmq.common.remedies import forget
from trmq.errors import StoreMismatch, Unreadable
from trmq.host import Disk
from trmq.log.base.inventory import Inventory
from trmq.replica.quorum import EVERYTHING
from trmq.runtime.durable_file import read_file

PATH = "trmq/lost.json"
GIVE_UP = f"to give those records up, stop this broker and {forget(PATH)}"


class FormerEnd(msgspec.Struct, frozen=True, order=True):
    """Where the log ended before the truncation. Of two such ends, that with the later epoch is the greater."""

    epoch: int
    end: int


UNKNOWN_END = FormerEnd(0, EVERYTHING)
"""Stands for an end that is not known any more. The log is complete when it has all that a master has."""


class LostTail:
    """Whether this broker lacks a tail of its log, as `PATH` says. The constructor raises `StoreMismatch` if the file is damaged.

    The order of calls is `note`, then `save` before the log is truncated, and `forget` when the records are no longer missing.
    `stand_in` is read in the place of a damaged file.
    """

    def __init__(self, disk: Disk, inventory: Inventory | None = None, stand_in: bytes | None = None) -> None:
        self._inventory = inventory or Inventory(disk)
        self.former: FormerEnd | None = None
        """The end that the log had. None while the log lacks nothing."""
        self.damaged_at: int | None = None
        """The offset of the damage, while the log is not truncated yet."""
        try:
            if (content := stand_in or read_file(disk, PATH)) is not None:
                self.former = msgspec.json.decode(content, type=FormerEnd)
        except (ValueError, Unreadable) as error:
            raise StoreMismatch(
                f"{PATH} in the data directory cannot be read ({error}): run `trmq store resync` on this data directory"
            ) from None

    @property
    def refusal(self) -> str | None:
        """Why this broker must not become the master, or None."""
        if self.former is None:
            return None
        return (
            f"this broker lacks a part of its log, up to offset {self.former.end}, so it cannot be the master: "
            f"let it copy from a broker that has the whole log; {GIVE_UP}"
        )

    def note(self, damaged_at: int, epoch: int, end: int) -> None:
        """Note in memory that the log will lose its records from `damaged_at` on. It ends at `end` now, in `epoch`.

        If an earlier loss is not repaired yet, the greater of the two ends stays.
        """
        now = FormerEnd(epoch, end)
        self.former = max(now, self.former or now)
        self.damaged_at = damaged_at

    async def save(self) -> None:
        """Make the noted loss durable. Raises `DiskFull`."""
        await self._inventory.replace(PATH, sealed(msgspec.json.encode(self.former)))

    async def forget(self) -> None:
        """Remove the file durably. The loss then no longer keeps this broker from becoming the master."""
        await self._inventory.remove(PATH)
        self.former = self.damaged_at = None
