"""What a broker remembers to detect consumer offsets that come from another log. `operations.offset_rule` decides with it.

A queue offset is valid only in the log that assigned it. After a failover, a power loss or a lost disk, the offsets of lost messages are
assigned again to new messages. A consumer that had read up to 30, in a queue that now ends at 20, would skip the new messages 20 to 29.

So a broker whose log may be shorter (`may_have_diverged`) remembers where the log ended when it became the master. It tells its slaves,
and they save that offset before they copy a record. An elected master that has every committed record doubts nothing.

A broker in doubt checks each consumer's first pull of each queue. An offset beyond that end is valid if it came from this broker: in an
earlier answer to this client, as the queue's end, as the offset for a time, or as the group's committed offset. Otherwise a master answers
PULL_OFFSET_MOVED (`resume_at`), and a slave sends the consumer to the master. Commits get the same check, because a client may commit
before it pulls.

trmq's consumers also send the log offsets of some messages that they have read (`trmq.wire.trail`). Masters and slaves compare these with
their log (`compare`), and need not guess. Such a sample is a *trail*, and each of its messages is a `Mark`.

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

GIVEN_MAX = 8
"""The most offsets of one queue in `ConnectionHistory.given`. A client that measures its lag asks for the end again and again."""
HISTORY_MAX = 10_000
"""The most entries in each table of a `ConnectionHistory`, because a client can name any number of groups and queues."""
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
    matches = bisect_left(known, True, key=lambda mark: not is_here(mark))
    same = known[matches - 1].offset + 1 if matches else 0
    differs = known[matches].offset if matches < len(known) else None
    return Compared(same, differs)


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
        # Say the consumer has fetched up to 8 and handled 3, and the logs diverge at 5. A move to 5 would drop 3 and 4 unhandled.
        offset = changed_at if finished is None else min(changed_at, finished)
    return max(first, min(offset, end))


class ConnectionHistory:
    """The queues and offsets that this broker has served on one connection. Queues are identified by their number."""

    __slots__ = ("given", "heartbeat_due", "number", "served", "trail_groups")

    def __init__(self) -> None:
        self.number = next(_numbers)
        """Unique among all histories. The kernel, which answers repeated pulls without Python, files its decisions under it."""
        self.trail_groups: set[str] = set()
        """The groups whose consumers send trails on this connection."""
        self.served: dict[tuple[str, int], None] = {}
        """Each (group, queue) for which a pull was answered."""
        self.given: dict[int, tuple[int, ...]] = {}
        """Queue -> the latest offsets returned as the queue's end, for a time, or as a group's progress. A consumer may start at exactly
        these. Lower offsets are not trusted, because clients also ask for the end to measure their lag."""
        self.heartbeat_due: dict[str, float] = {}
        """Group -> until when its pulls wait for the client's heartbeat, in place of a rewind."""

    @property
    def size(self) -> int:
        return len(self.trail_groups) + len(self.served) + len(self.given) + len(self.heartbeat_due)

    def note_trail_group(self, group: str) -> None:
        """Note that a group sends trails. Clients can invent groups, so those beyond the limit are treated like Apache's clients."""
        if group not in self.trail_groups and len(self.trail_groups) < HISTORY_MAX:
            self.trail_groups.add(group)
            self.renumber()

    def renumber(self) -> None:
        """Void the kernel's decisions for this connection, so that Python checks the next pull of each queue."""
        self.number = next(_numbers)

    def note_given(self, queue: OpenedQueue, offset: int) -> None:
        """Note an offset that this broker has returned to a query. At a limit, the oldest entry goes."""
        known = self.given.get(queue.number, ())
        if offset not in known:
            self.given[queue.number] = (*known[-(GIVEN_MAX - 1) :], offset)
            if len(self.given) > HISTORY_MAX:
                del self.given[next(iter(self.given))]


class OffsetGuard:
    """What this broker knows about a divergence of its log. Each role begins with a new guard, which `operations.parting` sets up.

    * An elected master with all committed records doubts nothing: `may_have_diverged` is False.
    * A restarted or empty master only suspects a loss, and has a `started_ms`. It doubts the consumers that subscribed before that time.
    * A promoted master, or one that has lost its log's tail, `knows_of_loss`. It doubts all consumers.
    * A slave learns of such a loss from its master, and doubts all consumers until `doubtful_until`.

    The doubt concerns only the offsets of messages at or after `diverges_at`.
    """

    def __init__(self) -> None:
        self.may_have_diverged = False
        """This is a master, and consumers may have read another log."""
        self.diverges_at = 0
        """The divergence point: both logs are equal below this log offset."""
        self.takeover_phy = 0
        """A master that may have lost messages wrote the records from this log offset on itself. On a slave, it is the offset of
        the last forced switch. Otherwise 0."""
        self.promoted_at: int | None = None
        """The log's end at this slave's promotion, if no earlier loss is in doubt. The former master may show that its log ended there."""
        self.started_ms = 0
        """When this master started, if it only suspects a loss. Else 0: a known loss makes no exception for newer consumers."""
        self.store_created_ms = 0
        """When the store was created, if that was recently, or else 0. The offsets of older consumers come from another log."""
        self.doubtful_until = 0.0
        """A slave expects consumers of the previous master until this time of the monotonic clock."""
        self.awaits_slave = False
        """This master began with an empty store, and a registered slave has not shown yet whether the group had a log before."""
        self.unconfirmed: dict[tuple[str, int], int] = {}
        """(`topic@group`, queue id) -> the offset of a seek back that too few brokers have saved yet. A client that repeats the commit
        must wait too, although the table has the offset. Otherwise it would hear of a success that a promotion can undo."""
        self._clients: dict[tuple[str, str, int], None] = {}
        """Each (client, group, queue) that was served, oldest first. It spares a consumer a rewind when it only reconnects."""

    @property
    def knows_of_loss(self) -> bool:
        """Whether this master knows that its log may lack messages, and does not only suspect it after a start."""
        return self.may_have_diverged and not self.started_ms

    def follow(self, diverges_at: int, until: float) -> None:
        """Tell a slave where the group's log diverges from an earlier one. It doubts offsets beyond that until the time `until`."""
        self.diverges_at = diverges_at
        self.doubtful_until = until
        # A client that this slave once served may have read on at the master that died, so it must be checked again when it returns.
        self._clients = {}

    def gave_out(self, history: ConnectionHistory, client: str | None, group: str, queue: OpenedQueue, offset: int) -> bool:
        """Whether a consumer has its offset from this broker. `client` is its id, its IP address, or None if neither counts."""
        has_reconnected = client is not None and self.has_served(client, group, queue)
        return (group, queue.number) in history.served or has_reconnected or offset in history.given.get(queue.number, ())

    def has_served(self, name: str, group: str, queue: OpenedQueue) -> bool:
        """Whether a pull of this queue was answered for this client id or IP address, on any connection."""
        return (name, group, queue.number) in self._clients

    def divergence_for(self, since_ms: int) -> int:
        """The log offset from which a consumer that subscribed at this time may have read another log."""
        # A consumer that is older than this store has read the log of a lost disk, and so none of this log. That holds also after a
        # restart, when the log is no longer empty and `diverges_at` is not 0.
        return 0 if since_ms < self.store_created_ms else self.diverges_at

    def serve(self, history: ConnectionHistory, names: Iterable[str], group: str, queue: OpenedQueue) -> None:
        """Trust this consumer's offsets from now on, because it got one from this log. `names` are its client id and IP address."""
        key = (group, queue.number)
        if key in history.served:
            return
        history.served[key] = None
        # The consumer of a forgotten queue is checked again. That may repeat messages, but skips none.
        if len(history.served) > HISTORY_MAX:
            del history.served[next(iter(history.served))]
        for client in names:
            self._clients[client, *key] = None
            if len(self._clients) > CLIENTS_MAX:
                del self._clients[next(iter(self._clients))]
