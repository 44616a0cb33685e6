"""Deleted topics: their records stay in the log, but must never be served again.

A deletion removes the topic, its queues and its consumer offsets. Its records stay in the log until they expire. Recovery and slaves build
queues from the log, and would bring the messages back. So the broker saves the log's end at each deletion. The topic's records below this
deletion offset are ignored. Slaves copy the deletion offsets with the topic table.

**No deletion offset is beyond the log's end when new records are stored** (`end_with_log`). Otherwise they would be ignored too. A slave
may learn of a deletion before it has that much log, and then be promoted or follow another master. A former master may truncate its log.

**The old consumer offsets leave the disk before the topic can be created again.** Otherwise a killed broker would restart with them, and
groups would skip the first new messages. Running consumers hold old offsets too. A held pull is sent to the start of the new topic, and
other pulls and commits are checked (`positions.offset_check`).

**A table that lacks a queue does not prove its removal.** The table may be older than the log. So the same file notes where the log ended
when an operator removed queues (`removal`). A new master shows every other queue that has messages.

**A purge and a topic's own time hide messages by the same rules** (`hidden_below`). The topic keeps its queues and offsets.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import takewhile

import trio
from msgspec.structs import replace

from trmq.common.record import decode_record
from trmq.errors import CorruptRecord
from trmq.log import Pull, PullStatus, Store
from trmq.log.base.cold_reads import loaded
from trmq.log.base.deleted_topics import AGED, PATH, PURGED, DeletedTopicsFile
from trmq.log.base.index_files import UNUSABLE
from trmq.message import RETRY_TOPIC
from trmq.runtime.pacing import Pace
from trmq.runtime.signals import paced
from trmq.wire.bodies import body_pieces

__all__ = ["AGED", "PATH", "PURGED", "DeletedTopics", "remove_deleted_queues"]
GROUP = "@"
"""The prefix that marks a deleted group in the table. No topic name contains it."""
QUEUES = "#"
"""Like `GROUP`, for removed queues."""
HIDING = PURGED, AGED
"""The prefixes of the entries that only hide messages."""

# Fields of a commit that a slave forwards to its master: the last deletion offsets that the slave knows.
TOPIC_DELETED = "topicDeleted"
GROUP_DELETED = "groupDeleted"


def removal(topic: str, first: int) -> str:
    """The name under which the table notes that a topic lost its queues from id `first` on."""
    return f"{QUEUES}{first}{QUEUES}{topic}"


class DeletedTopics:
    """The deletion offsets. `table` maps each topic to the log's end at its last deletion, oldest first.

    Keys with a prefix stand for other events: `GROUP` for a deleted group, `QUEUES` for removed queues, `PURGED` for a purge, and `AGED`
    for messages that have expired by the topic's own time.
    """

    def __init__(self, changed: Callable[[], None]) -> None:
        self.table: dict[str, int] = {}
        self.seen: dict[str, int] = {}
        """When (ms) this process deleted each topic. Older consumers may still hold offsets of the deleted topic."""
        self.changes = 0
        """Grows with each deletion."""
        self.turn = trio.Lock()
        """Allows one deletion at a time. Otherwise one could clear a name from `OffsetTable.unwritten` while another needs it."""
        self._changed = changed
        self.on_deletion: Callable[[str, int], None] | None = None

    def note(self, topic: str, log_end: int) -> None:
        """Record a deletion at this log offset, as the newest entry. `topic` may be any key of the table."""
        self.table.pop(topic, None)
        self.table[topic] = log_end
        self.changes += 1
        self._changed()
        if self.on_deletion is not None:
            self.on_deletion(topic, log_end)

    def heard(self, topic: str, log_end: int, now_ms: int) -> None:
        """Record a deletion that running consumers may not know yet."""
        self.note(topic, log_end)
        self.seen[topic] = max(now_ms, self.seen.get(topic, 0) + 1)

    def lower(self, name: str, log_end: int) -> None:
        """Take back a purge or an expiry, as far as it lies beyond `log_end`."""
        self.table[name] = log_end
        if not log_end:
            del self.table[name]
        self.changes += 1
        self._changed()

    def expire(self, min_phy: int) -> None:
        """Forget the oldest deletions up to `min_phy`, the new start of the log.

        This stops at the first higher offset. So the entry of a `Sweep`, which may stand behind a higher one, can stay longer.
        """
        for topic in [topic for topic, _ in takewhile(lambda deleted: deleted[1] <= min_phy, self.table.items())]:
            del self.table[topic]
            self.seen.pop(topic, None)

    def end_at(self, log_end: int) -> bool:
        """Lower the deletion offsets beyond `log_end` to it. Returns True if one changed."""
        late = [topic for topic, end in self.table.items() if end > log_end]
        self.table.update(dict.fromkeys(late, log_end))
        return bool(late)

    def removed_beyond(self, phy: int) -> dict[str, int]:
        """The entries of the topics that were deleted or purged beyond this log offset."""
        return {name: end for name, end in self.table.items() if end > phy and not name.startswith((GROUP, QUEUES, AGED))}

    def covers(self, topic: str, phy: int) -> bool:
        """Whether the record at `phy` was stored before the topic was deleted."""
        return phy < self.table.get(topic, 0)

    def covers_offsets(self, key: str, phy: int) -> bool:
        """Whether the offsets of `topic@group` were deleted after the record at `phy`."""
        topic, _, group = key.rpartition("@")
        return self.covers(topic, phy) or self.covers(GROUP + group, phy)

    def hidden_below(self, topic: str) -> int:
        """The log offset below which the topic's messages were purged or have expired."""
        return max(self.table.get(PURGED + topic, 0), self.table.get(AGED + topic, 0))

    def with_hidden_messages(self) -> set[str]:
        """The topics that have purged or expired messages."""
        return {name[1:] for name in self.table if name.startswith(HIDING)}

    def drops_retry(self, topic: str, phy: int) -> bool:
        """Whether a message of `topic` that was given back at `phy` is void. A retry has its own age, so only a purge drops it too."""
        return self.covers(topic, phy) or self.covers(PURGED + topic, phy)

    def removals(self) -> dict[str, list[tuple[int, int]]]:
        """Topic -> the first queue id and the log's end of each `removal`."""
        found: dict[str, list[tuple[int, int]]] = {}
        for name, end in self.table.items():
            if name.startswith(QUEUES):
                first, _, topic = name[1:].partition(QUEUES)
                found.setdefault(topic, []).append((_number(first), end))
        return found

    def known(self, topic: str, group: str, min_phy: int) -> dict[str, str]:
        """The fields that a slave adds to a commit that it forwards: the last deletion offsets of topic and group, at least `min_phy`."""
        names = {TOPIC_DELETED: topic, GROUP_DELETED: f"{GROUP}{group}"}
        return {field: str(max(min_phy, self.table.get(name, 0))) for field, name in names.items()}

    @property
    def latest(self) -> int:
        """The log offset of the latest deletion."""
        return next(reversed(self.table.values()), 0)

    def knows(self, said: Mapping[str, str], topic: str, group: str) -> bool:
        """Whether the slave knew the last deletions of topic and group. If not, its commit may be older than one of them."""
        return all(_number(said.get(field, "")) >= int(last) for field, last in self.known(topic, group, 0).items())

    def encode(self) -> Iterator[bytes]:
        """The file's text."""
        return body_pieces(DeletedTopicsFile(self.table))


def _number(text: str) -> int:
    return int(text) if text.isdecimal() and len(text) < 20 else 0


def _only_origin(properties: memoryview) -> dict[str, str]:
    """Decode only RETRY_TOPIC, because a message may have thousands of properties."""
    _, found, rest = (b"\x02" + properties).rpartition(f"\x02{RETRY_TOPIC}\x01".encode())
    return {RETRY_TOPIC: rest.partition(b"\x02")[0].decode("utf-8", "replace")} if found else {}


def without_deleted(pull: Pull, deleted: DeletedTopics) -> Pull:
    """Filter a pull of a retry topic: drop the messages whose original topic was deleted or purged after they were sent back."""
    kept: list[memoryview] = []
    for view in pull.slices:
        at = 0
        while at < len(view):
            try:
                message = decode_record(view, at, check_crc=False, read_properties=_only_origin)
            except CorruptRecord:  # the consumer reports the damage
                kept.append(view[at:])
                break
            if not deleted.drops_retry(message.properties.get(RETRY_TOPIC, ""), message.phy_offset):
                kept.append(view[at : at + message.size])
            at += message.size
    if sum(map(len, kept)) == pull.size:
        return pull
    status = pull.status if kept else PullStatus.NO_MATCHED_MESSAGE
    return replace(pull, status=status, slices=kept, size=sum(map(len, kept)), count=len(kept))


async def remove_deleted_queues(store: Store, deleted: Mapping[str, int]) -> None:
    """Remove the units of deleted topics, and the queues that have no other units.

    `deleted` maps each topic to its deletion offset. A slave may index new messages of the topic between two steps, so each queue is
    checked in the step that removes it.
    """
    pace = Pace()
    for topic, ids in store.indexes.of_topics(deleted).items():
        is_former = partial(_is_former, store, topic, end=deleted[topic])
        only_former = True
        async for queue_id in paced(ids, pace):  # opens them
            only_former &= await loaded(store.disk, partial(is_former, queue_id))
        if only_former and all(is_former(queue_id) for _, queue_id in store.indexes.of_topic(topic)):
            store.delete_topic(topic)
            continue
        async for queue_id in paced(ids, pace):
            if await loaded(store.disk, partial(is_former, queue_id)):
                store.delete_queue(topic, queue_id)


def _is_former(store: Store, topic: str, queue_id: int, end: int) -> bool:
    """Whether the whole queue is below log offset `end`. If not, drop its units below `end`."""
    with suppress(*UNUSABLE):  # a damaged queue is left for the operator
        queue = store.queue(topic, queue_id)
        if queue is None or queue.end_phy <= end:
            return True
        queue.correct_min(end)
    return False
