"""Seeded bugs of the real host. Each removes one protection, and its test must catch it."""

from __future__ import annotations

import mmap

from host.stuck_reader import StuckReader
from support.seeded import Patch, bug
from trmq.errors import DiskFailed
from trmq.real_host import RealFile, listener, os_errors
from trmq.runtime.log_output import BackgroundHandler

FILES = "host/real_host/test_files.py"
LOG_OUTPUT = "host/test_log_output.py"
NETWORK = "host/real_host/test_network.py"


@bug(tests=[f"{FILES}::test_without_a_descriptor_no_disk_has_failed"])
def a_lack_of_descriptors_is_a_failed_disk(patch: Patch) -> None:
    patch.setattr(os_errors, "TooManyFiles", DiskFailed)


@bug(tests=[f"{NETWORK}::test_the_last_descriptors_are_for_files"])
def connections_take_every_descriptor(patch: Patch) -> None:
    patch.setattr(listener, "files_max", lambda: 0)


@bug(tests=[f"{FILES}::test_bytes_that_the_disk_cannot_read_are_an_error_of_one_call"])
def files_are_read_through_a_mapping(patch: Patch) -> None:
    """With a memory mapping, a read error is a signal and not an exception."""

    def read_at(self: RealFile, offset: int, size: int) -> memoryview:
        with mmap.mmap(self._fd, 0, prot=mmap.PROT_READ) as view:
            return memoryview(view[offset : offset + size])

    patch.setattr(RealFile, "read_at", read_at)


@bug(tests=[f"{FILES}::test_the_holes_of_a_file_are_not_read"])
def holes_are_read_as_data_is(patch: Patch) -> None:
    patch.setattr(RealFile, "next_data", lambda self, offset: min(offset, self.size))


@bug(tests=[f"{LOG_OUTPUT}::test_a_reader_that_stops_holds_up_nobody_and_is_told_what_it_missed"])
def log_lines_are_written_by_who_logs(patch: Patch) -> None:
    patch.setattr(StuckReader, "patience_s", 0.0)
    patch.setattr(BackgroundHandler, "emit", lambda self, record: self._write_line(self.format(record)))
