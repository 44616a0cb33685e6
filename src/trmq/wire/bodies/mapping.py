"""The mapping of a static topic. Each of its logical queues is a chain of parts, and each part is a physical queue of one broker group.

The group of the last part is the queue's *leader*. A remapping adds a part. Its first logical offset is -1 until the former leader has
stopped writing, and then lies some thousands above the former part's end.

Source: `TopicQueueMappingDetail`, `TopicQueueMappingInfo`, `LogicQueueMappingItem`.
"""

from __future__ import annotations

from msgspec import Struct, field

from trmq.wire.headers.base import Int32, Int64

from .base import Body

GLOBAL_SCOPE = "__global__"
LOGICAL = "__syslo__"
"""The start of the broker name that clients give to logical queues."""


class Part(Struct, frozen=True, rename="camel"):
    """The physical queue `queue_id` of the group `bname`. Its offset `start_offset` has the logical offset `logic_offset`."""

    bname: str
    gen: Int32 = 0
    queue_id: Int32 = 0
    logic_offset: Int64 = 0
    start_offset: Int64 = 0
    end_offset: Int64 = -1
    time_of_start: Int64 = -1
    time_of_end: Int64 = -1

    def physical(self, offset: int) -> int:
        """The offset in this part's physical queue for a logical `offset`. An offset before the part gives 0."""
        return max(0, offset - self.logic_offset)


class MappingInfo(Body):
    """What a route says about one broker group. `curr_id_map` has the queues that it leads: logical id -> physical id."""

    topic: str = ""
    bname: str = ""
    scope: str = GLOBAL_SCOPE
    total_queues: Int32 = 0
    epoch: Int64 = 0
    dirty: bool = False
    curr_id_map: dict[Int64, int] = field(default_factory=dict)


class QueueMapping(MappingInfo):
    """Body of UPDATE_AND_CREATE_STATIC_TOPIC (513). `hosted_queues` has the parts of the queues that this group leads or has led, the
    oldest first."""

    hosted_queues: dict[Int64, list[Part]] = field(default_factory=dict)

    def led(self) -> dict[int, int]:
        """The queues that this group leads: logical queue id -> physical queue id."""
        return {number: parts[-1].queue_id for number, parts in self.hosted_queues.items() if parts and parts[-1].bname == self.bname}

    def info(self) -> MappingInfo:
        return MappingInfo(self.topic, self.bname, self.scope, self.total_queues, self.epoch, self.dirty, self.led())

    def own(self) -> list[tuple[int, Part]]:
        """The parts on this group, as pairs of logical queue id and part."""
        return [(number, part) for number, parts in self.hosted_queues.items() for part in parts if part.bname == self.bname]


def logical_broker(scope: str) -> str:
    """The broker name that clients give to logical queues. Source: `TopicQueueMappingUtils#getMockBrokerName`."""
    return LOGICAL + (scope[2:] if scope == GLOBAL_SCOPE else scope)
