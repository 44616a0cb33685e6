"""The final read of `trmq verify`: pulls every queue completely from every running broker, by the broker's address."""

from __future__ import annotations

from collections import Counter

import attrs
import trio

from trmq.client.fetch.pull_source import pull_fields
from trmq.client.values.messages import Received, decode_received
from trmq.common.message_filter import TAG
from trmq.errors import RemoteRefused, TrmqError
from trmq.message import MessageQueue
from trmq.remoting import RemotingClient
from trmq.wire.codes import RequestCode, ResponseCode
from trmq.wire.headers.pull import PullMessageResponse
from trmq.wire.names import TOOLS_GROUP
from trmq_specs.history import FinalRead, QueueRead

from .members import UP, BrokerWatcher, WatchedBroker
from .workload import identify

GROUP = TOOLS_GROUP
BATCH = 512
TIMEOUT = 10.0
STUCK_MAX = 40
"""The read of a queue ends after more than this many pulls in a row that make no progress."""


@attrs.define
class BrokerRead:
    """The messages of the topic that were read from one broker. `refusal` is the error that ended the read, or ""."""

    member: WatchedBroker
    queues: dict[int, dict[int, str]] = attrs.field(factory=dict)
    """Queue id -> offset -> the id of the message."""
    starts: dict[int, int] = attrs.field(factory=dict)
    """Queue id -> the queue's first offset."""
    refusal: str = ""


async def read_queue(remoting: RemotingClient, address: str, queue: MessageQueue) -> tuple[int, dict[int, str]]:
    """Pull a whole queue from one broker. Returns its first offset, and the ids of its messages by offset.

    Raises `RemoteRefused`, `ConnectionLost` or `RequestTimeout`.
    """
    found: dict[int, str] = {}
    offset = 0
    start = 0
    stuck = 0
    while True:
        fields = pull_fields(group=GROUP, queue=queue, offset=offset, count=BATCH, hold_ms=0, kind=TAG, expression="*")
        answer = await remoting.request(address, RequestCode.PULL_MESSAGE, fields, timeout=TIMEOUT)
        if answer.code not in (0, ResponseCode.PULL_NOT_FOUND, ResponseCode.PULL_RETRY_IMMEDIATELY, ResponseCode.PULL_OFFSET_MOVED):
            raise RemoteRefused(answer.code, answer.remark)
        header = answer.header(PullMessageResponse)
        if answer.code == 0:
            for message in decode_received(answer.body, queue, Received):
                found[message.offset] = identify(message)
        if not found:
            start = max(start, header.min_offset)
        moved = header.next_begin_offset > offset
        offset = max(offset, header.next_begin_offset)
        if offset >= header.max_offset and answer.code != 0:
            return start, found
        stuck = 0 if moved else stuck + 1
        if stuck > STUCK_MAX:
            return start, found
        if not moved:
            await trio.sleep(0.1)


async def read_brokers(members: BrokerWatcher, queues: list[MessageQueue]) -> list[BrokerRead]:
    """Read the `queues` from each broker that answers. In each broker group, the master comes first."""
    found = []
    for member in sorted(members.known.values(), key=lambda member: (member.group, member.broker_id)):
        if member.state != UP:
            continue
        look = BrokerRead(member)
        for queue in queues:
            if queue.broker_name == member.group:
                try:
                    look.starts[queue.queue_id], look.queues[queue.queue_id] = await read_queue(members.remoting, member.address, queue)
                except TrmqError as error:
                    look.refusal = str(error)
                    break
        found.append(look)
    return found


def to_events(looks: list[BrokerRead], topic: str, now: float) -> tuple[list[QueueRead | FinalRead], set[str]]:
    """Turn the reads into history events. Returns the events, and the broker groups that were read completely.

    A group's `QueueRead` events come from its first complete read: the master's, or else a slave's. `FinalRead` has the messages of all
    reads, each once for each place (broker group, queue and offset) at which it was found.
    """
    events: list[QueueRead | FinalRead] = []
    wholly: set[str] = set()
    places: set[tuple[str, int, int, str]] = set()
    for look in looks:
        group = look.member.group
        places |= {(group, queue, offset, id) for queue, ids in look.queues.items() for offset, id in ids.items()}
        if look.refusal or group in wholly:
            continue
        wholly.add(group)
        for queue, ids in look.queues.items():
            start = min(ids, default=look.starts[queue])
            dense = tuple(ids.get(offset, f"nothing at offset {offset}") for offset in range(start, max(ids, default=start - 1) + 1))
            events.append(QueueRead((topic, queue), group, start, dense, now))
    copies = Counter(id for _, _, _, id in places)
    events.append(FinalRead(tuple(id for id in sorted(copies) for _ in range(copies[id])), at=now))
    return events, wholly
