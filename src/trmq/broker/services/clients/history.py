"""What a broker has told one connection about offsets. `positions.offset_check` needs it to know where an offset comes from."""

from __future__ import annotations

from collections.abc import Hashable
from itertools import count
from typing import NamedTuple, TypeVar

K = TypeVar("K")
V = TypeVar("V")

GIVEN_MAX = 8
"""The most offsets of one queue in `ConnectionHistory.given`. A client that measures its lag asks for the end again and again."""
HISTORY_MAX = 10_000
"""The most entries in each table of a `ConnectionHistory`, because a client can name any number of groups and queues."""
_numbers = count(1)


class Served(NamedTuple):
    """The circumstances of an answered pull."""

    divergences: int
    """`Divergences.added` at that time. A later divergence makes the consumer's offset doubtful again."""
    as_member: bool


class ConnectionHistory:
    """The offsets and pulls that this broker has answered on one connection.

    Queues are named by their number, which changes if their topic is deleted and created again.
    """

    __slots__ = ("corrected", "given", "heartbeat_due", "number", "served", "trail_groups")

    def __init__(self) -> None:
        self.number = next(_numbers)
        """Unique among all histories. The kernel, which answers repeated pulls without Python, files its decisions under it."""
        self.trail_groups: set[str] = set()
        """The groups whose consumers send trails on this connection."""
        self.served: dict[tuple[str, int], Served] = {}
        """Each (group, queue) for which a pull was answered."""
        self.given: dict[int, tuple[int, ...]] = {}
        """Queue -> the latest offsets returned as the queue's end, for a time, or as a group's progress. A consumer may start at exactly
        these. Lower offsets are not trusted, because clients also ask for the end to measure their lag."""
        self.corrected: dict[Hashable, int] = {}
        """For the pulls and for the commits of each group and queue: the last offset that was not accepted."""
        self.heartbeat_due: dict[tuple[str, str], float] = {}
        """(group, topic) -> until when its doubtful pulls wait for the client's heartbeat."""

    @property
    def size(self) -> int:
        return len(self.trail_groups) + len(self.served) + len(self.given) + len(self.corrected) + len(self.heartbeat_due)

    def note_trail_group(self, group: str) -> None:
        """Note that a group sends trails. Clients can invent groups, so those beyond the limit are treated like Apache's clients."""
        if group not in self.trail_groups and len(self.trail_groups) < HISTORY_MAX:
            self.trail_groups.add(group)
            self.renumber()

    def renumber(self) -> None:
        """Void the kernel's decisions for this connection, so that Python checks the next pull of each queue."""
        self.number = next(_numbers)

    def note_given(self, queue_number: int, offset: int) -> None:
        """Note an offset that this broker has returned to a query."""
        known = self.given.get(queue_number, ())
        if offset not in known:
            remember(self.given, queue_number, (*known[-(GIVEN_MAX - 1) :], offset))


def remember(table: dict[K, V], key: K, value: V) -> None:
    """Set an entry in a table of a history. At `HISTORY_MAX` the oldest entry is dropped, and its consumer is checked again."""
    table[key] = value
    if len(table) > HISTORY_MAX:
        del table[next(iter(table))]
