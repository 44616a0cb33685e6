"""How the members of a consumer group share the queues of a topic, without talking to each other.

Every member runs the same strategy on the same queues and member ids. So the shares fit together as long as all members see the same two
lists. A strategy is `(queues, members, me) -> my queues`. Both lists are sorted and have no duplicates. A consumer that is not in `members`
gives up all its queues: it has left, or its heartbeat has not arrived yet.

Source: `org.apache.rocketmq.client.consumer.rebalance` and `common.consistenthash`, 5.4.0. Upholds P-REB-1.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import TypeAlias, TypeVar

from trmq.message import MessageQueue

Q = TypeVar("Q")
"""A queue, or its index in the list of queues."""
Strategy: TypeAlias = Callable[[Sequence[MessageQueue], Sequence[str], str], list[MessageQueue]]

VIRTUAL_NODES = 10
"""The points of each member on the ring of `consistent_hash`."""


def average(queues: Sequence[Q], members: Sequence[str], me: str) -> list[Q]:
    """Each member gets a contiguous range. With a remainder, the first members get one more queue. The default of every client.

    Source: `AllocateMessageQueueAveragely`.
    """
    if me not in members:
        return []
    index = members.index(me)
    share, rest = divmod(len(queues), len(members))
    start = index * share + min(index, rest)
    if index < rest:
        share += 1
    return list(queues[start : start + share])


def circular(queues: Sequence[Q], members: Sequence[str], me: str) -> list[Q]:
    """Assign the queues round-robin. Source: `AllocateMessageQueueAveragelyByCircle`."""
    return list(queues[members.index(me) :: len(members)]) if me in members else []


def consistent_hash(queues: Sequence[MessageQueue], members: Sequence[str], me: str) -> list[MessageQueue]:
    """Assign each queue to the next point on a hash ring with ten points per member. Few queues move when a member joins or leaves.

    Source: `AllocateMessageQueueConsistentHash`, `ConsistentHashRouter`.
    """
    if me not in members:
        return []
    points, owners = _ring(tuple(members), VIRTUAL_NODES)
    return [queue for queue in queues if owners[bisect_left(points, _queue_point(queue)) % len(points)] == me]


@lru_cache(maxsize=16)
def _ring(members: tuple[str, ...], virtual_nodes: int) -> tuple[list[int], list[str]]:
    """The sorted points and their owners. If two points are equal, the later member wins, as in Java's map."""
    ring = {_point(f"{member}-{replica}"): member for member in members for replica in range(virtual_nodes)}
    points = sorted(ring)
    return points, [ring[point] for point in points]


def _queue_point(queue: MessageQueue) -> int:
    """A queue's point on the ring. The hashed text is that of Java's `MessageQueue.toString`, so Java's members get the same point."""
    return _point(f"MessageQueue [topic={queue.topic}, brokerName={queue.broker_name}, queueId={queue.queue_id}]")


def _point(key: str) -> int:
    """The first four bytes of the MD5, unsigned."""
    return int.from_bytes(hashlib.md5(key.encode(), usedforsecurity=False).digest()[:4], "big")


STRATEGIES: dict[str, Strategy] = {"AVG": average, "AVG_BY_CIRCLE": circular, "CONSISTENT_HASH": consistent_hash}
"""The strategies, by the names that clients use in QUERY_ASSIGNMENT."""
