"""# Damage: files that silently change, shrink or vanish

A damaged disk is one of the faults of a broker, and synchronous replication to a slave should keep that fault from destroying messages
(ref:articles#reliability). A damaged disk may report no error: a bit flips, a sector reads as zeros, or a file is shorter or missing. That
may happen to any file in a data directory, while the broker runs or while it is stopped.

A broker checks the data that it reads from its disk. Its *scrubber*, a background check, reads the remaining data. The broker rebuilds the
files that it can derive from other files, and copies the other damaged data from another broker of its broker group. Until this repair is
complete, the damage counts as a fault.

A broker group *survives* damage (it loses no acknowledged message and no metadata) to any files of one broker, if another broker has each
damaged record. At the same time, the group may have any faults that destroy no data: clean stops, killed or paused processes, and network
cuts.

**Not promised**:

- A damaged record may be lost if no other broker has it. That can happen at a broker without slaves, under ASYNC_MASTER, or at the end of a
  manually chosen master's log that no slave has copied yet. Consumers of the record's queue stop before that record, until an operator
  discards it with `trmq ha give-up`.
- A broker may fail to notice damage in a record's header or properties if the record has no checksum for them. Apache's broker writes no
  such checksums, and a power cut may destroy the newest checksums.
- A query by message key may fail to notice damage in a part of the key index that has no checksum, as after an upgrade or a restore.
- Damage may stay unrepaired while the scrubber (the background check of the files) is turned off and nobody reads the damaged part.
- A broker may be unable to repair its log with data from an Apache broker, or from a trmq broker before release 0.5.0.
- The content of a damaged tail file may be lost, because no other broker has this file. A tail file has the records that a broker removed
  from the end of its log.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from .clause import ELECTED, MODES, PAIRS, Witnesses, clause
from .elections import HEALS_S
from .history import History, NodeStopped
from .history.event import FeatureEvent, event
from .history.faults import REBOOTS

GROUPS = (*PAIRS, *ELECTED)
"""The deployments whose broker groups have slaves."""
CHECKSUMS = "trmq/checksums/"
MENDS_S = 2 * HEALS_S
"""The time for a repair and for the change of the master that it may cause."""


@event
class FileDamaged(FeatureEvent):
    """A file of a broker's store was damaged. `has_copy`: another broker of the group has each record that it had."""

    node: str
    path: str
    how: str
    at: float
    has_copy: bool = True


@event
class ContentSent(FeatureEvent):
    """A producer sends a message. `body` is a checksum of its body, and `rest` has its topic, queue, flags, time and properties."""

    id: str
    body: int
    rest: frozenset[str]


@event
class ContentServed(FeatureEvent):
    """A broker gave a consumer this message, which does not compare the body with its CRC. The broker may add properties."""

    node: str
    id: str
    body: int
    rest: frozenset[str]


@event
class ApplicationLooked(FeatureEvent):
    """An application has read all that a broker serves, or has set all of it up if `node` is empty.

    `messages` has the ids in each queue and under each key. `offsets` has the committed offsets, and `entries` has the topics, the consumer
    groups, the users with their rights, and the settings.
    """

    node: str
    messages: tuple[tuple[str, tuple[str, ...]], ...]
    offsets: tuple[tuple[str, int], ...]
    entries: tuple[tuple[str, str], ...]


@event
class MendAwaited(FeatureEvent):
    """All other faults had ended, and the damaged broker has had the time for two passes of its scrubber, and `MENDS_S`.

    `flaws` says what was still wrong then: a broker that reports damage or does not follow, or logs that differ.
    """

    node: str
    flaws: tuple[str, ...]


@dataclass
class Damage:
    """Model: which files of which brokers are damaged and not yet repaired, and whether the broker group must still have all its data. It
    must if only one broker was damaged at a time, another broker had each damaged record, and no machine rebooted before the repair."""

    paths: dict[str, set[str]] = field(default_factory=dict)  # by broker
    is_survived: bool = True
    may_lack_checksums: bool = False

    def step(self, one: object) -> None:
        match one:
            case FileDamaged():
                paths = self.paths.setdefault(one.node, set())
                paths.add(one.path)
                self.is_survived &= one.has_copy and len(self.paths) == 1
                self.may_lack_checksums |= len(paths) > 1 and any(path.startswith(CHECKSUMS) for path in paths)
            case NodeStopped() if self.paths and one.how in REBOOTS:
                self.is_survived = False
                self.may_lack_checksums |= one.node in self.paths
            case MendAwaited(flaws=()):
                self.paths.pop(one.node, None)


def with_damage(history: History, *judged: type[FeatureEvent]) -> Iterator[tuple[object, Damage]]:
    """Each event of these kinds, with the model before it. Nothing if the history has no damage."""
    model = Damage()
    for one in history.of(FileDamaged, NodeStopped, MendAwaited, *judged) if any(history.all(FileDamaged)) else ():
        if isinstance(one, judged):
            yield one, model
        model.step(one)


@clause(
    "P-DMG-1",
    "Whichever files of a broker are damaged, a consumer gets each message exactly as it was sent, or does not get it at all. The broker "
    "may add properties of its own. Exception: a consumer may get a message with an altered header or altered properties if the broker has "
    "also lost the checksum of the message's record, through damage to the checksum file or through a power cut. Exception: the header and "
    "the properties of a record that Apache's broker has stored may have no checksum, so damage to them may stay unnoticed. Exception: "
    "about one in two million damaged headers still matches its checksum.",
    source="ref:store#S20",
    upstream="a pull checks nothing, and Java's client does not compare the CRC",
    modes=(*MODES, *ELECTED),
    faults=("rot",),
    visible="client",
    mutants=("a_pull_checks_nothing", "a_repair_needs_no_proof"),
)
def nothing_is_altered(history: History) -> Witnesses:
    sent = {one.id: one for one in history.all(ContentSent)}
    for served, model in with_damage(history, ContentServed):
        if isinstance(served, ContentServed) and (original := sent.get(served.id)):
            yield served, served.body == original.body and (served.rest >= original.rest or model.may_lack_checksums)


@clause(
    "P-DMG-2",
    "After files in a broker's data directory were damaged, each broker of the broker group still delivers each acknowledged message, and "
    "finds it by its message key. No deleted or purged message returns, and no consumer offset moves forward. Topics, consumer groups, "
    "users, permissions and settings stay as they were. This requires damage that the broker group survives: only one broker is damaged, "
    "another broker has each damaged record, and no other fault destroys data. Exception: a query by message key may miss a message if "
    "the damaged part of the key index has no checksum, as after an upgrade or a restore.",
    source="ref:articles#reliability",
    upstream="no metadata file has a checksum, and a damaged consume queue hides its messages",
    modes=GROUPS,
    faults=("rot",),
    visible="client",
    mutants=("a_start_trusts_its_tables", "a_vanished_file_counts_as_expired"),
)
def nothing_changes(history: History) -> Witnesses:
    meant: ApplicationLooked | None = None
    for seen, model in with_damage(history, ApplicationLooked):
        assert isinstance(seen, ApplicationLooked)
        if not seen.node:
            meant = seen
        elif meant is not None and model.is_survived:
            for what, ids in meant.messages:
                yield (seen.node, what, found := dict(seen.messages).get(what)), found == ids
            for what, offset in meant.offsets:
                yield (seen.node, what, committed := dict(seen.offsets).get(what)), committed is not None and committed <= offset
            for what, value in meant.entries:
                yield (seen.node, what, shown := dict(seen.entries).get(what)), shown == value


@clause(
    "P-DMG-3",
    "A broker group repairs damaged files without an operator. The repair takes at most two passes of the scrubber (the background check "
    f"of the files) plus {MENDS_S:g} s. This time begins with the damage or, if the group has further faults such as a crash or a network "
    "cut, when the last of them has ended. After that time, no broker reports damage, all slaves follow one master, and the logs of all "
    "brokers are equal. This requires damage that the broker group survives: only one broker is damaged, another broker has each damaged "
    "record, and no other fault destroys data. This requires also that the scrubber (the background check of the files) is on, so "
    "scrubBytesPerSecond is not 0. And the broker with the undamaged records must be able to send them for a repair, which Apache's "
    "brokers and trmq's brokers before 0.5.0 cannot do.",
    source="ref:articles#reliability",
    upstream="no broker repairs its files from a replica",
    kind="eventually",
    modes=GROUPS,
    faults=("rot",),
    mutants=("the_scrubber_checks_nothing", "no_member_sends_a_copy"),
)
def the_group_mends_itself(history: History) -> Witnesses:
    for awaited, model in with_damage(history, MendAwaited):
        if isinstance(awaited, MendAwaited) and model.is_survived:
            yield awaited, not awaited.flaws
