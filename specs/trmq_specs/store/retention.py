"""# Retention and full disks

A commit log that only grows would fill any disk. The broker therefore keeps messages for `fileReservedTime` (72 hours by default), and then
deletes whole *segments* (the files of the commit log), oldest first. The broker deletes them during the hour of the day that is set in
`deleteWhen`, or at any hour while disk usage is above `diskMaxUsedSpaceRatio`. It never deletes the newest segment. A segment expires by
the age of its *messages*, not by the file's modification time. A topic can also have a retention rule of its own, which the page
`topic_retention` describes.

If disk usage is above `diskSpaceCleanForciblyRatio`, the broker deletes the oldest segments (files of the commit log) even before they
expire, because it is more important that the broker keeps running than that it keeps its oldest messages. `cleanFileForciblyEnable=false`
turns that off. If disk usage is above `diskSpaceWarningLevelRatio`, the broker refuses sends with an error which makes clear that the
message was not stored, and producers use another broker. Consumers can still read. A slave deletes only the segments that its master has
deleted, with one exception: if for one minute it has had no master and too little free disk space to take part in an election (a new master
must be able to write), it may delete its oldest segment. A slave stops copying when its own disk is nearly full. Before a master deletes a
segment, it copies the scheduled messages that still wait in that segment. The broker logs each deletion of messages that have not expired
or were not read.

Setting the wall clock forward does not make a message older: the broker measures the age of earlier messages by the clock as it was before
the change, also after a restart. A message ages only while the broker runs, because the broker could measure its own downtime only with the
wall clock. The broker keeps data that a connected slave is about to copy until the slave has copied it, and keeps a delayed message until
it is delivered. It may delete both if the disk is too full.

This specification is based on four articles about RocketMQ. The articles do not cover retention; their promises for a message end when
retention deletes it. This page is based on the classes `CleanCommitLogService` and `CleanConsumeQueueService` in Apache RocketMQ's source
code, and on the description of Apache RocketMQ in ref:store#8: "It never deletes the last segment, and it stops at the first segment that
has not expired."

**Not promised**:

- trmq does not promise to delete an expired message at a certain time. The broker deletes the message's segment (its file of the commit
  log) only in the hour `deleteWhen` or while disk usage is above `diskMaxUsedSpaceRatio`, after the segment's other messages have expired,
  and when a newer segment exists. Any downtime of the broker delays the deletion further.
- If a broker's disk is too full, a message that is owed to nobody (P-OWED-1) may be deleted before its retention time is over.
- A slave may delete its oldest segment (file of the commit log) if, for one minute, it has had no master and not enough free disk space to
  take part in an election. Its own tables must show that the segment's messages are finished. The slave deletes only its own copy of them.
- An expired message may or may not still be readable.
- Disk usage may rise above the configured limits.
"""

from __future__ import annotations

from collections.abc import Iterator

from trmq_specs.clause import Witnesses, clause
from trmq_specs.history import Event, History, PullAnswered, PutAccepted, PutRefused, QueueName, RetentionRan, StoreSnapshot

CLEANING = "org.apache.rocketmq.store.DefaultMessageStore$CleanCommitLogService"
QUEUES = "org.apache.rocketmq.store.DefaultMessageStore$CleanConsumeQueueService"


class Segments:
    """Model: a list of segments (files of the commit log) with their messages. New messages are appended at the end of the list, and
    retention deletes segments from its front."""

    def __init__(self) -> None:
        self.messages: dict[str, PutAccepted] = {}
        self.ends: dict[QueueName, int] = {}  # queue → its next offset
        self.size = 1  # the size of a segment; the first snapshot sets it

    def step(self, event: Event) -> None:
        match event:
            case PutAccepted(id=id, queue=queue):
                self.messages[id] = event
                self.ends[queue] = event.queue_offset + 1
            case PutRefused(id=id) if id in self.messages:
                gone = self.messages.pop(id)
                self.ends[gone.queue] = min(self.ends[gone.queue], gone.queue_offset)
            case StoreSnapshot(final=True):
                self.size = event.segment_size
                found = [PutAccepted(r.id, r.queue, r.queue_offset, r.position, r.size, store_ms=r.store_ms) for r in event.records]
                self.messages = {put.id: put for put in found}
                self.ends = {queue: state.max_offset for queue, state in event.queues.items()}
            case RetentionRan(after=after) if after:
                self.messages = {id: put for id, put in self.messages.items() if put.phy_offset >= after[0]}

    def first(self, queue: QueueName) -> int:
        """The offset of a queue's first retained message, or the queue's end."""
        kept = [put.queue_offset for put in self.messages.values() if put.queue == queue]
        return min(kept, default=self.ends.get(queue, 0))

    def times(self, base: int) -> list[int]:
        """The store times of the messages in the segment that begins at the log offset `base`."""
        return [put.store_ms for put in self.messages.values() if put.phy_offset // self.size * self.size == base]


def rounds(history: History) -> Iterator[tuple[RetentionRan, Segments]]:
    """Yields each round of retention with the segments before it."""
    segments = Segments()
    for event in history.events:
        if isinstance(event, RetentionRan):
            yield event, segments
        segments.step(event)


def expired(event: RetentionRan, times: list[int]) -> bool:
    """Whether all these store times are at least the retention time old in this round."""
    return all(event.now_ms - stored >= event.keep_ms for stored in times)


@clause(
    "P-CLEAN-1",
    "Retention deletes only whole segments (files of the commit log), oldest first, and never the newest segment. After a deletion, each "
    "queue begins at its first remaining message. If a consumer pulls from a lower offset, the broker redirects it to that first "
    "message. Exception: if a consumer pulls from a slave at an offset below the queue's first message, the slave does not move the "
    "consumer forward to that message. If the slave is connected to a master, the consumer pulls from the master instead. Otherwise the "
    "consumer gets no messages from that queue until a master is back (P-SLV-5 has one exception, for purged or expired messages).",
    source=f"{CLEANING}; {QUEUES}",
    mutants=("deletes_the_last_segment", "newest_go_first", "min_not_moved", "below_the_beginning_is_empty"),
)
def takes_from_the_front(history: History) -> Witnesses:
    segments = Segments()
    for event in history.events:
        if isinstance(event, PullAnswered) and event.asked < event.min_offset:
            yield event, (event.code, event.next) == ("MOVED", event.min_offset)
        segments.step(event)
        if isinstance(event, RetentionRan) and event.before:
            # The old segments that remain. Segments that were added during the round are left out.
            left = tuple(base for base in event.after if base <= event.before[-1])
            yield event, left == event.before[len(event.before) - len(left) :] and event.before[-1] in left
            for queue, begins in event.mins.items():
                yield (queue, event), begins == segments.first(queue)


@clause(
    "P-CLEAN-2",
    "While disk usage is above the limit (diskSpaceWarningLevelRatio), the broker refuses new messages but still serves reads. When there "
    "is space again, the broker accepts new messages without a restart. The disk usage that counts is the one that the broker measured in "
    "its latest round of retention (its periodic cleanup) since startup. Exception: while a broker refuses producers' messages because of "
    "its disk usage, it may still write records of its own, such as the copies of scheduled messages, and it accepts retries and dead "
    "letters. Exception: a slave goes on copying its master's commit log until its own disk usage is halfway between "
    "diskSpaceWarningLevelRatio and 100%.",
    source="ref:ha-semantics#P-CLEAN-2; org.apache.rocketmq.store.RunningFlags#isWriteable",
    faults=("disk-full",),
    mutants=("full_disk_ignored", "full_disk_stops_readers", "full_for_good"),
)
def full_disk_refuses_puts_only(history: History) -> Witnesses:
    full: RetentionRan | None = None  # the last measurement of disk usage
    for event in history.events:
        if isinstance(event, StoreSnapshot):
            full = None
        elif isinstance(event, RetentionRan):
            full = event
        elif full is None:
            continue
        elif isinstance(event, PutAccepted):
            yield event, full.used <= full.refuse_above
        # Only a refusal because of the usage limit is judged. A put may be refused for other reasons.
        elif isinstance(event, PutRefused) and "% full" in event.why:
            yield event, full.used > full.refuse_above
        elif isinstance(event, PullAnswered) and full.used > full.refuse_above and event.min_offset <= event.asked < event.max_offset:
            yield event, event.code == "FOUND"


@clause(
    "P-CLEAN-3",
    "The broker deletes no message before it expires (is older than fileReservedTime), unless its disk or a slave's is so full that "
    "it must delete finished messages (usage above diskSpaceCleanForciblyRatio, or above diskSpaceWarningLevelRatio if that is "
    "lower). Exception: a message stays in the commit log but becomes unreadable before fileReservedTime is over, if an operator purges "
    "its topic, or if the topic has a shorter retention time of its own (P-KEEP-3, P-KEEP-5).",
    source="ref:store#8: fileReservedTime",
    mutants=("goes_an_hour_early", "any_pressure_takes_the_oldest"),
    upstream="uses the file's modification time, so copying a data directory resets the age of its messages (ref:store#S23)",
)
def nothing_goes_too_early(history: History) -> Witnesses:
    for event, segments in rounds(history):
        for base in set(event.before) - set(event.after):
            yield (base, event), event.used > event.force_above or expired(event, segments.times(base))


@clause(
    "P-CLEAN-4",
    "The broker deletes a segment (a file of the commit log) once all its messages and the first message of the next segment have expired "
    "(are older than fileReservedTime). The deletion happens in the next round of retention (the periodic cleanup) during the hour "
    "deleteWhen, or as soon as the disk is too full to wait for that hour (usage above diskMaxUsedSpaceRatio). One round deletes at most "
    "ten segments. Exception: the broker keeps an expired segment (file of the commit log) while it is still needed: by owed messages "
    "(P-OWED-1), by a topic's own retention rule (P-KEEP-1, P-KEEP-2), by a slave that is about to copy it, by a compaction topic, or by "
    "a delayed message, a scheduled message or an open transaction that waits in it. Exception: a slave deletes an expired segment (file "
    "of the commit log) only after its master has deleted that segment.",
    source="ref:store#8: deleteWhen, deleteFileBatchMax",
    kind="eventually",
    mutants=("nothing_expires", "waits_for_the_hour", "any_hour_will_do"),
)
def the_old_goes(history: History) -> Witnesses:
    for event, segments in rounds(history):
        deleted = len(set(event.before) - set(event.after))
        if deleted:
            yield event, deleted <= event.most
        # It is not the hour for deleting, and the disk has room. Then only a forced deletion may remove a segment.
        if not (event.due or event.used > event.due_above):
            yield event, event.used > event.force_above or deleted == 0
            continue
        # Count the segments that must go. A segment must go if the first message of the segment behind it has expired.
        due = 0
        for behind in event.before[1:]:
            first = min(segments.times(behind), default=None)
            if first is None or event.now_ms - first < event.keep_ms:
                break
            due += 1
        if due:
            yield event, deleted >= min(due, event.most)
