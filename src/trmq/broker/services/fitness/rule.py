"""Decides whether a broker is unfit, and which broker should get the master's role instead. These are pure functions of `Measures`.

An *ailment* is a reason why clients are served badly. It moves no role by itself, because the other brokers may have it too. The role moves
to a broker that is *clearly better*: that one has just shown that it is free of the ailment, and it is worse in nothing that matters more.
A lack of evidence is no such proof: an idle slave has no slow calls, however slow its disk is.

Sources: CockroachDB writes to each disk before a heartbeat. TiKV moves leaders only if a single node is slow.
"""

from __future__ import annotations

from collections.abc import Mapping, Set
from enum import StrEnum

import msgspec

from trmq.common.disk_meter import Work

WINDOW_S = 6.0
"""The measures cover this time."""

ALWAYS_LATE_S = 3.0
"""A disk is slow if all calls of one kind have been late for this long."""
MOSTLY_LATE_S = 4.0
"""A disk is also slow if late calls fill this much of the window."""

HANGS_S = 5.0
"""A disk hangs if a call has been running for this long."""
CLEARLY = 3
"""A better disk does its slowest call this many times as fast as the slow disk does a usual one."""
PAUSE_MIN_S = 15.0
PAUSE_MAX_S = 1800.0
OUTAGE_PAUSE_MAX_S = 120.0
"""During an outage, a useless move costs little."""


class Ailment(StrEnum):
    """A reason why a broker is unfit. The values are the labels of the metric, and go over the wire."""

    NO_NAME_SERVER = "no_name_server"
    FEWER_NAME_SERVERS = "fewer_name_servers"
    NO_DESCRIPTORS = "no_descriptors"
    HANGING_DISK = "hanging_disk"
    SLOW_WRITE = "slow_write"
    SLOW_FLUSH = "slow_flush"
    SLOW_READ = "slow_read"
    SLOW_SAVE = "slow_save"
    UNSAVED_TABLES = "unsaved_tables"
    NO_ROOM = "no_room"
    UNREADABLE = "unreadable"
    DAMAGED = "damaged"


SLOW = {Work.WRITE: Ailment.SLOW_WRITE, Work.FLUSH: Ailment.SLOW_FLUSH, Work.READ: Ailment.SLOW_READ, Work.SAVE: Ailment.SLOW_SAVE}
OF_NAME_SERVERS = frozenset({Ailment.NO_NAME_SERVER, Ailment.FEWER_NAME_SERVERS})
OUTAGES = frozenset({Ailment.NO_NAME_SERVER, Ailment.NO_DESCRIPTORS, Ailment.HANGING_DISK})
"""Any other ailment is better than one of these."""
CERTAIN = frozenset({Ailment.NO_ROOM, Ailment.UNREADABLE, Ailment.DAMAGED})
"""These need no probe, and do not move with the role. Heartbeats report them, and the elector itself hands over to a broker that is free of
them."""


class Timing(msgspec.Struct, frozen=True, omit_defaults=True):
    """The durations of one kind of disk call. A call is *late* if it takes longer than `lateness` allows."""

    longest_s: float = 0.0
    usual_late_s: float = 0.0
    """The median of the late calls, 0 if there is none."""
    always_late_s: float = 0.0
    """The time of the late calls since the last one in time. 0 for a single stall."""


class Measures(msgspec.Struct, frozen=True, omit_defaults=True):
    """What one broker has measured about itself. The defaults are those of a sound broker that has made no probe."""

    name_servers: int = 0
    name_servers_missing: int = 0
    """The name servers that do not list the broker, or do not answer it."""
    name_servers_proven: int = 0
    """The name servers that list the broker, and have answered each probe of the window quickly."""
    lacks_descriptors: bool = False
    timings: dict[Work, Timing] = {}
    late_s: float = 0.0
    """For how much of the window a late call was running. 0 if that has ended."""
    stalled_s: float = 0.0
    """The age of the oldest running call."""
    is_probed: bool = False
    """A probe of the disk has succeeded within the window."""
    has_unsaved_tables: bool = False
    lacks_room: bool = False
    is_unreadable: bool = False
    is_damaged: bool = False


def ailments(measures: Measures) -> frozenset[Ailment]:
    found = {
        Ailment.NO_NAME_SERVER: 0 < measures.name_servers_missing == measures.name_servers,
        Ailment.FEWER_NAME_SERVERS: 0 < measures.name_servers_missing < measures.name_servers,
        Ailment.NO_DESCRIPTORS: measures.lacks_descriptors,
        Ailment.HANGING_DISK: measures.stalled_s >= HANGS_S,
        Ailment.UNSAVED_TABLES: measures.has_unsaved_tables,
        Ailment.NO_ROOM: measures.lacks_room,
        Ailment.UNREADABLE: measures.is_unreadable,
        Ailment.DAMAGED: measures.is_damaged,
    }
    for work, timing in measures.timings.items():
        is_mostly_late = measures.late_s >= MOSTLY_LATE_S and timing.usual_late_s > 0
        found[SLOW[work]] = is_mostly_late or timing.always_late_s >= ALWAYS_LATE_S
    return frozenset(ailment for ailment, holds in found.items() if holds)


def cured(own: Measures, other: Measures) -> frozenset[Ailment]:
    """The ailments in `own` that the other broker has proved not to have. Empty if it has made no probe."""
    if not other.is_probed:
        return frozenset()
    is_listed_better = other.name_servers_proven > own.name_servers - own.name_servers_missing
    is_free = dict.fromkeys(OF_NAME_SERVERS, is_listed_better) | {
        Ailment.NO_DESCRIPTORS: not other.lacks_descriptors,
        Ailment.UNSAVED_TABLES: not other.has_unsaved_tables,
        Ailment.HANGING_DISK: CLEARLY * _longest_late_s(other) <= own.stalled_s,
    }
    for work, timing in own.timings.items():
        longest_s = max(_longest_late_s(other), other.timings.get(work, Timing()).longest_s)
        is_free[SLOW[work]] = CLEARLY * longest_s <= timing.usual_late_s
    return frozenset(ailment for ailment in ailments(own) if is_free.get(ailment))


def _longest_late_s(measures: Measures) -> float:
    """The longest call among the kinds of work that have late calls, or 0."""
    return max((timing.longest_s for timing in measures.timings.values() if timing.usual_late_s), default=0.0)


def gain(own: Measures, other: Measures) -> frozenset[Ailment]:
    """The ailments that a move to the other broker ends. Empty unless that one is clearly better."""
    ended = cured(own, other)
    theirs = ailments(other)
    new = theirs - ailments(own)
    # The other broker would hand the role back at once.
    if theirs & CERTAIN and Ailment.HANGING_DISK not in ended:
        return frozenset()
    if ended & OUTAGES:
        return frozenset() if new & OUTAGES else ended
    # The other broker may have a slower disk, but have been probing for too short a time to show an ailment.
    has_slower_disk = other.late_s > 0 and _longest_late_s(other) > CLEARLY * _longest_late_s(own)
    return frozenset() if new or has_slower_disk or other.name_servers_missing > own.name_servers_missing else ended


def successors(own: Measures, others: Mapping[int, Measures]) -> list[int]:
    """The ids of the brokers that are clearly better, the best first."""
    ranks = {id: (len(ailments(one)), -one.name_servers_proven, one.late_s, id) for id, one in others.items() if gain(own, one)}
    return sorted(ranks, key=ranks.__getitem__)


def is_proven_fit(own: Measures, other: Measures) -> bool:
    """Whether the other broker may get the role of a sound master. A name server that is down for both does not count."""
    is_listed_as_well = other.name_servers_proven >= own.name_servers_proven and other.name_servers_missing <= own.name_servers_missing
    return other.is_probed and is_listed_as_well and ailments(other) <= {Ailment.FEWER_NAME_SERVERS}


def delaying_acks(*, sync_flush: bool) -> frozenset[Ailment]:
    """The ailments with which a slave slows each send that waits for it."""
    return frozenset({Ailment.SLOW_WRITE, Ailment.HANGING_DISK, *([Ailment.SLOW_FLUSH] if sync_flush else [])})


class Backoff(msgspec.Struct, frozen=True):
    """The pause between two moves of the master's role. It doubles with each move, as long as the moves do not help.

    It has an age instead of a time, so that brokers can pass it on. `causes` has the ailments for which the moves were made.
    """

    pause_s: float = 0.0
    age_s: float = 0.0
    """The time since the last move."""
    causes: frozenset[Ailment] = frozenset()

    @property
    def left_s(self) -> float:
        return self.pause_s - self.age_s

    def aged(self, seconds: float) -> Backoff:
        """The state `seconds` later. It is reset once no move was needed for a good while after the pause: the last move has helped."""
        age_s = self.age_s + seconds
        return Backoff() if age_s > 2 * self.pause_s + PAUSE_MIN_S else Backoff(self.pause_s, age_s, self.causes)

    def allows(self, causes: Set[Ailment]) -> bool:
        """Whether the role may move now because of these ailments.

        A new ailment does not wait: moves that did not help against slow reads must not keep a master whose disk hangs. For an outage, the
        pause has a lower maximum.
        """
        longest_s = PAUSE_MIN_S if Ailment.HANGING_DISK in causes else OUTAGE_PAUSE_MAX_S if causes & OUTAGES else PAUSE_MAX_S
        return self.age_s >= min(self.pause_s, longest_s) or not causes <= self.causes

    def after_move(self, causes: Set[Ailment]) -> Backoff:
        return Backoff(min(max(PAUSE_MIN_S, 2 * self.pause_s), PAUSE_MAX_S), 0.0, self.causes.union(causes))

    def merged(self, other: Backoff) -> Backoff:
        """The state with the longer pause, or else with the later move.

        So a broker that has restarted, or has missed a move, learns of it from the others.
        """
        return other if other.pause_s > self.pause_s or (other.pause_s == self.pause_s and other.age_s < self.age_s - 1) else self


def reasons(measures: Measures) -> dict[Ailment, str]:
    """For the operator: a sentence for each ailment. A name server that is down has its own report, and is no fault of each broker."""
    texts = {
        Ailment.NO_NAME_SERVER: "it reaches no name server, so clients cannot find it: check namesrvAddr and the network",
        Ailment.NO_DESCRIPTORS: "it has no free file descriptor, so it accepts no client: raise the limit (ulimit -n)",
        Ailment.HANGING_DISK: f"its disk has not answered for {measures.stalled_s:.0f} s: check the disk",
        Ailment.UNSAVED_TABLES: "it cannot save its metadata: free some space for the directory config",
        Ailment.NO_ROOM: "its disk is too full: free some space",
        Ailment.UNREADABLE: "its disk cannot read a file: its log output names the file and the remedy",
        Ailment.DAMAGED: "its data directory is damaged: its log output names the file and the state of the repair",
    }
    for work, timing in measures.timings.items():
        what = "to save a metadata file" if work is Work.SAVE else f"for a {work}"
        texts[SLOW[work]] = f"its disk is slow, and needs {timing.usual_late_s:.1f} s {what}: check the disk"
    found = ailments(measures)
    return {ailment: text for ailment, text in texts.items() if ailment in found}
