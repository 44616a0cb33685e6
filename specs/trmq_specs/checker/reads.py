"""The history checker's rules about messages read from queues and logs: H3 to H6, and H10."""

from __future__ import annotations

from collections import Counter

from trmq_specs.ha_transfer import agree
from trmq_specs.history import FinalRead, LogSnapshot, QueueName, QueueRead

from .cluster import Cluster
from .promises import Promises
from .queues import SYSTEM_TOPICS, Queue
from .report import Report
from .sends import Sends


class Reads:
    """Compares every message that is read with the sends and with earlier reads."""

    def __init__(self, report: Report, cluster: Cluster, promises: Promises, sends: Sends) -> None:
        self.report = report
        self.cluster = cluster
        self.promises = promises
        self.sends = sends
        self.witnesses = report.witnesses
        self.shown: set[str] = set()  # the ids that were found stored or were delivered
        self.snapshots: dict[str, LogSnapshot] = {}  # node → its latest snapshot
        self.found_at_end: FinalRead | None = None

    def check_sent(self, id: str, group: str | None, where: str, *place: object) -> None:
        """Checks that a message of this broker group (None: of any) was sent. `where` is a format string for `place`."""
        self.shown.add(id)
        self.witnesses["H3"] += 1
        corrupted = bool(self.cluster.corrupted_groups) if group is None else group in self.cluster.corrupted_groups
        if id not in self.sends.attempts and not corrupted:  # a record's CRC covers its body, not its id
            self.report.add("H3", f"message {id} was {where.format(*place)}, but no producer had sent it")

    def check_stable(self, queue: Queue, offset: int, id: str, since: int | None = None) -> None:
        """H5: record `id` at an offset, and check that no other message was there before, unless faults excuse its loss.

        `since` is the number of faults when it was certainly there; None means now.
        """
        self.witnesses["H5"] += 1
        before = queue.seen.get(offset)
        if before is None or before[0] != id:
            # In a corrupted log, an id that was never sent may be the damaged id of the same message.
            altered = (
                {before[0], id} - self.sends.attempts.keys() if before is not None and queue.group in self.cluster.corrupted_groups else ()
            )
            # The broker itself writes the due copy of a delayed message, and the records of system topics. No SEND_OK covers them.
            later = before is not None and (before[0] in self.sends.delayed or queue.name[0].startswith(SYSTEM_TOPICS))
            if before is not None and not altered and not self.promises.excused(before[0], queue, offset, before[1], later=later):
                self.report.add("H5", f"offset {offset} of queue {queue} contained message {before[0]}, but now contains message {id}")
            queue.seen[offset] = (id, len(self.cluster.faults.get(queue.group, ())) if since is None else since)

    def check_copies(self, id: str, count: int, where: str) -> None:
        """H4: check that a message with `count` copies was sent at least as often. `where` is for the text of the violation."""
        if count > 1 and id in self.sends.attempts:  # a message that was never sent is a phantom (rule H3)
            sent = max(1, self.sends.attempts[id])
            if id in self.sends.delayed:
                return  # its broker may have died before it recorded the delivery (P-DUP-4, P-DUP-R4)
            self.witnesses["H4"] += 1
            if count > sent:
                self.report.add("H4", f"message {id} is stored {count} times in {where}, but was sent only {sent} times")

    def queue_read(self, event: QueueRead) -> None:
        """Keep the final contents of a queue, and check each of its messages (H3, H5)."""
        queue = self.cluster.queues[event.group, event.queue]
        queue.start = event.start
        queue.final = dict(enumerate(event.ids, event.start))
        for offset, id in queue.final.items():
            self.check_sent(id, event.group, "read from queue {} at offset {}", queue, offset)
            self.check_stable(queue, offset, id)

    def final_read(self, event: FinalRead) -> None:
        self.found_at_end = event
        for id in event.ids:
            self.check_sent(id, None, "read at the end of the run")

    def log_snapshot(self, event: LogSnapshot) -> None:
        self.snapshots[event.node] = event
        self._check_records(event)
        self._compare_replicas(event)

    def _check_records(self, event: LogSnapshot) -> None:
        """Check one log: each message was sent (H3), none is there too often (H4), and no queue has a gap (H6)."""
        ends: dict[QueueName, int] = {}
        copies: Counter[str] = Counter()
        self.witnesses["H6"] += len(event.records)
        for record in event.records:
            if not record.queue[0].startswith(SYSTEM_TOPICS):
                self.check_sent(record.id, event.group, "stored by broker {} at log offset {}", event.node, record.phy_offset)
                copies[record.id] += 1
            expected = ends.get(record.queue, record.queue_offset)
            if record.queue_offset != expected:
                self.report.add(
                    "H6",
                    f"the commit log of broker {event.node} has offset {record.queue_offset} of queue {record.queue} "
                    f"where offset {expected} should follow",
                )
            ends[record.queue] = record.queue_offset + 1
        for id, count in copies.items():
            self.check_copies(id, count, event.node)

    def _compare_replicas(self, event: LogSnapshot) -> None:
        """H10: compare this log with that of its master or of each slave that it serves, if both snapshots are of the same moment."""
        for link in [self.cluster.sessions[session] for session in sorted(self.cluster.served)]:
            one = self.snapshots.get(link.master)
            other = self.snapshots.get(link.slave)
            if event.node in (link.master, link.slave) and one and other and one.moment == other.moment:
                if self.cluster.copies.corrupted.intersection((link.master, link.slave)):
                    continue  # replication is not to blame for corrupted bytes
                self.witnesses["H10"] += 1
                if not agree(one, other):
                    self.report.add(
                        "H10", f"the commit logs of {link.master} and its slave {link.slave} differ in the range that both contain"
                    )
