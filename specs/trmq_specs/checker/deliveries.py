"""The history checker's rules about deliveries to consumer groups: H6 (no skip), H7 (order) and H8 (no repeat without a reason).

Here `who` is a consumer group, `group` a broker group, and `line` a consumer group's progress in one queue.
"""

from __future__ import annotations

from collections import Counter

from trmq_specs.history import (
    ConsumerJoined,
    ConsumerLeft,
    GroupRebalanced,
    MessageDelivered,
    MessageHandled,
    NodeStopped,
    OffsetAnswered,
    OffsetCommitted,
    QueuesAssigned,
)

from .cluster import Cluster
from .queues import SYSTEM_TOPICS, GroupProgress, Queue
from .reads import Reads
from .report import Report
from .sends import Sends


class Deliveries:
    """Follows each consumer group through each queue."""

    def __init__(self, report: Report, cluster: Cluster, sends: Sends, reads: Reads) -> None:
        self.report = report
        self.cluster = cluster
        self.sends = sends
        self.reads = reads
        self.witnesses = report.witnesses
        self.reasons: Counter[str] = Counter()  # consumer group → the number of its rebalances
        self.had: dict[str, set[str]] = {}  # consumer group → the ids that it has got

    def delivered(self, event: MessageDelivered) -> None:
        """Check one delivery, and advance the consumer group's progress in its queue."""
        queue = self.cluster.queues[event.group, event.queue]
        offset = event.queue_offset
        who = event.consumer_group
        self.reads.check_sent(event.id, event.group, "delivered to consumer {} from queue {} at offset {}", event.consumer, queue, offset)
        self.had.setdefault(who, set()).add(event.id)
        self.reads.check_stable(queue, offset, event.id, self.pulled_before(event))
        line = queue.lines.get(who)
        if line is None:
            line = queue.lines[who] = GroupProgress(offset, self.reasons_for(who, queue.group))
        self.witnesses["H6"] += 1
        self.witnesses["H7"] += 1
        if offset > line.next and queue.group not in self.cluster.corrupted_groups:  # damaged records are skipped
            self.report.add("H6", f"consumer group {who} received offset {offset} of queue {queue}, but skipped offset {line.next}")
        # A retry that comes from no retry topic is the member's own: in an orderly group, or after a failed send-back (P-RTY-2). In the
        # second case it may come out of order.
        alone = event.times > 0 and not queue.name[0].startswith(SYSTEM_TOPICS)
        if offset < line.next and not alone:
            self.check_redelivery(line, queue, event)
        line.step(event.consumer, offset, alone=alone)

    def pulled_before(self, event: MessageDelivered) -> int | None:
        """The number of faults before the first broker stop after the send. A consumer may have cached the message since then.

        None if no broker of the group has stopped since the send, or if the send is unknown.
        """
        attempt = self.sends.tries.get((event.id, event.group))
        faults = self.cluster.faults.get(event.group, [])
        first = len(faults) if attempt is None else attempt.faults
        return next((number for number in range(first, len(faults)) if isinstance(faults[number][0], NodeStopped)), None)

    def check_redelivery(self, line: GroupProgress, queue: Queue, event: MessageDelivered) -> None:
        """Check a delivery below the group's position: it must keep the order (H7), and a committed message needs a reason (H8)."""
        offset = event.queue_offset
        who = event.consumer_group
        happened = self.reasons_for(who, queue.group) > line.reasons
        if not line.may_return(event.consumer, offset, happened=happened):
            said = f"its previous offset was {line.latest(event.consumer)}, and its highest offset so far was {line.next - 1}"
            self.report.add("H7", f"consumer group {who} received offset {offset} of queue {queue} out of order: {said}")
        self.witnesses["H8"] += 1
        # There is no violation if a broker has told this member to start at or below this offset.
        if offset < line.committed and not happened and offset < queue.told.get((who, event.consumer), offset + 1):
            said = f"although it had committed offset {line.committed}, and there was no fault or rebalance since then"
            self.report.add("H8", f"consumer group {who} received offset {offset} of queue {queue} again, {said}")

    def reasons_for(self, who: str, group: str) -> int:
        """Counts the rebalances and faults that can cause a redelivery."""
        return self.reasons[who] + len(self.cluster.faults.get(group, ()))

    def committed(self, event: OffsetCommitted) -> None:
        """Record a commit. Only later faults and rebalances excuse a redelivery below it."""
        queue = self.cluster.queues[event.group, event.queue]
        if (event.consumer_group, event.client) in queue.told:  # this member continues from its commit, regardless of the others
            queue.told[event.consumer_group, event.client] = event.offset
        line = queue.lines.get(event.consumer_group)
        if line is not None:
            line.committed = event.offset
            line.reasons = self.reasons_for(event.consumer_group, event.group)

    def offset_answered(self, event: OffsetAnswered) -> None:
        """Records the broker's answer. Other clauses check whether it is correct."""
        queue = self.cluster.queues[event.group, event.queue]
        queue.told[event.consumer_group, event.client] = event.offset
        if event.consumer_group in queue.lines:
            queue.lines[event.consumer_group].asked_again(event.client, event.offset)

    def handled(self, event: MessageHandled) -> None:
        """Note a failed message, because its member may retry it out of order."""
        line = self.cluster.queues[event.group, event.queue].lines.get(event.consumer_group)
        if line is not None and not event.good:
            line.failed.add((event.consumer, event.queue_offset))

    def rebalanced(self, event: GroupRebalanced | ConsumerJoined | ConsumerLeft | QueuesAssigned) -> None:
        self.reasons[event.consumer_group] += 1
