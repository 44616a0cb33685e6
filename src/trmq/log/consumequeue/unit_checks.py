"""`UnitChecks`: the CRCs of one queue's units. Apache's queue files have none, and keep their format.

A *block* is `BLOCK_UNITS` consecutive units of a queue file. Each queue file with a full block has a *check file* in `trmq/index-checks/`,
with 4 bytes for each block. 0 means that the CRC is unknown. The CRC of a queue's last, partial block is saved in the `queue_ledger`.

A CRC says only that these bytes were right once. Where it is missing or differs, the log decides (`queue_repair`). So check files need no
sync, and another program may change the queues.
"""

from __future__ import annotations

import hashlib
from contextlib import closing, suppress
from zlib import crc32

from trmq.errors import DiskFull, Unreadable
from trmq.host import Buffer, Disk
from trmq.log.base.index_files import CHECK_FOLDER, UNIT_SIZE

BLOCK_UNITS = 100
BLOCK_BYTES = BLOCK_UNITS * UNIT_SIZE
NO_BLOCK = -BLOCK_UNITS, b""
_CRC_SIZE = 4
_UNKNOWN = bytes(_CRC_SIZE)


def check_prefix(folder: str) -> str:
    """How the names of a queue's check files begin. It is a hash, because a topic may have 255 bytes."""
    return hashlib.sha256(folder.encode()).hexdigest()[:16]


class UnitChecks:
    """The CRCs of the queue in `folder`. The methods name a block by the queue offset of its first unit."""

    __slots__ = ("_disk", "_folder", "_per_file", "_saved", "last_sound", "prefixes")

    def __init__(self, disk: Disk, folder: str, units_per_file: int) -> None:
        self.prefixes: dict[int, tuple[int, int]] = {}
        """For blocks that are known only in part, or whose CRC is 0: how many units are known, and their CRC."""
        self.last_sound = NO_BLOCK
        """A full block that has matched its CRC, and its units. The last read has ended in it, so the next one probably begins there."""
        self._disk = disk
        self._folder = folder
        self._per_file = units_per_file
        self._saved: dict[int, bytearray] = {}
        """The content of the check files that were read, by the first unit of their queue file."""

    def block_of(self, offset: int) -> int:
        return offset - offset % self._per_file % BLOCK_UNITS

    def block_end(self, block: int) -> int:
        return min(block + BLOCK_UNITS, block - block % self._per_file + self._per_file)

    def known(self, block: int, count: int) -> tuple[int, int]:
        """For a block that has `count` units: how many of them have a CRC, and that CRC."""
        if (prefix := self.prefixes.get(block)) is not None:
            return prefix
        if count == BLOCK_UNITS:
            within = block % self._per_file
            saved = self._saved.get(block - within) or self._load(block - within)
            at = within // BLOCK_UNITS * _CRC_SIZE
            if crc := int.from_bytes(saved[at : at + _CRC_SIZE]):
                return count, crc
        return 0, _seed(block)

    def agree(self, block: int, units: bytes, count: int) -> bool:
        """Whether `units` are the `count` units from `block` on, and all match their CRCs. They lie in one file."""
        if len(units) != count * UNIT_SIZE:
            return False
        at = 0
        while count > 0:
            here = count if count < BLOCK_UNITS else BLOCK_UNITS
            if self.known(block, here) != (here, crc32(units[at : at + BLOCK_BYTES], block & 0xFFFFFFFF)):
                return False
            block += BLOCK_UNITS
            count -= BLOCK_UNITS
            at += BLOCK_BYTES
        return True

    def sound_count(self, block: int, units: bytes) -> int | None:
        """How many of a block's units are proven by a CRC. None if they contradict it."""
        count, crc = self.known(block, len(units) // UNIT_SIZE)
        return count if crc32(units[: count * UNIT_SIZE], _seed(block)) == crc else None

    def add(self, offset: int, units: Buffer) -> None:
        """Note right units that begin at `offset` and lie in one file. A block stays unknown if its earlier units are."""
        view = memoryview(units)
        block = self.block_of(offset)
        if block < offset:
            count, crc = self.prefixes.get(block, (0, 0))
            if block + count != offset:
                view = view[(block + BLOCK_UNITS - offset) * UNIT_SIZE :]
                block += BLOCK_UNITS
                offset = block
        first = block
        crcs = bytearray()
        while view:
            part = view[: (block + BLOCK_UNITS - offset) * UNIT_SIZE]
            view = view[len(part) :]
            crc = crc32(part, _seed(block) if offset == block else crc)
            offset += len(part) // UNIT_SIZE
            if offset - block < BLOCK_UNITS:
                self.prefixes[block] = offset - block, crc
            else:
                self.prefixes.pop(block, None)
                if not crc:  # in the file it means "unknown"
                    self.prefixes[block] = BLOCK_UNITS, 0
                crcs += crc.to_bytes(_CRC_SIZE)
                block = offset
        if crcs:
            self._save(first, crcs)

    def forget_from(self, offset: int) -> None:
        """Forget the partial blocks that have units from `offset` on. The CRC of a full block is replaced when it is full again."""
        self.last_sound = NO_BLOCK
        self.prefixes = {block: known for block, known in self.prefixes.items() if block + known[0] <= offset}

    def remove_file(self, start: int) -> None:
        """Remove the CRCs of the queue file that begins with unit `start`."""
        self.prefixes = {block: known for block, known in self.prefixes.items() if not start <= block < start + self._per_file}
        self._saved.pop(start, None)
        self.last_sound = NO_BLOCK
        if self._per_file >= BLOCK_UNITS and self._disk.exists(path := self._path(start)):
            self._disk.remove(path)

    def read_again(self) -> None:
        """Free the memory of what was read, so that the next use sees what the disk has."""
        self.last_sound = NO_BLOCK
        self._saved.clear()

    def _load(self, start: int) -> bytearray:
        content = b""
        with suppress(Unreadable):
            content = self._disk.head(self._path(start), self._per_file // BLOCK_UNITS * _CRC_SIZE)
        saved = self._saved[start] = bytearray(content or _UNKNOWN)
        return saved

    def _save(self, block: int, crcs: bytearray) -> None:
        within = block % self._per_file
        at = within // BLOCK_UNITS * _CRC_SIZE
        if (saved := self._saved.get(block - within)) is not None:
            saved += bytes(max(0, at - len(saved)))
            saved[at : at + len(crcs)] = crcs
        with suppress(DiskFull), closing(self._disk.open(self._path(block - within))) as file:
            file.write_at(at, crcs)

    def _path(self, start: int) -> str:
        return f"{CHECK_FOLDER}/{check_prefix(self._folder)}-{start}"


def _seed(block: int) -> int:
    """The start value of a block's CRC. With it, sound units in the wrong place do not match."""
    return block & 0xFFFFFFFF
