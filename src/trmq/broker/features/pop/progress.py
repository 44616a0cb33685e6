"""`Progress`: what one group has been given of one queue. No Trio: times are plain numbers.

Each offset below `next` is finished or has a lease. A finished message was acknowledged, dead-lettered, or rejected by the filter.
A pop *leaves* a message that only another member of the group wants: it is due at once, with a lease of no delivery.

    new ── lend ──▶ invisible ── expire ──▶ due ── lend ──▶ invisible ...
                        │           └─────▶ spent (no attempts left) ──▶ dead letter ──▶ finished
                        └── finish (from any state) ──▶ finished

Upholds P-POP-1, P-POP-2, P-POP-4, P-POP-5.
"""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable
from itertools import islice, takewhile
from typing import NamedTuple

import msgspec

from trmq.wire.pop import flag_of

MOVED_BACK = 1 << 63
"""`Progress.committed` after somebody has moved the group back or reset it. It is above each offset, so the group begins anew."""
READERS_MAX = 16
"""The most filters for which `Progress.untried_by` remembers the due messages that they have rejected."""


class Place(NamedTuple):
    group: str
    topic: str
    queue_id: int


class Lease(msgspec.Struct, frozen=True, gc=False):
    """One delivery. The messages of a pop share it."""

    pop_ms: int
    """The part of the handle that tells this delivery from the message's others."""
    until: float
    """The end of the invisible time, in seconds of the monotonic clock."""
    times: int
    """The message's deliveries so far, including this one. 0 for a message that was left for another member."""
    attempt: str | None = None
    """The `attemptId` of an orderly pop, "" if it has none. None for other pops."""
    free: bool = False
    """The consumer gave the message back without trying it, so this delivery does not count."""
    failure: str = ""
    """The handler's error in the last attempt. The journal lacks it, because the dead letter follows at once."""
    acked: bool = False
    """Its strict ack waits for those of the earlier messages. The journal lacks it, so a new master delivers the message again."""
    holder: int = 0
    """The push consumer of gRPC for which it was popped, or 0. See `clients.holders`."""
    kept: bool = False
    """The holder is known to have the message. So the lease goes on beyond `until` while the holder is alive."""
    lender: int = 0
    """The `revive_qid` of its handle if a slave has given that, else 0."""
    given_back: bool = False
    """Its consumer surely has given the message up. Other changes of the invisible time may just ask for time. The journal lacks it."""

    @property
    def counted(self) -> int:
        """The deliveries that count towards the limit of attempts."""
        return self.times - 1 if self.free else self.times

    def changed(self, until: float, *, free: bool) -> Lease:
        """A copy of the lease with an end that its consumer has chosen. It has no holder, so it is not `kept` beyond that end."""
        return msgspec.structs.replace(self, until=until, free=free, holder=0, kept=False, given_back=free or self.holder != 0)


class Progress:
    """The pop state of one group in one queue: the next new offset, and the leases of the unfinished messages below it.

    Each offset in `due` also has a lease.
    """

    __slots__ = (
        "_deadlines",
        "_untried",
        "committed",
        "dropped",
        "due",
        "found_at",
        "label",
        "leases",
        "name",
        "next",
        "number",
        "place",
        "stated",
        "used",
        "wake_at",
    )

    def __init__(self, place: Place, start: int, number: int = 0) -> None:
        self.place = place
        self.name = f"{place.topic}@{place.group}"
        """Its key in the table of offsets."""
        self.label = f"{flag_of(place.topic)} {place.queue_id} "
        """How its entries in the lists of an answer begin."""
        self.dropped = False
        """It has left its table."""
        self.found_at = -1
        """The value of `OpenQueues.dropped` when its queue was last found."""
        self.number = number
        """The `Queue.number` of its queue. A topic that is created again has other numbers."""
        self.next = start
        """The lowest offset that the group has not been given yet."""
        self.leases: OrderedDict[int, Lease] = OrderedDict()
        """Sorted by offset. Unlike a dict, it finds its first key quickly after many removals."""
        self.due: OrderedDict[int, None] = OrderedDict()
        """The offsets that are visible again, in the order in which they became so."""
        self.committed = start
        """The group's consumer offset, as it was last seen or set from here."""
        self.stated = start
        """The journal knows the offsets below this."""
        self.used = True
        """It has changed since the last snapshot."""
        self.wake_at = math.inf
        """When its owner calls `expire` next."""
        self._deadlines: list[tuple[float, int]] = []
        """A heap of (`Lease.until`, offset). An entry is stale if its message is finished, or has a lease with another end."""
        self._untried: dict[Hashable, OrderedDict[int, None]] | None = None

    @property
    def floor(self) -> int:
        """The lowest offset that is not finished."""
        return next(iter(self.leases), self.next)

    @property
    def deadline(self) -> float:
        """A lower bound for the next end of an invisible time. `inf` if there is none."""
        return self._deadlines[0][0] if self._deadlines else math.inf

    @property
    def locked(self) -> bool:
        """Whether a consumer may still be working. An orderly pop gets nothing then."""
        return len(self.leases) > len(self.due)

    def is_finished(self, offset: int) -> bool:
        return offset < self.next and offset not in self.leases

    def first_due(self, count: int, *, orderly: bool) -> list[int]:
        """Up to `count` offsets to deliver again. An orderly pop gets the lowest leased offsets, so it must check `locked` first."""
        return list(islice(self.leases if orderly else self.due, count))

    def untried_by(self, reader: Hashable) -> OrderedDict[int, None]:
        """The due offsets that this reader has not rejected yet, and some that are no longer due. The caller removes both kinds.

        Without it, each pop would read all messages again that wait for other members.
        """
        if self._untried is None:
            self._untried = {}
        if reader not in self._untried:
            if len(self._untried) >= READERS_MAX:
                del self._untried[next(iter(self._untried))]
            self._untried[reader] = self.due.copy()
        return self._untried[reader]

    def make_due(self, offset: int) -> None:
        if offset not in self.due:
            self.due[offset] = None
            for untried in (self._untried or {}).values():
                untried[offset] = None

    def of_attempt(self, attempt: str, count: int) -> list[int]:
        """The offsets that an orderly pop with this id got. They are the first leases."""
        return [offset for offset, lease in islice(self.leases.items(), count) if lease.attempt == attempt and offset not in self.due]

    def with_acked(self, offset: int) -> list[int]:
        """The offsets that an ack of `offset` finishes.

        An ack of the lowest offset also finishes the messages right behind it whose acks have waited (`Lease.acked`). An ack of an earlier
        delivery does not count.
        """
        if offset != self.floor:
            return [offset]
        leases = self.leases
        return [offset, *takewhile(lambda at: leases[at].acked and leases[at].pop_ms == leases[offset].pop_ms, islice(leases, 1, None))]

    def lend(self, offsets: Iterable[int], lease: Lease) -> None:
        """Give these offsets the lease, and so make them invisible.

        Each offset must have a lease already, or be above all that have one. That keeps `leases` sorted.
        """
        leases = self.leases
        due = self.due
        deadlines = self._deadlines
        for offset in offsets:
            leases[offset] = lease
            if offset in due:
                del due[offset]
            heapq.heappush(deadlines, (lease.until, offset))
        if len(deadlines) > 2 * len(leases) + 64:  # most entries are of acknowledged messages
            deadlines[:] = {(until, offset) for until, offset in deadlines if offset in leases and leases[offset].until == until}
            heapq.heapify(deadlines)

    def finish(self, offsets: Iterable[int]) -> None:
        leases = self.leases
        due = self.due
        for offset in offsets:
            if offset in leases:
                del leases[offset]
            if offset in due:
                del due[offset]
            if self._untried:
                for untried in self._untried.values():
                    untried.pop(offset, None)
        if not leases:
            self._deadlines.clear()
            self._untried = None

    def expire(self, now: float, times_max: int, count_max: int, kept_until: Callable[[int, int], float]) -> list[int]:
        """End up to `count_max` invisible times. Returns the *spent* offsets: those that had `times_max` deliveries.

        The others become due, except for those that are kept until later. `kept_until` takes a lease's holder and `pop_ms`.

        In an orderly queue only the first message can be spent. Its consumer may never have tried those behind it.
        """
        spent = []
        for _ in range(count_max):
            if self.deadline > now:
                break
            until, offset = heapq.heappop(self._deadlines)
            lease = self.leases.get(offset)
            if lease is None or lease.until != until:
                continue
            if lease.kept and (until := kept_until(lease.holder, lease.pop_ms)) > now:
                self.lend((offset,), msgspec.structs.replace(lease, until=until))
            elif lease.counted >= times_max and (lease.attempt is None or offset == self.floor):
                spent.append(offset)
            else:
                self.make_due(offset)
        return spent
