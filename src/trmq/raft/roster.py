"""What a voter knows of its group: who votes, and where each voter is. It saves this with its vote, and sends it with each message."""

from __future__ import annotations

import re
from typing import NamedTuple

import msgspec

from trmq.host import Address

from .group import Group
from .messages import Term

VOTER_ID = re.compile(r"n(0|[1-9][0-9]{0,8})")


class Roster(msgspec.Struct, frozen=True):
    """The ids of the voters. `founders` is the group's first list: rosters with different founders belong to different groups.

    `version` counts the changes, and `term` is that of the last leader that has made or confirmed this roster.
    """

    members: tuple[str, ...]
    founders: tuple[str, ...]
    term: Term = 0
    version: int = 0
    goal: tuple[str, ...] = ()
    """The voters to which an unfinished switch leads."""
    retired: tuple[str, ...] = ()
    """The former voters that a switch has replaced. They are standbys."""

    @property
    def stamp(self) -> tuple[int, int]:
        """Orders rosters: the larger stamp is the newer one."""
        return self.term, self.version

    def changed(self, members: tuple[str, ...], goal: tuple[str, ...], *, retires: bool) -> Roster:
        """The next version. With `retires`, the voters that it removes become standbys."""
        retired = {*self.retired, *(self.members if retires else ())} - set(members)
        return Roster(members, self.founders, self.term, self.version + 1, goal, tuple(sorted(retired)))


class Seat(NamedTuple):
    """The address of a voter, with two numbers that tell which of two addresses is newer.

    `life` is higher for each new store under the voter's id, and 0 if unknown. `moves` counts the changes of that store's address.
    """

    life: int
    moves: int
    address: Address

    @property
    def stamp(self) -> tuple[int, int]:
        return self.life, self.moves


class View(msgspec.Struct, frozen=True):
    """One voter's knowledge of its group: the roster, and the seat of each broker.

    A removed voter keeps its seat, so its old store cannot displace a later one. Unless `founded`, the roster is only a setting.
    """

    roster: Roster
    seats: dict[str, Seat]
    founded: bool = False
    listed: tuple[str, ...] = ()
    """The ids in this voter's settings."""
    edited: bool = False
    """An operator has edited the ids in `listed` to change the voters, and the roster has not reached them yet."""

    @classmethod
    def of(cls, group: Group) -> View:
        """The view that the settings alone give."""
        members = tuple(sorted(group.addresses))
        seats = {member: Seat(0, 0, address) for member, address in group.with_standbys.items()}
        return cls(Roster(members, members), seats, listed=members)

    def group(self, configured: Group) -> Group:
        """The `Group` of this view's voters at their seats. Its name and own id are those of `configured`."""
        return Group(
            configured.name, configured.me, {member: self.seats[member].address for member in self.roster.members}, configured.keys
        )

    def at_start(self, group: Group, before: Group, passed: list[list[str]]) -> View:
        """Return this saved view, updated with the settings `group` of a new start. `before` are the settings with which it was saved.

        The voter's own address always comes from the settings. Another address does so only if the operator has edited it.

        An edited list of ids asks for a change of the voters, unless it only follows the present roster or one of those that have `passed`
        since.
        """
        listed = sorted(group.addresses)
        edited = self.edited if listed == sorted(before.addresses) else listed not in (*passed, list(self.roster.members))
        seats = dict(self.seats)
        own = self.seats[group.me]
        for member, address in group.with_standbys.items():
            if address != before.with_standbys.get(member):
                seats[member] = seats.get(member, Seat(0, 0, address))._replace(address=address)
        address = group.with_standbys[group.me]
        moves = own.moves if address == own.address else own.moves + 1
        seats[group.me] = Seat(own.life, moves, address)
        return View(self.roster, seats, True, tuple(listed), edited)
