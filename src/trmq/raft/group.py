"""The members of a Raft group, read from a list such as `n0-host:port;n1-host:port`.

Source: ref:ha#7.1.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import attrs
import msgspec

from trmq.common.remedies import forget
from trmq.errors import ConfigError, StoreMismatch
from trmq.host import Address, Disk, address_text
from trmq.remoting import parse_address
from trmq.runtime.durable_file import read_file


class Owned(msgspec.Struct):
    """The base class for the content of a member's file. It names its owner, so a copy of another member's folder is refused."""

    group: str
    member: str


Content = TypeVar("Content", bound=Owned)


@attrs.frozen
class Group:
    """A Raft group as one member sees it. `me` is that member's id, and `addresses` has the voters by id.

    `keys` is the prefix of the group's settings, for error messages: `dLeger` or `controllerDLeger`.
    """

    name: str
    me: str
    addresses: dict[str, Address]
    keys: str = "dLeger"
    standbys: dict[str, Address] = attrs.field(factory=dict, eq=False)
    """The brokers of standbyPeers. `me` may be one of them."""

    @property
    def with_standbys(self) -> dict[str, Address]:
        return self.addresses | self.standbys

    def address_text(self, member: str) -> str:
        return address_text(*self.addresses[member])

    def entry(self, member: str) -> str:
        return f"{member}-{self.address_text(member)}"

    @property
    def peers(self) -> str:
        """The list in a form that is the same for all members."""
        return ";".join(map(self.entry, sorted(self.addresses)))

    @property
    def metadata(self) -> str:
        """The list as a controller tells it to its clients."""
        return "".join(f"{member}:{self.address_text(member)};" for member in sorted(self.addresses))

    def with_addresses_of(self, known: Group) -> Group:
        """The same members. Those that `known` has too get their addresses from there."""
        return attrs.evolve(self, addresses={member: known.addresses.get(member, at) for member, at in self.addresses.items()})

    def with_peers(self, peers: str) -> Group:
        """The group with another list, which need not have this member. Raises `ConfigError`."""
        return attrs.evolve(self, addresses=parse_peers(peers, self.keys))

    @property
    def warning(self) -> str | None:
        """A warning for the operator if the number of members is even, or else None."""
        count = len(self.addresses)
        if count % 2:
            return None
        return f"{self.keys}Peers has {count} members, which survive no more failures than {count - 1} members do: use an odd number"

    def read_own(self, disk: Disk, path: str, decode: Callable[[bytes], Content]) -> Content | None:
        """Read and decode a file of this member. Returns None if there is no file.

        Raises `StoreMismatch` if the file is another member's, or if `decode` raises `ValueError`.
        """
        if (data := read_file(disk, path)) is None:
            return None
        is_in_store = path.startswith("trmq/")  # and not in a controller's folder
        anew = (
            f"{forget(path) if is_in_store else 'start with an empty data directory'}, and this member joins again when all others are "
            "reachable"
        )
        try:
            found = decode(data)
        except ValueError as error:
            remedy = anew if len(self.addresses) > 1 else "restore a backup"
            raise StoreMismatch(f"{path} is damaged ({error}): {remedy}") from None
        if (found.group, found.member) != (self.name, self.me):
            raise StoreMismatch(
                f"{path} belongs to {found.member} of {found.group}, not to {self.me} of {self.name}: "
                f"correct {self.keys}SelfId and {self.keys}Group, or {anew}"
            )
        return found


def parse_group(name: str, peers: str, me: str, keys: str = "dLeger", standby_peers: str = "") -> Group:
    """Build a `Group` from the values of its settings. Raises `ConfigError` if they are invalid or contradict each other."""
    if not name:
        raise ConfigError(f"{keys}Group is missing: give all members of the group the same name")
    addresses = parse_peers(peers, keys)
    standbys = parse_peers(standby_peers, "standby") if standby_peers.strip() else {}
    for member, address in standbys.items():
        if member in addresses or address in addresses.values():
            raise ConfigError(f"standbyPeers gives {member} an id or an address of {keys}Peers: give each broker its own")
    if me not in addresses and me not in standbys:
        lists = f"{keys}Peers or standbyPeers" if standbys else f"{keys}Peers"
        raise ConfigError(f"{keys}SelfId={me} is not in {lists}: set it to one of {', '.join(addresses | standbys)}")
    return Group(name, me, addresses, keys, standbys)


def parse_peers(peers: str, keys: str) -> dict[str, Address]:
    """Parse a list such as `n0-host:port;n1-host:port` into addresses by id. Raises `ConfigError`, which names the key `{keys}Peers`."""
    addresses: dict[str, Address] = {}
    for entry in filter(None, map(str.strip, peers.split(";"))):
        member, address = _parse_entry(entry, keys)
        if member in addresses:
            raise ConfigError(f"{keys}Peers names {member} twice: give each member its own id")
        if address in addresses.values():
            raise ConfigError(f"{keys}Peers has the address of {entry} twice: give each member its own port")
        addresses[member] = address
    if not addresses:
        raise ConfigError(f"{keys}Peers is missing: list all members, as in n0-host:port;n1-host:port;n2-host:port")
    if len(addresses) > 1 and any(port == 0 for _, port in addresses.values()):
        raise ConfigError(f"{keys}Peers has port 0, which the other members cannot find: give each member a fixed port")
    return addresses


def _parse_entry(entry: str, keys: str) -> tuple[str, Address]:
    member, _, address = entry.partition("-")
    try:
        if member.strip():
            return member.strip(), parse_address(address)
    except ConfigError:
        pass
    raise ConfigError(f"{keys}Peers has the entry {entry!r}: write id-host:port, as in n0-127.0.0.1:40911")
