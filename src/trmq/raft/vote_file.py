"""The file with a member's term and vote. It is durable before any message that depends on it is sent (ref:ha#H26)."""

from __future__ import annotations

import msgspec

from trmq.durable_file import read_file, replace_file
from trmq.host import Disk

from .group import Group
from .messages import Vote


class _Content(msgspec.Struct):
    group: str
    member: str
    vote: Vote


class VoteFile:
    """The file names its group and its member, so a copy of another member's folder is refused."""

    def __init__(self, disk: Disk, path: str, group: Group) -> None:
        self._disk = disk
        self._path = path
        self._group = group

    def load(self) -> Vote | None:
        """None if there is no file. Raises `StoreMismatch`."""
        data = read_file(self._disk, self._path)
        if data is None:
            return None
        try:
            found = msgspec.json.decode(data, type=_Content)
        except ValueError as error:
            raise self._group.damaged(self._path, error) from None
        self._group.check_owner(self._path, found.group, found.member)
        return found.vote

    async def save(self, vote: Vote) -> None:
        """Raises `DiskFull` or `DiskFailed`. The member must then send nothing more."""
        await replace_file(self._disk, self._path, msgspec.json.encode(_Content(self._group.name, self._group.me, vote)))
