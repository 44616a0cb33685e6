"""Records the client's view of a run of `trmq verify` as history events, and a trace of each message.

Events are in the order in which the client saw them. The only claim of a broker that is trusted is its identity.
"""

from __future__ import annotations

from itertools import pairwise

import attrs
import trio

from trmq.client import SendResult, SendStatus
from trmq.message import MessageQueue, decode_message_id
from trmq_specs.history import (
    AnswerReceived,
    ClusterEvent,
    GroupRebalanced,
    MessageDelivered,
    NodePaused,
    NodeStopped,
    SendAttempted,
    SendFinished,
)

OK = "OK"
"""The status of a send that got SEND_OK."""
FAILED = "FAILED"
"""The status of a send that is certainly not stored."""
UNKNOWN = "UNKNOWN"
"""The status of a send that has failed, but may be stored."""


@attrs.define
class Attempt:
    """One send request to the broker at the address `node`, in the broker group `group`.

    `status` is its result, or "" while there is none.
    """

    at: float
    node: str
    group: str
    queue_id: int
    status: str = ""
    ended: float = 0.0
    offset: int = -1
    problem: str = ""


@attrs.define
class MessageTrace:
    """The attempts, the outcome and the deliveries of one message."""

    id: str
    key: str
    """Its UNIQ_KEY."""
    began: float
    attempts: list[Attempt] = attrs.field(factory=list)
    outcome: str = ""
    given: list[tuple[float, str, str, int, int]] = attrs.field(factory=list)
    """(time, consumer, broker group, queue id, offset) of each delivery."""


class Observer:
    """The recorder of one run. Times are seconds since its creation."""

    def __init__(self, topic: str, consumer_group: str) -> None:
        self.topic = topic
        self.consumer_group = consumer_group
        self.start = trio.current_time()
        self.sent_from = 0.0
        """When the sending began. The plan's duration, its faults and the wait for a first answer count from here."""
        self.events: list[ClusterEvent] = []
        self.traces: dict[str, MessageTrace] = {}
        self.acks: list[float] = []
        """The time of each answer that means "stored"."""
        self.had: set[str] = set()
        """The ids of the messages that a consumer has received."""
        self.addresses: set[str] = set()
        """The addresses of all brokers seen."""
        self.news = trio.lowlevel.ParkingLot()
        """Tasks wait here for the next delivery."""

    @property
    def now(self) -> float:
        return trio.current_time() - self.start

    # --- sends

    def send_began(self, id: str, key: str) -> MessageTrace:
        trace = self.traces[id] = MessageTrace(id, key, self.now)
        return trace

    def attempt_began(self, trace: MessageTrace, producer: str, queue: MessageQueue, node: str) -> Attempt:
        attempt = Attempt(self.now, node, queue.broker_name, queue.queue_id)
        trace.attempts.append(attempt)
        self.events.append(
            SendAttempted(
                trace.id, producer, queue.broker_name, queue.queue_id, len(trace.attempts), self.topic, chosen=True, at=attempt.at
            )
        )
        return attempt

    def attempt_stored(self, trace: MessageTrace, attempt: Attempt, result: SendResult) -> None:
        """Records an answer that means "stored". It ends the attempts for this message."""
        ip, port = decode_message_id(result.offset_message_id)[0] if result.offset_message_id else ("", 0)
        if (stored_by := f"{ip}:{port}") in self.addresses:
            attempt.node = stored_by  # the route may be stale; the answer names the broker that stored it
        status = OK if result.status is SendStatus.SEND_OK else result.status.name
        attempt.status = status
        attempt.ended = self.now
        attempt.offset = result.offset
        self.events.append(AnswerReceived(trace.id, attempt.node, status, self.now))
        trace.outcome = status
        place = (self.topic, result.queue.queue_id)
        self.events.append(
            SendFinished(
                trace.id,
                status,
                trace.began,
                chosen=True,
                at=self.now,
                group=result.queue.broker_name,
                queue=place,
                queue_offset=result.offset,
            )
        )
        self.acks.append(self.now)

    def attempt_failed(self, attempt: Attempt, problem: str, *, unknown: bool) -> None:
        """Records that one request has failed. With `unknown`, the message may be stored all the same."""
        attempt.status = UNKNOWN if unknown else FAILED
        attempt.ended = self.now
        attempt.problem = problem

    def send_failed(self, trace: MessageTrace, *, unknown: bool) -> None:
        """Records that the last attempt for a message has failed. With `unknown`, one of its attempts may have stored it."""
        trace.outcome = UNKNOWN if unknown else FAILED
        self.events.append(SendFinished(trace.id, trace.outcome, trace.began, True, self.now))

    # --- deliveries

    def given(self, consumer: str, id: str, queue: MessageQueue, offset: int) -> None:
        """Records that a consumer has received a message."""
        self.had.add(id)
        if (trace := self.traces.get(id)) is not None:
            trace.given.append((self.now, consumer, queue.broker_name, queue.queue_id, offset))
        place = (queue.topic, queue.queue_id)
        self.events.append(
            MessageDelivered(
                consumer, id, queue=place, group=queue.broker_name, queue_offset=offset, at=self.now, consumer_group=self.consumer_group
            )
        )
        self.news.unpark_all()

    def group_rebalanced(self) -> None:
        self.events.append(GroupRebalanced(self.consumer_group, self.now))

    # --- faults

    def insert(self, event: NodeStopped | NodePaused, index: int | None) -> None:
        """Inserts a fault into the history at `index`, the position of its cause, because the client notices it only later.

        With None, it is appended.
        """
        self.events.insert(len(self.events) if index is None else index, event)

    def last_ack(self) -> float:
        """The time of the last "stored" answer. Without one, the time at which the sending began."""
        return self.acks[-1] if self.acks else self.sent_from

    def longest_gap(self, until: float) -> tuple[float, float]:
        """(duration, start) of the longest time without a "stored" answer, counted from the first such answer."""
        times = [*self.acks, until]
        gaps = [(later - earlier, earlier) for earlier, later in pairwise(times)]
        return max(gaps, default=(0.0, 0.0))
