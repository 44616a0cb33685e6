"""`Contest`: how one consumer reads a topic in which other members of its group want other messages. No Trio.

The group has one offset in each queue. So a consumer that skips a message takes it from the whole group. It may do that only with a message
that no member wants. A pull ends before any other message that its own filter rejects, and a pop leaves it for the member that wants it.

Upholds P-FIL-4.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Mapping
from enum import Enum, auto

import attrs
from msgspec.structs import replace

from trmq.common.message_filter import Filter
from trmq.common.record import properties_of
from trmq.errors import Unreadable
from trmq.log import Pull, PullStatus
from trmq.message import RETRY_TOPIC

from .interest import Claims, Interest, property_in

_FRONT = struct.Struct(">I16xq")
"""A record's size and its queue offset."""


class WantedBy(Enum):
    READER = auto()
    ANOTHER = auto()
    """Only by other members."""
    NOBODY = auto()


@attrs.frozen(eq=False)
class Contest:
    """A reader's interest, and the claims of its group, which include that interest.

    `own` is None until the heartbeat with the reader's filter has come. It gets no message meanwhile.
    """

    own: Interest | None
    claims: Claims

    @property
    def filter(self) -> Filter | None:
        """The filter with which to read the queue. `judge` decides about the records that pass it."""
        return None if self.own is None else self.claims.filter

    def judge(self, record: memoryview) -> WantedBy:
        if self.own is None:
            return WantedBy.ANOTHER
        if self.own.wants(record):
            return WantedBy.READER
        return WantedBy.ANOTHER if self.claims.wants(record) else WantedBy.NOBODY


@attrs.frozen(eq=False)
class RetryContest:
    """The same for the group's retry topic, whose messages are of many topics. `own` and `claims_of` go by those topics.

    A retry that no member wants any more goes to the reader, as in a group that agrees.
    """

    own: Mapping[str, Interest]
    claims_of: Callable[[str], Claims]
    filter = None

    def judge(self, record: memoryview) -> WantedBy:
        topic = property_in(properties_of([record])[0], RETRY_TOPIC)
        is_own = topic in self.own and self.own[topic].wants(record)
        return WantedBy.READER if is_own or not topic or not self.claims_of(topic).wants(record) else WantedBy.ANOTHER


def records_of(pull: Pull, start: int) -> Iterator[tuple[int, memoryview]]:
    """Each record of a read from the queue offset `start`, with its own queue offset. Raises `Unreadable` if those do not ascend."""
    for view in pull.slices:
        at = 0
        while at < len(view):
            size, offset = _FRONT.unpack_from(view, at) if at + _FRONT.size <= len(view) else (0, -1)
            if size < _FRONT.size or not start <= offset < pull.next_offset:
                raise Unreadable(f"the queue has a damaged record from offset {start} on: run `trmq store check`")
            yield offset, view[at : at + size]
            start = offset + 1
            at += size


def own_part(pull: Pull, start: int, contest: Contest | RetryContest) -> tuple[Pull, bool]:
    """Cut a read from the queue offset `start` to the reader's messages before the first one that only another member wants.

    Also returns whether there is such a message. If it is the first, the result is that of an empty queue, so the pull is held.
    """
    if not pull.count:
        return pull, False
    kept = []
    end = pull.next_offset
    for offset, record in records_of(pull, start):
        wanted_by = contest.judge(record)
        if wanted_by is WantedBy.ANOTHER:
            end = offset
            break
        if wanted_by is WantedBy.READER:
            kept.append(record)
    if kept:
        status = PullStatus.FOUND
    else:
        status = PullStatus.NO_MATCHED_MESSAGE if end > start else PullStatus.OFFSET_FOUND_NULL
    # The `effort` keeps a held pull from reading on in the same step.
    own = replace(pull, status=status, next_offset=end, slices=kept, size=sum(map(len, kept)), count=len(kept), effort=1.0)
    if end == pull.next_offset:
        return own, False
    return replace(own, last_phy=-1), True  # the answer then suggests the master, which knows best when the wait is over
