"""Where the event simulator looks for each seeded bug. One of the bug's clauses, or of the checker's rules that it names, has to notice."""

from __future__ import annotations

import attrs

from support.seeded import Bug, load_bugs
from trmq_lab.scenario import Flush, Mode


@attrs.frozen
class Search:
    bug: Bug
    mode: Mode | None = None
    flush: Flush | None = None
    faults: tuple[str, ...] | None = None
    seeds: int = 300
    """The search gives up after so many runs."""


SHARED = load_bugs("chaos.bugs.mutants")
OWN = load_bugs("chaos.bugs.event_sim_mutants")
SEARCHES = {
    "ack_before_report": Search(SHARED["ack_before_report"], mode="sync-pair"),
    "believes_any_report": Search(SHARED["believes_any_report"], mode="sync-pair", faults=("rogue-peer",)),
    "nobody_is_enough": Search(SHARED["nobody_is_enough"], mode="sync-pair"),
    "waits_for_nobody": Search(SHARED["waits_for_nobody"], mode="sync-pair"),
    "lowered_to_one": Search(SHARED["lowered_to_one"], mode="sync-pair"),
    "gap_ignored": Search(SHARED["gap_ignored"], mode="sync-pair", seeds=600),
    "slice_from_wrong_place": Search(SHARED["slice_from_wrong_place"], mode="sync-pair"),
    "push_stops": Search(SHARED["push_stops"], mode="async-pair"),
    "tail_is_dropped": Search(SHARED["tail_is_dropped"], mode="async-pair", seeds=1500),
    "empty_slave_starts_late": Search(SHARED["empty_slave_starts_late"], mode="async-pair", faults=("disk",)),
    "stays_with_the_failed": Search(SHARED["stays_with_the_failed"], mode="masters", faults=("disk-full", "link")),
    "queue_beyond_writable": Search(SHARED["queue_beyond_writable"], mode="masters"),
    "bad_ones_first": Search(SHARED["bad_ones_first"], mode="masters", faults=("pause", "cut"), seeds=600),
    "longer_slave_accepted": Search(
        attrs.evolve(SHARED["longer_slave_accepted"], clauses=("P-HA-1", "P-HA-4", "P-LOSS-1")),
        mode="async-pair",
        faults=("os-crash", "power"),
        seeds=600,
    ),
    "report_before_write": Search(OWN["report_before_write_in_a_core"], mode="sync-pair", flush="async"),
    "report_before_sync": Search(attrs.evolve(SHARED["report_before_sync"], clauses=("P-HA-3", "P-ACK-8")), mode="sync-pair", flush="sync"),
    "flush_lies": Search(OWN["flush_lies"], flush="sync", faults=("power", "os-crash")),
    "recovery_keeps_torn": Search(OWN["recovery_keeps_torn"], flush="async", faults=("power",), seeds=1500),
    "recovery_trusts_the_cache": Search(
        OWN["recovery_trusts_the_cache"], flush="sync", faults=("io-error", "power", "os-crash"), seeds=3000
    ),
    "flush_counts_later_writes": Search(OWN["flush_counts_later_writes"], flush="sync", faults=("power", "os-crash")),
    "flush_forgets_the_folder": Search(OWN["flush_forgets_the_folder"], flush="sync", faults=("power", "os-crash")),
    "retries_after_success": Search(OWN["retries_after_success_in_a_core"]),
    "sends_once": Search(OWN["sends_once_in_a_core"], mode="masters", faults=("kill",), seeds=600),
    "piece_crosses_segment": Search(OWN["piece_crosses_segment_in_a_core"], mode="async-pair"),
}
