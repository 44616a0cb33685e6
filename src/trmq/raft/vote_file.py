"""The file with a member's term and vote. It is durable before any message that depends on it is sent (ref:ha#H26)."""

from __future__ import annotations

import msgspec

from trmq.durable_file import replace_file, sync_name
from trmq.errors import StoreMismatch
from trmq.host import Disk

from .group import Group, Owned
from .messages import Vote


class _Content(Owned):
    vote: Vote
    members: list[str] | None = None
    former: list[str] | None = None
    """The last list under which this member had all that was committed, until it has caught up under a new one."""


class VoteFile:
    def __init__(self, disk: Disk, path: str, group: Group) -> None:
        self._disk = disk
        self._path = path
        self._group = group
        self.term = 0
        """The term that `load` found, also if it returned None. A member must keep it, or a removed leader's term is used again."""
        self._other_list = False
        self._former: list[str] | None = None
        self._has_floor = True  # a missing vote protects like a floor

    def load(self) -> Vote | None:
        """None if there is no file, or if the list of members has changed since: a majority of the new list may lack what was committed.
        So the next election needs all of them, like the first. Raises `StoreMismatch`."""
        found = self._group.read_own(self._disk, self._path, msgspec.json.Decoder(_Content).decode)
        self.term = 0 if found is None else found.vote.term
        self._former = None if found is None else found.former or found.members
        for former in () if found is None else (found.members, found.former):
            self._check_members(former)
        self._other_list = found is not None and found.members not in (None, sorted(self._group.addresses))
        if found is not None and self._other_list:
            self._check_caught_up(found)
        if found is None or self._other_list:
            return None
        self._has_floor = found.vote.floor is not None
        return found.vote

    def _check_members(self, former: list[str] | None) -> None:
        """The members that both lists have must be a majority of each.

        Of the former list: then one of them has all that was committed, and the others cannot elect. Of the new list: a store that has
        served apart from a group must not return to it, because its later epoch would win against the group's committed records.
        """
        listed = sorted(self._group.addresses)
        if former and 2 * len(set(former) & set(listed)) <= max(len(former), len(listed)):
            raise StoreMismatch(
                f"{self._path} belongs to a group of {', '.join(former)}, but {self._group.keys}Peers has {', '.join(listed)}: "
                "a change must keep a majority of both lists, or committed messages may be lost. Start with the former ids, or join "
                "with an empty store. To found a new group on this log, remove the file, and give all other voters empty stores"
            )

    def _check_caught_up(self, found: _Content) -> None:
        """A member below its floor may only go back. Each further change could remove one more of those that have all that was committed,
        and an id that is in both lists may have an empty store by now."""
        listed = sorted(self._group.addresses)
        if found.vote.floor is not None and listed != found.former:
            members = ", ".join(found.members or ())
            raise StoreMismatch(
                f"{self._path} shows that this voter has not caught up in the group of {members}, but {self._group.keys}Peers has "
                f"{', '.join(listed)}: this change may lose committed messages. Start the group with {members} until all have caught up"
            )

    async def settle(self) -> None:
        """Make durable what `load` has returned. Call this before the first message. Raises like `save`.

        A killed process may have left a vote that a power cut would undo. And one answer may let a new list elect without this member, so
        its old vote must not count again if the old list returns.
        """
        if self._other_list:
            content = _Content(self._group.name, self._group.me, Vote(self.term, None, None), [], self._former)
            await replace_file(self._disk, self._path, msgspec.json.encode(content))
            self._other_list = False
        elif self._disk.exists(self._path):
            await sync_name(self._disk, self._path)

    def loses_floor(self, vote: Vote) -> bool:
        """Whether saving `vote` ends the protection of records that this member has lost. Their new copies must be durable first."""
        return self._has_floor and vote.floor is None

    async def save(self, vote: Vote) -> None:
        """Raises `DiskFull` or `DiskFailed`. The member must then send nothing more."""
        listed = sorted(self._group.addresses)
        former = None if vote.floor is None or self._former == listed else self._former
        await replace_file(self._disk, self._path, msgspec.json.encode(_Content(self._group.name, self._group.me, vote, listed, former)))
        self._has_floor, self._former = vote.floor is not None, former
