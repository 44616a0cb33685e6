"""The history checker's last step, after all events: the rules that need the whole history. These are H1 to H4, and H8."""

from __future__ import annotations

from collections import Counter

from .cluster import Cluster
from .deliveries import Deliveries
from .promises import Promises
from .queues import Queue
from .reads import Reads
from .report import Report
from .sends import Sends


class FinalCheck:
    """Compares the final contents of the queues with all sends and deliveries."""

    def __init__(self, report: Report, cluster: Cluster, promises: Promises, sends: Sends, reads: Reads, deliveries: Deliveries) -> None:
        self.report = report
        self.cluster = cluster
        self.promises = promises
        self.sends = sends
        self.reads = reads
        self.deliveries = deliveries
        self.witnesses = report.witnesses
        self.places: dict[str, list[tuple[Queue, int]]] = {}  # id → the queues and offsets that hold it at the end

    def run(self) -> Report:
        """Add the violations of these rules to the report, and return it.

        The final contents come from the `FinalRead` if there is one, and otherwise from the queues that a client has read.
        """
        if self.reads.found_at_end is not None:
            self._logs_of_masters()
        read = [queue for queue in self.cluster.queues.values() if queue.final is not None]
        copies: Counter[str] = Counter()
        for queue in read:
            copies.update((queue.final or {}).values())
        if self.reads.found_at_end is not None:
            copies = Counter(self.reads.found_at_end.ids)
        for id, count in copies.items():
            self.reads.check_copies(id, count, "all commit logs together")
        for id in sorted(self.sends.failed & self.reads.shown):
            self.report.add("H3", f"message {id} is stored, although its producer got an error which means that it was not stored")
        # Without any read at the end, every message would seem lost.
        if read or self.reads.found_at_end is not None:
            self._nothing_is_lost(copies)
        for queue in read:
            self._places_are_true(queue)
        self._all_is_delivered(copies)
        return self.report

    def _logs_of_masters(self) -> None:
        """Uses the last snapshot of each master's log like a final read of its queues."""
        last = max((look.moment for look in self.reads.snapshots.values()), default=0)
        for group, master in self.cluster.masters.items():
            look = self.reads.snapshots.get(master.node)
            if look is not None and look.moment == last and master.node not in self.cluster.down:
                for record in look.records:
                    queue = self.cluster.queues[group, record.queue]
                    self.reads.check_stable(queue, record.queue_offset, record.id)
                    self.places.setdefault(record.id, []).append((queue, record.queue_offset))
                    self._check_place(queue, record.queue_offset, record.id)

    def _check_place(self, queue: Queue, offset: int, id: str) -> None:
        """H2: if an answer named this offset, the message `id` that is there must be the answered one, unless faults excuse its loss."""
        named = queue.placed.get(offset)
        if named is not None:
            self.witnesses["H2"] += 1
            if named != id and not self.promises.excused(named, queue, offset, 0, everywhere=True):
                self.report.add("H2", f"message {named} was acknowledged at offset {offset} of queue {queue}, but message {id} is there")

    def _places_are_true(self, queue: Queue) -> None:
        """Check H2 for each message of a queue that a client has read at the end, and note its place."""
        for offset, id in (queue.final or {}).items():
            self._check_place(queue, offset, id)
            self.places.setdefault(id, []).append((queue, offset))

    def _nothing_is_lost(self, there: Counter[str]) -> None:
        """H1: each acknowledged message is among the ids `there`, unless it has expired or faults allow its loss."""
        for cohort in self.promises.cohorts:
            group = cohort.debt.master.group
            standing = cohort.standing(self.cluster.faults.get(group, []))
            self.report.owed += len(cohort.ids)
            self.report.promised += standing
            self.witnesses["H1"] += len(cohort.ids)
            for number, id in enumerate(cohort.ids):
                if id in there or self._expired(id, group):
                    continue
                if number >= standing:
                    self.report.lost += 1
                if number < standing:
                    said = f"broker {cohort.debt.told.node} answered message {id} with SEND_OK at time {cohort.times[number]:.3f}"
                    self.report.add("H1", f"{said}, but the message is lost, and none of the faults in this run excuses that loss")

    def _expired(self, id: str, group: str) -> bool:
        """Whether retention has removed the message's offset."""
        attempt = self.sends.tries.get((id, group))
        return attempt is not None and attempt.queue is not None and 0 <= attempt.offset < attempt.queue.start

    def _all_is_delivered(self, there: Counter[str]) -> None:
        """H8: each consumer group that had time to drain its topic has got every message that is `there` in that topic."""
        for rest in self.sends.drains:
            had = self.deliveries.had.get(rest.consumer_group, set())
            topics = self._ids_of(rest.topic)
            for id in there:
                if topics is None or id in topics:
                    self.witnesses["H8"] += 1
                    if id not in had and not self._passed(id, rest.consumer_group):
                        self.report.add("H8", f"message {id} is readable, but consumer group {rest.consumer_group} never received it")

    def _passed(self, id: str, who: str) -> bool:
        """Whether the group got another, now lost message at this offset, or the message may lie behind a corrupted record."""
        corrupted = self.cluster.corrupted_groups
        return (bool(corrupted) and id not in self.sends.attempts) or any(
            queue.group in corrupted or (who in queue.lines and offset in queue.lines[who].given)
            for queue, offset in self.places.get(id, ())
        )

    def _ids_of(self, topic: str) -> set[str] | None:
        """The ids in the queues of this topic that a client has read at the end. None if it has read none of these queues."""
        read = [queue for queue in self.cluster.queues.values() if queue.final is not None and queue.name[0] == topic]
        return {id for queue in read for id in (queue.final or {}).values()} if read else None
