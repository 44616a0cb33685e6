"""Seeded bugs that only the event simulator shows, or that need another patch there. `event_searches.py` says where to look."""

from __future__ import annotations

import itertools
from typing import Any

from chaos.bugs import mutants
from support.patching import wrap
from support.seeded import Patch, bug
from trmq import kernel
from trmq.client.send import failover
from trmq.client.values.retry import Verdict
from trmq.log.commitlog import scan
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.durability.durability import Durability
from trmq.log.recovery.log_end import LogEnd
from trmq.replica.master_session import MasterSession
from trmq.replica.slave_session import SlaveSession
from trmq.replica.transfer import encode_report


def read_as_apache(self: MasterSession, offset: int, size: int) -> Any:
    """Fill a frame with unchecked bytes, so that it may end inside a record or in the next segment."""
    first = self._log.checked.raw(offset, size)
    return memoryview(first + self._log.checked.raw(offset + len(first), size - len(first)))


@bug("P-HA-3")
def report_before_write_in_a_core(patch: Patch) -> None:
    """A slave reports the bytes that arrived, also those of a record that it has not written yet."""

    def report(original: Any, self: SlaveSession, flushed: int, marked: int) -> Any:
        return original(self, flushed, marked) and encode_report((self._end.end or 0) + len(self._end._tail))

    wrap(patch, SlaveSession, "report", report)
    patch.setattr(MasterSession, "_read", read_as_apache)


@bug("P-LOSS-1", "P-ACK-8", "P-HA-3")
def flush_lies(patch: Patch) -> None:
    """A flush forgets the files that it should sync."""
    wrap(patch, CommitLog, "take_dirty", lambda original, self: original(self)[:0])


@bug("P-HIS-3 (H3)", "P-HIS-6 (H6)")
def recovery_keeps_torn(patch: Patch) -> None:
    """Recovery accepts any record whose lengths add up."""
    original = scan.parse_record

    def parse(view: Any, at: int, room: int, phy: int, *, check_body: bool = True) -> Any:
        return original(view, at, room, phy, check_body=False)

    patch.setattr(kernel, "compiled", False)  # the bug is in the Python path
    patch.setattr(scan, "parse_record", parse)
    patch.setattr(scan.Scan, "_load_checksums", lambda self, segment: self.__dict__.update(group_kept=[]))
    patch.setattr(scan.Scan, "_looks_torn", lambda self, record, base: False)


@bug("P-LOSS-1", "P-HA-3", "P-ACK-8")
def recovery_trusts_the_cache(patch: Patch) -> None:
    """After a failed sync a restart trusts the page cache, and does not write it again (ref:store#S15)."""
    patch.setattr(LogEnd, "rewrite", lambda self, start, end: None)


@bug("P-LOSS-1", "P-ACK-8", "P-HA-3")
def flush_counts_later_writes(patch: Patch) -> None:
    """A flush calls records durable that were written while it ran."""
    wrap(patch, Durability, "end_flush", lambda original, self, group: original(self, group._replace(end=self.store.max_phy)))


@bug("P-LOSS-1", "P-ACK-8", "P-HA-3")
def flush_forgets_the_folder(patch: Patch) -> None:
    """A flush does not sync the name of a new segment."""
    wrap(patch, Durability, "sync", lambda original, self, group: original(self, group._replace(new_names=False)))


@bug("P-DUP-1")
def retries_after_success_in_a_core(patch: Patch) -> None:
    """The producer treats every second successful answer as a failure, and sends the message again."""
    verdicts = itertools.cycle((Verdict.STORED, Verdict.TRY_ANOTHER))
    patch.setattr(failover, "judge_send", lambda code: next(verdicts))


@bug("P-Q-3")
def sends_once_in_a_core(patch: Patch) -> None:
    wrap(patch, failover.SendTries, "__init__", lambda original, self, retries: original(self, 0))


@bug("P-HA-2")
def piece_crosses_segment_in_a_core(patch: Patch) -> None:
    """A frame crosses the edge of a segment. The log would refuse that read, so the bug takes this protection away too."""

    mutants.piece_crosses_segment(patch)
    patch.setattr(MasterSession, "_read", read_as_apache)
