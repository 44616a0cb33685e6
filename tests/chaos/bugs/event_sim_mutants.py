"""Seeded bugs for the event simulator. Some are shared with the cluster scenarios; others show only at this level."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import attrs
import pytest

from chaos.bugs import mutants
from chaos.store_faults.mutants import wrap
from trmq import kernel
from trmq.client.send import failover
from trmq.client.values.retry import Verdict
from trmq.log.commitlog import scan
from trmq.log.commitlog.commit_log import CommitLog
from trmq.log.durability.durability import Durability
from trmq.log.recovery.log_end import LogEnd
from trmq.replica.slave_session import SlaveSession
from trmq.replica.transfer import encode_report
from trmq_lab.scenario import Flush, Mode

Patch = pytest.MonkeyPatch


@attrs.frozen
class EventSimMutant:
    """A seeded bug, where to search for it, and the seed limit. It must break one of the clauses or checker rules in `kills`."""

    name: str
    kills: tuple[str, ...]
    seed: Callable[[Patch], None]
    mode: Mode | None = None
    flush: Flush | None = None
    faults: tuple[str, ...] | None = None
    seeds: int = 300


MUTANTS: dict[str, EventSimMutant] = {}


def mutant(*kills: str, **where: Any) -> Callable[[Callable[[Patch], None]], Callable[[Patch], None]]:
    def register(seed: Callable[[Patch], None]) -> Callable[[Patch], None]:
        MUTANTS[seed.__name__] = EventSimMutant(seed.__name__, kills, seed, **where)
        return seed

    return register


for name, where in {
    "ack_before_report": {"mode": "sync-pair"},
    "believes_any_report": {"mode": "sync-pair", "faults": ("rogue-peer",)},
    "nobody_is_enough": {"mode": "sync-pair"},
    "waits_for_nobody": {"mode": "sync-pair"},
    "lowered_to_one": {"mode": "sync-pair"},
    "gap_ignored": {"mode": "sync-pair", "seeds": 600},
    "slice_from_wrong_place": {"mode": "sync-pair"},
    "push_stops": {"mode": "async-pair"},
    "tail_is_dropped": {"mode": "async-pair", "seeds": 1500},
    "empty_slave_starts_late": {"mode": "async-pair", "faults": ("disk",)},
    "stays_with_the_failed": {"mode": "masters", "faults": ("disk-full", "link")},
    "queue_beyond_writable": {"mode": "masters"},
    "bad_ones_first": {"mode": "masters", "faults": ("pause", "cut"), "seeds": 600},
}.items():
    MUTANTS[name] = EventSimMutant(name, mutants.MUTANTS[name].kills, mutants.MUTANTS[name].seed, **where)  # type: ignore[arg-type]


@mutant("P-HA-1", "P-HA-4", "P-LOSS-1", mode="async-pair", faults=("os-crash", "power"), seeds=600)
def longer_slave_accepted(patch: Patch) -> None:
    """The master serves a slave whose log is longer than its own (ref:ha#H6)."""
    mutants.longer_slave_accepted(patch)


@mutant("P-HA-3", mode="sync-pair", flush="async")
def report_before_write(patch: Patch) -> None:
    """A slave reports the bytes that arrived, also those of a record that it has not written yet."""

    def report(original: Any, self: SlaveSession, flushed: int, marked: int) -> Any:
        return original(self, flushed, marked) and encode_report(self._end.expected or 0)

    wrap(patch, SlaveSession, "report", report)


@mutant("P-HA-3", "P-ACK-8", mode="sync-pair", flush="sync")
def report_before_sync(patch: Patch) -> None:
    """Under SYNC_FLUSH a slave reports bytes that are only in the page cache (ref:ha#H4)."""
    mutants.report_before_sync(patch)


@mutant("P-LOSS-1", "P-ACK-8", "P-HA-3", flush="sync", faults=("power", "os-crash"))
def flush_lies(patch: Patch) -> None:
    """A flush forgets the files that it should sync."""
    wrap(patch, CommitLog, "take_dirty", lambda original, self: original(self)[:0])


@mutant("P-HIS-3 (H3)", "P-HIS-6 (H6)", flush="async", faults=("power",), seeds=1500)
def recovery_keeps_torn(patch: Patch) -> None:
    """Recovery accepts any record whose lengths add up."""
    original = scan.parse_record

    def parse(view: Any, at: int, room: int, phy: int, *, check_body: bool = True) -> Any:
        return original(view, at, room, phy, check_body=False)

    patch.setattr(kernel, "compiled", False)  # the bug is in the Python path
    patch.setattr(scan, "parse_record", parse)
    patch.setattr(scan.Scan, "_load_checksums", lambda self, segment: self.__dict__.update(group_kept=[]))
    patch.setattr(scan.Scan, "_looks_torn", lambda self, record, base: False)


@mutant("P-LOSS-1", "P-HA-3", "P-ACK-8", flush="sync", faults=("io-error", "power", "os-crash"), seeds=3000)
def recovery_trusts_the_cache(patch: Patch) -> None:
    """After a failed sync a restart trusts the page cache, and does not write it again (ref:store#S15)."""
    patch.setattr(LogEnd, "rewrite", lambda self, start, end: None)


@mutant("P-LOSS-1", "P-ACK-8", "P-HA-3", flush="sync", faults=("power", "os-crash"))
def flush_counts_later_writes(patch: Patch) -> None:
    """A flush calls records durable that were written while it ran."""
    wrap(patch, Durability, "end_flush", lambda original, self, group: original(self, group._replace(end=self.store.max_phy)))


@mutant("P-LOSS-1", "P-ACK-8", "P-HA-3", flush="sync", faults=("power", "os-crash"))
def flush_forgets_the_folder(patch: Patch) -> None:
    """A flush does not sync the name of a new segment."""
    wrap(patch, Durability, "sync", lambda original, self, group: original(self, group._replace(new_names=False)))


@mutant("P-DUP-1")
def retries_after_success(patch: Patch) -> None:
    """The producer treats every second successful answer as a failure, and sends the message again."""
    verdicts = itertools.cycle((Verdict.STORED, Verdict.TRY_ANOTHER))
    patch.setattr(failover, "judge_send", lambda code: next(verdicts))


@mutant("P-Q-3", mode="masters", faults=("kill",), seeds=600)
def sends_once(patch: Patch) -> None:
    wrap(patch, failover.SendTries, "__init__", lambda original, self, retries: original(self, 0))


@mutant("P-HA-2", mode="async-pair")
def piece_crosses_segment(patch: Patch) -> None:
    """A frame crosses the edge of a segment. The log would refuse that read, so the bug takes this protection away too."""

    def read(original: Any, self: CommitLog, phy: int, size: int) -> Any:
        first = self.segment_size - phy % self.segment_size
        return (
            original(self, phy, size)
            if size <= first
            else b"".join((original(self, phy, first), original(self, phy + first, size - first)))
        )

    mutants.piece_crosses_segment(patch)
    wrap(patch, CommitLog, "read", read)
