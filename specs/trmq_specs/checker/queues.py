"""What the history checker knows of each queue: the ids at its offsets, and the progress of each consumer group."""

from __future__ import annotations

from trmq_specs.history import QueueName

SYSTEM_TOPICS = ("%", "SCHEDULE_TOPIC", "RMQ_SYS_", "rmq_sys_", "TBW102")
"""Prefixes of the topics that brokers write themselves: retries, dead letters, delays, timers, the journal of pops."""


class GroupProgress:
    """Model: a consumer group's position in one queue. The position moves forward by one message, or back to an earlier position. Committed
    messages are delivered again only after a fault or a rebalance. A consumer may retry a message that it has failed to process, out of
    order."""

    __slots__ = ("committed", "failed", "first", "given", "last", "lasts", "next", "reasons")

    def __init__(self, first: int, reasons: int) -> None:
        self.first = self.next = first  # the lowest delivered offset, and the offset after the highest
        self.last = first - 1  # the latest delivery to any member, apart from retries out of order
        self.lasts: dict[str, int] = {}  # the same for each member
        self.given: set[int] = set()  # all delivered offsets
        self.failed: set[tuple[str, int]] = set()  # (member, offset) of the failed messages that were not yet retried
        self.committed = 0
        self.reasons = reasons  # the number of faults and rebalances at the last commit, or else at the first delivery

    def step(self, consumer: str, offset: int, *, alone: bool = False) -> None:
        """Record a delivery. `alone`: it is a retry out of order, which does not move the member's position."""
        self.first = min(self.first, offset)
        self.next = max(self.next, offset + 1)
        self.given.add(offset)
        if alone or (consumer, offset) in self.failed:
            self.failed.discard((consumer, offset))
        else:
            self.last = self.lasts[consumer] = offset

    def asked_again(self, consumer: str, offset: int) -> None:
        """The member restarts at the broker's offset, with no message in progress."""
        self.failed = {one for one in self.failed if one[0] != consumer}
        # That offset may be ahead of the member: a master with a shorter log had sent it back, and the longer log is the master's again.
        self.lasts[consumer] = max(self.lasts.get(consumer, -1), offset - 1)

    def latest(self, consumer: str) -> int:
        """The offset after which this member may go on in order."""
        return max(self.last, self.lasts.get(consumer, -1))  # a member that is losing the queue still delivers its cached messages

    def may_return(self, consumer: str, offset: int, *, happened: bool) -> bool:
        """Whether the member may get this offset, which is below the group's position. `happened`: there was a fault or a rebalance."""
        alone = (consumer, offset) in self.failed
        return alone or (offset < self.first and happened) or self.first <= offset <= self.latest(consumer) + 1


class Queue:
    """The observations of one queue.

    `placed`: offset -> the id whose answer named it. `seen`: offset -> (the id read there, the number of earlier faults). `front`: the last
    acknowledged position, as (offset, id, the number of earlier faults). `lines`: consumer group -> its progress. `told`: (consumer group,
    member) -> the offset that a broker gave it, or its later commit. `final`: offset -> id, as a client read the queue at the end; None
    without such a read. `start`: the first offset at that read.
    """

    __slots__ = ("final", "front", "group", "lines", "name", "placed", "seen", "start", "told")

    def __init__(self, group: str, name: QueueName) -> None:
        self.group = group
        self.name = name
        self.placed: dict[int, str] = {}
        self.seen: dict[int, tuple[str, int]] = {}
        self.front: tuple[int, str, int] | None = None
        self.lines: dict[str, GroupProgress] = {}
        self.told: dict[tuple[str, str], int] = {}
        self.final: dict[int, str] | None = None
        self.start = 0

    def __str__(self) -> str:
        return f"{self.group}/{self.name[0]}/{self.name[1]}"


class Queues(dict[tuple[str, QueueName], Queue]):
    """(broker group, queue name) -> queue, created on first use."""

    def __missing__(self, key: tuple[str, QueueName]) -> Queue:
        queue = self[key] = Queue(*key)
        return queue
