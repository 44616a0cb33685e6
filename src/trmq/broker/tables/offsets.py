"""How far each group has consumed: `topic@group` -> {queue id: offset}, persisted as Apache's config/consumerOffset.json.

An offset names the next message to consume. A commit may lower it. The file is written every 5 s and at a clean stop. A crash loses the
later commits, so messages are delivered again. A group's first offset of a queue is written at once, because a group without an offset
would start at the queue's end. A large table saves most changes in a small file instead (`offset_changes`).

The table also has the time at which each group began to consume a topic. In a queue without an offset, the group starts at that time.
Another broker may know an earlier time. So a start that skips messages is *provisional*, until somebody chooses an offset for that queue.

After an operator's reset, commits to the queue are ignored until a consumer pulls from the new offset. Each pull gets the reset, because an
answer may be lost. Pending resets are saved, or a running consumer would undo them after a broker restart. Only the master announces a
reset; a slave sends the consumer to the master.

A master with slaves writes each change into the log, as an `OffsetEntry` or a `BeganEntry`. A slave takes commits too. It *owes* them to
the master until it has *handed* them *back*, or until a record says that somebody has *chosen* another offset. A *rewind* is a deliberate
move of a group: a reset, a clone, or a seek back. It cancels the owed commits in all queues of the topic. The verdict `Rewind` of
`offset_rule` is something else: the broker's own correction, which cancels nothing.

A method that returns `Steps` is a generator, which yields to let other clients run. The table may change at each yield.

Source: ref:store#9, ref:client#13; `ConsumerOffsetManager`.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, Literal, NamedTuple, Self, TypeVar

import msgspec

from trmq.broker.base.version import next_version
from trmq.runtime.pacing import Pace
from trmq.wire.bodies import encode_body
from trmq.wire.bodies.group import OffsetsAndResets
from trmq.wire.bodies.route import DataVersion
from trmq.wire.codes import RequestCode
from trmq.wire.fastjson import Steps

from .offset_changes import CHANGES_PATH, OffsetChanges
from .offset_keys import LOOKS_A_STEP, Choice, KeysByName, of_any, prepared
from .offset_quota import OffsetQuota
from .offset_text import Offsets, decode_offsets, entries_of, in_parts, joined
from .pulled_offsets import PulledOffsets
from .reset_announcements import ResetAnnouncements
from .slave_commits import SlaveCommits
from .subscribers_elsewhere import SubscribersElsewhere
from .table import WHOLE, Entry, Key, Table

T = TypeVar("T")

PATH = "config/consumerOffset.json"
WITH_RESETS = "withResets"
"""A field of GET_ALL_CONSUMER_OFFSET by which a trmq slave asks for pending resets too."""
MAX_PHY = "maxPhyOffset"
"""A field that a trmq master adds to answers with offset tables: the end of its log at that time."""
HAS_CHANGES_BELOW = "hasChangesBelow"
"""Another such field: the table has each change that the log records below this offset. A slave's hand-back has it too."""
BEGAN_MAX = 1_000_000
"""The most start times (one per topic and group) that are kept. Beyond that, consumers choose their own start."""


class Chosen(NamedTuple):
    """Stands for a queue id in a change, if the offset did not come from a consumer's progress. Its `OffsetEntry` gets `is_chosen`."""

    queue_id: int


class OffsetEntry(Entry, tag="offset", frozen=True):
    """A group's offset in one queue, as a record of the log stores it. `name` is `topic@group`.

    `offset` is None if the group has none there. With `reset`, no consumer has pulled from the offset since an operator set it.
    `provisional_ms` and `rewound_ms` are the values in `OffsetTable.provisional` and `OffsetTable.rewound`. For `is_chosen`, see `Chosen`.
    """

    queue_id: int
    offset: int | None
    reset: bool
    provisional_ms: int | None = None
    rewound_ms: int | None = None
    is_chosen: bool = False

    @classmethod
    def read(cls, table: OffsetTable, name: str, part: int | Chosen) -> Self:
        queue_id = part.queue_id if isinstance(part, Chosen) else part
        offset = table.table.get(name, {}).get(queue_id)
        reset = queue_id in table.resets.get(name, ())
        provisional_ms = table.provisional.get(name, {}).get(queue_id)
        return cls(name, queue_id, offset, reset, provisional_ms, table.rewound.get(name), isinstance(part, Chosen))

    def apply(self, table: OffsetTable) -> None:
        """Set the queue's offset, reset and provisional start to the master's values."""
        if self.rewound_ms is not None:
            table.follow_rewind(self.name, self.rewound_ms)
        if self._is_behind_owed_commit(table):
            return
        before = table.table.get(self.name, {}).get(self.queue_id)
        is_forward = before is not None and self.offset is not None and self.offset >= before
        keeps_start = table.provisional.get(self.name, {}).get(self.queue_id) == self.provisional_ms
        has_reset = self.reset or self.name in table.resets
        changes_only_offset = keeps_start and not has_reset and self.name not in table.owed
        _put(table.table, self.name, self.queue_id, self.offset)
        _put(table.resets, self.name, self.queue_id, self.offset if self.reset else None)
        _put(table.provisional, self.name, self.queue_id, self.provisional_ms)
        # The master's record is newer than a commit that this slave still owes. Handed back, that commit could undo a reset.
        _put(table.owed, self.name, self.queue_id, None)
        # The master has forgotten the group, and this was its last queue.
        if self.rewound_ms is None and self.name not in table.table:
            table.rewound.pop(self.name, None)
        table.changed(self.name, is_forward and changes_only_offset, from_log=True)

    def _is_behind_owed_commit(self, table: OffsetTable) -> bool:
        """Whether this slave ignores the entry, because it owes its master a higher commit.

        That happens when the master of a manual group returns and goes on from its old offset, while the group has got further at this
        slave. A reset, a chosen offset and a removal are never ignored. Under elections each record counts, because the masters of earlier
        releases do not mark a chosen offset.
        """
        if table.elects or self.is_chosen or self.reset or self.offset is None:
            return False
        return self.offset < table.owed.get(self.name, {}).get(self.queue_id, 0)


class BeganEntry(Entry, tag="began", frozen=True):
    """Since when (ms) a group consumes a topic. `name` is `topic@group`."""

    ms: int | None

    @classmethod
    def read(cls, table: OffsetTable, name: str, part: None) -> Self:
        return cls(name, table.began.get(name))

    def apply(self, table: OffsetTable) -> None:
        if self.ms is not None:
            table.began[self.name] = self.ms
            table.changed(self.name, from_log=True)
        elif table.began.pop(self.name, None) is not None:
            table.changed(self.name, from_log=True)


class Uncompared(NamedTuple):
    """The keys whose offsets must still be compared with the ends of their queues.

    The offsets of all other keys are within their queues, as long as `QueueIndexSet.removed` equals `removed_queues`.
    """

    keys: set[str]
    removed_queues: int


def _put(table: dict[str, dict[int, int]], key: str, queue_id: int, offset: int | None) -> None:
    """Set the value of one queue. None removes the value, and also the key if it has no other queue."""
    if offset is not None:
        table.setdefault(key, {})[queue_id] = offset
    elif (queues := table.get(key)) is not None:
        queues.pop(queue_id, None)
        if not queues:
            del table[key]


class OffsetTable(Table):
    """The consumer offsets of one broker. `dirty` means that the whole table must be written. A change of one key calls `changed`.

    The saved state is here: offsets, pending resets, start times, rewinds and owed commits. These share their keys, one file and the
    records of the log, and a commit, a reset or a deletion changes several of them in one step. A slave copies them with `ProgressCopy`,
    which waits for the log. What is never saved has its own classes: `pulled`, `quota`, `elsewhere`, the announcements of resets.

    Invariants:

    * While a reset of a queue is pending, `query` returns it, and `commit` changes nothing.
    * Only a slave adds to `owed`, and a master has dropped all of it.
    * A deletion removes its keys from all dictionaries of `_tables` in one step.
    """

    path = PATH
    kinds = (OffsetEntry, BeganEntry)
    copied_by = RequestCode.GET_ALL_CONSUMER_OFFSET
    is_progress = True
    supplement: OffsetChanges

    def __init__(self, now_ms: Callable[[], int], soon: Callable[[], None] = lambda: None, *, elects: bool = False) -> None:
        self._now_ms = now_ms
        self.elects = elects
        self.on_back: Callable[[str, str, dict[int, int]], None] = lambda group, topic, offsets: None
        """Called when a commit or a clone has lowered offsets, and for each reset. It gets the new offsets by queue id."""
        self.on_first: Callable[[str, str, Iterable[int]], None] = lambda group, topic, queue_ids: None
        """Called when a commit or a clone gives a group its first offset in a queue."""
        self._lowered: dict[str, set[int]] = {}
        """The keys and queue ids that `end_with` has lowered, and that this broker has not written into the log."""
        self._save_soon = soon
        """Called when something changed that should not wait for the next regular write."""
        self.version = DataVersion(counter=0, state_version=0, timestamp=now_ms())
        self.table: dict[str, dict[int, int]] = {}
        """The committed offsets."""
        self.pulled = PulledOffsets()
        self.quota = OffsetQuota()
        self.unconfirmed: dict[tuple[str, int], int] = {}
        """(`topic@group`, queue id) -> the offset of a seek back that too few brokers have saved yet. A client that repeats the commit
        must wait too, although the table has the offset. Otherwise it would hear of a success that a promotion can undo."""
        self.resets: dict[str, dict[int, int]] = {}
        """Pending resets: offsets that an operator has set, and from which no consumer has pulled yet."""
        self._announcements = ResetAnnouncements()
        self.dirty = False
        self.unwritten: set[str] = set()
        """Topics and groups (`@` plus the name) that are being deleted. Their offsets are left out of the file."""
        self.slave_commits: SlaveCommits | None = None
        """None on a master."""
        self.owed: dict[str, dict[int, int]] = {}
        """On a slave: the commits that its master may not know. They are in the file too."""
        self.master_offsets: dict[str, dict[int, int]] = {}
        """On a slave: the master's offsets of a copy that waits for the local log. In memory only."""
        self.began: dict[str, int] = {}
        """Since when (ms) groups consume topics; see `since_ms`."""
        self.elsewhere = SubscribersElsewhere()
        self.provisional: dict[str, dict[int, int]] = {}
        """The queues whose start is provisional, each with the time (ms) that gave the start."""
        self.rewound: dict[str, int] = {}
        """When (ms) groups were last reset or moved back. A slave that learns of a later time drops the commits that it owes."""
        self.chosen_at: dict[str, int] = {}
        """On a master: where its log ended when an offset of the key was last chosen.

        A slave that has not read the log beyond that may hand back no commit for the key.
        """
        self.log_end: int | None = None
        """The log end that a slave's offsets were valid for, until `loading` has compared them with the queues."""
        self.touched: set[str] = set()
        """The keys that have changed since `OffsetWatch` last took this set."""
        self.needed_again: set[str] = set()
        """The topics in which a group was moved back or has subscribed, since retention last cleared this set."""
        self.uncompared: Uncompared | None = None
        """Set while an elected slave compares its offsets with the queues ahead of a promotion."""
        self.supplement = OffsetChanges(self, now_ms)

    # --- committed offsets

    def query(self, group: str, topic: str, queue_id: int) -> int | None:
        """The pending reset, or else the committed offset. None if the group never committed."""
        key = f"{topic}@{group}"
        if self.resets and (reset := self.resets.get(key, {}).get(queue_id)) is not None:
            return reset
        return None if (queues := self.table.get(key)) is None else queues.get(queue_id)

    def queues_of(self, group: str, topic: str) -> dict[int, int]:
        """The group's committed offsets in a topic, by queue id. Do not change the result."""
        return self.table.get(f"{topic}@{group}", {})

    def commit(self, group: str, topic: str, queue_id: int, offset: int, *, hand_back: bool = True, key: str = "") -> bool:
        """Record that `group` consumed up to `offset` (exclusive). Returns False, and changes nothing, if a reset is pending or the table
        is full. With `hand_back`, a slave forwards the commit to its master. `key` saves building `topic@group`."""
        key = key or f"{topic}@{group}"
        # A running consumer does not know of the operator's reset yet. Its commit of the old position would undo the reset.
        if self.resets and queue_id in self.resets.get(key, ()):
            return False
        queues = self.table.get(key)
        before = None if queues is None else queues.get(queue_id)
        if queues is None or before is None:
            if not self.quota.reserve(1, self.count):
                return False
            if queues is None:
                # A deleted group may commit before its next heartbeat. Its start time is now, and not unknown.
                self.begin(group, topic)
                queues = self.table[key] = {}
            # If a crash lost this first offset, the group would start at the queue's end, and skip what arrived meanwhile.
            self._save_soon()
            self.on_first(group, topic, (queue_id,))
        if before != offset:
            queues[queue_id] = offset
            self.changed(key, before is not None and offset > before)
            if self._watcher is not None:  # `on_change` without its call: most pulls come here
                self._watcher((OffsetEntry, key), (queue_id,), before is None)
            if self.slave_commits is not None:
                self.slave_commits.may_differ = True
                if hand_back:
                    self.owed.setdefault(key, {})[queue_id] = offset
            if before is not None and offset < before:
                self._moved_back(group, topic, {queue_id: offset})
        return True

    def _moved_back(self, group: str, topic: str, offsets: dict[int, int]) -> None:
        self.needed_again.add(topic)
        self.on_back(group, topic, offsets)

    def note_choice(self, key: str, queue_id: int, log_end: int, *, is_rewind: bool) -> None:
        """Note that a seek or a tool has set this offset, when the log ended at `log_end`.

        The offset gets a record even if it is unchanged, because that record cancels a commit that a slave owes.
        """
        if is_rewind:
            self.note_rewind(key)
        if self._watcher is not None:
            self.chosen_at[key] = log_end
        self.on_change(OffsetEntry, key, (Chosen(queue_id),))

    def note_rewind(self, key: str) -> None:
        """Record a rewind on the master. Its time always grows: after the clock is set back, slaves must still see it as new."""
        self.rewound[key] = max(self._now_ms(), self.rewound.get(key, 0) + 1)
        self.changed(key)

    def clone(self, source: str, target: str, topic: str) -> bool:
        """Give `target` the offsets `source` has committed of `topic`; False if there is no room for them."""
        queues = self.table.get(f"{topic}@{source}")
        if not queues:
            return True
        if not self.reserve_room(target, topic, queues):
            return False
        key = f"{topic}@{target}"
        former = self.queues_of(target, topic)
        self.table[key] = dict(queues)
        self.settle(key, former)
        self._save_and_log(key, former | queues)
        self.note_rewind(key)
        lowered = {queue_id: offset for queue_id, offset in queues.items() if offset < former.get(queue_id, 0)}
        self._moved_back(target, topic, lowered)
        self.on_first(target, topic, queues.keys() - former.keys())
        return True

    def count(self) -> int:
        """The number of offsets. This visits all keys."""
        return sum(map(len, self.table.values()))

    def reserve_room(self, group: str, topic: str, queues: dict[int, int]) -> bool:
        """Reserve room for these offsets. Returns False if the table is full."""
        new = len(queues.keys() - self.queues_of(group, topic).keys())
        return not new or self.quota.reserve(new, self.count)

    def end_with(self, end_of: Callable[[str, int], int | None], at_least: Offsets, only: Iterable[str] | None = None) -> Steps[int]:
        """Lower each offset that is beyond the end of its queue, in steps. Returns how many offsets were lowered.

        A power cut or a truncation has shortened the log. An offset beyond a queue's end would skip the next messages stored there. This
        concerns committed offsets, pending resets and owed commits.

        `end_of(topic, queue_id)` returns the end, or None if that is unknown. `at_least` has lower bounds of the ends, by topic and queue
        id: for an offset up to these, `end_of` is not called. `only` limits the committed offsets that are compared to these keys.
        """
        lowered = 0
        pace = Pace()
        committed = self.table if only is None else {key: self.table[key] for key in only if key in self.table}
        for table in (committed, self.resets, self.owed):
            for key, queues in list(table.items()):
                topic = key.rpartition("@")[0]
                known = at_least.get(topic, {})
                for queue_id, offset in queues.items():
                    if offset <= known.get(queue_id, 0):
                        continue
                    end = end_of(topic, queue_id)
                    if end is not None and offset > end:
                        queues[queue_id] = end  # adds no key, so the iteration is safe
                        lowered += 1
                        self._lowered.setdefault(key, set()).add(queue_id)
                if pace.due():
                    yield
        if lowered:
            self.dirty = True
        return lowered

    # --- resets

    def reset(self, group: str, topic: str, queue_id: int, offset: int) -> None:
        """Move a group: its next pull of the queue is told to go to `offset`."""
        self.reset_all(group, topic, {queue_id: offset})

    def reset_all(self, group: str, topic: str, moved: dict[int, int]) -> None:
        """Reset a group's offsets in several queues."""
        key = f"{topic}@{group}"
        self._announcements.restart(key, moved)
        for table in (self.table, self.pulled.table, self.resets):
            table.setdefault(key, {}).update(moved)
        self.settle(key, moved)
        self.note_rewind(key)
        self._save_and_log(key, moved)
        self._save_soon()
        self._moved_back(group, topic, moved)

    def reset_pending(self, group: str, topic: str, queue_id: int) -> bool:
        return queue_id in self.resets.get(f"{topic}@{group}", ())

    def tell_reset(self, group: str, topic: str, queue_id: int, at: int | None, *, only_once: bool = False) -> int | None:
        """Return the offset of the pending reset for a consumer that pulls from `at`, and count that announcement.

        Returns None if this pull completes the reset. `at` is None for a pull that is older than the reset. `only_once` is for an
        application that chooses its offsets: as at Apache, one answer completes the reset. The queue must have a pending reset.
        """
        key = f"{topic}@{group}"
        offset = self.resets[key][queue_id]
        if only_once and at is not None:
            return self.take_reset(group, topic, queue_id)
        if at is not None and self._announcements.is_completed_by(key, queue_id, reset_to=offset, pulled_from=at):
            self.take_reset(group, topic, queue_id)
            return None
        self._announcements.add(key, queue_id)
        return offset

    def end_told_reset(self, group: str, topic: str, queue_id: int) -> None:
        """End the queue's pending reset if it was announced, so that a newer choice of an offset can replace it.

        The consumer that was told of the reset may have stopped before it followed.
        """
        if self._announcements.was_announced(f"{topic}@{group}", queue_id):
            self.take_reset(group, topic, queue_id)

    def take_reset(self, group: str, topic: str, queue_id: int) -> int | None:
        """Remove and return the pending reset of a queue. None if there is none."""
        if not self.resets:
            return None
        key = f"{topic}@{group}"
        queues = self.resets.get(key)
        if queues is None:
            return None
        offset = queues.pop(queue_id, None)
        if not queues:
            del self.resets[key]
            self._announcements.forget(key)
        if offset is not None:
            self._save_and_log(key, (queue_id,))  # slaves need not send the consumer here any more
            self._save_soon()
        return offset

    # --- start times

    def since_ms(self, group: str, topic: str) -> int | None:
        """When the group began to consume the topic. 0 if the time is unknown, None if it never did."""
        key = f"{topic}@{group}"
        return self.began.get(key, 0 if key in self.table else None)

    def begin(self, group: str, topic: str, ms: int | None = None) -> None:
        """Record that the group consumes the topic since `ms`, or since now. The earliest time wins. Otherwise the group would skip new
        messages after the clock is set back. The time that another broker group has told counts too."""
        if ms is None:
            ms = self._now_ms()
        if self.elsewhere.table and (told_ms := self.elsewhere.take(f"{topic}@{group}")) is not None:
            ms = min(ms, told_ms)
        known_ms = self.since_ms(group, topic)
        is_first = known_ms is None and len(self.began) < BEGAN_MAX
        is_earlier = known_ms is not None and ms < known_ms
        if is_first or is_earlier:
            key = f"{topic}@{group}"
            self.began[key] = ms
            self.needed_again.add(topic)
            self.changed(key)
            self._save_soon()
            self.on_change(BeganEntry, key)

    def forget_start_times(self, groups: Container[str]) -> Steps[None]:
        """Make the start times of these groups unknown. They are deleted, so their offsets must keep no message in the log."""
        pace = Pace()
        for key in list(self.began):
            topic, _, group = key.rpartition("@")
            if group in groups and key in self.began:
                self.begin(group, topic, 0)
            if pace.due():
                yield

    def start_provisionally(self, group: str, topic: str, queue_id: int, offset: int, since_ms: int) -> None:
        """Start a group at the offset for `since_ms`. It may go back later, when a broker that was down knows an earlier time."""
        if self.commit(group, topic, queue_id, offset):
            self.note_provisional(f"{topic}@{group}", queue_id, since_ms)

    def note_provisional(self, key: str, queue_id: int, since_ms: int) -> None:
        """Mark the start in this queue as provisional, unless it is marked already. `since_ms` is the time that gave the start."""
        queues = self.provisional.setdefault(key, {})
        if queue_id not in queues:
            queues[queue_id] = since_ms
            self._save_and_log(key, (queue_id,))

    def settle(self, key: str, queue_ids: Iterable[int]) -> bool:
        """Make the start final in these queues: what the group has skipped there stays skipped. Returns whether one was provisional."""
        queues = self.provisional.get(key, {})
        settled = [queue_id for queue_id in dict.fromkeys(queue_ids) if queue_id in queues]
        for queue_id in settled:
            del queues[queue_id]
        if settled:
            if not queues:
                del self.provisional[key]
            self._save_and_log(key, settled)
        return bool(settled)

    # --- roles, and a slave's copy of its master's table

    def become_master(self) -> None:
        """Drop the state that only a slave needs. The committed offsets stay."""
        self.slave_commits = None
        self.supplement.log_end = None
        self.master_offsets = {}
        self.unconfirmed = {}
        if self.owed:
            # The table has these commits. Left in the file, they would be handed back when this broker is a slave again, however old.
            self.owed = {}
            self.dirty = True

    def become_slave(self) -> SlaveCommits:
        """Begin to track the commits that this slave owes, and drop what only a master needs. A second call changes nothing."""
        if self.slave_commits is None:
            self.slave_commits = SlaveCommits(self.owed, self.changed)
            self.unconfirmed = {}
            self._announcements = ResetAnnouncements()
            self.chosen_at = {}
            self.lose_master()
        return self.slave_commits

    def lose_master(self) -> None:
        """Drop a slave's pending resets. It would send their consumers to a master that is gone, and they could read nothing.

        Under elections they stay, because this slave may be the master in a moment."""
        if not self.elects:
            self.follow_resets({})

    def follow_resets(self, master: dict[str, dict[int, int]]) -> None:
        """Copy the master's pending resets to this slave."""
        if self.supplement.in_use and master != self.resets:  # a small table saves them with its next change
            self.dirty = True
        self.resets = master

    def follow_rewinds(self, master: dict[str, int]) -> Steps[None]:
        """Copy the times of the master's rewinds to this slave."""
        pace = Pace()
        for key in [key for key in self.rewound if key not in master and key not in self.table]:  # the master has forgotten the group
            del self.rewound[key]
            self.changed(key)
        for key, ms in master.items():
            self.follow_rewind(key, ms)
            if pace.due():
                yield

    def follow_rewind(self, key: str, ms: int) -> None:
        """Take the time of a rewind from the master. If the rewind is new to this slave, drop the commits that it owes for the key."""
        if ms > self.rewound.get(key, 0):
            self.rewound[key] = ms
            self.changed(key)
            # A consumer committed 100 here, and then an operator moved its group back to 10 at the master. Handed back, the 100
            # would undo that, and the group would skip the messages that it should get again.
            self.owed.pop(key, None)

    def follow_start_times(self, master: OffsetsAndResets) -> Steps[None]:
        """Copy the master's start times and provisional starts to this slave, also for groups whose offsets are not copied yet."""
        pace = Pace()
        for key in [*self.began, *master.began, *master.offset_table]:
            # The master has offsets but no time, and this slave has not copied those offsets yet. The time 0 says that the group is not
            # new. Otherwise it would start at this slave's end if the master died now, and skip its backlog.
            ms = master.began.get(key, 0 if key in master.offset_table and key not in self.table else None)
            if ms != self.began.get(key):
                if ms is None:
                    del self.began[key]
                else:
                    self.began[key] = ms
                self.changed(key)
            if pace.due():
                yield
        differs = False
        for some in in_parts(master.provisional):
            if any(queues != self.provisional.get(key) for key, queues in some.items()):
                differs = True
            yield
        if differs or len(self.provisional) != len(master.provisional):
            self.dirty = True
        self.provisional = dict(master.provisional)

    # --- finding and removing keys

    def topics_of(self, group: str) -> Steps[list[str]]:
        """The topics a group has committed offsets of, sorted."""
        mark = f"@{group}"
        keys = yield from self.select_keys(lambda some: [key for key in some if key.endswith(mark)])
        return sorted(key.removesuffix(mark) for key in keys)

    def groups_of(self, topic: str) -> Steps[list[str]]:
        """The groups that have committed offsets of a topic, sorted."""
        mark = f"{topic}@"
        keys = yield from self.select_keys(lambda some: [key for key in some if key.startswith(mark)])
        return sorted(key.removeprefix(mark) for key in keys)

    def select_keys(self, choice: Choice) -> Steps[list[str]]:
        """Return the keys that `choice` selects, in steps. `choice` gets `LOOKS_A_STEP` keys at a time."""
        keys = list(self.table)
        found = []
        for first in range(0, len(keys), LOOKS_A_STEP):
            found += choice(keys[first : first + LOOKS_A_STEP])
            yield
        return found

    def forget(self, key: str, *, as_new: bool) -> None:
        """Remove a group's offsets in a topic, and all else that the table has for the key.

        With `as_new`, the group counts as a new one when it returns. Otherwise it gets the start time 0, and so begins each queue with the
        first message.
        """
        queue_ids = list(self.table.get(key, ()))
        # The topic may be removed next, and begin at offset 0 again. So the table's file must not keep higher offsets.
        if as_new and any(self.table.get(key, {}).values()):
            self.dirty = True
        for table in self._tables():
            table.pop(key, None)
        if not as_new:
            self.began[key] = 0
        self.quota.release(len(queue_ids))
        self._save_and_log(key, queue_ids)
        # The log gets the latest change first. So a slave learns the start time before it loses the offsets, and never lacks both.
        self.on_change(BeganEntry, key)

    def removal(self, choice: Choice) -> Steps[Callable[[], None]]:
        """Prepare the removal of the keys that `choice` selects. This searches in steps, and changes nothing.

        The returned function removes all selected keys in one step, also those that were added after the search.
        """
        choices = []
        for table in self._tables():
            quick = yield from prepared(choice, table)
            choices.append(quick)
        return lambda: self._remove(choices)

    def removals(self, names: Container[str]) -> Callable[[str], Steps[Callable[[], None]]]:
        """Return a function that prepares the `removal` of one of these names. All its calls share one search.

        A name is a topic, or `@` plus a group.
        """
        searches = [KeysByName(names) for _ in self._tables()]

        def removal(name: str) -> Steps[Callable[[], None]]:
            for search, table in zip(searches, self._tables(), strict=True):
                yield from search.prepare(table)
            return lambda: self._remove([partial(search.take, name) for search in searches])

        return removal

    def _remove(self, choices: Sequence[Callable[[dict[str, Any]], list[str]]]) -> None:
        """Remove the selected keys. `choices` has one function for each dictionary of `_tables`."""
        for table, choice in zip(self._tables(), choices, strict=True):
            for key in choice(table):
                del table[key]
                self.dirty = True
                self.touched.add(key)
                self.quota.count_again()

    def _tables(self) -> tuple[dict[str, Any], ...]:
        """All dictionaries with keys `topic@group`. A deletion must clear each, or a new topic of that name would inherit the entry."""
        merged = self.slave_commits.last_merged if self.slave_commits else {}
        return (
            self.table,
            self.pulled.table,
            self.resets,
            self._announcements.counts,
            self.owed,
            merged,
            self.master_offsets,
            self.began,
            self.rewound,
            self.provisional,
            self.chosen_at,
            self.elsewhere.table,
        )

    # --- the records of the log

    def entries(self) -> Iterator[tuple[Key, Iterable[Any]]]:
        yield from (((OffsetEntry, key), set(self.table.get(key, ()))) for key in list(self.table))
        yield from (((BeganEntry, key), WHOLE) for key in list(self.began))

    def take_lowered(self) -> Iterator[tuple[Key, Iterable[Any]]]:
        """The offsets that `end_with` has lowered since the last call. They count as chosen, so that they cancel owed commits."""
        while self._lowered:
            key, queue_ids = self._lowered.popitem()
            yield (OffsetEntry, key), map(Chosen, queue_ids)

    def entries_at_start(self) -> Iterator[tuple[Key, Collection[Any]]]:
        """Each key, with the queues in which its offset is 0."""
        for key in list(self.table):
            yield (OffsetEntry, key), [queue_id for queue_id, offset in self.table.get(key, {}).items() if not offset]

    def _save_and_log(self, key: str, queue_ids: Iterable[int]) -> None:
        """Have a change of these queues saved as one that is no plain step forward, and have it written into the log."""
        self.changed(key)
        self.on_change(OffsetEntry, key, queue_ids)

    # --- the file

    def changed(self, key: str, forward: bool = False, *, from_log: bool = False) -> None:
        """Have the entries of this key saved: in the supplement if that is safe, and otherwise with the whole table.

        `forward` says that existing offsets have grown, and nothing else has changed. `from_log` says that the change comes from a record.
        """
        self.touched.add(key)
        if self.uncompared is not None:
            self.uncompared.keys.add(key)
        # Under elections, a restart applies the change from the log again, so the whole table need not be written at once. The master of a
        # manual group does not replay its own records.
        is_replayed = self.elects and (from_log or self.slave_commits is None)
        if self.supplement.in_use and (forward or is_replayed):
            self.supplement.note(key, is_jump=not forward)
        else:
            self.dirty = True

    def prepare_save(self) -> bool:
        """Whether a file must be written. This save is asked for, so any change but a step forward goes into the whole table."""
        if self.supplement.has_jumps:
            self.dirty = True
        return self.supplement.is_due()

    def files(self) -> dict[str, Callable[[bytes | None], None]]:
        return {PATH: self.load, CHANGES_PATH: self.supplement.load}

    def load(self, text: bytes | None) -> None:
        if text is not None:
            found = decode_offsets(text)
            self.table = found.offset_table
            self.resets = found.resets
            self.began = found.began
            self.log_end = found.log_end
            self.rewound = found.rewound
            self.provisional = found.provisional
            self.owed.clear()  # `slave_commits` shares it
            self.owed.update(found.owed)
            self.version = found.data_version or self.version
            self.supplement.table_loaded(found.trmq_serial)
            self.quota.at_start = self.count()

    def encode(self, log_end: Callable[[], int] | None = None) -> Iterator[bytes]:
        """The text of the file. A slave passes `log_end`, which is called after the last offset. Clears `dirty`."""
        if self.dirty or self.supplement.in_use:
            self.version = next_version(self.version, self._now_ms())
            self.dirty = False
        return self.pieces("file", log_end, self.supplement.begin_anew(self.count()))

    def pieces(
        self, reader: Literal["apache", "slave", "file"] = "apache", log_end: Callable[[], int] | None = None, serial: int | None = None
    ) -> Iterator[bytes]:
        """Encode the table in Apache's format (unquoted integer keys), `KEYS_MAX` keys at a time.

        The file and a trmq slave also get trmq's own fields, which Apache ignores. The slave gets standard JSON, which is decoded much
        faster. `log_end` is called after the last offset. `serial` ties the file to its file of changes.
        """
        complete = reader != "apache"
        quoted_keys = reader == "slave"
        parts = self._saved_parts if reader == "file" else in_parts
        yield b'{"dataVersion":' + encode_body(self.version) + b',"offsetTable":{'
        yield from joined(entries_of(parts(self.table), quoted_keys))
        for name, table in (b"resets", self.resets), (b"owed", self.owed), (b"provisional", self.provisional):
            if complete and table:
                yield b'},"%b":{' % name
                yield from joined(entries_of(parts(table), quoted_keys))
        for name, times in (b"began", self.began), (b"rewound", self.rewound):
            if complete and times:
                yield b'},"%b":{' % name
                yield from joined(msgspec.json.encode(part)[1:-1] for part in parts(times))
        end = b"}"
        if log_end is not None:
            end += b',"logEnd":%d' % log_end()
        if serial is not None:
            end += b',"trmqSerial":%d' % serial
        yield end + b"}"

    def _saved_parts(self, table: dict[str, T]) -> Iterator[dict[str, T]]:
        """`in_parts` without the topics and groups that are being deleted."""
        for part in in_parts(table):
            if self.unwritten:
                deleted = set(of_any(self.unwritten)(part))
                part = {key: part[key] for key in part if key not in deleted}
                # If the deletion fails, the keys that are left out must return to the file. Only a write of the whole table does that.
                if deleted and self.supplement.in_use:
                    self.dirty = True
            if part:
                yield part
