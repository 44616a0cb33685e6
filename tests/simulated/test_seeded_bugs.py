"""Seeded bugs of the real host and of message size limits. Each removes one protection, and its test must catch it."""

from __future__ import annotations

import logging
import mmap
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from host import test_log_output as output
from host.real_host import test_files, test_network
from simulated.broker.features import test_delay
from trmq.broker.write.put_hooks import RealTopics
from trmq.errors import DiskFailed
from trmq.real_host import RealDisk, RealFile, listener, os_errors
from trmq.runtime.log_output import BackgroundHandler

Patch = pytest.MonkeyPatch


def a_lack_of_descriptors_is_a_failed_disk(patch: Patch) -> None:
    patch.setattr(os_errors, "TooManyFiles", DiskFailed)


def connections_take_every_descriptor(patch: Patch) -> None:
    patch.setattr(listener, "files_max", lambda: 0)


def files_are_read_through_a_mapping(patch: Patch) -> None:
    """With a memory mapping, a read error is a signal and not an exception."""

    def read_at(self: RealFile, offset: int, size: int) -> memoryview:
        with mmap.mmap(self._fd, 0, prot=mmap.PROT_READ) as view:
            return memoryview(view[offset : offset + size])

    patch.setattr(RealFile, "read_at", read_at)


def holes_are_read_as_data_is(patch: Patch) -> None:
    patch.setattr(RealFile, "next_data", lambda self, offset: min(offset, self.size))


def log_lines_are_written_by_who_logs(patch: Patch) -> None:
    patch.setattr(output.StuckReader, "patience_s", 0.0)
    patch.setattr(BackgroundHandler, "emit", lambda self, record: self._write_line(self.format(record)))


def the_copy_of_a_delayed_message_is_longer(patch: Patch) -> None:
    deliver = RealTopics.deliver
    patch.setattr(RealTopics, "deliver", lambda self, message, own, **changes: deliver(self, message, own | {"WAIT": "false"}, **changes))


async def no_descriptor(folder: Path, patch: Patch) -> None:
    test_files.test_without_a_descriptor_no_disk_has_failed(RealDisk(folder), patch)


async def unreadable(folder: Path, patch: Patch) -> None:
    test_files.test_bytes_that_the_disk_cannot_read_are_an_error_of_one_call(RealDisk(folder), patch)


async def last_descriptors(folder: Path, patch: Patch) -> None:
    await test_network.test_the_last_descriptors_are_for_files(RealDisk(folder), folder, patch)


async def holes(folder: Path, patch: Patch) -> None:
    test_files.test_the_holes_of_a_file_are_not_read(RealDisk(folder), patch)


async def stuck_log(folder: Path, patch: Patch) -> None:
    output.test_a_reader_that_stops_holds_up_nobody_and_is_told_what_it_missed()


Check = Callable[[Path, Patch], Awaitable[None]]
BUGS: tuple[tuple[Callable[[Patch], None], Check], ...] = (
    (a_lack_of_descriptors_is_a_failed_disk, no_descriptor),
    (connections_take_every_descriptor, last_descriptors),
    (files_are_read_through_a_mapping, unreadable),
    (log_lines_are_written_by_who_logs, stuck_log),
    (holes_are_read_as_data_is, holes),
)


@pytest.mark.slow
@pytest.mark.skipif(os.name == "nt", reason="descriptors and mappings as POSIX has them")
@pytest.mark.parametrize(("seed_bug", "check"), BUGS, ids=lambda each: each.__name__)
async def test_a_seeded_bug_is_noticed(seed_bug: Callable[[Patch], None], check: Check, tmp_path: Path, monkeypatch: Patch) -> None:
    """The tests themselves are the baseline: they are green without the bug."""
    monkeypatch.setattr(logging.root.manager, "disable", logging.NOTSET)
    seed_bug(monkeypatch)
    with pytest.raises((AssertionError, pytest.fail.Exception, DiskFailed)):
        await check(tmp_path, monkeypatch)


async def test_a_seeded_bug_of_delayed_messages_is_noticed(autojump_clock: MockClock, monkeypatch: Patch) -> None:
    the_copy_of_a_delayed_message_is_longer(monkeypatch)
    with pytest.raises((AssertionError, ExceptionGroup)) as found, trio.fail_after(1000):
        await test_delay.test_a_message_whose_properties_just_fit_is_delivered(autojump_clock)
    noticed: Any = found.value
    while isinstance(noticed, ExceptionGroup):
        (noticed,) = noticed.exceptions
    assert isinstance(noticed, AssertionError), noticed
