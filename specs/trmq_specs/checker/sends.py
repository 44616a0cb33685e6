"""The history checker's rules about sends and their answers: H2, H4, H7 and H9."""

from __future__ import annotations

from trmq_specs.history import (
    LATE,
    AnswerReceived,
    BrokerStarted,
    DelayRequested,
    SendAnswered,
    SendAttempted,
    SendFinished,
    SendReceived,
    TopicDrained,
)

from .cluster import Cluster
from .promises import Promises
from .queues import Queue
from .report import Report

GOOD = frozenset({"OK", *LATE})
"""The answers that count as a success. Only SEND_OK also promises copies."""


class Attempt:
    """The sends of one message to one broker group: their queue (None: several), and its `front` at the first attempt."""

    __slots__ = ("faults", "front", "offset", "queue")

    def __init__(self, queue: Queue | None, front: tuple[int, str, int] | None, faults: int) -> None:
        self.queue = queue
        self.front = front
        self.faults = faults  # the number of the group's faults before the first attempt
        self.offset = -1  # the queue offset that SEND_OK named; -1 before that


class Sends:
    """Records the attempts of each message and checks its answers."""

    def __init__(self, report: Report, cluster: Cluster, promises: Promises) -> None:
        self.report = report
        self.cluster = cluster
        self.promises = promises
        self.witnesses = report.witnesses
        self.attempts: dict[str, int] = {}  # id → the number of its attempts at all broker groups
        self.tries: dict[tuple[str, str], Attempt] = {}  # by (id, broker group)
        self.good: set[str] = set()  # the ids whose producer got a success
        self.failed: set[str] = set()  # the ids whose producer got a definite failure
        self.unwaited: set[tuple[str, str]] = set()  # (id, node) of the sends with WAIT=false
        self.delayed: set[str] = set()
        self.drains: list[TopicDrained] = []  # since the last send

    def attempted(self, event: SendAttempted) -> None:
        """Record an attempt, and check that it follows no success (H4)."""
        id = event.id
        self.drains.clear()  # the run goes on, so the consumers have not yet had time for all messages
        self.attempts[id] = self.attempts.get(id, 0) + 1
        self.witnesses["H4"] += 1
        if id in self.good:
            self.report.add("H4", f"message {id} was sent again after an earlier attempt had been answered with success")
        queue = self.cluster.queues[event.group, (event.topic, event.queue_id)]
        before = self.tries.get((id, event.group))
        if before is None:
            self.tries[id, event.group] = Attempt(queue, queue.front, len(self.cluster.faults.get(event.group, ())))
        elif before.queue is not queue:
            before.queue = None

    def received(self, event: SendReceived) -> None:
        self.attempts.setdefault(event.id, 0)  # proves the send if the history lacks the producer's events
        if not event.wait:
            self.unwaited.add((event.id, event.node))

    def answered(self, event: SendAnswered) -> None:
        """Check that a SEND_OK comes from the running master (H9), and record its promise and its position."""
        server = self.cluster.serving.get(event.node)
        if server is None or event.status != "OK":
            return
        master = self.cluster.masters.get(server.group)
        self.witnesses["H9"] += 1
        if master is None or master.node != event.node or event.node in self.cluster.down:
            who = master.node if master is not None and master.node != event.node else "down"
            said = f"broker {event.node} answered message {event.id} with SEND_OK at time {event.at:.3f}"
            self.report.add("H9", f"{said}, although the master of broker group {server.group} is {who}")
        self.promises.add(event, server, (event.id, event.node) not in self.unwaited)
        attempt = self.tries.get((event.id, server.group))
        if attempt is not None and attempt.queue is not None and event.queue_offset >= 0:
            self.place(event.id, attempt.queue, event.queue_offset, attempt)

    def answer_received(self, event: AnswerReceived) -> None:
        """Record a success that the producer has read. If the history lacks the broker's SEND_OK, check H9 with the client's events."""
        if event.status in GOOD:
            self.good.add(event.id)
            server = self.cluster.serving.get(event.node)
            if server is not None and event.status == "OK" and (event.id, server.group) not in self.promises.debts:
                attempt = self.tries.get((event.id, server.group))
                late = self.cluster.replaced.get(event.node)
                self.witnesses["H9"] += 1
                if late is not None and attempt is not None and attempt.faults >= late:
                    self.report.add(
                        "H9",
                        f"broker {event.node} answered message {event.id} with SEND_OK, "
                        "although another master had replaced this broker before the message was sent",
                    )

    def finished(self, event: SendFinished) -> None:
        """Takes position and promise from the client's result if the history lacks the broker's answer."""
        if event.status == "FAILED":
            self.failed.add(event.id)
        if event.status not in GOOD:
            return
        self.good.add(event.id)
        if event.status == "OK" and event.queue is not None and (event.id, event.group) not in self.promises.debts:
            attempt = self.tries.get((event.id, event.group)) or Attempt(None, None, len(self.cluster.faults.get(event.group, ())))
            # If the history names no master, assume the weakest promise: one copy, and no flush.
            master = self.cluster.masters.get(event.group) or BrokerStarted(event.group, event.group, 0, "ASYNC_MASTER", False)
            told = SendAnswered(event.id, master.node, "OK", event.queue_offset, at=event.at)
            # The client does not know when the record was stored. So each fault since the first attempt may have destroyed it.
            same = attempt.faults == len(self.cluster.faults.get(event.group, ()))
            self.promises.add(told, master, True, None if same else attempt.faults)
            if event.queue_offset >= 0:
                self.place(event.id, self.cluster.queues[event.group, event.queue], event.queue_offset, attempt)

    def place(self, id: str, queue: Queue, offset: int, attempt: Attempt) -> None:
        """Record that an answer named `offset` of `queue` for `id`, and check that offset.

        No other answer may have named it (H2), and it must be above the offset that was acknowledged before the first attempt (H7). Faults
        that may have destroyed the other message excuse both.
        """
        other = queue.placed.get(offset)
        self.witnesses["H2"] += 1
        if other is not None and other != id and not self.promises.excused(other, queue, offset, attempt.faults):
            self.report.add("H2", f"the messages {other} and {id} were both acknowledged at offset {offset} of queue {queue}")
        queue.placed[offset] = id
        self.promises.debts_by_place[id, queue, offset] = self.promises.debts[id, queue.group]
        attempt.offset = offset
        front = attempt.front if attempt.queue is queue else None
        if front is not None:
            self.witnesses["H7"] += 1
            if offset <= front[0] and not self.promises.excused(front[1], queue, front[0], front[2]):
                said = f"message {id} was sent after message {front[1]} had been acknowledged at offset {front[0]} of queue {queue}"
                self.report.add("H7", f"{said}, but the later message got offset {offset}")
        last = queue.front
        # The front moves back if faults may have destroyed its message, because the offsets are then used again.
        if last is None or offset > last[0] or self.promises.excused(last[1], queue, last[0], last[2]):
            queue.front = (offset, id, len(self.cluster.faults.get(queue.group, ())))

    def delay_requested(self, event: DelayRequested) -> None:
        self.delayed.add(event.id)

    def drained(self, event: TopicDrained) -> None:
        self.drains.append(event)
