"""The file with a member's term, vote and view. It is durable before any message that depends on it is sent (ref:ha#H26)."""

from __future__ import annotations

import attrs
import msgspec

from trmq.common.file_seal import sealed
from trmq.errors import StoreMismatch
from trmq.host import Address, Disk
from trmq.runtime.durable_file import replace_file, sync_name

from .group import Group, Owned
from .messages import Vote
from .roster import View

PASSED_MAX = 16
"""The most rosters in `_Content.passed`."""


class _Content(Owned):
    """The JSON in the file. `configured` and `configured_standbys` are the addresses in the settings at the time of the save."""

    vote: Vote
    members: list[str] | None = None
    """The ids of the voters, for older versions, which have no `view`. An empty list marks a vote that does not count."""
    view: View | None = None
    configured: dict[str, Address] = msgspec.field(default_factory=dict)
    passed: list[list[str]] = msgspec.field(default_factory=list)
    """The last rosters since the roster and the settings had the same ids."""
    configured_standbys: dict[str, Address] = msgspec.field(default_factory=dict)


class VoteFile:
    """Loads and saves the vote and the view of one member. `group` is what its settings say."""

    def __init__(self, disk: Disk, path: str, group: Group) -> None:
        self._disk = disk
        self._path = path
        self._group = group
        self.term = 0
        """The term that `load` found, also if it returned None."""
        self.view = View.of(group)
        """The view to start with. Its voters count, whatever ids the settings have."""
        self.saved_view: View | None = None
        """The view in the file. None if the file has none, or was saved under other settings, so that the view must be saved again."""
        self.moved = False
        """Whether this member saved its vote at another address."""
        self._passed: list[list[str]] = []
        self._has_floor = True  # a missing vote protects like a floor

    def load(self) -> Vote | None:
        """Read the file, and set `term`, `view`, `saved_view` and `moved`. Returns the vote, or None if there is none that counts.

        Raises `StoreMismatch`.
        """
        found = self._group.read_own(self._disk, self._path, msgspec.json.Decoder(_Content).decode)
        self.term = 0 if found is None else found.vote.term
        if found is None or found.members == []:
            return None
        self._check_members(found)
        before = attrs.evolve(self._group, addresses=found.configured, standbys=found.configured_standbys)
        self.view = (found.view or self.view).at_start(self._group, before, found.passed)
        self._passed = found.passed
        me = self._group.me
        self.moved = found.view is not None and found.view.seats[me] != self.view.seats[me]
        self.saved_view = found.view if (before.addresses, before.standbys) == (self._group.addresses, self._group.standbys) else None
        self._has_floor = found.vote.floor is not None
        return found.vote

    def _check_members(self, found: _Content) -> None:
        """Raise `StoreMismatch` if the ids in the settings are those of another group.

        The settings may be behind the saved voters, or a little ahead. So unchanged settings pass. With a saved view, so does a list whose
        common ids with the saved voters are a majority of both.
        """
        listed = set(self._group.addresses)
        saved = set(found.members or self._group.addresses)
        near = found.view is not None and 2 * len(saved & listed) > max(len(saved), len(listed))
        if not near and listed not in (saved, set(found.configured)):
            raise StoreMismatch(
                f"{self._path} belongs to a group of {', '.join(sorted(saved))}, but {self._group.keys}Peers has "
                f"{', '.join(sorted(listed))}: to change the voters of this group, start with the former ids in that setting, and then "
                "run `trmq ha voters`; to join another group, start this broker with an empty data directory"
            )

    async def settle(self) -> None:
        """Make the existing file durable. Raises like `save`.

        Call this before the first message: a killed process may have left a vote that a power cut would undo.
        """
        if self._disk.exists(self._path):
            await sync_name(self._disk, self._path)

    def loses_floor(self, vote: Vote) -> bool:
        """Whether saving `vote` ends the protection of records that this member has lost. Their new copies must be durable first."""
        return self._has_floor and vote.floor is None

    async def save(self, vote: Vote, view: View | None = None) -> None:
        """Replace the file durably. Raises `DiskFull` or `DiskFailed`. The member must then send nothing more."""
        group = self._group
        members = list((view or self.view).roster.members)
        earlier = [ids for ids in self._passed if ids != members]
        self._passed = [] if members == sorted(group.addresses) else [*earlier, members][-PASSED_MAX:]
        content = _Content(
            group=group.name,
            member=group.me,
            vote=vote,
            members=members,
            view=view,
            configured=group.addresses,
            passed=self._passed,
            configured_standbys=group.standbys,
        )
        await replace_file(self._disk, self._path, sealed(msgspec.json.encode(content)))
        self._has_floor = vote.floor is not None
        self.saved_view = view
