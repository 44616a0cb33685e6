"""The rules for the mappings of static topics. `TopicTable` keeps the mappings, and saves them as Apache's config/topicQueueMapping.json.

A static topic has a fixed number of logical queues. Each is a list of *parts*: physical queues, ordered by their number `gen`. The broker
group of the last part *leads* the queue. A part's `logic_offset` is the logical offset of its first message, or -1 while that is not
decided.

Source: `TopicQueueMappingManager`, `TopicQueueMappingUtils`.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

import msgspec
from msgspec.structs import replace

from trmq.errors import RemoteProtocolError
from trmq.wire.bodies import Body
from trmq.wire.bodies.mapping import Part, QueueMapping
from trmq.wire.bodies.route import DataVersion
from trmq.wire.codes import ResponseCode

PATH = "config/topicQueueMapping.json"

# The most static topics of a broker, and the largest size of one mapping (about 2,000 parts). Together they fit into one registration.
TOPICS_MAX = 128
BYTES_MAX = 256 << 10

QUEUES_MAX = 65_535
SCOPE_CHARS_MAX = 127
OFFSET_MAX = 1 << 62
BLOCK = 10_000
"""The logical offsets of a new part begin at a multiple of this number."""


class MappingFile(Body):
    data_version: DataVersion = DataVersion()
    topic_queue_mapping_info_map: dict[str, QueueMapping] = msgspec.field(default_factory=dict)


def led_parts(mapping: QueueMapping, queue_id: int) -> list[Part]:
    """The parts of a logical queue. Raises code 501 unless this broker group leads it."""
    parts = mapping.hosted_queues.get(queue_id)
    if not parts or parts[-1].bname != mapping.bname:
        remark = f"{mapping.bname} does not serve queue {queue_id} of the static topic {mapping.topic}: fetch the route again"
        raise RemoteProtocolError(remark, ResponseCode.NOT_LEADER_FOR_QUEUE)
    return parts


def readable_parts(mapping: QueueMapping, queue_id: int) -> list[Part]:
    """`led_parts` without a last part that has no logical offsets yet."""
    parts = led_parts(mapping, queue_id)
    return parts if parts[-1].logic_offset >= 0 else parts[:-1]


def place_of(parts: list[Part], offset: int) -> int:
    """The index of the part that has this logical offset. A gap belongs to the part before it."""
    return next((index for index in range(len(parts) - 1, 0, -1) if parts[index].logic_offset <= offset), 0)


def next_logic_offset(former: Part, end: int) -> int:
    """The first logical offset of the part after `former`, if `former` ends at the physical offset `end`. Source: `blockSeqRoundUp`."""
    return (former.logic_offset + end + BLOCK * 3 // 2) // BLOCK * BLOCK


def merged(old: QueueMapping | None, new: QueueMapping, *, force: bool) -> QueueMapping:
    """The mapping after an update. A queue that `new` leaves out stays. Raises `RemoteProtocolError` if `new` is invalid, or, without
    `force`, if it is older or would give a message another logical offset."""
    if not 0 < new.total_queues <= QUEUES_MAX or len(new.scope) > SCOPE_CHARS_MAX:
        raise refused(new, f"totalQueues must lie between 1 and {QUEUES_MAX}, and scope may have at most {SCOPE_CHARS_MAX} characters")
    if old is not None and not force and (new.epoch < old.epoch or new.scope != old.scope):
        raise refused(
            new,
            f"it has epoch {new.epoch} in scope {new.scope}, but this broker has epoch {old.epoch} in scope {old.scope}, and an update of "
            "a static topic must keep the scope and not lower the epoch; run the command again, so that it reads the current mapping",
        )
    hosted = {} if old is None else dict(old.hosted_queues)
    for number, parts in new.hosted_queues.items():
        if not 0 <= number < new.total_queues or not _in_order(parts):
            raise refused(
                new,
                f"queue {number} needs an id below totalQueues, and parts (its items in hostedQueues) with startOffset 0 and rising gen "
                "and logicOffset",
            )
        if old is not None and not force and number in hosted:
            parts = _continued(new, number, hosted[number], same_epoch=new.epoch == old.epoch)
        hosted[number] = parts
    return replace(new, curr_id_map={}, hosted_queues=dict(sorted(hosted.items())))


def without_moved(own: QueueMapping, other: QueueMapping) -> QueueMapping:
    """The mapping `own`, after giving up each queue of which the mapping `other` has a later part.

    A move back to this broker group is left to `with_returned`.
    """
    hosted = dict(own.hosted_queues)
    for number in own.led():
        parts = list(other.hosted_queues.get(number, ()))
        while parts and parts[-1].bname == own.bname:
            parts.pop()
        if parts and parts[-1].gen > hosted[number][-1].gen:
            hosted[number] = parts
    return replace(own, hosted_queues=hosted)


def with_returned(own: QueueMapping, others: Sequence[QueueMapping]) -> QueueMapping:
    """The mapping `own`, plus each queue whose latest part in any of the mappings is at this broker group.

    If only the former master knew the logical offsets of that part, the remapping is finished again, with the same result.
    """
    latest = dict(own.hosted_queues)
    for other in others:
        for number, parts in other.hosted_queues.items():
            if parts and (not latest.get(number) or parts[-1].gen > latest[number][-1].gen):
                latest[number] = parts
    returned = {number: parts for number, parts in latest.items() if parts and parts[-1].bname == own.bname}
    return replace(own, hosted_queues=own.hosted_queues | returned)


def _in_order(parts: list[Part]) -> bool:
    """Whether these parts are a valid logical queue. Only the last part may have an undecided logical offset, and not if it is alone."""
    decided = parts[:-1] if parts and parts[-1].logic_offset == -1 else parts
    return (
        bool(decided)
        and all(0 <= part.logic_offset < OFFSET_MAX for part in decided)
        and all(part.queue_id >= 0 and not part.start_offset for part in parts)
        and all(one.gen < other.gen for one, other in pairwise(parts))
        and all(one.logic_offset < other.logic_offset for one, other in pairwise(decided))
    )


def _continued(new: QueueMapping, number: int, before: list[Part], *, same_epoch: bool) -> list[Part]:
    """The parts of queue `number` in `new`, checked against its parts `before`. Raises `RemoteProtocolError` if they contradict.

    A repeated remapping sends -1 again for a logical offset that is decided. The decided offset stays.
    """
    known = {part.gen: part for part in before}
    parts = []
    for part in new.hosted_queues[number]:
        old = known.get(part.gen, part)
        moved = old.logic_offset != part.logic_offset and -1 not in (old.logic_offset, part.logic_offset)
        if moved or (old.bname, old.queue_id) != (part.bname, part.queue_id):
            raise refused(
                new,
                f"it changes the part of queue {number} with gen {part.gen} in hostedQueues, but an existing item must keep its bname, "
                "queueId and logicOffset; append an item with a higher gen instead",
            )
        parts.append(replace(part, logic_offset=max(old.logic_offset, part.logic_offset)))
    if before and (parts[-1].gen < before[-1].gen or (same_epoch and parts[-1].gen != before[-1].gen)):
        raise refused(
            new,
            f"to move queue {number}, give its last item in hostedQueues a higher gen, and the mapping a higher epoch, than this broker "
            "has now",
        )
    return parts


def refused(mapping: QueueMapping, why: str) -> RemoteProtocolError:
    return RemoteProtocolError(f"the mapping of {mapping.topic[:127]} is refused: {why}", ResponseCode.SYSTEM_ERROR)
