"""Seeded bugs of a broker whose disk is full, slow or faulty."""

from __future__ import annotations

from typing import Any

from support.patching import replace_handler
from support.seeded import Patch, bug
from trmq.broker.serving.handlers.consume import pull
from trmq.broker.tables.metadata import Metadata
from trmq.broker.tables.subscribers_elsewhere import SubscribersElsewhere
from trmq.errors import DiskFull
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.commitlog.segment import segment_name
from trmq.log.index.index_file import IndexFile

ELSEWHERE = "simulated/broker/disk/test_owed_elsewhere.py"
DISK_TROUBLE = "simulated/broker/disk/test_disk_trouble.py"


@bug(tests=[f"{DISK_TROUBLE}::test_trouble[no_file_can_be_made]"])
def index_file_made_in_the_commit(patch: Patch) -> None:
    """Putting an entry opens the file."""
    patch.setattr(IndexFile, "_page_bytes", lambda self, number: bytes(self._file().read_at(40 + number * 4096, min(4096, self.slots * 4))))


@bug(tests=[f"{DISK_TROUBLE}::test_trouble[a_stop_without_room_for_a_table]"])
def first_full_table_ends_the_stop(patch: Patch) -> None:
    async def write(self: Metadata, *, everything: bool = False) -> None:
        for path in list(self._encoders) if everything else list(self._dirty):
            self._dirty.pop(path, None)
            try:
                await self._write_table(path, everything=everything)
            except DiskFull:
                self._dirty[path] = None
                raise

    patch.setattr(Metadata, "write", write)


@bug(tests=[f"{DISK_TROUBLE}::test_trouble[a_cold_pull_delays_nobody]"])
def pulls_wait_on_the_loop(patch: Patch) -> None:
    replace_handler(patch, pull.pull_message, pull.try_pull)


@bug(tests=[f"{DISK_TROUBLE}::test_trouble[commit_log_on_another_disk]"])
def segments_are_renamed_in(patch: Patch) -> None:
    original = CommitLog._new_segment

    def new_segment(self: CommitLog, base: int) -> Any:
        self.disk.open("trmq/next", self.segment_size).close()
        self.disk.rename("trmq/next", f"{self.folder}/{segment_name(base)}")
        return original(self, base)

    patch.setattr(CommitLog, "_new_segment", new_segment)


@bug(tests=[f"{ELSEWHERE}::test_a_full_disk_refuses_sends_and_names_the_stopped_group"])
def only_own_subscribers_are_owed_messages(patch: Patch) -> None:
    patch.setattr(SubscribersElsewhere, "is_owed", lambda self, key: False)
