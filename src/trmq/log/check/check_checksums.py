"""Compares records with trmq's checksum files, which cover the fields that Apache's format leaves unprotected (ref:store#S20)."""

from __future__ import annotations

from collections.abc import Sequence

from trmq.host import Disk
from trmq.log.check.report import CheckReport
from trmq.log.commitlog.checksums import GroupCursor, read_groups, record_check
from trmq.log.durability.checkpoint import Checkpoints


class ChecksumCheck:
    """Compares each record, in the log's order, with its checksum.

    If Apache wrote to the store last, the checksums are invalid and ignored.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._trusted = not Checkpoints(disk).foreign()
        self._groups = GroupCursor()
        self._group: Sequence[int] = ()
        self._taken = 0
        self.checked = 0

    def segment(self, base: int) -> None:
        """Begin the segment at `base`."""
        self._groups = GroupCursor(read_groups(self._disk, base) if self._trusted else ())
        self._group = ()
        self._taken = 0

    def record(self, phy: int, record: memoryview, report: CheckReport, path: str, position: int, remedy: str) -> None:
        if self._taken == len(self._group):
            group = self._groups.at(phy)
            self._group = () if group is None else group[2]
            self._taken = 0
        if self._taken == len(self._group):
            return  # a power cut may take a checksum away
        self._taken += 1
        self.checked += 1
        if record_check(record) != self._group[self._taken - 1]:
            problem = f"header, topic or properties of the record at log offset {phy} do not match their checksum"
            report.add("error", "record-checksum", path, position, problem, remedy)
