"""The durable state of a `Raft` in one file: term, vote, snapshot and entries. So a member cannot lose its log and keep its vote.

The file is a series of records: a mark (4 bytes), a length (4), a CRC-32 (4), and MessagePack. The first record has the owner, the members
of its first start and the whole state. It is written by replacing the file. Each later record has one `Change`, and costs one sync.

The file also has the members' addresses at the last committed list. They need no write of their own: they are saved with the next change.

A crash can tear only the last record. Damage in that record looks the same, so it is dropped too, with a warning.
"""

from __future__ import annotations

import logging
import struct
import zlib

import attrs
import msgspec

from trmq.errors import StoreMismatch
from trmq.host import Address, Disk, File
from trmq.runtime.durable_file import replace_file

from .core import Change, ids_of, merged
from .group import Group, Owned

log = logging.getLogger("trmq.raft")

_MARK = b"\xc1RFT"
_HEAD = struct.Struct(">4sII")


class _First(Owned):
    """The first record of the file."""

    state: Change
    members: list[str] | None = None
    """The sorted ids of the members at the first start. A file without them takes those of its next start."""
    committed: dict[str, Address] | None = None
    """The addresses of `Journal.committed`. Earlier releases do not write them."""
    configured: dict[str, Address] | None = None
    """The addresses in the configuration at the last start. Earlier releases do not write them."""


class _Later(Change, frozen=True):
    """A later record of the file. It has `committed` only if those addresses have changed."""

    committed: dict[str, Address] | None = None


class Journal:
    """Reads and writes the file of one member. Call `load` first, and `close` at the end."""

    def __init__(self, disk: Disk, path: str, group: Group) -> None:
        self._disk = disk
        self._path = path
        self._group = group
        self._members = sorted(group.addresses)
        self._file: File | None = None
        self.committed = group
        """The group with the last committed list of members. The caller keeps it up to date, and `save` writes its addresses.

        After `load`, it also has all members of the configuration.
        """
        self.added_again: dict[str, Address] = {}
        """The saved address of each id that was added again, while the configuration still has the id's former address.

        Either the configuration is outdated, or the operator has moved that member back. So `save` keeps the saved address, until the
        caller removes the id here or the operator edits its address.
        """
        self._saved_addresses: dict[str, Address] = {}
        self.first = group
        """The group with the members of the first start, which count while the log has no list. `load` sets it."""

    async def load(self) -> Change | None:
        """Return the saved state, or None if there is no file. Raises `StoreMismatch`.

        The state is written again. That drops a torn record, and syncs what a killed process has left in the page cache.
        """
        if (found := self._group.read_own(self._disk, self._path, self._whole_state)) is None:
            return None
        self._members = found.members or self._members
        self._check_members(found.state)
        self.added_again = self._added_again(found)
        addresses = (found.committed or {}) | self._group.addresses
        self.committed = attrs.evolve(self._group, addresses=addresses)
        # The configuration may have the list of a change that the next leader undoes. An earlier release's file may lack an address.
        if all(member in addresses for member in self._members):
            self.first = attrs.evolve(self._group, addresses={member: addresses[member] for member in self._members})
        await self.save(found.state)
        return found.state

    async def save(self, change: Change) -> None:
        """Make `change` durable. The first change, and one with a snapshot, replace the file. Any other is appended.

        Raises `DiskFull` or `DiskFailed`. The member must then stop.
        """
        addresses = self.committed.addresses | self.added_again
        if self._file is None or change.snapshot is not None:
            self.close()
            first = _First(
                group=self._group.name,
                member=self._group.me,
                state=change,
                members=self._members,
                committed=addresses,
                configured=self._group.addresses,
            )
            await replace_file(self._disk, self._path, _record(first))
            self._file = self._disk.open(self._path)
        else:
            if addresses != self._saved_addresses:
                change = _Later(vote=change.vote, after=change.after, entries=change.entries, committed=addresses)
            await self._disk.ready()
            self._file.write_at(self._file.size, _record(change))
            await self._file.sync()
        self._saved_addresses = addresses

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def _added_again(self, found: _First) -> dict[str, Address]:
        """The saved addresses that differ from those in the configuration, although nobody has edited these since the last start."""
        at_last_start = found.configured or {}
        configured = self._group.addresses
        unedited = {member for member, address in configured.items() if at_last_start.get(member) == address}
        saved = found.committed or {}
        # The commit of a change is saved only with the next write. Until then, only its entry has the address of the added member.
        if lists := [entry.members for entry in found.state.entries if entry.members]:
            saved = self._group.with_peers(";".join(lists[-1])).addresses | saved
        return {member: address for member, address in saved.items() if member in unedited and address != configured[member]}

    def _whole_state(self, data: bytes) -> _First:
        """Decode the file. Returns its first record, with all later changes merged into the state. Raises `ValueError`."""
        head, *rest = records = _records(data)
        if dropped := len(data) - sum(_HEAD.size + len(record) for record in records):
            log.warning(
                "the last %d bytes of %s are an incomplete record, and are dropped: unless a crash interrupted the write, check the disk",
                dropped,
                self._path,
            )
        first = msgspec.msgpack.decode(head, type=_First)
        later = [msgspec.msgpack.decode(record, type=_Later) for record in rest]
        state = merged([first.state, *later])
        assert state is not None
        committed = next((one.committed for one in reversed(later) if one.committed is not None), first.committed)
        return msgspec.structs.replace(first, state=state, committed=committed)

    def _check_members(self, state: Change) -> None:
        """Raise `StoreMismatch` if the settings have a list of members that the group never had.

        A majority of that list could elect a second leader, whose log would later replace the true one.
        """
        lists = [self._members]
        if state.vote.floor is None:  # below its floor, a member ignores the lists in its log
            if state.snapshot is not None and state.snapshot.members:
                return  # a committed change: the configured list never counts again
            lists += [sorted(ids_of(entry.members)) for entry in state.entries if entry.members]
        if (configured := sorted(self._group.addresses)) not in lists:
            raise StoreMismatch(
                f"{self._path} belongs to a group of {', '.join(lists[-1])}, but {self._group.keys}Peers has {', '.join(configured)}: "
                "start with the former ids in that setting, even if the members were changed while this node was down; only "
                "`trmq ha controllers` changes the members"
            )


def _record(value: _First | Change) -> bytes:
    data = msgspec.msgpack.encode(value)
    return _HEAD.pack(_MARK, len(data), zlib.crc32(data)) + data


def _record_at(data: bytes, at: int) -> bytes | None:
    """Return the payload of the record at offset `at`, or None if no whole record with a correct checksum begins there."""
    if at + _HEAD.size > len(data):
        return None
    mark, size, crc = _HEAD.unpack_from(data, at)
    record = data[at + _HEAD.size : at + _HEAD.size + size]
    return record if mark == _MARK and len(record) == size > 0 and zlib.crc32(record) == crc else None


def _records(data: bytes) -> list[bytes]:
    """Return the payloads of the whole records. Raises `ValueError` if a bad record is the first one, or has a good one behind it."""
    records = []
    end = 0
    while (record := _record_at(data, end)) is not None:
        records.append(record)
        end += _HEAD.size + len(record)
    # A crash tears only the last record. So a good record behind the bad one means damage, and must not be dropped silently.
    at = end
    while (at := data.find(_MARK, at + 1)) >= 0 and _record_at(data, at) is None:
        pass
    if at >= 0 or not records:
        raise ValueError(f"bad record at offset {end}")
    return records
