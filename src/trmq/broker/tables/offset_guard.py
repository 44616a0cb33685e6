"""Detects consumer offsets that come from another log.

A queue offset is valid only in the log that assigned it. After a failover, a power loss or a lost disk, the offsets of lost messages are
assigned again to new messages. A consumer that had read up to 30, in a queue that now ends at 20, would skip the new messages 20 to 29.

So a broker whose log may be shorter (`may_have_diverged`) remembers where the log ended when it became the master. It tells its slaves,
and they save that offset before they copy a record. An elected master that has every committed record doubts nothing.

A broker in doubt checks each consumer's first pull of each queue. An offset beyond that end is valid if it came from this broker: in an
earlier answer to this client, as the queue's end, as the offset for a time, or as the group's committed offset. Otherwise a master answers
PULL_OFFSET_MOVED (`resume_at`), and a slave sends the consumer to the master. Commits get the same check, because a client may commit
before it pulls.

trmq's consumers also send the log offsets of some messages that they have read (`trmq.wire.trail`). Masters and slaves compare these with
their log (`compare`), and need not guess.

A restarted or empty master cannot know whether the group had another master before. Usually it had none, and consumers return with offsets
that the log has. The broker trusts a consumer that subscribed after the broker started; the heartbeat has that time. It also trusts commits
from clients that are not consumers.

A wrong guess delivers messages twice, but skips none. Upholds P-ALO-1, P-OFF-4.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from itertools import count
from typing import NamedTuple, Protocol

from trmq.wire.trail import Mark

TOLD_MAX = 8
HISTORY_MAX = 10_000
"""The most entries in each table of a `ConnectionHistory`."""
CLIENTS_MAX = 100_000
"""The most (client, group, queue) entries. A forgotten client that reconnects may get some messages twice."""
_numbers = count(1)


class OpenedQueue(Protocol):
    """An open queue. It gets a new `number` if its topic is deleted and created again."""

    number: int


class Compared(NamedTuple):
    """The consumer's messages match this queue below offset `same`. `differs` is the first known mismatch, or None."""

    same: int
    differs: int | None


def compare(marks: Sequence[Mark], low: int, end: int, is_here: Callable[[Mark], bool]) -> Compared:
    """Compare sorted marks with a queue that spans `low` to `end`. A match implies all earlier matches, so a binary search is enough."""
    known = [mark for mark in marks if low <= mark.offset < end]
    same = bisect_left(known, True, key=lambda mark: not is_here(mark))
    return Compared(known[same - 1].offset + 1 if same else 0, known[same].offset if same < len(known) else None)


def resume_at(offset: int, first: int, end: int, changed_at: int | None, finished: int | None) -> int:
    """The offset at which a consumer goes on, if it asks for `offset` in a queue that spans `first` to `end`.

    From `changed_at` on, it may have read other messages than this queue has. It has handled those below `finished`. Apache's clients drop
    their fetched messages when they are moved, and commit the new offset. So a move must not pass `finished`.

    pre: 0 <= first <= end and 0 <= offset and (changed_at is None or changed_at >= 0) and (finished is None or finished >= 0)
    post: first <= __return__ <= end
    post: __return__ == max(first, min(offset, end)) if changed_at is None or offset <= changed_at else __return__ <= max(first, changed_at)
    post: changed_at is None or offset <= changed_at or finished is None or __return__ <= max(first, finished)
    post: __return__ >= min(offset, end) or __return__ in (first, changed_at, finished)
    """
    if changed_at is not None and offset > changed_at:
        offset = changed_at if finished is None else min(changed_at, finished)
    return max(first, min(offset, end))


class ConnectionHistory:
    """The queues and offsets that this broker has served on one connection. Queues are identified by their number."""

    __slots__ = ("number", "served", "shows", "told")

    def __init__(self) -> None:
        self.number = next(_numbers)
        """No other history has it."""
        self.shows: set[str] = set()
        """The groups whose consumers send trails on this connection."""
        self.served: dict[tuple[str, int], None] = {}
        """Each (group, queue) for which a pull was answered."""
        self.told: dict[int, tuple[int, ...]] = {}
        """Queue -> the latest offsets returned as the queue's end or for a time. A consumer may start at exactly these. Lower offsets are
        not trusted, because clients also ask for the end to measure their lag."""

    @property
    def size(self) -> int:
        return len(self.shows) + len(self.served) + len(self.told)

    def shown(self, group: str) -> None:
        """Note that a group sends trails. Clients can invent groups, so those beyond the limit are treated like Apache's clients."""
        if group not in self.shows and len(self.shows) < HISTORY_MAX:
            self.shows.add(group)
            self.renumber()

    def renumber(self) -> None:
        """The kernel then shows Python the next pull of each of the connection's queues."""
        self.number = next(_numbers)

    def tell(self, queue: OpenedQueue, offset: int) -> None:
        known = self.told.get(queue.number, ())
        if offset not in known:
            self.told[queue.number] = (*known[-(TOLD_MAX - 1) :], offset)
            if len(self.told) > HISTORY_MAX:
                del self.told[next(iter(self.told))]


class OffsetGuard:
    """If `may_have_diverged` is set, consumers may have read another log. Both logs are equal below `parted_at`."""

    def __init__(self) -> None:
        self.may_have_diverged = False
        self.parted_at = 0
        self.own_from = 0
        """A master that may have lost messages wrote the records from this log offset on itself. 0 on other brokers."""
        self.began_ms = 0
        """When this broker started. 0 if its log is known to lack messages that consumers may have read."""
        self.empty_ms = 0
        """When the store was created, if that was recently. The offsets of older consumers come from another log."""
        self.doubtful_until = 0.0
        """A slave expects consumers of the previous master until this time of the monotonic clock."""
        self.awaits_slave = False
        """This master began with an empty store, and a registered slave has not shown yet whether the group had a log before."""
        self.unconfirmed: dict[tuple[str, int], int] = {}
        """(`topic@group`, queue id) -> the offset of a move back that is not safe yet. A client's next try must wait too."""
        self._clients: dict[tuple[str, str, int], None] = {}

    @property
    def parted(self) -> bool:
        """Whether this master knows that its log may lack messages, and does not only suspect it after a start."""
        return self.may_have_diverged and not self.began_ms

    def follow(self, parted_at: int, until: float) -> None:
        """Tell a slave where the group's log diverges from an earlier one. Clients that it has served may have read on elsewhere."""
        self.parted_at, self.doubtful_until, self._clients = parted_at, until, {}

    def gave_out(self, history: ConnectionHistory, client: str, group: str, queue: OpenedQueue, offset: int) -> bool:
        """Whether a consumer has its offset from this broker. `client` is its id, or its IP address before its first heartbeat."""
        key = (group, queue.number)
        return key in history.served or (client, *key) in self._clients or offset in history.told.get(queue.number, ())

    def parted_for(self, since_ms: int) -> int:
        """The log offset from which a consumer that subscribed at this time may have read another log."""
        return 0 if since_ms < self.empty_ms else self.parted_at

    def serve(self, history: ConnectionHistory, names: Iterable[str], group: str, queue: OpenedQueue) -> None:
        """Trust this consumer's offsets from now on, because it got one from this log. `names` are its possible `client` values."""
        key = (group, queue.number)
        if key in history.served:
            return
        history.served[key] = None
        if len(history.served) > HISTORY_MAX:
            del history.served[next(iter(history.served))]
        for client in names:
            self._clients[client, *key] = None
            if len(self._clients) > CLIENTS_MAX:
                del self._clients[next(iter(self._clients))]
